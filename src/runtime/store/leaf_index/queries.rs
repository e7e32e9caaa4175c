//! Queries of one partition's entries. They can run on any thread, beside the writer.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use kinfold_causality::id::Partition;
use kinfold_causality::merkle::{FANOUT, MerkleHash};
use kinfold_protocol::effect::{BucketSet, DueKind, DuePosition, DueQuery};

use super::Storage;
use super::buffer::Buffer;
use super::entry::{self, Entry, Key, Kind, RowId, RowKeys};
use super::runs::{Run, Scan};
use super::storage::IndexResult;

/// Maximum number of rows that a query finds by bucket. Their keys are sorted in memory.
const MAX_BUCKET_ROWS: usize = 65_536;
/// The cost of reading a row by id, in keys that a walk of the key index visits in the same time.
const KEY_VISITS_PER_ROW_READ: usize = 4;
/// Maximum number of entries that a query for due rows visits per row that it may return. The others
/// belong to rows that have changed, and remain until their runs are merged.
const VISITS_PER_DUE_ROW: usize = 64;

/// Returns the number of rows in `buckets` above which a page of `page_rows` rows is cheaper to find
/// by walking the key index. The index is not in key order, so every page reads all of these rows.
pub fn max_bucket_rows(buckets: &BucketSet, page_rows: usize) -> usize {
    let keys_per_row = buckets.width as usize / buckets.buckets.len().max(1);
    (page_rows.saturating_mul(keys_per_row / KEY_VISITS_PER_ROW_READ)).min(MAX_BUCKET_ROWS)
}

/// The runs of an index, and the buffered entries of one partition.
pub struct View {
    runs: Vec<Run>,
    buffered: Arc<Vec<Entry>>,
}

/// The due time and id of each row that a query has found, and the position of the next entry.
pub type DueRowIds = (Vec<DuePosition>, Option<DuePosition>);

/// Returns the key range of each table in each bucket, in key order, with the bucket's index.
/// Ignores invalid buckets, which may come from a peer.
fn bucket_ranges(set: &BucketSet) -> impl Iterator<Item = (usize, RangeInclusive<Key>)> {
    let is_valid = |bucket: u32| set.width.is_power_of_two() && bucket < set.width;
    let buckets = set.buckets.iter().enumerate().filter(|(_, bucket)| is_valid(**bucket));
    let buckets: BTreeMap<u32, usize> =
        buckets.map(|(index, bucket)| (bucket.reverse_bits(), index)).collect();
    set.tables.iter().flat_map(move |table| {
        let to_range = |index: &usize| {
            let positions = entry::bucket_positions(set.buckets[*index], set.width);
            (*index, Key::range((set.partition, *table), Kind::Leaf, positions))
        };
        buckets.values().map(to_range).collect::<Vec<_>>()
    })
}

impl View {
    pub(super) fn new(runs: &[Run], buffer: &mut Buffer, partition: Partition) -> Self {
        View { runs: runs.to_vec(), buffered: buffer.sorted(partition) }
    }

    fn scan<'a, S: Storage>(&self, storage: &'a S) -> Scan<'a, S> {
        Scan::new(storage, self.runs.iter(), self.buffered.clone())
    }

    /// Returns the entries of a row that can be found without reading it. Those at its expiry and
    /// deletion times cannot, so they may outlive a corrupt row.
    pub(super) fn row_entries<S: Storage>(
        &self,
        storage: &S,
        keys: &RowKeys,
    ) -> IndexResult<Vec<Entry>, S> {
        let (mut scan, mut entries) = (self.scan(storage), Vec::new());
        for key in [keys.leaf_key(), keys.large_row_key()] {
            entries.extend(scan.next(&(key..=key))?.filter(|entry| !entry.is_zero()));
        }
        Ok(entries)
    }

    /// Splits each bucket into [`FANOUT`] narrower ones, and returns their hashes.
    pub fn child_hashes<S: Storage>(
        &self,
        storage: &S,
        set: &BucketSet,
    ) -> IndexResult<Vec<Vec<MerkleHash>>, S> {
        let mut hashes = vec![vec![MerkleHash::default(); FANOUT as usize]; set.buckets.len()];
        let Some(child_width) = set.width.checked_mul(FANOUT) else {
            return Ok(hashes);
        };
        let mut scan = self.scan(storage);
        for (index, keys) in bucket_ranges(set) {
            while let Some(entry) = scan.next(&keys)? {
                let hash = &mut hashes[index][(entry.key.bucket(child_width) / set.width) as usize];
                hash.0 = hash.0.wrapping_add(entry.sum);
            }
        }
        Ok(hashes)
    }

    /// Returns the ids of the rows in these buckets, including corrupt ones, in ascending order.
    /// Returns `None` if there are more than `max_rows`, or if the buckets are not ranges of the index.
    pub fn bucket_rows<S: Storage>(
        &self,
        storage: &S,
        set: &BucketSet,
        max_rows: usize,
    ) -> IndexResult<Option<Vec<RowId>>, S> {
        if !set.width.is_power_of_two() {
            return Ok(None);
        }
        let (mut scan, mut row_ids) = (self.scan(storage), Vec::new());
        for (_, keys) in bucket_ranges(set) {
            while let Some(entry) = scan.next(&keys)? {
                row_ids.extend((entry.count > 0).then_some(entry.key.row_id));
                if row_ids.len() > max_rows {
                    return Ok(None);
                }
            }
        }
        row_ids.sort_unstable();
        Ok(Some(row_ids))
    }

    /// Returns a page of the rows that are due, earliest first.
    pub fn due_rows<S: Storage>(&self, storage: &S, query: &DueQuery) -> IndexResult<DueRowIds, S> {
        let kind = match query.kind {
            DueKind::Expiry => Kind::Expiry,
            DueKind::Tombstone => Kind::Tombstone,
        };
        let keys = Key::range((query.partition, query.table), kind, query.from.at_us..=u64::MAX);
        let keys = Key { row_id: query.from.row_id, ..*keys.start() }..=*keys.end();
        let max_rows = query.limit.max(1);
        let (mut scan, mut rows, mut visited_count) = (self.scan(storage), Vec::new(), 0);
        while let Some(entry) = scan.next(&keys)? {
            let position = DuePosition { at_us: entry.key.position, row_id: entry.key.row_id };
            if position.at_us > query.until_us
                || rows.len() >= max_rows
                || visited_count / VISITS_PER_DUE_ROW >= max_rows
            {
                return Ok((rows, Some(position)));
            }
            visited_count += 1;
            rows.extend((entry.count > 0).then_some(position));
        }
        Ok((rows, None))
    }
}
