//! Deletion of rows and hints within a write transaction.

use std::collections::BTreeSet;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::StateHash;
use kinfold_protocol::effect::{HintId, LeafChange};

use super::batch::{UnreadableRow, WriteBatch};
use crate::leaf_index::OldRow;
use crate::sqlite::files::file;
use crate::sqlite::leaf_storage::FileStorage;
use crate::sqlite::{SharedStoreState, unindexed};

impl WriteBatch<'_, '_> {
    /// Deletes a row if its hash equals `state_hash`. Returns the Merkle leaf change, if any, and
    /// whether the row is now absent.
    fn delete_if_unchanged(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        state_hash: StateHash,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<(Option<LeafChange>, bool)> {
        let cached_row = match self.load_row(partition, key, shared)? {
            Ok(cached_row) => cached_row,
            // Do not delete an unreadable row: it cannot match the expected hash, which was
            // computed from a readable row.
            Err(unreadable_row) => {
                shared.record_unreadable_row(partition, key, &unreadable_row.corruption);
                return Ok((None, false));
            }
        };
        let old_hash = cached_row.row.as_ref().map(|(_, state_hash)| *state_hash);
        if old_hash == Some(state_hash) {
            cached_row.row = None;
            cached_row.is_dirty = true;
        }
        let is_absent = cached_row.row.is_none();
        let leaf_change = (is_absent && old_hash.is_some()).then(|| LeafChange {
            partition,
            key: key.clone(),
            old_hash,
            new_hash: None,
            due_times: Default::default(),
            replaced_corrupt_row: false,
            log_entry: None,
        });
        Ok((leaf_change, is_absent))
    }

    pub(super) fn drop_hint(
        &mut self,
        id: HintId,
        partition: Partition,
        key: &ItemKey,
        delivered_hash: Option<StateHash>,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<Option<LeafChange>> {
        if let Some(expected_hash) = delivered_hash {
            match self.load_row(partition, key, shared)? {
                Ok(cached_row) => {
                    if cached_row.row.as_ref().is_some_and(|row| row.1 != expected_hash) {
                        return Ok(None);
                    }
                }
                // Keep the hint if the row is unreadable, because the row cannot be compared with
                // the state that was delivered.
                Err(unreadable_row) => {
                    shared.record_unreadable_row(partition, key, &unreadable_row.corruption);
                    return Ok(None);
                }
            }
        }
        let mut delete = self.connection().prepare_cached(
            "DELETE FROM hints WHERE sequence = ?1 AND partition = ?2 AND key = ?3",
        )?;
        let deleted_count = delete.execute((id.sequence, partition.0, key.as_bytes()))?;
        drop(delete);
        // Delete the hinted row only if this call removed the hint. A hint that was already deleted
        // does not show that the current row was handed off.
        let (Some(expected_hash), 1..) = (delivered_hash, deleted_count) else {
            return Ok(None);
        };
        let has_other_hints = self
            .connection()
            .prepare_cached("SELECT 1 FROM hints WHERE partition = ?1 AND key = ?2")?
            .exists((partition.0, key.as_bytes()))?;
        if has_other_hints {
            return Ok(None);
        }
        let (leaf_change, _) = self.delete_if_unchanged(partition, key, expected_hash, shared)?;
        Ok(leaf_change)
    }

    pub(super) fn purge_row(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        expected_hash: StateHash,
        drop_hints: bool,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<Option<LeafChange>> {
        let (leaf_change, is_absent) =
            self.delete_if_unchanged(partition, key, expected_hash, shared)?;
        if drop_hints && is_absent {
            self.connection()
                .prepare_cached("DELETE FROM hints WHERE partition = ?1 AND key = ?2")?
                .execute((partition.0, key.as_bytes()))?;
        }
        Ok(leaf_change)
    }

    pub(super) fn purge_corrupt_row(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<()> {
        if let Err(UnreadableRow { id, corruption }) = self.load_row(partition, key, shared)?
            && !corruption.is_newer_format()
        {
            tracing::warn!(partition = partition.0, ?key, damage = %corruption, "deleted a corrupt row");
            self.delete_row(id, partition, key, shared)?;
            let (storage, item) =
                (FileStorage::new(self.connection()), (partition, key, id.cast_unsigned()));
            let mut leaf_index = shared.lock_leaf_index(self.file_index);
            leaf_index.record(&storage, &mut self.row_changes, item, OldRow::Corrupt, None)?;
            self.connection()
                .prepare_cached("DELETE FROM hints WHERE partition = ?1 AND key = ?2")?
                .execute((partition.0, key.as_bytes()))?;
        }
        Ok(())
    }

    /// Deletes a row and its key index entry, if it has one.
    pub(super) fn delete_row(
        &mut self,
        id: i64,
        partition: Partition,
        key: &ItemKey,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<()> {
        if !self.writer.is_on_corrupt_page(shared, partition, id)?
            && !self.writer.empty_row_in_retry(shared, (partition, key), id)?
        {
            // A corrupt index entry can point to the intact row of another item.
            self.connection()
                .prepare_cached("DELETE FROM items WHERE id = ?1 AND key = ?2")?
                .execute((id, key.as_bytes()))?;
        }
        self.remove_from_key_index(partition, key)
    }

    fn remove_from_key_index(
        &mut self,
        partition: Partition,
        key: &ItemKey,
    ) -> rusqlite::Result<()> {
        self.connection()
            .prepare_cached("DELETE FROM places WHERE partition = ?1 AND key = ?2")?
            .execute((partition.0, key.as_bytes()))?;
        self.deleted_keys.push((partition, key.clone()));
        Ok(())
    }

    /// Deletes the rows of dropped strict tables, or only unlinks those that are cheaper to delete
    /// later; see [`unlinked_rows`](crate::sqlite::strict::unlinked_rows). The rows that this
    /// transaction has inserted start at `first_new_row_id`.
    pub(super) fn remove_dropped_rows(
        &mut self,
        rows: Vec<(i64, Partition, ItemKey)>,
        first_new_row_id: i64,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<()> {
        let connection = self.connection();
        // Deferring a deletion reads the row's neighbours, which may be on a corrupt page.
        let may_defer = !rows.is_empty()
            && !shared.disk_space.is_nearly_full()
            && !shared.is_suspect(self.file_index);
        let mut unlinked_ids = BTreeSet::new();
        for (id, partition, key) in rows {
            if may_defer
                && let Some(state) = &mut self.writer.strict_state
                && state.unlinked_rows.try_add(connection, id, key.table())?
            {
                self.remove_from_key_index(partition, &key)?;
                unlinked_ids.insert(id);
            } else {
                self.delete_row(id, partition, &key, shared)?;
            }
        }

        // Recovery would take a recent row for one that has yet to be indexed.
        let Some(newest_id) = unlinked_ids.last() else {
            return Ok(());
        };
        let watermark = file::get_property(connection, unindexed::INDEXED_BELOW_PROPERTY)?;
        if watermark.is_none_or(|watermark| newest_id.cast_unsigned() >= watermark) {
            let mut row_ids = self.unindexed_rows.row_ids(&[]);
            row_ids.retain(|id| !unlinked_ids.contains(id));
            unindexed::save_progress(connection, &row_ids, first_new_row_id)?;
        }
        Ok(())
    }
}
