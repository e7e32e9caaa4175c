//! Removes the values of items whose TTL has passed, and those that have lost to a delete.
//!
//! Reads already hide both; see the [life cycle](kinfold_causality::lifecycle). An item is
//! physically removed once a majority of its replicas agree, each by its own clock, that the item
//! has expired. The replicas then drop the item's siblings and keep its causal context, which
//! covers exactly those siblings. The resulting row is an expiry tombstone. Such a tombstone needs
//! no new dot, so two nodes may create it concurrently. [Tombstone GC](super::tombstone_gc) purges
//! it later. Values that have lost to a delete are removed in the same way, and its tombstone stays.
//!
//! The first live primary of a partition finds expired rows with [sweeps](super::due_sweeps), which
//! also retry the items whose removal failed.
//!
//! Guarantees: one wrong clock cannot remove an item, and concurrent writes survive. An item of a linked
//! table stays until the sites have exchanged their changes up to its expiry time, because another site may
//! have changed that time.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::expiry::ItemExpiry;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::budget::{BackgroundTask, StepTiming};
use super::due_sweeps::{DueSweeps, TablePartition};
use super::tombstone_gc::TombstoneGc;
use crate::anti_entropy::{
    AntiEntropyCaller, AntiEntropyRequest, AntiEntropyResponse, AntiEntropyResult, MAX_BATCH_BYTES,
    RESPONSE_TIMEOUT_MS, estimate_rows_bytes,
};
use crate::cluster::primaries;
use crate::effect::{DueKind, MerkleLeaf, StoreReply, StoreRequest, StoreResult};
use crate::io::{Io, Job};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::{ReplicationFactor, UNKNOWN_REPLICATION_FACTOR};

/// Maximum number of expired items queued for removal, at about 100 bytes each. Sweeps wait
/// while the queue is full.
const MAX_QUEUED_ITEMS: usize = 65_536;
/// Number of expired items removed per batch. A batch, including the items' causal contexts, fits
/// in one small message.
const EXPIRY_BATCH_SIZE: usize = 512;
/// Minimum delay between two sweeps of one table and partition. It amortizes the fixed cost of a
/// batch: a read, a vote among the replicas and a write. It is also the delay before a failed vote
/// is repeated, which happens if a write to the item is in flight or a replica's clock is slow.
const SWEEP_PAUSE_MS: u64 = 10_000;
/// Delay between an expiry and the removal, so that every replica's clock has passed the expiry
/// time.
const CLOCK_SKEW_GRACE_US: u64 = 2_000_000;

/// The expired items of one partition that await removal.
#[derive(Default)]
struct ExpiryQueue {
    /// Expiry time of each item, in microseconds since the Unix epoch.
    items: BTreeMap<ItemKey, u64>,
    /// When the queue was created, or last had its turn.
    waiting_since_ms: u64,
}

/// A batch of expired items that is being voted on or removed.
struct ExpiryBatch {
    /// Identifies the batch, so that responses for earlier batches are ignored.
    batch_id: u64,
    partition: Partition,
    primaries: Vec<NodeId>,
    /// The items being read from the local store, with their expiry times.
    candidates: BTreeMap<ItemKey, u64>,
    /// Each expired item's key and state hash, and the replacement state, which keeps the causal
    /// context but has no values.
    items: Vec<(ItemKey, StateHash, SiblingSet)>,
    /// For each item, the number of replicas that agree that it has expired.
    vote_counts: Vec<usize>,
    pending_nodes: BTreeSet<NodeId>,
    /// False during the vote; true once a majority has agreed and the replicas are removing the
    /// items.
    is_removing: bool,
    started_ms: u64,
    deadline_ms: u64,
}

/// Queues expired items and coordinates their removal.
#[derive(Default)]
pub(crate) struct ExpiredItems {
    queues: BTreeMap<Partition, ExpiryQueue>,
    /// Total number of items in `queues`.
    queued_count: usize,
    sweeps: DueSweeps,
    batch: Option<ExpiryBatch>,
}

impl ExpiredItems {
    /// Returns the number of items queued for removal and their earliest expiry time, if any.
    pub fn backlog(&self) -> (usize, Option<u64>) {
        let expiry_times = self.queues.values().flat_map(|queue| queue.items.values());
        (self.queued_count, expiry_times.min().copied())
    }

    /// Records that one of these rows may expire at `at_us`.
    pub fn note_expiry(&mut self, rows: TablePartition, at_us: u64) {
        self.sweeps.note(rows, at_us);
    }

    /// Queues the expired items among a page of due rows.
    pub fn on_due_rows(&mut self, io: &mut Io<'_>, gc: &TombstoneGc, reply: StoreResult) {
        // The store lists all times at which an item may end, but only one applies to its table.
        let is_due = |io: &Io<'_>, at_us, leaf: &MerkleLeaf| {
            ends_at_us(io, &leaf.key, leaf.expiry) == Some(at_us)
        };
        let Some(((partition, _), rows)) =
            self.sweeps.on_page(io, (DueKind::Expiry, reply), is_due)
        else {
            return;
        };
        for (expired_at_us, leaf) in rows {
            let queue = self.queues.entry(partition).or_insert_with(|| ExpiryQueue {
                items: BTreeMap::new(),
                waiting_since_ms: io.now.monotonic_ms,
            });
            self.queued_count += usize::from(queue.items.insert(leaf.key, expired_at_us).is_none());
        }
        self.tick(io, gc);
    }

    /// Times out the current batch, starts the next one and looks for more expired items.
    pub fn tick(&mut self, io: &mut Io<'_>, gc: &TombstoneGc) {
        let now_ms = io.now.monotonic_ms;
        if self.batch.as_ref().is_some_and(|batch| now_ms >= batch.deadline_ms) {
            self.finish_phase(io);
        }
        self.start_batch(io);
        if self.queued_count < MAX_QUEUED_ITEMS {
            self.sweeps.request_page(io, (DueKind::Expiry, SWEEP_PAUSE_MS), |io, rows| {
                removable_until_us(io, gc, rows)
            });
        }
    }

    /// Dequeues a batch from the partition that has waited longest. Returns `None` if no item is
    /// queued.
    fn take_next_batch(
        &mut self,
        io: &Io<'_>,
    ) -> Option<(Partition, ReplicationFactor, BTreeMap<ItemKey, u64>)> {
        let (&partition, queue) =
            self.queues.iter_mut().min_by_key(|(_, queue)| queue.waiting_since_ms)?;
        let replication_factor =
            io.cluster.replication_factor_of(queue.items.first_key_value()?.0.table());
        let mut items = BTreeMap::new();
        while items.len() < EXPIRY_BATCH_SIZE
            && let Some(next_entry) = queue.items.first_entry()
            && io.cluster.replication_factor_of(next_entry.key().table()) == replication_factor
        {
            let (key, expires_at_us) = next_entry.remove_entry();
            items.insert(key, expires_at_us);
        }
        self.queued_count -= items.len();
        // Move this partition behind the others, so that its remaining items do not
        // starve them.
        queue.waiting_since_ms = io.now.monotonic_ms;
        if queue.items.is_empty() {
            self.queues.remove(&partition);
        }
        Some((partition, replication_factor, items))
    }

    /// Starts the next batch by reading its rows, if no batch is in progress and the budget
    /// allows it.
    fn start_batch(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if self.batch.is_some() || self.queues.is_empty() {
            return;
        }
        if !io.budget.may_start_step(BackgroundTask::TombstoneGc, now_ms) {
            return;
        }
        let Some(ring) = io.cluster.stable_ring() else {
            return;
        };
        let Some((partition, replication_factor, candidates)) = self.take_next_batch(io) else {
            return;
        };
        let keys = candidates.keys().cloned().collect();
        let batch_id = io.next_id();
        self.batch = Some(ExpiryBatch {
            batch_id,
            partition,
            primaries: primaries(ring, partition, replication_factor).to_vec(),
            candidates,
            items: Vec::new(),
            vote_counts: Vec::new(),
            pending_nodes: BTreeSet::new(),
            is_removing: false,
            started_ms: now_ms,
            deadline_ms: now_ms + RESPONSE_TIMEOUT_MS,
        });
        io.budget.start_step(BackgroundTask::TombstoneGc, now_ms);
        let request = StoreRequest::ReadMany { partition, keys, max_bytes: MAX_BATCH_BYTES };
        io.store(Job::ExpiryBatch(batch_id), request);
    }

    /// Handles the local rows of a batch of expiry candidates: checks which items have expired, and
    /// asks the other replicas to confirm.
    pub fn on_rows(&mut self, io: &mut Io<'_>, batch_id: u64, reply: StoreResult) {
        let now_us = io.cluster_time_us();
        let Some(batch) = self.batch.as_mut().filter(|batch| batch.batch_id == batch_id) else {
            return;
        };
        let Ok(StoreReply::Rows { rows, done }) = reply else {
            self.batch = None;
            return;
        };
        if let Some((last_key, _)) = rows.last().filter(|_| !done) {
            // The read hit its byte limit, so requeue the unread items.
            let mut unread_items = batch.candidates.split_off(last_key);
            unread_items.remove(last_key);
            let queue = self.queues.entry(batch.partition).or_default();
            let previous_len = queue.items.len();
            queue.items.append(&mut unread_items);
            self.queued_count += queue.items.len() - previous_len;
            if queue.items.is_empty() {
                self.queues.remove(&batch.partition);
            }
        }
        let timing = StepTiming { started_ms: batch.started_ms, now_ms: io.now.monotonic_ms };
        io.budget.finish_step(
            BackgroundTask::TombstoneGc,
            rows.len(),
            estimate_rows_bytes(&rows),
            timing,
        );
        for (key, set) in rows {
            if let Some(removal) = io.cluster.removal(&key, &set, now_us) {
                // Cast this node's expiry vote by its own wall clock, not by the shared cluster
                // time, so that the votes are independent.
                let expired_locally = io.cluster.removal(&key, &set, io.now.wall_us).is_some();
                batch.vote_counts.push(usize::from(expired_locally));
                batch.items.push((key, set.hash(), removal));
            }
        }
        if batch.items.is_empty() {
            self.batch = None;
            return;
        }
        let items = batch.items.iter().map(|(key, hash, _)| (key.clone(), *hash));
        let request = AntiEntropyRequest::ConfirmExpired {
            partition: batch.partition,
            items: items.collect(),
        };
        let other_primaries = batch.primaries.iter().copied();
        let other_primaries =
            other_primaries.filter(|node| *node != io.me && io.cluster.is_up(*node));
        batch.pending_nodes = other_primaries.collect();
        send_to_pending_nodes(io, batch, &request);
        if batch.pending_nodes.is_empty() {
            self.finish_phase(io);
        }
    }

    /// Handles an expiry vote or a removal acknowledgement from a replica, which may be this node.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        batch_id: u64,
        from: NodeId,
        response: AntiEntropyResult,
    ) {
        let Some(batch) = self.batch.as_mut().filter(|batch| batch.batch_id == batch_id) else {
            return;
        };
        if !batch.pending_nodes.remove(&from) {
            return;
        }
        if let (false, Ok(AntiEntropyResponse::Vote { matching_indexes, .. })) =
            (batch.is_removing, response)
        {
            for index in matching_indexes {
                if let Some(votes) = batch.vote_counts.get_mut(index as usize) {
                    *votes += 1;
                }
            }
        }
        if batch.pending_nodes.is_empty() {
            self.finish_phase(io);
        }
    }

    /// Stops waiting for `node` after its request or response was lost.
    pub fn on_lost(&mut self, io: &mut Io<'_>, batch_id: u64, node: NodeId) {
        if let Some(batch) = self.batch.as_mut().filter(|batch| batch.batch_id == batch_id) {
            batch.pending_nodes.remove(&node);
            if batch.pending_nodes.is_empty() {
                self.finish_phase(io);
            }
        }
    }

    /// Ends the voting or removal phase of the current expiry batch. After voting, requests the
    /// removal of the items that a majority of replicas consider expired. If nothing is left to
    /// remove, starts the next batch.
    fn finish_phase(&mut self, io: &mut Io<'_>) {
        let Some(mut batch) = self.batch.take() else {
            return;
        };
        let quorum = if is_planted(PlantedBug::ExpiryByLocalClock) {
            0
        } else {
            batch.primaries.len() / 2 + 1
        };
        if !batch.is_removing {
            let votes = std::mem::take(&mut batch.vote_counts).into_iter();
            let items = std::mem::take(&mut batch.items).into_iter();
            let confirmed_items = items.zip(votes).filter(|(_, votes)| *votes >= quorum);
            let rows = confirmed_items.map(|((key, _, tombstone), _)| (key, tombstone));
            let rows: Vec<_> = rows.collect();
            if !rows.is_empty() {
                io.counters.expired_removed += rows.len() as u64;
                batch.is_removing = true;
                batch.deadline_ms = io.now.monotonic_ms + RESPONSE_TIMEOUT_MS;
                let remove_request =
                    AntiEntropyRequest::PushRows { partition: batch.partition, rows };
                // Send the removal only to live primaries. The others get the tombstones later
                // through anti-entropy.
                let primaries = batch.primaries.iter().copied();
                let live_primaries =
                    primaries.filter(|node| *node == io.me || io.cluster.is_up(*node));
                batch.pending_nodes = live_primaries.collect();
                send_to_pending_nodes(io, &batch, &remove_request);
                self.batch = Some(batch);
                return;
            }
        }
        self.start_batch(io);
    }
}

/// Returns when clients stop seeing the item's values, or `None` if they never do.
fn ends_at_us(io: &Io<'_>, key: &ItemKey, expiry: ItemExpiry) -> Option<u64> {
    if is_planted(PlantedBug::LwwLosersDelayExpiry) {
        return expiry.latest_expiry_us;
    }
    io.cluster.lifecycle_rules(key).ends_at_us(&expiry)
}

/// Returns the latest expiry time at which these rows may be removed now. Returns `None` unless this
/// node is their first live primary, and enough primaries are up for a vote.
fn removable_until_us(
    io: &Io<'_>,
    gc: &TombstoneGc,
    (partition, table): TablePartition,
) -> Option<u64> {
    let replication_factor = io.cluster.replication_factor_of(table);
    let primaries = primaries(io.cluster.stable_ring()?, partition, replication_factor);
    let live_primaries =
        || primaries.iter().filter(|&&node| node == io.me || io.cluster.is_up(node));
    let is_coordinator = replication_factor != UNKNOWN_REPLICATION_FACTOR
        && live_primaries().next() == Some(&io.me)
        && live_primaries().count() > primaries.len() / 2;
    let until_us = io.cluster_time_us().min(gc.hold_us(io, table).unwrap_or(u64::MAX));
    until_us.checked_sub(CLOCK_SKEW_GRACE_US).filter(|_| is_coordinator)
}

fn send_to_pending_nodes(io: &mut Io<'_>, batch: &ExpiryBatch, request: &AntiEntropyRequest) {
    for &node in &batch.pending_nodes {
        io.send_request(node, AntiEntropyCaller::ExpiryBatch(batch.batch_id), request.clone());
    }
}
