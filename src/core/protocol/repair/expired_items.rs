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
//! also retry the items whose removal failed. It holds a vote per partition, and collects the confirmed
//! items in a [window](super::removal_window). Each replica then gets those of all its partitions in one
//! message per commit.
//!
//! Guarantees: one wrong clock cannot remove an item, and concurrent writes survive. An item of a linked
//! table stays until the sites have exchanged their changes up to its expiry time, because another site may
//! have changed that time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kinfold_causality::expiry::ItemExpiry;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::limits::Limit;
use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::budget::{BackgroundTask, StepTiming};
use super::due_sweeps::{DueSweeps, TablePartition};
use super::ingest::{INGEST_BATCH_EMPTY_ROWS, RowsByPartition};
use super::removal_window::RemovalWindow;
use super::tombstone_gc::TombstoneGc;
use crate::anti_entropy::{
    AntiEntropyCaller, AntiEntropyRequest, AntiEntropyResponse, AntiEntropyResult, MAX_BATCH_BYTES,
    RESPONSE_TIMEOUT_MS, estimate_rows_bytes,
};
use crate::cluster::primaries;
use crate::effect::{DueKind, MerkleLeaf, RowPlacement, StoreReply, StoreRequest, StoreResult};
use crate::io::{Io, Job};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::{ReplicationFactor, UNKNOWN_REPLICATION_FACTOR};

/// Maximum number of expired items queued for a vote, at about 120 bytes each. Sweeps wait
/// while the queue is full.
const MAX_QUEUED_ITEMS: usize = 65_536;
/// Number of expired items per vote, which fit in one small message.
const EXPIRY_BATCH_SIZE: usize = 512;
/// Maximum items per removal without client load, which is one commit on each replica.
const REMOVAL_ROWS: usize = 2_048;
/// The size of the window, in removals. It takes about 12 MB of memory with typical causal contexts.
const WINDOW_REMOVALS: usize = 16;
/// Time after which confirmed items stop waiting for further votes.
const MAX_REMOVAL_DELAY_MS: u64 = 2_000;
/// Repeated sweeps start at multiples of this time, so that the items of all partitions are removed
/// together. It amortizes the fixed cost of a batch: a read and a vote among the replicas.
const SWEEP_PERIOD_MS: u64 = 8_000;
/// Minimum delay between two sweeps of one table and partition. It is also the delay before a failed
/// vote is repeated, which happens if a write to the item is in flight or a replica's clock is slow.
const MIN_SWEEP_PAUSE_MS: u64 = 2_000;
/// The format version that introduced [`AntiEntropyRequest::PushPartitions`].
const PUSH_PARTITIONS_FORMAT_VERSION: u32 = 11;
/// Delay between an expiry and the removal, so that every replica's clock has passed the expiry
/// time.
const CLOCK_SKEW_GRACE_US: u64 = 2_000_000;

/// An item that a sweep has found.
#[derive(Clone, Copy)]
struct DueItem {
    /// In microseconds since the Unix epoch.
    expired_at_us: u64,
    placement: RowPlacement,
}

/// The expired items of one partition that await a vote.
#[derive(Default)]
struct ExpiryQueue {
    items: BTreeMap<ItemKey, DueItem>,
    /// When the queue was created, or last had its turn.
    waiting_since_ms: u64,
}

/// A batch of one partition's expired items that is being voted on.
struct Vote {
    partition: Partition,
    primaries: Vec<NodeId>,
    /// The items that are read from the local store.
    candidates: BTreeMap<ItemKey, DueItem>,
    /// Each expired item's key and state hash, and the replacement state, which keeps the causal
    /// context but has no values.
    items: Vec<(ItemKey, StateHash, SiblingSet)>,
    /// For each item, the number of replicas that agree that it has expired.
    vote_counts: Vec<usize>,
    started_ms: u64,
}

/// A vote or a removal in progress.
struct Round {
    /// Identifies the round, so that responses for earlier rounds are ignored.
    id: u64,
    /// `None` in a removal.
    vote: Option<Vote>,
    pending_nodes: BTreeSet<NodeId>,
    deadline_ms: u64,
}

/// Queues expired items and coordinates their removal.
#[derive(Default)]
pub(crate) struct ExpiredItems {
    queues: BTreeMap<Partition, ExpiryQueue>,
    /// Total number of items in `queues`.
    queued_count: usize,
    sweeps: DueSweeps,
    /// The replacement states of the items that have passed their vote.
    confirmed: RemovalWindow<SiblingSet>,
    /// When the first of those passed it.
    first_confirmed_ms: u64,
    round: Option<Round>,
}

impl ExpiredItems {
    /// Returns the number of items that await removal, and the earliest expiry time of those that await
    /// a vote.
    pub fn backlog(&self) -> (usize, Option<u64>) {
        let items = self.queues.values().flat_map(|queue| queue.items.values());
        (self.queued_count + self.confirmed.len(), items.map(|item| item.expired_at_us).min())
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
            let item = DueItem { expired_at_us, placement: leaf.placement };
            self.queued_count += usize::from(queue.items.insert(leaf.key, item).is_none());
        }
        self.tick(io, gc);
    }

    /// Times out the current round, starts the next one and looks for more expired items.
    pub fn tick(&mut self, io: &mut Io<'_>, gc: &TombstoneGc) {
        let now_ms = io.now.monotonic_ms;
        if self.round.as_ref().is_some_and(|round| now_ms >= round.deadline_ms) {
            self.finish_round(io);
        }
        self.start_round(io);
        if self.queued_count < MAX_QUEUED_ITEMS {
            self.sweeps.request_page(io, DueKind::Expiry, sweep_pause_end_ms, |io, rows| {
                removable_until_us(io, gc, rows)
            });
        }
    }

    /// Dequeues a batch from the partition that has waited longest. Returns `None` if no item is
    /// queued.
    fn take_next_batch(
        &mut self,
        io: &Io<'_>,
    ) -> Option<(Partition, ReplicationFactor, BTreeMap<ItemKey, DueItem>)> {
        let (&partition, queue) =
            self.queues.iter_mut().min_by_key(|(_, queue)| queue.waiting_since_ms)?;
        let replication_factor =
            io.cluster.replication_factor_of(queue.items.first_key_value()?.0.table());
        let mut items = BTreeMap::new();
        while items.len() < EXPIRY_BATCH_SIZE
            && let Some(next_entry) = queue.items.first_entry()
            && io.cluster.replication_factor_of(next_entry.key().table()) == replication_factor
        {
            let (key, item) = next_entry.remove_entry();
            items.insert(key, item);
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

    /// Starts the next vote or removal, unless a round is in progress.
    fn start_round(&mut self, io: &mut Io<'_>) {
        while self.round.is_none() && self.is_removal_due(io) {
            self.start_removal(io);
        }
        if self.round.is_none() {
            self.start_vote(io);
        }
    }

    /// Returns whether there are confirmed items that should not wait for those of further votes.
    fn is_removal_due(&self, io: &Io<'_>) -> bool {
        if self.confirmed.is_empty() {
            return false;
        }
        let expects_votes = !self.queues.is_empty() || self.sweeps.is_sweeping();
        let cluster_format = io.cluster.membership.catalog().min_format_version();
        !expects_votes
            || self.confirmed.is_draining()
            || self.confirmed.is_full(WINDOW_REMOVALS * Limit::TransferRows.or(REMOVAL_ROWS))
            || io.now.monotonic_ms >= self.first_confirmed_ms + MAX_REMOVAL_DELAY_MS
            || cluster_format < PUSH_PARTITIONS_FORMAT_VERSION
    }

    /// Starts the next vote by reading its rows, if the budget allows it.
    fn start_vote(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if self.queues.is_empty() || !io.budget.may_start_step(BackgroundTask::TombstoneGc, now_ms)
        {
            return;
        }
        let Some(ring) = io.cluster.stable_ring() else {
            return;
        };
        let Some((partition, replication_factor, candidates)) = self.take_next_batch(io) else {
            return;
        };
        let keys = candidates.keys().cloned().collect();
        let vote = Vote {
            partition,
            primaries: primaries(ring, partition, replication_factor).to_vec(),
            candidates,
            items: Vec::new(),
            vote_counts: Vec::new(),
            started_ms: now_ms,
        };
        let round = self.round.insert(Round::new(io, Some(vote)));
        io.budget.start_step(BackgroundTask::TombstoneGc, now_ms);
        let request = StoreRequest::ReadMany { partition, keys, max_bytes: MAX_BATCH_BYTES };
        io.store(Job::ExpiryBatch(round.id), request);
    }

    /// Handles the local rows of a batch of expiry candidates: checks which items have expired, and
    /// asks the other replicas to confirm.
    pub fn on_rows(&mut self, io: &mut Io<'_>, round_id: u64, reply: StoreResult) {
        let now_us = io.cluster_time_us();
        let round = self.round.as_mut().filter(|round| round.id == round_id);
        let Some(Round { vote: Some(vote), pending_nodes, .. }) = round else {
            return;
        };
        let Ok(StoreReply::Rows { rows, done }) = reply else {
            self.round = None;
            return;
        };
        if let Some((last_key, _)) = rows.last().filter(|_| !done) {
            // The read hit its byte limit, so requeue the unread items.
            let unread_keys = (Bound::Excluded(last_key.clone()), Bound::Unbounded);
            for (key, item) in vote.candidates.extract_if(unread_keys, |_, _| true) {
                let queue = self.queues.entry(vote.partition).or_default();
                self.queued_count += usize::from(queue.items.insert(key, item).is_none());
            }
        }
        let timing = StepTiming { started_ms: vote.started_ms, now_ms: io.now.monotonic_ms };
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
                vote.vote_counts.push(usize::from(expired_locally));
                vote.items.push((key, set.hash(), removal));
            }
        }
        if vote.items.is_empty() {
            self.round = None;
            return;
        }
        let items = vote.items.iter().map(|(key, hash, _)| (key.clone(), *hash)).collect();
        let request = AntiEntropyRequest::ConfirmExpired { partition: vote.partition, items };
        for &node in &vote.primaries {
            if node != io.me && io.cluster.is_up(node) {
                pending_nodes.insert(node);
                io.send_request(node, AntiEntropyCaller::ExpiryBatch(round_id), request.clone());
            }
        }
        if pending_nodes.is_empty() {
            self.finish_round(io);
        }
    }

    /// Handles an expiry vote or a removal acknowledgement from a replica, which may be this node.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        round_id: u64,
        from: NodeId,
        response: AntiEntropyResult,
    ) {
        let Some(round) = self.round.as_mut().filter(|round| round.id == round_id) else {
            return;
        };
        if !round.pending_nodes.remove(&from) {
            return;
        }
        if let (Some(vote), Ok(AntiEntropyResponse::Vote { matching_indexes, .. })) =
            (&mut round.vote, response)
        {
            for index in matching_indexes {
                if let Some(votes) = vote.vote_counts.get_mut(index as usize) {
                    *votes += 1;
                }
            }
        }
        if round.pending_nodes.is_empty() {
            self.finish_round(io);
        }
    }

    /// Stops waiting for `node` after its request or response was lost.
    pub fn on_lost(&mut self, io: &mut Io<'_>, round_id: u64, node: NodeId) {
        if let Some(round) = self.round.as_mut().filter(|round| round.id == round_id) {
            round.pending_nodes.remove(&node);
            if round.pending_nodes.is_empty() {
                self.finish_round(io);
            }
        }
    }

    /// Ends the current round, and starts the next one. A vote confirms the items that a majority of
    /// replicas consider expired.
    fn finish_round(&mut self, io: &mut Io<'_>) {
        if let Some(vote) = self.round.take().and_then(|round| round.vote) {
            let quorum = if is_planted(PlantedBug::ExpiryByLocalClock) {
                0
            } else {
                vote.primaries.len() / 2 + 1
            };
            if self.confirmed.is_empty() {
                self.first_confirmed_ms = io.now.monotonic_ms;
            }
            for ((key, _, tombstone), votes) in vote.items.into_iter().zip(vote.vote_counts) {
                if votes >= quorum {
                    let placement = vote.candidates[&key].placement;
                    self.confirmed.push(vote.partition, key, placement, tombstone);
                }
            }
        }
        self.start_round(io);
    }

    /// Sends the next confirmed items to their live primaries. The others get the tombstones later
    /// through anti-entropy. During a layout change, leaves all items to a later sweep.
    fn start_removal(&mut self, io: &mut Io<'_>) {
        let Some(ring) = io.cluster.stable_ring() else {
            self.confirmed = RemovalWindow::default();
            return;
        };
        if !self.confirmed.is_draining() {
            self.confirmed.sort(io.budget.file_count);
        }
        // A replica under load would split a larger message by partition, and so separate neighbours.
        let max_rows =
            Limit::TransferRows.or(io.budget.step_size(REMOVAL_ROWS, INGEST_BATCH_EMPTY_ROWS));
        let mut rows_by_node: BTreeMap<NodeId, RowsByPartition> = BTreeMap::new();
        for (partition, mut rows) in self.confirmed.take_commit(max_rows, MAX_BATCH_BYTES as u64) {
            rows.retain(|(key, _)| io.cluster.table(key.table()).is_some());
            io.counters.expired_removed += rows.len() as u64;
            for row in rows {
                let replication_factor = io.cluster.replication_factor_of(row.0.table());
                for &node in primaries(ring, partition, replication_factor) {
                    let rows = rows_by_node.entry(node).or_default();
                    rows.entry(partition).or_default().push(row.clone());
                }
            }
        }
        rows_by_node.retain(|node, _| *node == io.me || io.cluster.is_up(*node));
        for (node, rows) in rows_by_node {
            let round = self.round.get_or_insert_with(|| Round::new(io, None));
            round.pending_nodes.insert(node);
            io.send_request(node, AntiEntropyCaller::ExpiryBatch(round.id), push_request(rows));
        }
    }
}

impl Round {
    fn new(io: &mut Io<'_>, vote: Option<Vote>) -> Self {
        let deadline_ms = io.now.monotonic_ms + RESPONSE_TIMEOUT_MS;
        Round { id: io.next_id(), vote, pending_nodes: BTreeSet::new(), deadline_ms }
    }
}

/// Returns when a sweep that finished at this time may be repeated.
fn sweep_pause_end_ms(finished_ms: u64) -> u64 {
    (finished_ms + MIN_SWEEP_PAUSE_MS).next_multiple_of(SWEEP_PERIOD_MS)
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

/// Builds the request that stores these rows. For one partition, every release understands it.
fn push_request(mut rows: RowsByPartition) -> AntiEntropyRequest {
    if rows.len() == 1
        && let Some((partition, rows)) = rows.pop_first()
    {
        return AntiEntropyRequest::PushRows { partition, rows };
    }
    AntiEntropyRequest::PushPartitions { rows }
}
