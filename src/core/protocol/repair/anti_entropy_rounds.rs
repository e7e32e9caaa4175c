//! Anti-entropy scheduling: a node compares its Merkle roots with each peer's, and runs sessions to
//! sync the trees that differ.
//!
//! Guarantees: every partition shared with a live peer is compared once per interval, initiated by
//! the node with the smaller id. The number of concurrent sessions is bounded, and sessions for a
//! rebuild run first. While a tree is pulled from one peer, no other session for it starts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kinfold_causality::id::{NodeId, Partition};
use kinfold_causality::limits::Limit;

use super::file_pulls::FilePulls;
use super::ingest::RowSource;
use super::pulls::{Pulls, TreeId, max_running_pulls};
use crate::anti_entropy::{
    AntiEntropyCaller, AntiEntropyRequest, AntiEntropyResponse, AntiEntropyResult,
    AntiEntropySession, LeafPage, MerkleRoot, PartitionLogPositions, RootComparison, SessionAction,
    SyncTarget, estimate_rows_bytes, sync_points,
};
use crate::cluster::primaries;
use crate::effect::{RowBatch, SessionRead, StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io, Job};
use crate::message::{MessageId, Rejection};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::{MerkleTrees, ReplicationFactor};

/// Maximum number of anti-entropy sessions that compare trees at once.
const MAX_SESSIONS: usize = 4;
/// Maximum number of pulls from one peer, which has this many threads for background reads.
const MAX_PULLS_PER_PEER: usize = 8;
/// Maximum number of sessions including those that wait for differences to settle, which only hold
/// a list of buckets.
const MAX_OPEN_SESSIONS: usize = 256;
/// The time for which a bucket must differ before its rows are read. A write reaches all live
/// replicas much sooner.
const SETTLE_MS: u64 = 1_000;
/// Maximum number of trees queued for a session. Trees that do not fit are found again in the next
/// round.
const MAX_QUEUED_SESSIONS: usize = 4096;
/// Maximum number of Merkle roots per message: 100 KB at 24 bytes each.
const MAX_ROOTS_PER_MESSAGE: usize = 4096;
/// Timeout for comparing Merkle roots with a peer. The next anti-entropy round retries the
/// comparison.
const ROOTS_TIMEOUT_MS: u64 = 10_000;
/// Number of consecutive failed sessions after which a tree's repair is reported as failing. A
/// restart or a busy peer explains one or two.
const PERSISTENT_FAILURE_COUNT: u32 = 3;

/// Node-local id of an anti-entropy session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SessionId(pub u64);

/// A Merkle root comparison that awaits the peer's response.
struct PendingRootComparison {
    peer: NodeId,
    roots: Vec<(Partition, ReplicationFactor)>,
    /// The local change log positions at the time when the Merkle roots were read.
    log_positions: Option<PartitionLogPositions>,
    started_ms: u64,
    /// Whether a rebuild of this node's replicas waits for the result of the comparison.
    for_rebuild: bool,
}

/// A differing tree that waits for a session.
struct QueuedSession {
    target: SyncTarget,
    /// The size of the peer's tree, or `None` if either node has no tree.
    peer_item_count: Option<u64>,
    for_rebuild: bool,
}

/// An anti-entropy session in progress, with the number of fetched rows that are not stored yet.
struct ActiveSession {
    session: AntiEntropySession,
    writes_in_flight: usize,
    has_failed_write: bool,
}

/// Schedules this node's Merkle root comparisons and anti-entropy sessions.
#[derive(Default)]
pub(crate) struct AntiEntropy {
    sessions: BTreeMap<SessionId, ActiveSession>,
    session_queue: VecDeque<QueuedSession>,
    /// When the next root comparison with each peer is due.
    next_round_ms: BTreeMap<NodeId, u64>,
    pending_comparisons: BTreeMap<MessageId, PendingRootComparison>,
    /// Consecutive failed sessions, for the trees that this node shares with a live peer.
    failure_counts: BTreeMap<SyncTarget, u32>,
    pub pulls: Pulls,
    pub file_pulls: FilePulls,
}

impl AntiEntropy {
    /// Returns whether no session or pull is running or queued.
    pub fn is_idle(&self) -> bool {
        self.sessions.is_empty()
            && self.session_queue.is_empty()
            && self.file_pulls.reserved_trees().is_empty()
    }

    /// Returns whether a running session for `partition` started at or before `cutoff_ms`.
    pub fn has_session_started_by(&self, partition: Partition, cutoff_ms: u64) -> bool {
        let mut sessions = self.sessions.values().map(|active_session| &active_session.session);
        sessions.any(|session| {
            session.target.partition == partition && session.started_ms() <= cutoff_ms
        })
    }

    /// Returns the trees that are being pulled, or whose pull is queued. Peers must not push rows to
    /// them, which would repeat the work more slowly.
    pub fn pulled_trees(&self, trees: &MerkleTrees) -> BTreeSet<TreeId> {
        let queued = self.session_queue.iter().filter(|queued| self.needs_pull(trees, queued));
        let targets = queued.map(|queued| queued.target).chain(self.running_pulls());
        targets
            .map(SyncTarget::tree)
            .chain(self.file_pulls.reserved_trees().iter().copied())
            .collect()
    }

    fn needs_pull(&self, trees: &MerkleTrees, queued: &QueuedSession) -> bool {
        let tree = queued.target.tree();
        queued
            .peer_item_count
            .is_none_or(|item_count| self.pulls.is_needed(trees, tree, item_count))
    }

    fn running_pulls(&self) -> impl Iterator<Item = SyncTarget> {
        let sessions = self.sessions.values().map(|active_session| &active_session.session);
        sessions.filter(|session| session.is_pulling()).map(|session| session.target)
    }

    /// Records that a tree has everything that a peer's tree had.
    fn on_synced(&mut self, io: &Io<'_>, target: SyncTarget) {
        self.failure_counts.remove(&target);
        if io.cluster.membership.is_up_and_synced(target.peer) {
            self.pulls.remove(target.tree());
        }
    }

    /// Returns the number of partitions whose sessions with some peer keep failing.
    pub fn failing_partition_count(&self) -> u32 {
        let failures =
            self.failure_counts.iter().filter(|(_, count)| **count >= PERSISTENT_FAILURE_COUNT);
        failures.map(|(target, _)| target.partition).collect::<BTreeSet<_>>().len() as u32
    }

    /// Forgets the failures of trees that no longer need repair, or whose peer is reported as down.
    fn drop_obsolete_failures(&mut self, io: &Io<'_>) {
        let cluster = io.cluster;
        self.failure_counts.retain(|&SyncTarget { peer, partition, replication_factor }, _| {
            let mut rings = cluster.write_rings().iter();
            cluster.is_up(peer)
                && cluster.replication_factors().contains(&replication_factor)
                && !cluster.is_misplaced(partition, replication_factor)
                && rings.any(|ring| primaries(ring, partition, replication_factor).contains(&peer))
        });
    }

    fn is_running(&self, sync_target: SyncTarget) -> bool {
        let mut sessions = self.sessions.values();
        sessions.any(|active_session| active_session.session.target == sync_target)
    }

    /// Starts due rounds, times out root comparisons and advances the sessions.
    pub fn tick(&mut self, io: &mut Io<'_>, trees: &MerkleTrees) {
        self.drop_obsolete_failures(io);
        self.start_due_rounds(io, trees);
        let now_ms = io.now.monotonic_ms;
        let overdue_ids: Vec<MessageId> = self
            .pending_comparisons
            .iter()
            .filter(|(_, pending_comparison)| {
                now_ms >= pending_comparison.started_ms + ROOTS_TIMEOUT_MS
            })
            .map(|(id, _)| *id)
            .collect();
        for id in overdue_ids {
            io.take_pending_rpc(id);
            self.on_roots_lost(io, id);
        }
        self.run_sessions(io, trees);
        io.budget.is_pulling =
            !self.file_pulls.reserved_trees().is_empty() || self.running_pulls().next().is_some();
    }

    // Merkle root comparison.

    /// Starts a root comparison with every live peer whose round is due.
    fn start_due_rounds(&mut self, io: &mut Io<'_>, trees: &MerkleTrees) {
        let now_ms = io.now.monotonic_ms;
        let interval_ms = io.repair_settings.anti_entropy_interval_ms.max(1);
        let cluster = io.cluster;
        let Some(ring) = cluster.ring() else {
            return;
        };
        // Use binary search: a layout's nodes are sorted, and there may be a thousand.
        let nodes = ring.layout().nodes();
        debug_assert!(nodes.is_sorted());
        let peers = &nodes[nodes.partition_point(|node| *node <= io.me)..];
        self.next_round_ms.retain(|node, _| peers.binary_search(node).is_ok());
        for &peer in peers {
            // Add jitter, so that nodes that started together do not all compare at once.
            let rng = &mut io.rng;
            let due_ms = self.next_round_ms.entry(peer);
            let due_ms = due_ms.or_insert_with(|| now_ms + rng() % interval_ms);
            // Cap the due time at one interval from now, because the configured interval may be
            // shorter than the default used at startup.
            *due_ms = (*due_ms).min(now_ms + interval_ms);
            if now_ms < *due_ms || !cluster.is_up(peer) {
                continue;
            }
            *due_ms = now_ms + interval_ms;
            let mut shared_trees = Vec::new();
            for partition in (0..ring.layout().partitions()).map(Partition) {
                for &replication_factor in cluster.replication_factors() {
                    let primaries = primaries(ring, partition, replication_factor);
                    if primaries.contains(&io.me) && primaries.contains(&peer) {
                        shared_trees.push((partition, replication_factor));
                    }
                }
            }
            self.send_roots(io, trees, peer, &shared_trees, false);
        }
    }

    /// Sends the roots of the given trees to `peer` for comparison. `for_rebuild` is true if a
    /// rebuild waits for the result.
    pub fn send_roots(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        peer: NodeId,
        tree_ids: &[(Partition, ReplicationFactor)],
        for_rebuild: bool,
    ) {
        // A full disk may prevent the local tree, but a rebuild must not wait for it.
        for &(partition, replication_factor) in tree_ids {
            let sync_target = SyncTarget::new(peer, partition, replication_factor);
            if for_rebuild
                && trees.is_blocked(partition)
                && self.enqueue_session(io, sync_target, None, true)
            {
                io.queue_event(InternalEvent::TreeSyncFinished(sync_target, None));
            }
        }
        let tree_width = trees.width();
        let root = |&(partition, replication_factor): &(Partition, ReplicationFactor)| {
            let (hash, _) = trees.root(partition, replication_factor)?;
            Some(MerkleRoot { partition, class: replication_factor, hash })
        };
        let roots: Vec<MerkleRoot> = tree_ids.iter().filter_map(root).collect();
        let started_ms = io.now.monotonic_ms;
        for roots in Limit::RootsPerMessage.chunks(&roots, MAX_ROOTS_PER_MESSAGE) {
            io.counters.roots_compared += roots.len() as u64;
            let log_positions = trees.log_positions(roots.iter().map(|root| root.partition));
            let pending_comparison = PendingRootComparison {
                peer,
                roots: roots.iter().map(|root| (root.partition, root.class)).collect(),
                log_positions: log_positions.clone(),
                started_ms,
                for_rebuild,
            };
            let request = AntiEntropyRequest::CompareRoots {
                width: tree_width,
                roots: roots.to_vec(),
                log_positions,
            };
            let id = io.send_request(peer, AntiEntropyCaller::Roots, request);
            self.pending_comparisons.insert(id, pending_comparison);
        }
    }

    /// Handles the response to a root comparison, and queues a session for each tree that differs.
    pub fn on_roots_response(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        id: MessageId,
        response: AntiEntropyResult,
    ) {
        let (results, log_positions) = match response {
            Ok(AntiEntropyResponse::RootComparisons(results)) => (results, None),
            Ok(AntiEntropyResponse::RootsWithLogPositions {
                comparisons: results,
                log_positions,
            }) => (results, Some(log_positions)),
            _ => return self.on_roots_lost(io, id),
        };
        let Some(pending_comparison) = self.pending_comparisons.remove(&id) else {
            return;
        };
        io.record_root_comparison(&results);
        if let Some((local_positions, peer_positions)) =
            pending_comparison.log_positions.as_ref().zip(log_positions)
        {
            let roots = pending_comparison.roots.iter().copied();
            let sync_points = sync_points(roots, &results, local_positions, &peer_positions);
            io.queue_event(InternalEvent::RecordSyncPoints(peer_positions.log_id, sync_points));
        }
        for ((partition, replication_factor), result) in
            pending_comparison.roots.into_iter().zip(results)
        {
            let sync_target =
                SyncTarget::new(pending_comparison.peer, partition, replication_factor);
            let outcome = match result {
                RootComparison::Same => {
                    self.on_synced(io, sync_target);
                    Some(Some(pending_comparison.started_ms))
                }
                RootComparison::NoIndex if pending_comparison.for_rebuild => {
                    self.enqueue_session(io, sync_target, None, true).then_some(None)
                }
                RootComparison::Unknown | RootComparison::NoIndex => Some(None),
                RootComparison::Differs { items: peer_item_count } => {
                    if self.pulls.is_needed(trees, sync_target.tree(), peer_item_count) {
                        self.pulls.add(sync_target.tree(), peer_item_count);
                        self.file_pulls.add_source(io, sync_target, peer_item_count);
                    }
                    let for_rebuild = pending_comparison.for_rebuild;
                    self.enqueue_session(io, sync_target, Some(peer_item_count), for_rebuild)
                        .then_some(None)
                }
            };
            if let Some(started_ms) = outcome.filter(|_| pending_comparison.for_rebuild) {
                io.queue_event(InternalEvent::TreeSyncFinished(sync_target, started_ms));
            }
        }
        self.run_sessions(io, trees);
    }

    /// Queues an anti-entropy session for a Merkle tree that differs from the peer's. Sessions for
    /// a replica rebuild go first. Returns true if the session was dropped because the queue is
    /// full, or because the tree is reserved for a file pull.
    fn enqueue_session(
        &mut self,
        io: &mut Io<'_>,
        sync_target: SyncTarget,
        peer_item_count: Option<u64>,
        for_rebuild: bool,
    ) -> bool {
        if self.is_running(sync_target) {
            return false;
        }
        if self.file_pulls.reserved_trees().contains(&sync_target.tree()) {
            return true;
        }
        let is_same_tree = |queued: &QueuedSession| queued.target == sync_target;
        match self.session_queue.iter().position(is_same_tree) {
            Some(index) if for_rebuild => {
                self.session_queue.remove(index);
            }
            Some(_) => return false,
            None => io.counters.trees_differing += 1,
        }
        if Limit::QueuedSessions.is_reached(self.session_queue.len(), MAX_QUEUED_SESSIONS) {
            return true;
        }
        let queued = QueuedSession { target: sync_target, peer_item_count, for_rebuild };
        if for_rebuild {
            self.session_queue.push_front(queued)
        } else {
            self.session_queue.push_back(queued)
        }
        false
    }

    /// Handles a failed or timed-out Merkle root comparison, and reports the failure to any replica
    /// rebuild that waits for the result.
    pub fn on_roots_lost(&mut self, io: &mut Io<'_>, id: MessageId) {
        let Some(pending_comparison) = self
            .pending_comparisons
            .remove(&id)
            .filter(|pending_comparison| pending_comparison.for_rebuild)
        else {
            return;
        };
        for (partition, replication_factor) in pending_comparison.roots {
            let sync_target =
                SyncTarget::new(pending_comparison.peer, partition, replication_factor);
            io.queue_event(InternalEvent::TreeSyncFinished(sync_target, None));
        }
    }

    // File pulls.

    /// Advances the file pulls, and drops the queued sessions of their trees. A rebuild then compares the
    /// roots again, because a peer may lose its data during a long pull.
    fn run_file_pulls(&mut self, io: &mut Io<'_>, trees: &MerkleTrees) {
        let key_order_pulls: Vec<SyncTarget> = self.running_pulls().collect();
        self.file_pulls.tick(io, trees, &mut self.pulls, &key_order_pulls);
        let synced_ms =
            is_planted(PlantedBug::RebuildTrustsFilePull).then_some(io.now.monotonic_ms);
        self.session_queue.retain(|queued| {
            let is_reserved = self.file_pulls.reserved_trees().contains(&queued.target.tree());
            if is_reserved {
                io.queue_event(InternalEvent::TreeSyncFinished(queued.target, synced_ms));
            }
            !is_reserved
        });
    }

    /// Handles the response to a file pull's request, which is `None` if it was lost.
    pub fn on_file_page(
        &mut self,
        io: &mut Io<'_>,
        id: MessageId,
        response: Option<AntiEntropyResult>,
    ) {
        self.file_pulls.on_response(io, &mut self.pulls, id, response);
    }

    // Anti-entropy sessions.

    fn working_session_count(&self) -> usize {
        let sessions = self.sessions.values().map(|active_session| &active_session.session);
        sessions.filter(|session| !session.is_settling() && !session.is_pulling()).count()
    }

    /// Dequeues the first session that may start now, if any.
    fn take_startable(&mut self, io: &Io<'_>, trees: &MerkleTrees) -> Option<QueuedSession> {
        if self.session_queue.is_empty() || self.sessions.len() >= MAX_OPEN_SESSIONS {
            return None;
        }
        let pulls: Vec<SyncTarget> = self.running_pulls().collect();
        let may_pull = pulls.len() < max_running_pulls(io);
        let may_compare = self.working_session_count() < MAX_SESSIONS;
        if !may_pull && !may_compare {
            return None;
        }
        let can_start = |queued: &QueuedSession| {
            let pulls_from_peer = || pulls.iter().filter(|pull| pull.peer == queued.target.peer);
            let has_slot = if self.needs_pull(trees, queued) {
                may_pull && pulls_from_peer().count() < MAX_PULLS_PER_PEER
            } else {
                may_compare
            };
            has_slot && pulls.iter().all(|pull| pull.tree() != queued.target.tree())
        };
        let index = self.session_queue.iter().position(can_start)?;
        self.session_queue.remove(index)
    }

    fn run_sessions(&mut self, io: &mut Io<'_>, trees: &MerkleTrees) {
        self.run_file_pulls(io, trees);
        let now_ms = io.now.monotonic_ms;
        let session_ids: Vec<SessionId> = self.sessions.keys().copied().collect();
        if io.cluster.membership.is_removed(io.me) {
            // Abort all anti-entropy sessions, so that a stalled session cannot resume and fetch
            // rows after this node was removed from the cluster.
            self.session_queue.clear();
            for session_id in session_ids {
                self.end_session(io, session_id, false);
            }
            return;
        }
        let grace_ms = io.extra_repair_timeout_ms();
        let mut working_count = self.working_session_count();
        for session_id in session_ids {
            self.with_session(io, session_id, |ActiveSession { session, .. }| {
                if session.is_within_grace_period(grace_ms, now_ms) {
                    return None;
                }
                if !session.is_settling() {
                    return session.on_tick(trees, now_ms);
                }
                let action =
                    (working_count < MAX_SESSIONS).then(|| session.on_tick(trees, now_ms))?;
                action.inspect(|_| working_count += 1)
            });
        }
        while let Some(queued) = self.take_startable(io, trees) {
            let needs_pull = self.needs_pull(trees, &queued);
            let QueuedSession { target: sync_target, peer_item_count, for_rebuild } = queued;
            if !io.cluster.is_up(sync_target.peer) {
                io.queue_event(InternalEvent::TreeSyncFinished(sync_target, None));
                continue;
            }
            let session_id = SessionId(io.next_id());
            let item_count = peer_item_count.unwrap_or(0);
            let mut session = AntiEntropySession::new(sync_target, trees, item_count, now_ms);
            if peer_item_count.is_none() {
                session.pull_only();
            } else if needs_pull {
                session.pull_first(self.pulls.add(sync_target.tree(), item_count));
            }
            if !for_rebuild {
                let interval_ms = io.repair_settings.anti_entropy_interval_ms;
                session.confirm_differences_after(SETTLE_MS.min(interval_ms / 4));
            }
            let active_session =
                ActiveSession { session, writes_in_flight: 0, has_failed_write: false };
            self.sessions.insert(session_id, active_session);
            io.counters.sessions_started += 1;
            self.with_session(io, session_id, |active_session| {
                active_session.session.on_tick(trees, now_ms)
            });
        }
    }

    /// Calls `transition` on an anti-entropy session and executes the returned action.
    fn with_session(
        &mut self,
        io: &mut Io<'_>,
        session_id: SessionId,
        transition: impl FnOnce(&mut ActiveSession) -> Option<SessionAction>,
    ) {
        let Some(active_session) = self.sessions.get_mut(&session_id) else {
            return;
        };
        let was_pulling = active_session.session.is_pulling();
        let send_at_ms = if was_pulling { 0 } else { io.budget.sent.ready_at_ms() };
        active_session.session.pause_until(io.budget.received.ready_at_ms().max(send_at_ms));
        let Some(action) = transition(active_session) else {
            return;
        };

        let session = &active_session.session;
        if session.is_pulling() {
            self.pulls.advance(session.target.tree(), session.pulled_through());
        } else if was_pulling {
            self.pulls.remove(session.target.tree());
        }
        let (SyncTarget { peer, partition, .. }, now_ms) = (session.target, io.now.monotonic_ms);
        match action {
            SessionAction::Throttle => {}
            SessionAction::SendRequest(mut request) => {
                if let AntiEntropyRequest::PushRows { rows, .. } = &mut request {
                    io.remove_oversized_rows(peer, rows);
                    io.budget.sent.charge(estimate_rows_bytes(rows), now_ms);
                }
                io.send_request(peer, AntiEntropyCaller::Session(session_id), request);
            }
            SessionAction::Store(mut request) => {
                if let StoreRequest::ReadMany { max_bytes, .. } = &mut request {
                    *max_bytes = io.budget.batch_bytes();
                }
                io.store(Job::Session(session_id), request);
            }
            SessionAction::Apply(rows) => {
                if was_pulling {
                    self.pulls.count_page(rows.len(), estimate_rows_bytes(&rows));
                }
                active_session.writes_in_flight = rows.len();
                io.queue_event(InternalEvent::IngestRows(
                    RowSource::Session(session_id),
                    partition,
                    rows,
                ));
            }
            SessionAction::End { complete } => self.end_session(io, session_id, complete),
        }
    }

    fn end_session(&mut self, io: &mut Io<'_>, id: SessionId, succeeded: bool) {
        let Some(ActiveSession { session, .. }) = self.sessions.remove(&id) else {
            return;
        };
        io.queue_event(InternalEvent::CancelIngest(RowSource::Session(id)));
        io.counters.rows_sent += session.rows_sent;
        io.counters.anti_entropy_bytes += session.bytes_transferred;
        if succeeded && !session.is_one_way() {
            self.on_synced(io, session.target);
        } else {
            io.counters.sessions_failed += 1;
            let count = self.failure_counts.entry(session.target).or_default();
            *count = count.saturating_add(1);
        }
        let started_ms = succeeded.then(|| session.started_ms());
        io.queue_event(InternalEvent::TreeSyncFinished(session.target, started_ms));
    }

    /// Handles the result of storing some of the rows that a session fetched.
    pub fn on_rows_ingested(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        id: SessionId,
        row_count: usize,
        is_stored: bool,
    ) {
        let now_ms = io.now.monotonic_ms;
        self.with_session(io, id, |active_session| {
            active_session.has_failed_write |= !is_stored;
            active_session.writes_in_flight =
                active_session.writes_in_flight.saturating_sub(row_count);
            // Extend the session's deadline while its rows are queued for the local store.
            active_session.session.extend_deadline(now_ms);
            match active_session.has_failed_write {
                _ if active_session.writes_in_flight > 0 => None,
                true => Some(active_session.session.fail()),
                false => active_session.session.on_stored(trees, now_ms),
            }
        });
    }

    /// Passes the result of a store read to the session that requested it.
    pub fn on_store_reply(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        id: SessionId,
        reply: StoreResult<SessionRead>,
    ) {
        let now_ms = io.now.monotonic_ms;
        match (&reply, self.sessions.get(&id)) {
            (Ok(SessionRead::Leaves(batch)), _) => {
                io.counters.leaves_compared += batch.leaves.len() as u64
            }
            (Err(error), Some(ActiveSession { session, .. })) => {
                io.reload_trees_if_corrupt(session.target.partition, error)
            }
            _ => {}
        }
        self.with_session(io, id, |ActiveSession { session, .. }| match reply {
            Ok(SessionRead::ChildHashes(hashes)) => session.on_child_hashes(hashes, now_ms),
            Ok(SessionRead::Leaves(batch)) => session.on_leaves(LeafPage::new(batch), now_ms),
            Ok(SessionRead::Rows(RowBatch { rows, done })) => {
                session.on_rows(rows, done, trees, now_ms)
            }
            Err(_) => Some(session.fail()),
        });
    }

    /// Passes a peer's response to its session. A rejection usually fails the session.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        id: SessionId,
        response: AntiEntropyResult,
    ) {
        let now_ms = io.now.monotonic_ms;
        // If a large row has made its session time out, the next session waits longer.
        if let Ok(
            AntiEntropyResponse::LeafDiff { rows, .. }
            | AntiEntropyResponse::PulledRows { rows, .. },
        ) = &response
            && let Some((_, set)) = rows.last()
        {
            io.record_row_transfer(set.max_encoded_bytes());
        }
        self.with_session(io, id, |ActiveSession { session, .. }| match response {
            Ok(response) => session.on_response(response, trees, now_ms),
            Err(Rejection::Overloaded) => Some(session.on_overloaded(now_ms)),
            Err(Rejection::Storage(_)) => Some(session.on_peer_store_error(trees, now_ms)),
            Err(_) => Some(session.fail()),
        });
    }

    /// Fails a session whose request or response was lost.
    pub fn on_lost(&mut self, io: &mut Io<'_>, id: SessionId) {
        self.with_session(io, id, |active_session| Some(active_session.session.fail()));
    }
}
