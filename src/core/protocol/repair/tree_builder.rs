//! Maintains a node's Merkle trees by scanning its rows in batches and by applying each row change.
//!
//! Guarantees: the trees track the rows as [`trees`](crate::trees) describes. Corrupt rows
//! are reported once their entire partition has been scanned.

use std::collections::BTreeSet;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::limits::Limit;

use super::budget::{BackgroundTask, StepTiming};
use crate::changes::ChangeLogPosition;
use crate::effect::{LeafBatch, LeafChange, StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io, Job};
use crate::trees::{LEAVES_PER_REQUEST, MerkleTrees};

/// Number of anti-entropy intervals between full rescans of the rows. With a one-minute interval
/// and a million rows, this costs a few CPU seconds every ten minutes.
const INTERVALS_PER_SCRUB: u64 = 10;

/// Number of Merkle leaves computed per batch while clients are active. A batch blocks writes to
/// the partition's database file for a fraction of a millisecond.
const THROTTLED_LEAF_BATCH_SIZE: usize = 64;

/// Owns a node's Merkle trees and drives the store scans that build them.
#[derive(Default)]
pub(crate) struct MerkleTreeBuilder {
    trees: MerkleTrees,
    /// Corrupt rows found by the current partition scan.
    corrupt_keys: BTreeSet<ItemKey>,
    /// When the latest request for leaves was sent to the store.
    request_started_ms: u64,
}

impl MerkleTreeBuilder {
    /// Returns the current Merkle trees.
    pub fn trees(&self) -> &MerkleTrees {
        &self.trees
    }

    /// Discards all trees so that they are rebuilt, because replication factors may have changed.
    pub fn invalidate_all(&mut self) {
        self.trees.invalidate_all();
    }

    /// Records the change log position reported by the store.
    pub fn set_log_position(&mut self, position: ChangeLogPosition) {
        self.trees.set_log_position(position);
    }

    /// Applies a local row change to its Merkle tree.
    pub fn on_change(&mut self, io: &mut Io<'_>, change: &LeafChange) {
        let replication_factor = io.cluster.replication_factor_of(change.key.table());
        self.trees.on_change(change, replication_factor);
    }

    /// Schedules an early scan of a partition that may have corrupt rows.
    pub fn schedule_scrub(&mut self, partition: Partition) {
        self.trees.schedule_scrub(partition);
    }

    /// Picks up the ring's partition count and continues building trees.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        if let Some(ring) = io.cluster.ring() {
            self.trees.set_partition_count(ring.layout().partitions());
        }
        self.request_leaves(io);
    }

    /// Requests the next batch of Merkle leaves from the store, if a batch is due and the
    /// background I/O budget allows.
    fn request_leaves(&mut self, io: &mut Io<'_>) {
        let settings = io.repair_settings;
        let scrub_interval_ms = settings
            .anti_entropy_interval_ms
            .saturating_mul(INTERVALS_PER_SCRUB)
            .min(settings.tombstone_grace_ms.max(settings.anti_entropy_interval_ms));
        let now_ms = io.now.monotonic_ms;
        if !io.budget.may_start_step(BackgroundTask::MerkleBuild, now_ms) {
            return;
        }
        if let Some((partition, start_after_key)) =
            self.trees.next_scan_request(now_ms, scrub_interval_ms)
        {
            io.budget.start_step(BackgroundTask::MerkleBuild, now_ms);
            let request = StoreRequest::ScanLeaves {
                partition,
                after: start_after_key,
                limit: Limit::LeafScanRows
                    .or(io.budget.step_size(LEAVES_PER_REQUEST, THROTTLED_LEAF_BATCH_SIZE)),
            };
            self.request_started_ms = now_ms;
            io.store(Job::BuildMerkleTree(partition), request);
        }
    }

    /// Adds a batch of leaves from the store to the trees, and reports corrupt rows once the
    /// partition is complete.
    pub fn on_leaves(&mut self, io: &mut Io<'_>, reply: StoreResult<LeafBatch>) {
        let timing =
            StepTiming { started_ms: self.request_started_ms, now_ms: io.now.monotonic_ms };
        let Ok(LeafBatch { leaves, done }) = reply else {
            io.budget.finish_step(BackgroundTask::MerkleBuild, 0, 0, timing);
            self.corrupt_keys.clear();
            return self.trees.on_scan_failed();
        };
        io.budget.finish_step(BackgroundTask::MerkleBuild, leaves.len(), 0, timing);
        let corrupt_keys = leaves.iter().filter(|leaf| leaf.hash.is_none());
        self.corrupt_keys.extend(corrupt_keys.map(|leaf| leaf.key.clone()));
        let cluster = io.cluster;
        let replication_factor_of = |table| cluster.replication_factor_of(table);
        if let Some(result) = self.trees.on_leaves(&leaves, done, replication_factor_of) {
            io.counters.partitions_scrubbed += 1;
            io.counters.trees_corrected += u64::from(result.had_diverged);
            let corrupt_keys = std::mem::take(&mut self.corrupt_keys).into_iter().collect();
            io.queue_event(InternalEvent::CorruptRowsFound(result.partition, corrupt_keys));
        }
        self.request_leaves(io);
    }
}
