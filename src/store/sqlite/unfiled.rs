//! In-memory index of the rows that are not in the on-disk key index yet.
//!
//! New rows are appended to the table, so a commit's rows share pages. Their index entries are
//! scattered by key, so each would cost a page write for about 40 bytes. The writer therefore
//! defers indexing and keeps the row ids in memory. Whenever [`UnindexedLimits`] are exceeded, it
//! indexes a batch of adjacent keys at an [`IndexingCursor`] that cycles through the key space.
//! This is a log-structured merge tree (O'Neil et al., 1996) for keys only, with one memtable above
//! a B-tree.
//!
//! Invariants: every row is in the on-disk index or in memory, and in both only while a commit is
//! being published. After a crash, [`load`] recovers the unindexed rows from the table. It starts
//! at the watermark [`INDEXED_BELOW_PROPERTY`], so it reads at most a few times the limits.
//!
//! Reader protocol: look the key up in memory first, then open or validate the snapshot. The writer
//! adds new rows before acknowledging them, and evicts indexed rows only after invalidating older
//! snapshots (`InlineReaders::advance_epoch`). So an existing row that is not found in memory is
//! found in the index. If a row is found in memory but not in the table, the snapshot predates it,
//! and the reader falls back to the index.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use rusqlite::Connection;

use super::files::file;
use super::writing::filter::Filter;
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::scan::KeyRange;

/// Name of the store property that holds the indexing watermark: every row with a lower id is in
/// the key index.
pub const FILED_BELOW: &str = "filed_below";

/// Maximum number of unindexed rows per file. A higher limit puts more new entries on each index
/// page written. Each row takes about 150 bytes of memory, 5 MB in total.
pub const MAX_ROWS: usize = 32 * 1024;

/// Maximum total size of a file's unindexed rows. Crash recovery reads a few times this amount,
/// which should take under a second.
const MAX_BYTES: usize = 32 * 1024 * 1024;

/// Indexing starts only once a limit is exceeded by 1/256, to avoid writing an index page for a
/// single row.
const STEPS: usize = 256;

/// Number of rows indexed together from one partition even if fewer are required, because adjacent
/// keys share index pages.
const MIN_FILED: usize = 512;

/// Number of times the indexing watermark is persisted per `max_rows` indexed rows. Bounds the
/// extra rows that crash recovery reads.
const NOTES: usize = 4;

/// Limit on the number of rows that are not in the on-disk key index yet.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    pub max_rows: usize,
}

impl Bounds {
    fn step(self) -> usize {
        (self.max_rows / STEPS).max(1)
    }

    /// Returns the number of rows to index between updates of the persisted watermark.
    pub fn rows_a_note(self) -> usize {
        (self.max_rows / NOTES).max(1)
    }
}

/// A row that is not in the on-disk key index yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub partition: Partition,
    pub key: ItemKey,
    pub id: i64,
    /// The row's size when it was inserted.
    pub bytes: u32,
}

#[derive(Clone, Copy)]
struct Place {
    id: i64,
    bytes: u32,
}

/// The partition and key after which deferred indexing resumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hand {
    partition: Partition,
    after: Option<ItemKey>,
}

impl Default for Hand {
    fn default() -> Self {
        Hand { partition: Partition(0), after: None }
    }
}

/// The unindexed rows of one partition, by key.
type OfPartition = BTreeMap<ItemKey, Place>;

/// Iterates over the rows within `range` in key order.
fn within<'a>(
    rows: &'a OfPartition,
    range: &KeyRange,
) -> impl DoubleEndedIterator<Item = (&'a ItemKey, Place)> {
    let is_empty = range.until().is_some_and(|until| until <= range.from());
    let bounds =
        (Bound::Included(range.from()), range.until().map_or(Bound::Unbounded, Bound::Excluded));
    let rows = (!is_empty).then(|| rows.range::<[u8], _>(bounds));
    rows.into_iter().flatten().map(|(key, place)| (key, *place))
}

#[derive(Default)]
struct Rows {
    by_partition: BTreeMap<Partition, OfPartition>,
    count: usize,
    bytes: usize,
}

impl Rows {
    fn forget(&mut self, partition: Partition, key: &ItemKey) {
        let Some(rows) = self.by_partition.get_mut(&partition) else {
            return;
        };
        if let Some(place) = rows.remove(key) {
            self.count -= 1;
            self.bytes -= place.bytes as usize;
        }
        if rows.is_empty() {
            self.by_partition.remove(&partition);
        }
    }

    fn add(&mut self, entry: Entry) {
        let place = Place { id: entry.id, bytes: entry.bytes };
        let rows = self.by_partition.entry(entry.partition).or_default();
        self.count += 1;
        self.bytes += entry.bytes as usize;
        if let Some(before) = rows.insert(entry.key, place) {
            self.count -= 1;
            self.bytes -= before.bytes as usize;
        }
    }
}

/// In-memory index of one file's rows that are not in the on-disk key index yet.
///
/// Only the file's writer thread modifies it.
pub struct Unfiled {
    bounds: Bounds,
    rows: RwLock<Rows>,
    /// Number of times that rows were evicted from the in-memory index. Readers use it to detect
    /// stale snapshots.
    forgotten: AtomicU64,
    /// Bloom filter of the on-disk key index. A key is added to it before being evicted from
    /// `rows`.
    filter: RwLock<Filter>,
}

impl Unfiled {
    /// Creates an empty in-memory index.
    pub fn new(bounds: Bounds) -> Self {
        Unfiled {
            bounds,
            rows: RwLock::default(),
            forgotten: AtomicU64::new(0),
            filter: RwLock::default(),
        }
    }

    /// Locks the key index's Bloom filter for modification by the writer thread.
    pub fn filter(&self) -> RwLockWriteGuard<'_, Filter> {
        self.filter.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns true if the Bloom filter proves that the key is not in the on-disk index. Check
    /// [`UnindexedRows::row_id`] first. Returns false instead of blocking if the filter is locked.
    pub fn rules_out(&self, partition: Partition, key: &ItemKey) -> bool {
        let filter = self.filter.try_read();
        filter.is_ok_and(|filter| filter.rules_out(partition, key.as_bytes()))
    }

    fn read(&self) -> RwLockReadGuard<'_, Rows> {
        self.rows.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Rows> {
        self.rows.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the limits on unindexed rows.
    pub fn bounds(&self) -> Bounds {
        self.bounds
    }

    /// Returns the number of unindexed rows.
    pub fn count(&self) -> usize {
        self.read().count
    }

    /// Returns the key's row id, or `None` unless the row is unindexed. The caller must open or
    /// validate its snapshot after this call.
    pub fn place(&self, partition: Partition, key: &ItemKey) -> Option<i64> {
        let rows = self.read();
        let place = rows.by_partition.get(&partition)?.get(key)?;
        Some(place.id)
    }

    /// Returns the keys and ids of up to `limit` unindexed rows in `range`, in ascending or
    /// descending key order.
    pub fn of(
        &self,
        partition: Partition,
        range: &KeyRange,
        reverse: bool,
        limit: usize,
    ) -> Vec<(ItemKey, i64)> {
        let rows = self.read();
        let Some(rows) = rows.by_partition.get(&partition) else {
            return Vec::new();
        };
        let rows = within(rows, range).map(|(key, place)| (key.clone(), place.id));
        match reverse {
            false => rows.take(limit).collect(),
            true => rows.rev().take(limit).collect(),
        }
    }

    /// Returns the number of evictions so far. A snapshot opened after this call contains the index
    /// entries of all rows evicted before it.
    pub fn forgotten(&self) -> u64 {
        self.forgotten.load(Ordering::SeqCst)
    }

    /// Selects the next rows to index, in key order from `cursor` with wraparound, and returns them
    /// with the new cursor. Returns `None` while the limits are not sufficiently exceeded.
    pub fn due(&self, hand: &Hand) -> Option<(Vec<Entry>, Hand)> {
        let rows = self.read();
        let max_rows = self.bounds.max_rows;
        let (rows_over, bytes_over) =
            (rows.count.saturating_sub(max_rows), rows.bytes.saturating_sub(MAX_BYTES));
        if rows_over < self.bounds.step() && bytes_over <= MAX_BYTES / STEPS {
            return None;
        }
        // Convert the excess bytes to a row count using the average row size.
        let usual = rows.bytes.div_ceil(rows.count).max(1);
        let due = rows_over.max(bytes_over.div_ceil(usual));
        let mut entries = Vec::new();
        let mut next = hand.clone();
        let ahead = rows.by_partition.range(hand.partition..);
        let behind = rows.by_partition.range(..hand.partition);
        for (partition, of_partition) in ahead.chain(behind) {
            let partition = *partition;
            let after = match &hand.after {
                Some(after) if partition == hand.partition => Some(after),
                _ => None,
            };
            let limit = MIN_FILED.max(due - entries.len());
            let rest = KeyRange::after(after);
            let found: Vec<(&ItemKey, Place)> = within(of_partition, &rest).take(limit).collect();
            next = match found.last() {
                Some((last, _)) if found.len() == limit => {
                    Hand { partition, after: Some((*last).clone()) }
                }
                _ => Hand { partition: Partition(partition.0.wrapping_add(1)), after: None },
            };
            entries.extend(found.into_iter().map(|(key, place)| Entry {
                partition,
                key: key.clone(),
                id: place.id,
                bytes: place.bytes,
            }));
            if entries.len() >= due {
                break;
            }
        }
        Some((entries, next))
    }

    /// Returns the lowest id among the unindexed rows not in `excluded`, or `None` if there are
    /// none.
    pub fn least_id(&self, but: &[Entry]) -> Option<i64> {
        let but: BTreeSet<i64> = but.iter().map(|entry| entry.id).collect();
        let rows = self.read();
        let ids = rows.by_partition.values().flat_map(BTreeMap::values);
        ids.map(|place| place.id).filter(|id| !but.contains(id)).min()
    }

    /// Adds newly inserted rows to the in-memory index.
    pub fn add(&self, entries: Vec<Entry>) {
        if entries.is_empty() {
            return;
        }
        let mut rows = self.write();
        entries.into_iter().for_each(|entry| rows.add(entry));
    }

    /// Evicts rows that were indexed or deleted. Call it only after invalidating the snapshots that
    /// predate that commit.
    pub fn forget<'a>(&self, items: impl Iterator<Item = (Partition, &'a ItemKey)>) {
        let mut items = items.peekable();
        if items.peek().is_none() {
            return;
        }
        self.forgotten.fetch_add(1, Ordering::SeqCst);
        let mut rows = self.write();
        items.for_each(|(partition, key)| rows.forget(partition, key));
    }
}

/// The unindexed rows and next row id, recovered when a database file is opened.
pub struct Loaded {
    pub unfiled: Unfiled,
    /// Id for the next inserted row. It has never been used, and no indexed row has a higher id.
    pub next_id: i64,
}

impl Loaded {
    /// Returns the state of a newly created database file.
    pub fn nothing(bounds: Bounds) -> Self {
        Loaded { unfiled: Unfiled::new(bounds), next_id: 1 }
    }
}

/// Recovers the unindexed rows by scanning the table from the watermark. The inner error describes
/// corruption that makes the file unusable.
pub fn load(connection: &Connection, bounds: Bounds) -> rusqlite::Result<Result<Loaded, String>> {
    let filed_below = file::number(connection, FILED_BELOW)?.unwrap_or(1);
    let last: Option<i64> =
        connection.query_row("SELECT max(id) FROM items", [], |row| row.get(0))?;
    let filed_below = filed_below.cast_signed();
    let next_id = last.map_or(filed_below, |last| filed_below.max(last + 1));
    let unfiled = Unfiled::new(bounds);
    let mut select = connection.prepare(
        "SELECT i.id, i.partition, i.key, length(i.row), p.id
         FROM items i LEFT JOIN places p ON p.partition = i.partition AND p.key = i.key
         WHERE i.id >= ?1 ORDER BY i.id",
    )?;
    let mut found = select.query([filed_below])?;
    let mut rows = unfiled.write();
    while let Some(columns) = found.next()? {
        let id = columns.get(0)?;
        let filed: Option<i64> = columns.get(4)?;
        // A corrupt index may still point to an older row with this key. Prefer the newer row,
        // which reads have been returning.
        if filed.is_some_and(|filed| filed >= id) {
            continue;
        }
        let partition = u32::try_from(columns.get::<_, i64>(1)?).ok().map(Partition);
        let key = ItemKey::decode(columns.get_ref(2)?.as_blob()?);
        let (Some(partition), Some(key)) = (partition, key) else {
            return Ok(Err(format!("row {id} names no item")));
        };
        rows.add(Entry {
            partition,
            key,
            id,
            bytes: u32::try_from(columns.get::<_, i64>(3)?).unwrap_or(u32::MAX),
        });
    }
    drop(rows);
    Ok(Ok(Loaded { unfiled, next_id }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::id::TableId;

    fn entry(partition: u32, name: u32, bytes: u32) -> Entry {
        Entry {
            partition: Partition(partition),
            key: ItemKey::new(TableId(1), format!("{name:04}").as_bytes(), None),
            id: i64::from(partition * 10_000 + name),
            bytes,
        }
    }

    fn items(entries: &[Entry]) -> impl Iterator<Item = (Partition, &ItemKey)> {
        entries.iter().map(|entry| (entry.partition, &entry.key))
    }

    fn ids(entries: &[Entry]) -> Vec<i64> {
        entries.iter().map(|entry| entry.id).collect()
    }

    #[test]
    fn what_is_too_much_is_filed_in_the_order_of_keys_and_round() {
        let unfiled = Unfiled::new(Bounds { max_rows: 3 });
        unfiled.add(vec![entry(2, 1, 9), entry(0, 5, 9), entry(0, 3, 9)]);
        assert_eq!(unfiled.due(&Hand::default()), None);
        unfiled.add(vec![entry(1, 7, 9), entry(2, 0, 9)]);
        // All rows of a small partition are indexed in one batch.
        let (due, hand) = unfiled.due(&Hand::default()).expect("too many");
        assert_eq!(ids(&due), [3, 5]);
        unfiled.add(vec![entry(0, 4, 9)]);
        let (due, hand) = unfiled.due(&hand).expect("too many");
        assert_eq!(ids(&due), [10_007, 20_000, 20_001]);
        unfiled.add(vec![entry(2, 4, 9)]);
        let (round, _) = unfiled.due(&hand).expect("too many");
        assert_eq!(ids(&round), [3, 4, 5, 10_007]);
        assert_eq!(unfiled.least_id(&[]), Some(3));
        assert_eq!(unfiled.least_id(&round), Some(20_000));
        unfiled.forget(items(&round));
        assert_eq!(unfiled.due(&hand), None);
        assert_eq!(unfiled.place(Partition(0), &entry(0, 3, 0).key), None);
        let left = unfiled.place(Partition(2), &entry(2, 1, 0).key);
        assert_eq!(left, Some(20_001));
    }

    #[test]
    fn a_large_partition_is_filed_in_parts_and_none_of_its_rows_is_passed_over() {
        let many = 4 * MIN_FILED as u32;
        let unfiled = Unfiled::new(Bounds { max_rows: 0 });
        unfiled.add((0..many).map(|name| entry(3, 2 * name, 1)).collect());
        let (first, _) = unfiled.due(&Hand::default()).expect("too many");
        assert_eq!(first.len(), many as usize, "all that is due");
        let unfiled = Unfiled::new(Bounds { max_rows: many as usize - 9 });
        unfiled.add(first);
        let mut hand = Hand::default();
        let mut filed = Vec::new();
        // Insert new rows both before and after the indexing cursor.
        for round in 0..3 {
            let (part, next) = unfiled.due(&hand).expect("too many");
            assert_eq!(part.len(), MIN_FILED);
            unfiled.forget(items(&part));
            filed.extend(ids(&part));
            let new = (0..MIN_FILED as u32).map(|name| entry(3, 8 * name + 1 + 2 * round, 1));
            unfiled.add(new.collect());
            hand = next;
        }
        let mut in_order = filed.clone();
        in_order.sort();
        assert_eq!(filed, in_order);
    }

    #[test]
    fn it_waits_until_there_is_a_step_to_file() {
        let max_rows = 2 * STEPS;
        let unfiled = Unfiled::new(Bounds { max_rows });
        unfiled.add((0..=max_rows as u32).map(|name| entry(name, 0, 1)).collect());
        assert_eq!(unfiled.due(&Hand::default()), None);
        unfiled.add(vec![entry(max_rows as u32 + 1, 0, 1)]);
        let (due, _) = unfiled.due(&Hand::default()).expect("too many");
        assert_eq!(due.len(), 2);
    }

    #[test]
    fn large_rows_are_filed_by_their_bytes() {
        let unfiled = Unfiled::new(Bounds { max_rows: MAX_ROWS });
        let large = MAX_BYTES as u32 / 4;
        unfiled.add((0..4).map(|name| entry(name, 0, large)).collect());
        assert_eq!(unfiled.due(&Hand::default()), None);
        unfiled.add(vec![entry(4, 0, large), entry(5, 0, large)]);
        let (due, hand) = unfiled.due(&Hand::default()).expect("too many");
        assert_eq!(ids(&due), [0, 10_000]);
        unfiled.forget(items(&due));
        assert_eq!(unfiled.due(&hand), None);
    }

    #[test]
    fn a_row_that_is_made_again_counts_once() {
        let unfiled = Unfiled::new(Bounds { max_rows: 1 });
        unfiled.add(vec![entry(0, 1, 10)]);
        let again = Entry { id: 77, ..entry(0, 1, 20) };
        unfiled.add(vec![again]);
        assert_eq!(unfiled.place(Partition(0), &entry(0, 1, 0).key), Some(77));
        let rows = unfiled.read();
        assert_eq!((rows.count, rows.bytes), (1, 20));
    }

    #[test]
    fn a_partition_s_rows_come_in_the_order_of_their_keys() {
        let unfiled = Unfiled::new(Bounds { max_rows: 99 });
        unfiled.add([4, 1, 3, 2].map(|name| entry(5, name, 1)).into());
        unfiled.add(vec![entry(4, 9, 1), entry(6, 0, 1)]);
        let in_order = |after: Option<u32>, reverse, limit| -> Vec<i64> {
            let after = after.map(|name| entry(5, name, 0).key);
            let range = KeyRange::after(after.as_ref());
            let rows = unfiled.of(Partition(5), &range, reverse, limit);
            rows.into_iter().map(|(_, id)| id - 50_000).collect()
        };
        let of = |after, limit| in_order(after, false, limit);
        assert_eq!(in_order(None, true, 3), [4, 3, 2]);
        assert_eq!(in_order(Some(2), true, 9), [4, 3]);
        assert_eq!(of(None, 9), [1, 2, 3, 4]);
        assert_eq!(of(Some(2), 9), [3, 4]);
        assert_eq!(of(Some(1), 2), [2, 3]);
        assert_eq!(unfiled.of(Partition(9), &KeyRange::default(), false, 9), []);
    }
}
