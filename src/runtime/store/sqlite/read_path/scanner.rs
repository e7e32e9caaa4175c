//! Scans the rows of one partition in key order.
//!
//! Guarantees: a scan merges the key index with the unindexed rows, so it finds exactly the rows
//! that point reads find. A corrupt row or table page does not abort the iteration. Index
//! corruption is detected when keys are out of order, are malformed or point to another item's row.
//!
//! Not guaranteed: detection of lost index entries, which is left to the scrub.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::merkle;
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::effect::{
    BucketSet, MerkleLeaf, RowPlacement, StoreError, StoreReply, StoreResult,
};
use kinfold_protocol::replica::Row;
use kinfold_protocol::scan::{self, KeyRange, StoreScan};
use rusqlite::{CachedStatement, Connection, OptionalExtension};

use crate::row::{self, RowDecodeError};
use crate::sqlite::files::corruption::is_corruption;
use crate::sqlite::unindexed::UnindexedRows;
use crate::sqlite::write_path::write_op::sibling_value_bytes;
use crate::sqlite::{SharedStoreState, file_for_partition};

/// Approximate limit on the row bytes read per scan of Merkle leaves. The request
/// blocks the writer thread, for tens of milliseconds at this size with a cold cache.
const MAX_LEAF_SCAN_BYTES: usize = 4 * 1024 * 1024;

/// Executes multi-row reads on one partition.
pub struct PartitionScanner<'c> {
    pub(super) connection: &'c Connection,
    pub(super) shared: &'c SharedStoreState,
    pub(super) partition: Partition,
    select_row: CachedStatement<'c>,
}

/// A row's id in the `items` table, and where that id was found.
#[derive(Clone, Copy)]
pub(super) struct RowLocation {
    row_id: i64,
    /// Whether the row id came from the on-disk key index. If false, the id came from memory before
    /// the snapshot was opened, and the row may have been deleted since.
    is_indexed: bool,
}

impl RowLocation {
    /// Returns the location of a row that may have been deleted since its id was found.
    pub(super) fn unverified(row_id: i64) -> Self {
        RowLocation { row_id, is_indexed: false }
    }
}

/// The result of reading a row by id during a scan.
pub(super) enum RowLookup<T> {
    Row(T),
    /// The row is corrupt or otherwise cannot be decoded.
    Corrupt,
    /// The row was deleted concurrently, which is not an error.
    Deleted,
}

impl<T> RowLookup<T> {
    pub(super) fn into_row(self) -> Option<T> {
        match self {
            RowLookup::Row(row) => Some(row),
            RowLookup::Corrupt | RowLookup::Deleted => None,
        }
    }
}

/// Returns the SQL and start key for scanning `range` in the key index. The query has no end bound,
/// so the caller must stop at the end of the range.
fn index_range_query(range: &KeyRange, reverse: bool) -> (&'static str, &[u8]) {
    match (reverse, range.end()) {
        (false, _) => (
            "SELECT id, key FROM places WHERE partition = ?1 AND key >= ?2 ORDER BY key",
            range.start(),
        ),
        (true, Some(end_key)) => (
            "SELECT id, key FROM places WHERE partition = ?1 AND key < ?2 ORDER BY key DESC",
            end_key,
        ),
        (true, None) => {
            ("SELECT id, key FROM places WHERE partition = ?1 AND key >= ?2 ORDER BY key DESC", &[])
        }
    }
}

impl<'c> PartitionScanner<'c> {
    /// Creates a scanner on a connection to the partition's file. The connection must not have an
    /// open transaction, because each read opens its own snapshot.
    pub fn new(
        connection: &'c Connection,
        shared: &'c SharedStoreState,
        partition: Partition,
    ) -> rusqlite::Result<Self> {
        Ok(PartitionScanner {
            connection,
            shared,
            partition,
            select_row: connection.prepare_cached("SELECT row FROM items WHERE id = ?1")?,
        })
    }

    pub(super) fn mark_suspect(&self, reason: &str) {
        let file = file_for_partition(self.partition, self.shared.file_count());
        self.shared.schedule_integrity_check(file, reason);
    }

    pub(super) fn unindexed_rows(&self) -> &'c UnindexedRows {
        &self.shared.unindexed_rows
            [file_for_partition(self.partition, self.shared.file_count()) as usize]
    }

    /// Calls `visit` for each item key in `range`. Returns true at the end of the range, or false
    /// if `visit` stops the scan by returning `Break`. `visit` may process at most `limit` keys and
    /// must stop at the next one.
    pub(super) fn for_each_key(
        &mut self,
        range: &KeyRange,
        reverse: bool,
        limit: usize,
        mut visit: impl FnMut(&mut Self, RowLocation, ItemKey) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<bool> {
        let comes_before =
            |left: &ItemKey, right: &ItemKey| if reverse { left > right } else { left < right };
        // Collect the rows not yet in the key index before opening the snapshot. A row indexed in
        // between is then found both in memory and in the index, instead of being missed.
        let limit = limit.saturating_add(1);
        let unindexed_rows = self.unindexed_rows().scan(self.partition, range, reverse, limit);
        let mut unindexed_rows = unindexed_rows.into_iter().peekable();
        let _snapshot = self.connection.unchecked_transaction()?;
        let (sql, start_key) = index_range_query(range, reverse);
        let mut index_entries = self.connection.prepare_cached(sql)?;
        let mut last_key: Option<ItemKey> = None;
        let mut index_entries = index_entries.query((self.partition.0, start_key))?;
        while let Some(entry) = index_entries.next()? {
            let key_bytes = entry.get_ref(1)?.as_blob()?;
            let is_past_range = if reverse {
                key_bytes < range.start()
            } else {
                range.end().is_some_and(|end_key| key_bytes >= end_key)
            };
            if is_past_range {
                break;
            }
            let key = ItemKey::decode(key_bytes);
            let is_in_order = |key: &ItemKey| {
                last_key.as_ref().is_none_or(|last_key| comes_before(last_key, key))
            };
            let Some(key) = key.filter(is_in_order) else {
                let escaped_key = key_bytes.escape_ascii();
                self.shared.count_corrupt_row();
                self.mark_suspect(&format!(
                    "the index of partition {} has the invalid or out-of-order key {escaped_key}",
                    self.partition.0
                ));
                continue;
            };
            while let Some((key, row_id)) =
                unindexed_rows.next_if(|unindexed_rows| comes_before(&unindexed_rows.0, &key))
            {
                if visit(self, RowLocation::unverified(row_id), key)?.is_break() {
                    return Ok(false);
                }
            }
            unindexed_rows.next_if(|unindexed_rows| unindexed_rows.0 == key);
            let location = RowLocation { row_id: entry.get(0)?, is_indexed: true };
            if visit(self, location, key.clone())?.is_break() {
                return Ok(false);
            }
            last_key = Some(key);
        }
        for (key, row_id) in unindexed_rows {
            if visit(self, RowLocation::unverified(row_id), key)?.is_break() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Calls `visit` for each of these keys that has a row, in one snapshot. Returns false if `visit`
    /// stops early by returning `Break`.
    fn for_each_of(
        &mut self,
        keys: &[ItemKey],
        mut visit: impl FnMut(&mut Self, RowLocation, ItemKey) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<bool> {
        let unindexed_row_ids: Vec<Option<i64>> =
            keys.iter().map(|key| self.unindexed_rows().row_id(self.partition, key)).collect();
        let _snapshot = self.connection.unchecked_transaction()?;
        let mut index_lookup = self
            .connection
            .prepare_cached("SELECT id FROM places WHERE partition = ?1 AND key = ?2")?;
        for (key, unindexed_row_id) in keys.iter().zip(unindexed_row_ids) {
            let location = match unindexed_row_id {
                Some(row_id) => Some(RowLocation::unverified(row_id)),
                None => index_lookup
                    .query_row((self.partition.0, key.as_bytes()), |row| row.get(0))
                    .optional()?
                    .map(|row_id| RowLocation { row_id, is_indexed: true }),
            };
            if let Some(location) = location
                && visit(self, location, key.clone())?.is_break()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Like [`PartitionScanner::for_each_key`], for a page of about `page_rows` keys in these buckets.
    fn for_each_in_buckets(
        &mut self,
        set: &BucketSet,
        (range, reverse): (&KeyRange, bool),
        page_rows: usize,
        mut visit: impl FnMut(&mut Self, RowLocation, ItemKey) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<bool> {
        // The bucket numbers come from a peer, so ignore any that are out of range.
        let buckets: BTreeSet<u32> =
            set.buckets.iter().copied().filter(|b| *b < set.width).collect();
        if buckets.is_empty() || set.tables.is_empty() {
            return Ok(true);
        }
        if let Some(mut keys) = self.keys_in_buckets(set, page_rows)? {
            keys.retain(|key| range.contains(key));
            if reverse {
                keys.reverse();
            }
            return self.for_each_of(&keys, visit);
        }
        self.for_each_key(range, reverse, usize::MAX, |scanner, location, key| {
            if set.tables.contains(&key.table())
                && buckets.contains(&merkle::bucket_of(&key, set.width))
            {
                visit(scanner, location, key)
            } else {
                Ok(ControlFlow::Continue(()))
            }
        })
    }

    /// Reads and parses the row at `location`, recording any corruption.
    pub(super) fn read_row<T>(
        &mut self,
        location: RowLocation,
        key: &ItemKey,
        parse: impl FnOnce(&[u8]) -> Result<T, RowDecodeError>,
    ) -> rusqlite::Result<RowLookup<T>> {
        let large_rows = &self.shared.large_rows;
        let read_and_parse = || -> rusqlite::Result<Option<Result<T, RowDecodeError>>> {
            let mut rows = self.select_row.query([location.row_id])?;
            let Some(columns) = rows.next()? else {
                return Ok(None);
            };
            let bytes = columns.get_ref(0)?.as_blob()?;
            large_rows.record_read(key, bytes.len());
            Ok(Some(parse(bytes)))
        };
        match read_and_parse() {
            Ok(Some(Ok(parsed_row))) => return Ok(RowLookup::Row(parsed_row)),
            Ok(Some(Err(corruption))) => {
                self.shared.record_unreadable_row(self.partition, key, &corruption);
                if !corruption.is_newer_format() {
                    self.shared.is_wrong_row(
                        self.connection,
                        (self.partition, key),
                        location.row_id,
                    )?;
                }
            }
            Ok(None) if !location.is_indexed => return Ok(RowLookup::Deleted),
            Ok(None) => {
                self.shared.record_corrupt_row(self.partition, key, &RowDecodeError::MissingRow);
                self.mark_suspect("an index entry points to a missing row");
            }
            Err(error) if is_corruption(&error) => {
                self.shared.record_corrupt_row(self.partition, key, &error);
                self.mark_suspect(&error.to_string());
            }
            Err(error) => return Err(error),
        }
        Ok(RowLookup::Corrupt)
    }

    /// Returns a row's Merkle leaf, or `None` if the row was deleted.
    pub(super) fn read_leaf(
        &mut self,
        location: RowLocation,
        key: ItemKey,
    ) -> rusqlite::Result<Option<MerkleLeaf>> {
        let lookup = self.read_row(location, &key, |bytes| {
            row::decode_summary(&key, bytes).map(|summary| (summary, bytes.len()))
        })?;
        let summary = match lookup {
            RowLookup::Deleted => return Ok(None),
            lookup => lookup.into_row(),
        };
        let size_bytes = summary.map_or(0, |(_, bytes)| bytes);
        Ok(Some(MerkleLeaf {
            placement: RowPlacement { row_id: location.row_id.cast_unsigned(), size_bytes },
            hash: summary.map(|(summary, _)| summary.state_hash),
            deleted_at_us: summary.and_then(|(summary, _)| summary.deleted_at_us),
            expiry: summary.map(|(summary, _)| summary.expiry).unwrap_or_default(),
            key,
        }))
    }

    /// Returns the Merkle leaves of up to `limit` rows following `after`. Stops after the first row
    /// that is not in `table`, if that is set.
    pub fn scan_leaves(
        &mut self,
        after: Option<&ItemKey>,
        table: Option<TableId>,
        limit: usize,
    ) -> rusqlite::Result<StoreReply> {
        let mut leaves: Vec<MerkleLeaf> = Vec::new();
        let mut scanned_bytes = 0;
        let limit = limit.max(1);
        let done =
            self.for_each_key(&KeyRange::after(after), false, limit, |scanner, location, key| {
                let has_left_table =
                    table.zip(leaves.last()).is_some_and(|(table, leaf)| leaf.key.table() != table);
                if leaves.len() >= limit || scanned_bytes > MAX_LEAF_SCAN_BYTES || has_left_table {
                    return Ok(ControlFlow::Break(()));
                }
                if let Some(leaf) = scanner.read_leaf(location, key)? {
                    scanned_bytes += leaf.placement.size_bytes;
                    leaves.push(leaf);
                }
                Ok(ControlFlow::Continue(()))
            })?;
        Ok(StoreReply::MerkleLeaves { leaves, done })
    }

    /// Returns up to `limit` Merkle leaves following `after` in these buckets, omitting corrupt rows.
    pub fn bucket_leaves(
        &mut self,
        buckets: &BucketSet,
        after: Option<&ItemKey>,
        limit: usize,
    ) -> rusqlite::Result<StoreReply> {
        let (mut leaves, range) = (Vec::new(), KeyRange::after(after));
        let done =
            self.for_each_in_buckets(buckets, (&range, false), limit, |scanner, location, key| {
                if leaves.len() >= limit {
                    return Ok(ControlFlow::Break(()));
                }
                scanner.push_intact_leaf(location, key, &mut leaves)
            })?;
        Ok(StoreReply::MerkleLeaves { leaves, done })
    }

    /// Returns the Merkle leaves of these rows, omitting missing and corrupt ones.
    pub fn read_leaves(&mut self, keys: &[ItemKey]) -> rusqlite::Result<StoreReply> {
        let mut leaves = Vec::new();
        let done = self.for_each_of(keys, |scanner, location, key| {
            scanner.push_intact_leaf(location, key, &mut leaves)
        })?;
        Ok(StoreReply::MerkleLeaves { leaves, done })
    }

    fn push_intact_leaf(
        &mut self,
        location: RowLocation,
        key: ItemKey,
        leaves: &mut Vec<MerkleLeaf>,
    ) -> rusqlite::Result<ControlFlow<()>> {
        let leaf = self.read_leaf(location, key)?;
        leaves.extend(leaf.filter(|leaf| leaf.hash.is_some()));
        Ok(ControlFlow::Continue(()))
    }

    /// Executes a range scan. Corrupt rows are skipped unless `stop_at_corruption` is set.
    pub fn scan(&mut self, scan: &StoreScan) -> rusqlite::Result<StoreResult> {
        if scan.stop_at_corruption {
            return self.scan_until_corruption(scan);
        }
        let (mut rows, mut live_count, mut bytes) = (Vec::new(), 0, 0);
        // Do not limit the number of keys visited, because skipped (corrupt or deleted) rows do not
        // count toward the scan's row limit.
        let limit = usize::MAX;
        let done =
            self.for_each_key(&scan.range, scan.reverse, limit, |scanner, location, key| {
                if scan.is_limit_reached(rows.len(), live_count, bytes) {
                    return Ok(ControlFlow::Break(()));
                }
                let lookup = scanner.read_row(location, &key, |bytes| row::decode(&key, bytes))?;
                if let Some(row) = lookup.into_row() {
                    bytes += sibling_value_bytes(&row.set);
                    live_count += usize::from(!row.set.is_absent());
                    rows.push((key, row.set));
                }
                Ok(ControlFlow::Continue(()))
            })?;
        Ok(Ok(StoreReply::Rows { rows, done }))
    }

    /// Executes a range scan that stops at the first corrupt row instead of skipping it.
    fn scan_until_corruption(&mut self, scan: &StoreScan) -> rusqlite::Result<StoreResult> {
        let (mut rows, mut live_row_count, mut bytes, mut visited_count) = (Vec::new(), 0, 0, 0);
        let mut corrupt_key = None;
        let limit = scan.max_rows.max(1);
        let visit = |scanner: &mut Self, location: RowLocation, key: ItemKey| {
            if visited_count >= limit || scan.is_limit_reached(rows.len(), live_row_count, bytes) {
                return Ok(ControlFlow::Break(()));
            }
            visited_count += 1;
            let lookup = scanner.read_row(location, &key, |row| {
                if scan.hashes_only {
                    let summary = row::decode_summary(&key, row)?;
                    let visible_until_us = match summary.deleted_at_us {
                        Some(_) => Some(0),
                        None => summary.expiry.latest_expiry_us,
                    };
                    return Ok((summary.state_hash, None, visible_until_us, summary.value_bytes));
                }
                let (Row { set, .. }, state_hash) = row::decode_with_hash(&key, row)?;
                let (visible_until_us, bytes) = (set.visible_until_us(), sibling_value_bytes(&set));
                Ok((state_hash, Some(set), visible_until_us, bytes))
            })?;
            match lookup {
                // The page ends at the first corrupt row. Reading on finds its neighbours, so that
                // they are repaired together instead of failing one scan each.
                RowLookup::Row((.., value_bytes)) if corrupt_key.is_some() => bytes += value_bytes,
                RowLookup::Row((state_hash, set, visible_until_us, value_bytes)) => {
                    bytes += value_bytes;
                    live_row_count += usize::from(visible_until_us != Some(0));
                    rows.push(scan::ScanRow { key, state_hash, set, visible_until_us });
                }
                RowLookup::Corrupt => corrupt_key = corrupt_key.take().or(Some(key)),
                RowLookup::Deleted => {}
            }
            Ok(ControlFlow::Continue(()))
        };
        let done = match scan.buckets.as_ref().zip(scan.range.first_table()) {
            Some((filter, table)) => {
                let buckets = filter.to_bucket_set(self.partition, table);
                let page_rows = limit.min(scan.max_live_rows);
                self.for_each_in_buckets(&buckets, (&scan.range, scan.reverse), page_rows, visit)?
            }
            None => self.for_each_key(&scan.range, scan.reverse, limit, visit)?,
        };
        Ok(match corrupt_key {
            Some(key) if rows.is_empty() => Err(StoreError::Corrupt(format!("{key:?}"))),
            // Every visited row was deleted concurrently, so the scan made no progress and must be
            // retried.
            None if rows.is_empty() && !done => Err(StoreError::Overloaded),
            _ => {
                let done = done && corrupt_key.is_none();
                Ok(StoreReply::ScanBatch(scan::ScanResponse { rows, done }))
            }
        })
    }

    /// Reads the rows for `keys` from one snapshot, up to about `max_bytes`. Omits missing and
    /// corrupt rows.
    pub fn read_many(
        &mut self,
        keys: &[ItemKey],
        max_bytes: usize,
    ) -> rusqlite::Result<StoreReply> {
        let mut rows: Vec<(ItemKey, SiblingSet)> = Vec::new();
        let mut bytes = 0;
        let done = self.for_each_of(keys, |scanner, location, key| {
            if bytes > max_bytes {
                return Ok(ControlFlow::Break(()));
            }
            let lookup = scanner.read_row(location, &key, |bytes| row::decode(&key, bytes))?;
            if let Some(row) = lookup.into_row() {
                bytes += sibling_value_bytes(&row.set);
                rows.push((key, row.set));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(StoreReply::Rows { rows, done })
    }
}
