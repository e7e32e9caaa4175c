//! Samples the items of several tables within one time and memory budget.
//!
//! Table sizes are unknown, and proving that a table is empty takes a read of every partition. So
//! half of the time goes to the tables whose last page had items, and half to searching the others.
//! Either group gets the time that the other does not need.

use std::collections::VecDeque;
use std::time::Duration;

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::anti_entropy::estimate_row_bytes;
use kinfold_protocol::effect::{ScanPage, ScanPageRequest, ScanPosition};
use kinfold_protocol::message::{Rejection, Response};

use crate::dry_run::{MAX_ITEM_LIMIT, Preflight};

#[cfg(test)]
mod tests;

/// Number of ring segments sampled round-robin: enough to reach every node of a typical cluster.
const RING_SEGMENT_COUNT: u32 = 16;
/// Maximum number of items per sampled page.
const SCAN_PAGE_SIZE: u32 = 256;
/// Maximum number of tables read at once. It hides network latency, at up to 4 MiB per page.
const MAX_CONCURRENT_PAGES: usize = 8;
/// Maximum number of conflicting items sampled per table. A module that fails on one value in a
/// thousand is detected more than half of the time.
pub(super) const MAX_SAMPLED_CONFLICTS: usize = 1_000;
/// The same limit for conflict-free items.
pub(super) const MAX_SAMPLED_NON_CONFLICTS: usize = 1_000;
/// Maximum number of conflict-free items taken from one page, which spreads the sample over the
/// ring.
const MAX_NON_CONFLICTS_PER_PAGE: usize = 64;
/// Approximate memory limit for all samples. A table that is read late still gets its equal share,
/// so the total can reach twice this size.
const MAX_SAMPLE_BYTES: u64 = 32 << 20;

/// An item and the replica that returned it.
pub(super) type SampledRow = (NodeId, ItemKey, SiblingSet);

/// The items sampled from one table.
#[derive(Default)]
pub(super) struct ItemSample {
    pub conflicts: Vec<SampledRow>,
    pub non_conflicts: Vec<SampledRow>,
    /// Number of items scanned, including those left out of the sample.
    pub items_scanned: u64,
    /// Number of pages that were read successfully.
    pub pages_read: u64,
    /// Whether the sample contains every item of the table.
    pub is_complete: bool,
}

impl ItemSample {
    /// Returns the number of items in the sample.
    pub fn item_count(&self) -> u64 {
        (self.conflicts.len() + self.non_conflicts.len()) as u64
    }
}

/// Returns all sampled items with the index of their sample. Conflicts come first, and the tables
/// alternate, so that a check that runs out of time has tested as many tables as possible.
pub(super) fn in_test_order(samples: &[ItemSample]) -> impl Iterator<Item = (usize, &SampledRow)> {
    let conflicts = round_robin(samples.iter().map(|sample| &sample.conflicts[..]));
    conflicts.chain(round_robin(samples.iter().map(|sample| &sample.non_conflicts[..])))
}

/// Takes one element of each list in turn, with the index of its list.
pub(super) fn round_robin<'a, T: 'a>(
    lists: impl Iterator<Item = &'a [T]>,
) -> impl Iterator<Item = (usize, &'a T)> {
    let mut queue: VecDeque<_> = lists.enumerate().collect();
    std::iter::from_fn(move || {
        loop {
            if let (index, [row, rest @ ..]) = queue.pop_front()? {
                queue.push_back((index, rest));
                return Some((index, row));
            }
        }
    })
}

/// A table to sample.
#[derive(Clone, Copy)]
pub(super) struct SampleRequest {
    pub table: TableId,
    /// Whether to keep all scanned items instead of a few per page.
    pub is_exhaustive: bool,
}

/// The part of a contiguous partition range that has not been sampled yet.
#[derive(Clone)]
struct RingSegment {
    cursor: ScanPosition,
    last_partition: Partition,
}

/// The progress of sampling one table.
struct TableScan {
    is_exhaustive: bool,
    segments: VecDeque<RingSegment>,
    sample: ItemSample,
    bytes: u64,
    /// Whether an item or an unavailable partition was skipped.
    has_gaps: bool,
}

/// The indexes of tables that wait for their next page, and the time that such pages have taken.
#[derive(Default)]
struct ScanQueue {
    tables: VecDeque<usize>,
    elapsed_ms: u64,
}

/// Decides which pages to read and which items to keep. Performs no I/O.
struct Sampler {
    scans: Vec<TableScan>,
    /// The tables whose last page had items.
    dense: ScanQueue,
    /// The other unfinished tables.
    sparse: ScanQueue,
    /// Whether the latest batch came from `dense`.
    is_batch_dense: bool,
    bytes: u64,
}

impl Sampler {
    fn new(requests: &[SampleRequest], partition_count: u32) -> Self {
        let width = partition_count.div_ceil(RING_SEGMENT_COUNT).max(1);
        let segments = (0..partition_count).step_by(width as usize).map(|first| RingSegment {
            cursor: ScanPosition { partition: Partition(first), after: None },
            last_partition: Partition((first + width).min(partition_count) - 1),
        });
        let scans = requests.iter().map(|request| TableScan {
            is_exhaustive: request.is_exhaustive,
            segments: segments.clone().collect(),
            sample: ItemSample { is_complete: partition_count == 0, ..ItemSample::default() },
            bytes: 0,
            has_gaps: false,
        });
        Sampler {
            scans: scans.collect(),
            dense: ScanQueue::default(),
            sparse: ScanQueue { tables: (0..requests.len()).collect(), elapsed_ms: 0 },
            is_batch_dense: false,
            bytes: 0,
        }
    }

    /// Returns the segments to read next, with the index of their table, or none when all scans are
    /// finished. `previous_batch_ms` is the time that the previous batch took.
    fn next_batch(&mut self, previous_batch_ms: u64) -> Vec<(usize, RingSegment)> {
        self.queue(self.is_batch_dense).elapsed_ms += previous_batch_ms;
        self.is_batch_dense = !self.dense.tables.is_empty()
            && (self.sparse.tables.is_empty() || self.dense.elapsed_ms < self.sparse.elapsed_ms);
        let mut batch = Vec::new();
        while batch.len() < MAX_CONCURRENT_PAGES
            && let Some(index) = self.queue(self.is_batch_dense).tables.pop_front()
        {
            batch.extend(self.scans[index].segments.pop_front().map(|segment| (index, segment)));
        }
        batch
    }

    fn queue(&mut self, is_dense: bool) -> &mut ScanQueue {
        if is_dense { &mut self.dense } else { &mut self.sparse }
    }

    /// Adds a page of `segment` to a table's sample, and queues the table again unless it is done.
    fn on_page(&mut self, index: usize, segment: RingSegment, page: Result<ScanPage, Rejection>) {
        let RingSegment { cursor: ScanPosition { partition, .. }, last_partition } = segment;
        let (rows, next_position) = match page {
            Ok(page) => {
                let replica = page.source_node.unwrap_or(NodeId::UNSPECIFIED);
                let rows = page.items.into_iter().filter_map(|item| match item.response {
                    Response::Siblings { set, .. } if !set.is_absent() => {
                        Some((replica, item.key, set))
                    }
                    _ => None,
                });
                self.scans[index].sample.pages_read += 1;
                (rows.collect(), page.next_position)
            }
            Err(Rejection::NoSuchTable) => (Vec::new(), None),
            Err(error) => {
                tracing::debug!(partition = partition.0, %error, "preflight check failed to read a page");
                self.scans[index].has_gaps = true;
                (
                    Vec::new(),
                    Some(ScanPosition { partition: Partition(partition.0 + 1), after: None }),
                )
            }
        };
        let cursor = next_position.filter(|cursor| cursor.partition <= last_partition);
        self.advance(index, rows, cursor.map(|cursor| RingSegment { cursor, last_partition }));
    }

    /// Keeps the rows that fit, and schedules the `rest` of their segment.
    fn advance(&mut self, index: usize, rows: Vec<SampledRow>, rest: Option<RingSegment>) {
        let (table_count, is_dense) = (self.scans.len() as u64, !rows.is_empty());
        let scan = &mut self.scans[index];
        scan.segments.extend(rest);
        scan.sample.items_scanned += rows.len() as u64;
        let max_non_conflicts = if scan.is_exhaustive {
            MAX_ITEM_LIMIT as usize
        } else {
            MAX_SAMPLED_NON_CONFLICTS
                .min(scan.sample.non_conflicts.len() + MAX_NON_CONFLICTS_PER_PAGE)
        };

        for (replica, key, set) in rows {
            let (kept, max_count, is_optional) = if set.len() > 1 {
                (&mut scan.sample.conflicts, MAX_SAMPLED_CONFLICTS, false)
            } else {
                (&mut scan.sample.non_conflicts, max_non_conflicts, !scan.is_exhaustive)
            };
            // Reserve half of the memory for conflicts.
            let max_bytes = if is_optional { MAX_SAMPLE_BYTES / 2 } else { MAX_SAMPLE_BYTES };
            let bytes = estimate_row_bytes(&key, &set);
            let fits = self.bytes < max_bytes || scan.bytes + bytes <= max_bytes / table_count;
            if fits && kept.len() < max_count {
                kept.push((replica, key, set));
                scan.bytes += bytes;
                self.bytes += bytes;
            } else if is_optional {
                scan.has_gaps = true;
            } else {
                // The sample is full, and stays incomplete.
                return;
            }
        }

        if scan.segments.is_empty() {
            scan.sample.is_complete = !scan.has_gaps;
        } else {
            self.queue(is_dense).tables.push_back(index);
        }
    }

    fn into_samples(self) -> Vec<ItemSample> {
        self.scans.into_iter().map(|scan| scan.sample).collect()
    }
}

impl Preflight {
    /// Returns one sample per request. Takes up to `time_budget` for one table, and twice that for
    /// several, so that empty tables take no time from one with items.
    pub(super) async fn sample_items(
        &self,
        requests: &[SampleRequest],
        time_budget: Duration,
    ) -> Vec<ItemSample> {
        let (clock, budget_ms) = (&self.cluster.clock, time_budget.as_millis() as u64);
        let mut batch_start_ms = clock.now().monotonic_ms;
        let deadline_ms = batch_start_ms + budget_ms * requests.len().min(2) as u64;
        let mut sampler = Sampler::new(requests, self.cluster.partition_count());
        loop {
            let now_ms = clock.now().monotonic_ms;
            let batch = sampler.next_batch(now_ms - batch_start_ms);
            if batch.is_empty() || now_ms >= deadline_ms {
                return sampler.into_samples();
            }
            batch_start_ms = now_ms;

            let timeout_ms = budget_ms.min(deadline_ms - now_ms);
            let mut reads = Vec::new();
            for (index, segment) in batch {
                let RingSegment { cursor, last_partition } = segment.clone();
                let (scans, table) = (self.scans.clone(), requests[index].table);
                let request = self.scans.raw_scan_request(
                    table,
                    cursor,
                    Some(last_partition),
                    SCAN_PAGE_SIZE,
                );
                let read =
                    async move { scans.scan_page(ScanPageRequest { timeout_ms, ..request }).await };
                reads.push((index, segment, self.runtime.spawn(read)));
            }
            for (index, segment, read) in reads {
                let page =
                    read.await.unwrap_or_else(|error| Err(Rejection::NotReady(error.to_string())));
                sampler.on_page(index, segment, page);
            }
        }
    }
}
