//! Handles peer requests for anti-entropy, handoff of misplaced rows, GC and expiry votes, and
//! table scans.
//!
//! Guarantees: each request is either served from the current stored state or rejected. Pushed rows
//! are durable before they are acknowledged. The number of pending requests is bounded, and excess
//! requests are rejected immediately.

mod changes;
mod scans;
mod start;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::limits::Limit;
use kinfold_causality::merkle::MerkleHash;
use kinfold_causality::siblings::{SiblingSet, StateHash};

use self::start::{
    Action, compare_buckets, find_missing, pull_file, pull_rows, respond_from_trees, start_gc_vote,
    trees_missing,
};
use crate::anti_entropy::{
    self, AntiEntropyRequest, AntiEntropyResponse, AntiEntropyResult, LeafPage, MAX_BATCH_BYTES,
    PageDiff,
};
use crate::cluster::primaries;
use crate::effect::{
    FilePage, LeafBatch, LeafChange, MerkleLeaf, RowBatch, StoreError, StoreReply, StoreRequest,
    StoreResult,
};
use crate::io::{InternalEvent, Io, Job};
use crate::message::{MessageId, Rejection};
use crate::repair::budget::{BackgroundTask, StepTiming};
use crate::repair::ingest::{RowSource, RowsByPartition};
use crate::repair::pulls::TreeId;
use crate::trees::{MerkleTrees, ReplicationFactor};

/// Maximum number of peer requests that may be queued or waiting for the store. Each request holds
/// at most `MAX_BATCH_BYTES` of values plus one row.
pub const MAX_PENDING_REQUESTS: usize = 32;

/// A gap this long between ticks means that the process was paused: stopped, swapped out or starved
/// of CPU.
const PAUSE_THRESHOLD_MS: u64 = 1_000;

/// The node that sent a request, and the request's id. The sender may be this node, which is a
/// replica like any other.
type RequestSender = (NodeId, MessageId);

/// A peer request that is waiting for the store.
#[derive(Debug)]
struct PendingRequest {
    sender: RequestSender,
    operation: PendingOperation,
    started_ms: u64,
}

#[derive(Debug)]
enum PendingOperation {
    /// A comparison of branches below the buckets of the tree.
    CompareBucketChildren {
        partition: Partition,
        level: u32,
        peer_nodes: Vec<(u32, Vec<MerkleHash>)>,
    },
    CompareLeaves {
        partition: Partition,
        peer_page: LeafPage,
    },
    /// The leaves have been compared, and the store is reading the rows to send back.
    ReadDifferingRows {
        diff: PageDiff,
    },
    PullRows {
        replication_factor: ReplicationFactor,
    },
    PullFile {
        wanted_trees: Vec<TreeId>,
    },
    StorePushedRows {
        rows_remaining: usize,
        first_error: Option<StoreError>,
    },
    FindMissingItems {
        items: Vec<(ItemKey, StateHash)>,
    },
    /// First stage of a tombstone GC vote: the store counts the partition's hints. The tombstones
    /// are read next.
    GcVoteCountHints {
        partition: Partition,
        items: Vec<(ItemKey, StateHash)>,
        is_primary: bool,
    },
    GcVoteReadRows {
        items: Vec<(ItemKey, StateHash)>,
    },
    PurgeTombstones,
    ExpiryVote {
        items: Vec<(ItemKey, StateHash)>,
    },
    Scan {
        partition: Partition,
        /// The background task whose I/O budget pays for the scan, or `None` for a foreground scan.
        background_task: Option<BackgroundTask>,
    },
    ReadChanges {
        replica_lag_ms: u64,
    },
}

impl PendingOperation {
    /// Returns the background task whose I/O budget pays for this operation. Returns `None` for
    /// operations that this handler does not throttle, such as pushed rows (throttled on ingest)
    /// and scans that a client waits for.
    fn background_task(&self) -> Option<BackgroundTask> {
        match self {
            PendingOperation::CompareBucketChildren { .. }
            | PendingOperation::CompareLeaves { .. }
            | PendingOperation::ReadDifferingRows { .. } => Some(BackgroundTask::PeerRead),
            PendingOperation::PullRows { .. } | PendingOperation::PullFile { .. } => {
                Some(BackgroundTask::RebuildRead)
            }
            PendingOperation::Scan { background_task, .. } => *background_task,
            PendingOperation::GcVoteCountHints { .. }
            | PendingOperation::GcVoteReadRows { .. }
            | PendingOperation::PurgeTombstones
            | PendingOperation::ExpiryVote { .. } => Some(BackgroundTask::TombstoneGc),
            PendingOperation::StorePushedRows { .. }
            | PendingOperation::FindMissingItems { .. }
            | PendingOperation::ReadChanges { .. } => None,
        }
    }
}

/// Returns the indexes of the `items` whose state hash matches their entry in `leaves`.
fn matching_leaf_indexes(items: &[(ItemKey, StateHash)], leaves: &[MerkleLeaf]) -> Vec<u32> {
    let hashes: BTreeMap<&ItemKey, _> = leaves.iter().map(|leaf| (&leaf.key, leaf.hash)).collect();
    let has_same_hash = |(key, hash): &(ItemKey, StateHash)| hashes.get(key) == Some(&Some(*hash));
    items
        .iter()
        .zip(0u32..)
        .filter(|(item, _)| has_same_hash(item))
        .map(|(_, index)| index)
        .collect()
}

/// Serves requests from peers and tracks the pending ones.
#[derive(Default)]
pub(crate) struct PeerRequestHandler {
    in_flight_requests: BTreeMap<u64, PendingRequest>,
    /// Peer requests queued until the background I/O budget lets them start.
    deferred_requests: VecDeque<(RequestSender, PendingOperation, StoreRequest)>,
    /// Number of pending requests that are scans or change feed reads, which have a separate limit.
    pending_scans: usize,
    /// Monotonic time since which this process has run without a pause.
    unpaused_since_ms: u64,
    last_tick_ms: u64,
}

impl PeerRequestHandler {
    /// Creates the handler for a node that starts at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        PeerRequestHandler {
            unpaused_since_ms: now_ms,
            last_tick_ms: now_ms,
            ..PeerRequestHandler::default()
        }
    }

    /// Returns the number of pending requests, excluding scans and change feed reads.
    pub fn len(&self) -> usize {
        self.in_flight_requests.len() + self.deferred_requests.len() - self.pending_scans
    }

    /// Detects process pauses and starts throttled peer requests. After a pause, this node votes
    /// against purging tombstones, because its buffers may hold stale writes.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if now_ms > self.last_tick_ms + PAUSE_THRESHOLD_MS {
            self.unpaused_since_ms = now_ms;
        }
        self.last_tick_ms = now_ms;
        self.start_deferred_requests(io);
    }

    /// Handles a repair request from a peer.
    ///
    /// `has_pending_work` is called only for tombstone GC votes. The callback returns true if the
    /// partition's misplaced rows are being handed off, or if an operation on the partition that
    /// started by the given time is still in flight. `pulled_trees` returns the trees that this node
    /// is copying from a peer.
    pub fn on_request(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        sender: RequestSender,
        peer_request: AntiEntropyRequest,
        has_pending_work: impl Fn(Partition, Option<u64>) -> bool,
        pulled_trees: impl FnOnce() -> BTreeSet<TreeId>,
    ) {
        if let Some(response) = respond_from_trees(io, trees, &peer_request, pulled_trees) {
            return send_response(io, sender, response);
        }
        // Pulls retry, and leave half of the capacity to the requests that do not.
        let is_pull = matches!(
            peer_request,
            AntiEntropyRequest::PullRows { .. } | AntiEntropyRequest::PullFile { .. }
        );
        let max_requests = MAX_PENDING_REQUESTS / if is_pull { 2 } else { 1 };
        if sender.0 != io.me && Limit::PendingPeerRequests.is_reached(self.len(), max_requests) {
            return send_response(io, sender, Err(Rejection::Overloaded));
        }
        let action = match peer_request {
            AntiEntropyRequest::CompareRoots { .. } => unreachable!("the trees have the roots"),
            AntiEntropyRequest::CompareBranches { partition, class, level, nodes } => {
                compare_buckets(trees, (partition, class), level, nodes)
            }
            AntiEntropyRequest::CompareLeaves {
                partition,
                class,
                width,
                buckets,
                leaves,
                after,
                last_key,
            } => {
                let operation = PendingOperation::CompareLeaves {
                    partition,
                    peer_page: LeafPage { leaves, last_key },
                };
                match trees.bucket_set((partition, class), width, buckets) {
                    Some(buckets) => Action::Defer(operation, LeafPage::request(buckets, after)),
                    None => Action::Respond(trees_missing()),
                }
            }
            AntiEntropyRequest::PullRows { partition, class, after } => {
                pull_rows(io, (partition, class), after)
            }
            AntiEntropyRequest::PullFile { trees: wanted_trees, row_ids } => {
                pull_file(io, trees, wanted_trees, row_ids)
            }
            AntiEntropyRequest::PushRows { partition, rows } => {
                return self.ingest_rows(io, sender, [(partition, rows)].into());
            }
            AntiEntropyRequest::PushPartitions { rows } => {
                return self.ingest_rows(io, sender, rows);
            }
            AntiEntropyRequest::FindMissing { partition, items } => {
                find_missing(trees, partition, items)
            }
            AntiEntropyRequest::RequestGcVote {
                partition,
                class,
                layout_version,
                since_first_vote_ms,
                items,
            } => {
                let may_vote = self.check_gc_preconditions(
                    io,
                    trees,
                    partition,
                    class,
                    layout_version,
                    since_first_vote_ms,
                );
                start_gc_vote(
                    io,
                    (partition, class),
                    items,
                    since_first_vote_ms,
                    may_vote,
                    has_pending_work,
                )
            }
            AntiEntropyRequest::PurgeTombstones { partition, items } => {
                let request = StoreRequest::DeleteRows { partition, items, hints: false };
                Action::Submit(PendingOperation::PurgeTombstones, request)
            }
            AntiEntropyRequest::ConfirmExpired { partition, items } => {
                let request = read_rows_request(partition, &items);
                Action::Submit(PendingOperation::ExpiryVote { items }, request)
            }
            AntiEntropyRequest::LegacyScan { .. } => return,
        };
        match action {
            Action::Respond(response) => send_response(io, sender, response),
            Action::Submit(operation, request) => {
                self.submit_to_store(io, sender, operation, request)
            }
            Action::Defer(operation, request) => self.defer_request(io, sender, operation, request),
        }
    }

    /// Queues a store request until the throttle on background work lets the request start.
    fn defer_request(
        &mut self,
        io: &mut Io<'_>,
        sender: RequestSender,
        operation: PendingOperation,
        request: StoreRequest,
    ) {
        self.deferred_requests.push_back((sender, operation, request));
        self.start_deferred_requests(io);
    }

    /// Starts as many queued peer requests as the throttle on background work allows.
    fn start_deferred_requests(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        // Start repair reads first, so that they do not queue behind expensive background scans.
        for background_task in
            [BackgroundTask::PeerRead, BackgroundTask::RebuildRead, BackgroundTask::BackgroundScan]
        {
            let matches_task =
                |(_, operation, _): &(RequestSender, PendingOperation, StoreRequest)| {
                    operation.background_task() == Some(background_task)
                };
            while let Some(index) = self.deferred_requests.iter().position(matches_task) {
                if !io.budget.may_start_step(background_task, now_ms) {
                    break;
                }
                io.budget.start_step(background_task, now_ms);
                if let Some((sender, operation, request)) = self.deferred_requests.remove(index) {
                    self.submit_to_store(io, sender, operation, request);
                }
            }
        }
    }

    /// Queues rows pushed by a peer. The response is sent once they are stored.
    fn ingest_rows(&mut self, io: &mut Io<'_>, sender: RequestSender, rows: RowsByPartition) {
        let rows_remaining = rows.values().map(Vec::len).sum();
        if rows_remaining == 0 {
            return send_response(io, sender, Ok(AntiEntropyResponse::PushAck));
        }
        let bytes = rows.values().map(|rows| anti_entropy::estimate_rows_bytes(rows)).sum();
        let now_ms = io.now.monotonic_ms;
        io.budget.received.charge(bytes, now_ms);
        let operation = PendingOperation::StorePushedRows { rows_remaining, first_error: None };
        let request_id = self.register_request(io, sender, operation);
        io.queue_event(InternalEvent::IngestPartitions(RowSource::PeerRequest(request_id), rows));
    }

    /// Returns `None` if this node must vote against purging tombstones. Otherwise returns whether
    /// this node is a primary of the partition.
    fn check_gc_preconditions(
        &self,
        io: &Io<'_>,
        trees: &MerkleTrees,
        partition: Partition,
        replication_factor: ReplicationFactor,
        layout_version: u64,
        since_first_vote_ms: u64,
    ) -> Option<bool> {
        let cluster = io.cluster;
        let ring = cluster.stable_ring()?;
        let unpaused_ms = io.now.monotonic_ms.saturating_sub(self.unpaused_since_ms);
        let item_count =
            trees.root(partition, replication_factor).map(|(_, item_count)| item_count);
        let is_primary = primaries(ring, partition, replication_factor).contains(&io.me);
        let preconditions_hold = ring.layout().version() == layout_version
            && unpaused_ms >= since_first_vote_ms
            && cluster.membership.is_up_and_fully_synced(io.me)
            && (is_primary || item_count == Some(0));
        preconditions_hold.then_some(is_primary)
    }

    fn register_request(
        &mut self,
        io: &mut Io<'_>,
        sender: RequestSender,
        operation: PendingOperation,
    ) -> u64 {
        let request_id = io.next_id();
        let pending_request = PendingRequest { sender, operation, started_ms: io.now.monotonic_ms };
        self.in_flight_requests.insert(request_id, pending_request);
        request_id
    }

    fn submit_to_store(
        &mut self,
        io: &mut Io<'_>,
        sender: RequestSender,
        operation: PendingOperation,
        request: StoreRequest,
    ) {
        if operation.background_task() == Some(BackgroundTask::TombstoneGc) {
            let now_ms = io.now.monotonic_ms;
            io.budget.start_step(BackgroundTask::TombstoneGc, now_ms);
        }
        let request_id = self.register_request(io, sender, operation);
        io.store(Job::ServePeerRequest(request_id), request);
    }

    /// Handles the result of storing some of the rows that a peer pushed. Responds to the peer once all
    /// rows of its request are processed.
    pub fn on_rows_ingested(
        &mut self,
        io: &mut Io<'_>,
        request_id: u64,
        row_count: usize,
        error: Option<StoreError>,
    ) {
        let Some(pending_request) = self.in_flight_requests.get_mut(&request_id) else {
            return;
        };
        let PendingOperation::StorePushedRows { rows_remaining, first_error } =
            &mut pending_request.operation
        else {
            return;
        };
        *rows_remaining -= row_count;
        *first_error = first_error.take().or(error);
        if *rows_remaining == 0 {
            let response = first_error
                .take()
                .map_or(Ok(AntiEntropyResponse::PushAck), |e| Err(Rejection::from(e)));
            let sender = pending_request.sender;
            self.in_flight_requests.remove(&request_id);
            send_response(io, sender, response);
        }
    }

    /// Continues a pending request with the store's reply: sends the response or issues the next
    /// store request.
    pub fn on_store_reply(&mut self, io: &mut Io<'_>, request_id: u64, store_reply: StoreResult) {
        let Some(pending_request) = self.in_flight_requests.remove(&request_id) else {
            return;
        };
        let PendingRequest { sender, operation, started_ms } = pending_request;
        if let Some(background_task) = operation.background_task() {
            let now_ms = io.now.monotonic_ms;
            let (items, bytes) = store_reply.as_ref().map_or((0, 0), StoreReply::rows_and_bytes);
            let timing = StepTiming { started_ms, now_ms };
            io.budget.finish_step(background_task, items, bytes, timing);
        }
        let cluster = io.cluster;
        let response = match (operation, store_reply) {
            (PendingOperation::Scan { partition, .. }, reply) => {
                self.pending_scans -= 1;
                let reply = reply.map(StoreReply::into_payload);
                let response = scans::scan_response(io, partition, reply);
                return scans::send_scan_response(io, sender, response);
            }
            (PendingOperation::ReadChanges { replica_lag_ms }, reply) => {
                self.pending_scans -= 1;
                let reply = reply.map(StoreReply::into_payload);
                return changes::respond_with_changes(io, sender, reply, replica_lag_ms);
            }
            (operation, Err(error)) => {
                if let PendingOperation::CompareBucketChildren { partition, .. } = operation {
                    io.reload_trees_if_corrupt(partition, &error);
                }
                return send_response(io, sender, Err(Rejection::from(error)));
            }
            (PendingOperation::CompareBucketChildren { level, peer_nodes, .. }, Ok(reply)) => {
                let hashes: Vec<Vec<MerkleHash>> = reply.into_payload();
                let children = anti_entropy::differing_bucket_children(level, &peer_nodes, &hashes);
                AntiEntropyResponse::DifferingBranches(children)
            }
            (PendingOperation::CompareLeaves { partition, peer_page }, Ok(reply)) => {
                let page = LeafPage::new(reply.into_payload());
                io.counters.leaves_compared += page.leaves.len() as u64;
                let mut diff = page.diff(&peer_page);
                let keys = std::mem::take(&mut diff.keys_to_send);
                if !keys.is_empty() {
                    let max_bytes = io.budget.batch_bytes();
                    let request = StoreRequest::ReadMany { partition, keys, max_bytes };
                    let operation = PendingOperation::ReadDifferingRows { diff };
                    return self.submit_to_store(io, sender, operation, request);
                }
                diff.into_response(Vec::new(), true)
            }
            (PendingOperation::ReadDifferingRows { diff }, Ok(reply)) => {
                let RowBatch { rows, done } = reply.into_payload();
                io.counters.rows_sent += rows.len() as u64;
                diff.into_response(rows, done)
            }
            (PendingOperation::PullRows { replication_factor }, Ok(reply)) => {
                let RowBatch { mut rows, done } = reply.into_payload();
                let last_key = rows.last().map(|(key, _)| key.clone());
                rows.retain(|(key, _)| {
                    cluster.replication_factor_of(key.table()) == replication_factor
                });
                io.counters.rows_sent += rows.len() as u64;
                let next_cursor = last_key.filter(|_| !done);
                AntiEntropyResponse::PulledRows { rows, next: next_cursor }
            }
            (PendingOperation::PullFile { wanted_trees }, Ok(reply)) => {
                let FilePage { mut rows, remaining_ids, file_count, .. } = reply.into_payload();
                rows.retain(|row| {
                    let tree = (row.partition, cluster.replication_factor_of(row.key.table()));
                    wanted_trees.binary_search(&tree).is_ok()
                });
                io.counters.rows_sent += rows.len() as u64;
                let rows = rows.into_iter().map(|row| (row.key, row.set)).collect();
                AntiEntropyResponse::FileRows { file_count, rows, remaining_ids }
            }
            (PendingOperation::FindMissingItems { items }, Ok(reply)) => {
                let LeafBatch { leaves, .. } = reply.into_payload();
                let matching_indexes = matching_leaf_indexes(&items, &leaves);
                let missing_indexes = (0..items.len() as u32)
                    .filter(|index| matching_indexes.binary_search(index).is_err())
                    .collect();
                AntiEntropyResponse::MissingItems(missing_indexes)
            }
            (PendingOperation::GcVoteCountHints { partition, items, is_primary }, Ok(reply)) => {
                let hint_count: u64 = reply.into_payload();
                if hint_count == 0 && is_primary {
                    let request = read_rows_request(partition, &items);
                    return self.submit_to_store(
                        io,
                        sender,
                        PendingOperation::GcVoteReadRows { items },
                        request,
                    );
                }
                vote_response(hint_count == 0, Vec::new())
            }
            (PendingOperation::GcVoteReadRows { items }, Ok(reply)) => {
                let RowBatch { rows, .. } = reply.into_payload();
                vote_response(true, matching_row_indexes(&items, &rows, |_, _| true))
            }
            (PendingOperation::ExpiryVote { items }, Ok(reply)) => {
                let RowBatch { rows, .. } = reply.into_payload();
                let has_ended =
                    |key: &_, set: &_| cluster.removal(key, set, io.now.wall_us).is_some();
                vote_response(true, matching_row_indexes(&items, &rows, has_ended))
            }
            (PendingOperation::PurgeTombstones, Ok(reply)) => {
                let changes: Vec<LeafChange> = reply.into_payload();
                io.counters.tombstones_purged += changes.len() as u64;
                AntiEntropyResponse::PurgeAck
            }
            (PendingOperation::StorePushedRows { .. }, Ok(_)) => {
                unreachable!("pushed rows are stored through the ingest queue")
            }
        };
        send_response(io, sender, Ok(response));
    }
}

/// Returns the indexes of the `items` whose row has the same state hash and satisfies `predicate`.
fn matching_row_indexes(
    items: &[(ItemKey, StateHash)],
    rows: &[(ItemKey, SiblingSet)],
    predicate: impl Fn(&ItemKey, &SiblingSet) -> bool,
) -> Vec<u32> {
    let rows: BTreeMap<&ItemKey, &SiblingSet> = rows.iter().map(|(key, set)| (key, set)).collect();
    let is_match = |(key, hash): &(ItemKey, StateHash)| {
        let set = rows.get(key);
        set.is_some_and(|set| predicate(key, set) && set.hash() == *hash)
    };
    let indexed_items = items.iter().zip(0u32..);
    indexed_items.filter(|(item, _)| is_match(item)).map(|(_, index)| index).collect()
}

/// Builds the store request that reads the rows of `items`.
fn read_rows_request(partition: Partition, items: &[(ItemKey, StateHash)]) -> StoreRequest {
    StoreRequest::ReadMany {
        partition,
        keys: items.iter().map(|(key, _)| key.clone()).collect(),
        max_bytes: MAX_BATCH_BYTES,
    }
}

fn vote_response(is_safe_to_purge: bool, matching_indexes: Vec<u32>) -> AntiEntropyResponse {
    AntiEntropyResponse::Vote { is_safe_to_purge, matching_indexes }
}

fn send_response(io: &mut Io<'_>, sender: RequestSender, mut response: AntiEntropyResult) {
    // The response's cursor is past the removed rows, so the peer continues after them.
    if let Ok(
        AntiEntropyResponse::LeafDiff { rows, .. }
        | AntiEntropyResponse::PulledRows { rows, .. }
        | AntiEntropyResponse::FileRows { rows, .. },
    ) = &mut response
    {
        io.remove_oversized_rows(sender.0, rows);
    }
    io.send_response::<AntiEntropyRequest>(sender, response);
}

#[cfg(test)]
mod tests;
