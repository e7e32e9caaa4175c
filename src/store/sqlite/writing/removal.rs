//! Deletion of rows and hints within a write transaction.

use super::batch::{Batch, Unreadable};
use crate::protocol::effect::{HintId, LeafChange};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::siblings::StateHash;
use crate::sqlite::Shared;

impl Batch<'_, '_> {
    /// Deletes a row if its state hash equals `state`. Returns the Merkle leaf change, if any, and
    /// whether the row is now absent.
    fn remove_at(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        state: StateHash,
        shared: &Shared,
    ) -> rusqlite::Result<(Option<LeafChange>, bool)> {
        let held = match self.hold(partition, key)? {
            Ok(held) => held,
            // Keep the row: the expected hash came from a readable row, so an unreadable one cannot
            // match.
            Err(unreadable) => {
                shared.note_unreadable(partition, key, &unreadable.damage);
                return Ok((None, false));
            }
        };
        let before = held.row.as_ref().map(|(_, state)| *state);
        if before == Some(state) {
            held.row = None;
            held.changed = true;
        }
        let is_gone = held.row.is_none();
        let leaf = (is_gone && before.is_some()).then(|| LeafChange {
            partition,
            key: key.clone(),
            before,
            after: None,
            mended: false,
            logged: None,
        });
        Ok((leaf, is_gone))
    }

    pub(super) fn drop_hint(
        &mut self,
        id: HintId,
        partition: Partition,
        key: &ItemKey,
        then_drop: Option<StateHash>,
        shared: &Shared,
    ) -> rusqlite::Result<Option<LeafChange>> {
        self.other_pages += 3;
        if let Some(delivered) = then_drop {
            match self.hold(partition, key)? {
                Ok(held) => {
                    if held.row.as_ref().is_some_and(|row| row.1 != delivered) {
                        return Ok(None);
                    }
                }
                // Keep the hint: the delivered state came from a readable row, so an unreadable one
                // cannot match.
                Err(unreadable) => {
                    shared.note_unreadable(partition, key, &unreadable.damage);
                    return Ok(None);
                }
            }
        }
        let mut delete = self.connection().prepare_cached(
            "DELETE FROM hints WHERE sequence = ?1 AND partition = ?2 AND key = ?3",
        )?;
        let deleted = delete.execute((id.sequence, partition.0, key.as_bytes()))?;
        drop(delete);
        // Delete the row only if this call removed the hint. An already deleted hint proves nothing
        // about the current row.
        let (Some(delivered), 1..) = (then_drop, deleted) else {
            return Ok(None);
        };
        let others = self
            .connection()
            .prepare_cached("SELECT 1 FROM hints WHERE partition = ?1 AND key = ?2")?
            .exists((partition.0, key.as_bytes()))?;
        if others {
            return Ok(None);
        }
        let (leaf, _) = self.remove_at(partition, key, delivered, shared)?;
        Ok(leaf)
    }

    pub(super) fn forget(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        state: StateHash,
        hints: bool,
        shared: &Shared,
    ) -> rusqlite::Result<Option<LeafChange>> {
        let (leaf, is_gone) = self.remove_at(partition, key, state, shared)?;
        if hints && is_gone {
            let deleted = self
                .connection()
                .prepare_cached("DELETE FROM hints WHERE partition = ?1 AND key = ?2")?
                .execute((partition.0, key.as_bytes()))?;
            self.other_pages += 3 * deleted as u64;
        }
        Ok(leaf)
    }

    pub(super) fn forget_damaged(
        &mut self,
        partition: Partition,
        key: &ItemKey,
    ) -> rusqlite::Result<()> {
        if let Err(Unreadable { id, damage }) = self.hold(partition, key)?
            && !damage.is_newer()
        {
            tracing::error!(partition = partition.0, ?key, %damage, "a row that nobody else has is given up");
            self.delete(id, partition, key)?;
            self.connection()
                .prepare_cached("DELETE FROM hints WHERE partition = ?1 AND key = ?2")?
                .execute((partition.0, key.as_bytes()))?;
            self.other_pages += 5;
        }
        Ok(())
    }

    /// Deletes a row and its key index entry, if it has one.
    pub(super) fn delete(
        &mut self,
        id: i64,
        partition: Partition,
        key: &ItemKey,
    ) -> rusqlite::Result<()> {
        let connection = self.connection();
        connection.prepare_cached("DELETE FROM items WHERE id = ?1")?.execute([id])?;
        connection
            .prepare_cached("DELETE FROM places WHERE partition = ?1 AND key = ?2")?
            .execute((partition.0, key.as_bytes()))?;
        self.gone.push((partition, key.clone()));
        Ok(())
    }
}
