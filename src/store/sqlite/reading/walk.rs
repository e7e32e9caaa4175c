//! Scans the rows of one partition in key order.
//!
//! Guarantees: a scan merges the key index with the unindexed rows, so it finds exactly the rows
//! that point reads find. A corrupt row or table page does not abort the iteration. Index
//! corruption is detected when keys are out of order, are malformed or point to another item's row.
//!
//! Not guaranteed: detection of lost index entries. Such an item is missing from the Merkle leaves,
//! so anti-entropy restores it and the old row is orphaned. Finding orphans would need a full table
//! scan with an index lookup per row, twice the cost of this scan.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use rusqlite::{CachedStatement, Connection, ErrorCode, OptionalExtension};

use crate::protocol::effect::{Leaf, StoreError, StoreReply, Stored};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::merkle;
use crate::protocol::replica::Row;
use crate::protocol::scan::{self, KeyRange, Scan};
use crate::protocol::siblings::SiblingSet;
use crate::row::{self, Damage};
use crate::sqlite::unfiled::Unfiled;
use crate::sqlite::writing::change::set_bytes;
use crate::sqlite::{Shared, file_of};

/// Approximate limit on the row bytes read per Merkle tree rebuild request, which blocks the
/// writer. A thousand 900-byte rows take about 4 ms of CPU time; a full batch takes tens of
/// milliseconds with a cold cache.
const MAX_DERIVE_BYTES: usize = 4 * 1024 * 1024;

/// Executes multi-row reads on one partition.
pub struct Walk<'c> {
    pub(super) connection: &'c Connection,
    pub(super) shared: &'c Shared,
    pub(super) partition: Partition,
    row: CachedStatement<'c>,
}

/// A row's id in the `items` table, and where that id was found.
#[derive(Clone, Copy)]
pub(super) struct Spot {
    id: i64,
    /// Whether the id came from the on-disk key index. Otherwise it was read from memory before the
    /// snapshot was opened, and the row may have been deleted since.
    filed: bool,
}

/// The result of reading a row by id during a scan.
pub(super) enum Found<T> {
    Row(T),
    /// The row is corrupt or otherwise cannot be decoded.
    Damaged,
    /// The row was deleted concurrently, which is not an error.
    Gone,
}

impl<T> Found<T> {
    fn row(self) -> Option<T> {
        match self {
            Found::Row(row) => Some(row),
            Found::Damaged | Found::Gone => None,
        }
    }
}

/// Returns the SQL and start key for scanning `range` in the key index. The query has no end bound,
/// so the caller must stop at the end of the range.
fn places_of(range: &KeyRange, reverse: bool) -> (&'static str, &[u8]) {
    match (reverse, range.until()) {
        (false, _) => (
            "SELECT id, key FROM places WHERE partition = ?1 AND key >= ?2 ORDER BY key",
            range.from(),
        ),
        (true, Some(until)) => (
            "SELECT id, key FROM places WHERE partition = ?1 AND key < ?2 ORDER BY key DESC",
            until,
        ),
        (true, None) => {
            ("SELECT id, key FROM places WHERE partition = ?1 AND key >= ?2 ORDER BY key DESC", &[])
        }
    }
}

impl<'c> Walk<'c> {
    /// Creates a scanner on a connection to the partition's file. The connection must not have an
    /// open transaction, because each read opens its own snapshot.
    pub fn new(
        connection: &'c Connection,
        shared: &'c Shared,
        partition: Partition,
    ) -> rusqlite::Result<Self> {
        Ok(Walk {
            connection,
            shared,
            partition,
            row: connection.prepare_cached("SELECT row FROM items WHERE id = ?1")?,
        })
    }

    fn suspect(&self, text: &str) {
        let file = file_of(self.partition, self.shared.files());
        self.shared.suspect_text(file, text);
    }

    pub(super) fn unfiled(&self) -> &'c Unfiled {
        &self.shared.unfiled[file_of(self.partition, self.shared.files()) as usize]
    }

    /// Calls `visit` for each key in `range`. Returns true at the end of the range, or false if
    /// `visit` breaks, leaving that key unprocessed. `visit` must break no later than at key number
    /// `limit + 1`.
    pub(super) fn entries(
        &mut self,
        range: &KeyRange,
        reverse: bool,
        limit: usize,
        mut visit: impl FnMut(&mut Self, Spot, ItemKey) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<bool> {
        let comes_before = |one: &ItemKey, other: &ItemKey| match reverse {
            false => one < other,
            true => one > other,
        };
        // Collect the unindexed rows before opening the snapshot. A row indexed in between then
        // appears in both sources instead of in neither.
        let limit = limit.saturating_add(1);
        let unfiled = self.unfiled().of(self.partition, range, reverse, limit);
        let mut unfiled = unfiled.into_iter().peekable();
        let _snapshot = self.connection.unchecked_transaction()?;
        let (sql, first) = places_of(range, reverse);
        let mut entries = self.connection.prepare_cached(sql)?;
        let mut last: Option<ItemKey> = None;
        let mut entries = entries.query((self.partition.0, first))?;
        while let Some(entry) = entries.next()? {
            let bytes = entry.get_ref(1)?.as_blob()?;
            let is_through = match reverse {
                false => range.until().is_some_and(|until| bytes >= until),
                true => bytes < range.from(),
            };
            if is_through {
                break;
            }
            let key = ItemKey::decode(bytes);
            let follows = |key: &ItemKey| last.as_ref().is_none_or(|last| comes_before(last, key));
            let Some(key) = key.filter(follows) else {
                let name = bytes.escape_ascii();
                self.shared.count_damage();
                self.suspect(&format!(
                    "the index of partition {} holds {name} where it cannot be",
                    self.partition.0
                ));
                continue;
            };
            while let Some((key, id)) = unfiled.next_if(|unfiled| comes_before(&unfiled.0, &key)) {
                if visit(self, Spot { id, filed: false }, key)?.is_break() {
                    return Ok(false);
                }
            }
            unfiled.next_if(|unfiled| unfiled.0 == key);
            let spot = Spot { id: entry.get(0)?, filed: true };
            if visit(self, spot, key.clone())?.is_break() {
                return Ok(false);
            }
            last = Some(key);
        }
        for (key, id) in unfiled {
            if visit(self, Spot { id, filed: false }, key)?.is_break() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads and parses the row at `location`, recording any corruption.
    pub(super) fn at<T>(
        &mut self,
        spot: Spot,
        key: &ItemKey,
        parse: impl FnOnce(&[u8]) -> Result<T, Damage>,
    ) -> rusqlite::Result<Found<T>> {
        let heavy = &self.shared.heavy;
        let read = || -> rusqlite::Result<Option<Result<T, Damage>>> {
            let mut found = self.row.query([spot.id])?;
            let Some(columns) = found.next()? else {
                return Ok(None);
            };
            let bytes = columns.get_ref(0)?.as_blob()?;
            heavy.found(key, bytes.len());
            Ok(Some(parse(bytes)))
        };
        match read() {
            Ok(Some(Ok(parsed))) => return Ok(Found::Row(parsed)),
            Ok(Some(Err(damage))) => {
                self.shared.note_unreadable(self.partition, key, &damage);
                if !damage.is_newer() {
                    self.compare_key(spot.id, key)?;
                }
            }
            Ok(None) if !spot.filed => return Ok(Found::Gone),
            Ok(None) => {
                self.shared.note_damage(self.partition, key, &Damage::Gone);
                self.suspect("the index leads to a row that is not in the table");
            }
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt) => {
                self.shared.note_damage(self.partition, key, &error);
                self.suspect(&error.to_string());
            }
            Err(error) => return Err(error),
        }
        Ok(Found::Damaged)
    }

    /// Checks whether a row with a bad checksum belongs to another item. If so, the key index is
    /// corrupt and the file is marked as suspect.
    fn compare_key(&self, id: i64, key: &ItemKey) -> rusqlite::Result<()> {
        let named = self
            .connection
            .prepare_cached("SELECT partition = ?2 AND key = ?3 FROM items WHERE id = ?1")?
            .query_row((id, self.partition.0, key.as_bytes()), |row| row.get::<_, bool>(0))
            .optional()?;
        if named == Some(false) {
            self.suspect("the index leads to the row of another item");
        }
        Ok(())
    }

    /// Returns a row's Merkle leaf and size in bytes, or `None` if the row was deleted.
    fn leaf(&mut self, spot: Spot, key: ItemKey) -> rusqlite::Result<Option<(Leaf, usize)>> {
        let found = self
            .at(spot, &key, |bytes| row::skim(&key, bytes).map(|skimmed| (skimmed, bytes.len())))?;
        let skimmed = match found {
            Found::Gone => return Ok(None),
            found => found.row(),
        };
        let leaf = Leaf {
            hash: skimmed.map(|(skimmed, _)| skimmed.state),
            deleted_us: skimmed.and_then(|(skimmed, _)| skimmed.deleted_us),
            ends: skimmed.map(|(skimmed, _)| skimmed.ends).unwrap_or_default(),
            key,
        };
        Ok(Some((leaf, skimmed.map_or(0, |(_, bytes)| bytes))))
    }

    /// Returns the Merkle leaves of up to `limit` rows following `after`, for rebuilding the
    /// partition's tree.
    pub fn derive(
        &mut self,
        after: Option<&ItemKey>,
        limit: usize,
    ) -> rusqlite::Result<StoreReply> {
        let mut leaves = Vec::new();
        let mut bytes = 0;
        let limit = limit.max(1);
        let done = self.entries(&KeyRange::after(after), false, limit, |walk, spot, key| {
            if leaves.len() >= limit || bytes > MAX_DERIVE_BYTES {
                return Ok(ControlFlow::Break(()));
            }
            if let Some((leaf, size)) = walk.leaf(spot, key)? {
                leaves.push(leaf);
                bytes += size;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(StoreReply::Leaves { leaves, done })
    }

    /// Returns up to `limit` Merkle leaves from the given buckets, omitting corrupt rows.
    pub fn leaves(
        &mut self,
        buckets: &[u32],
        width: u32,
        limit: usize,
    ) -> rusqlite::Result<StoreReply> {
        let mut leaves = Vec::new();
        // The bucket numbers come from a peer, so ignore any that are out of range.
        let wanted: BTreeSet<u32> = buckets.iter().copied().filter(|b| *b < width).collect();
        if wanted.is_empty() {
            return Ok(StoreReply::Leaves { leaves, done: true });
        }
        let done = self.entries(&KeyRange::default(), false, usize::MAX, |walk, spot, key| {
            if !wanted.contains(&merkle::bucket_of(&key, width)) {
                return Ok(ControlFlow::Continue(()));
            }
            if leaves.len() >= limit {
                return Ok(ControlFlow::Break(()));
            }
            let leaf = walk.leaf(spot, key)?;
            leaves.extend(leaf.map(|(leaf, _)| leaf).filter(|leaf| leaf.hash.is_some()));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(StoreReply::Leaves { leaves, done })
    }

    /// Executes a range scan. Corrupt rows are skipped unless the scan is gapless.
    pub fn scan(&mut self, scan: &Scan) -> rusqlite::Result<Stored> {
        if scan.gapless {
            return self.stretch(scan);
        }
        let (mut rows, mut live, mut bytes) = (Vec::new(), 0, 0);
        // Skipped rows do not count toward the limit, so the number of visited keys is unbounded.
        let limit = usize::MAX;
        let done = self.entries(&scan.range, scan.reverse, limit, |walk, spot, key| {
            if scan.is_full(rows.len(), live, bytes) {
                return Ok(ControlFlow::Break(()));
            }
            let found = walk.at(spot, &key, |bytes| row::decode(&key, bytes))?;
            if let Some(row) = found.row() {
                bytes += set_bytes(&row.set);
                live += usize::from(!row.set.is_absent());
                rows.push((key, row.set));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(Ok(StoreReply::Rows { rows, done }))
    }

    /// Executes a range scan that stops at the first corrupt row instead of skipping it.
    fn stretch(&mut self, scan: &Scan) -> rusqlite::Result<Stored> {
        let (mut rows, mut live, mut bytes, mut shown) = (Vec::new(), 0, 0, 0);
        let mut damaged = None;
        let limit = scan.max_rows.max(1);
        // Items outside the requested Merkle buckets do not count toward the limit.
        let most = if scan.buckets.is_some() { usize::MAX } else { limit };
        let is_wanted = |key: &ItemKey| {
            let buckets = scan.buckets.as_ref();
            buckets.is_none_or(|buckets| buckets.contain(key))
        };
        let done = self.entries(&scan.range, scan.reverse, most, |walk, spot, key| {
            if !is_wanted(&key) {
                return Ok(ControlFlow::Continue(()));
            }
            if shown >= limit || scan.is_full(rows.len(), live, bytes) {
                return Ok(ControlFlow::Break(()));
            }
            shown += 1;
            let found = walk.at(spot, &key, |row| {
                if scan.brief {
                    let skimmed = row::skim(&key, row)?;
                    let until_us = match skimmed.deleted_us {
                        Some(_) => Some(0),
                        None => skimmed.ends.last_us,
                    };
                    return Ok((skimmed.state, None, until_us, skimmed.value_bytes));
                }
                let (Row { set, .. }, state) = row::decode_with_state(&key, row)?;
                let (until_us, bytes) = (set.until_us(), set_bytes(&set));
                Ok((state, Some(set), until_us, bytes))
            })?;
            match found {
                Found::Row((state, set, until_us, value_bytes)) => {
                    bytes += value_bytes;
                    live += usize::from(until_us != Some(0));
                    rows.push(scan::Row { key, state, set, until_us });
                }
                Found::Damaged => {
                    damaged = Some(key);
                    return Ok(ControlFlow::Break(()));
                }
                Found::Gone => {}
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(match damaged {
            Some(key) if rows.is_empty() => Err(StoreError::Corrupt(format!("{key:?}"))),
            // Every visited row was deleted concurrently, so the scan made no progress and must be
            // retried.
            None if rows.is_empty() && !done => Err(StoreError::Overloaded),
            _ => Ok(StoreReply::Stretch(scan::Rows { rows, done })),
        })
    }

    /// Reads the rows for `keys` from one snapshot, up to about `max_bytes`. Omits missing and
    /// corrupt rows.
    pub fn read_many(
        &mut self,
        keys: &[ItemKey],
        max_bytes: usize,
    ) -> rusqlite::Result<StoreReply> {
        let unfiled: Vec<Option<i64>> =
            keys.iter().map(|key| self.unfiled().place(self.partition, key)).collect();
        let _snapshot = self.connection.unchecked_transaction()?;
        let mut place = self
            .connection
            .prepare_cached("SELECT id FROM places WHERE partition = ?1 AND key = ?2")?;
        let mut rows: Vec<(ItemKey, SiblingSet)> = Vec::new();
        let mut bytes = 0;
        for (key, unfiled) in keys.iter().zip(unfiled) {
            if bytes > max_bytes {
                return Ok(StoreReply::Rows { rows, done: false });
            }
            let mut row = None;
            if let Some(id) = unfiled {
                let spot = Spot { id, filed: false };
                row = self.at(spot, key, |bytes| row::decode(key, bytes))?.row();
            }
            if row.is_none() {
                let id = place
                    .query_row((self.partition.0, key.as_bytes()), |row| row.get(0))
                    .optional()?;
                if let Some(id) = id {
                    let spot = Spot { id, filed: true };
                    row = self.at(spot, key, |bytes| row::decode(key, bytes))?.row();
                }
            }
            if let Some(row) = row {
                bytes += set_bytes(&row.set);
                rows.push((key.clone(), row.set));
            }
        }
        Ok(StoreReply::Rows { rows, done: true })
    }
}
