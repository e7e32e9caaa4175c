//! Repairs corrupt rows from other replicas.
//!
//! When a read hits a corrupt row, the member fetches the item from another replica and rewrites
//! it, while the request waits. The member then scans all rows of the group, since corruption is
//! rarely isolated.
//!
//! The member keeps its role and its other rows, so two replicas with different corrupt rows can
//! repair each other. A repaired item may be newer than the local applied index. That is safe: the
//! entries in between are replayed onto it, and until then a leader reads them from its overlay.
//!
//! If no member has an intact copy, the leader reports the item as lost and logs its deletion.
//! Otherwise it would fail every write, scan and snapshot that reaches it. The deletion waits until
//! the loss is durably recorded, because nothing else names the item afterwards.
//!
//! Guarantees: a repair never replaces an item with an older version or resurrects a deleted one. A
//! corrupt row is never treated as absent, and is given up only after every member has responded.
//! It is kept while a member's disk has read errors, because that copy may be intact.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use serde::{Deserialize, Serialize};

use crate::entry::{Change, Command, Index};
use crate::groups::Effect;
use crate::groups::commits::CommitPipeline;
use crate::groups::context::{GroupContext, Job, PendingCommit, PendingRequest, RequestSender};
use crate::groups::group::leader_reads::LeaderRead;
use crate::groups::group_core::GroupCore;
use crate::groups::messages::{MemberReply, SnapshotMessage};
use crate::groups::requests::reject;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Item, Rejection, RequestKind};
use crate::storage::{
    SnapshotUpdate, StorageFailure, StorageResult, StrictStoreReply, StrictStoreRequest,
};

/// How long a member waits for a row before trying another replica, in milliseconds.
const FETCH_TIMEOUT_MS: u64 = 1_000;
/// The pause between steps of a row repair, in milliseconds, which gives priority to client
/// requests. Applies between scan batches, and after a replica could not supply a row.
const REPAIR_STEP_DELAY_MS: u64 = 20;
/// How long requests wait for a row repair that makes no progress before they are rejected, in
/// milliseconds.
const MAX_REPAIR_WAIT_MS: u64 = 3_000;
/// If a row is corrupt again within this many milliseconds of its repair, the underlying page or
/// file is assumed to be corrupt.
const RECURRENCE_WINDOW_MS: u64 = 10_000;

/// The minimum time between the end of a full corruption scan and the start of the next, in
/// milliseconds.
const RESCAN_COOLDOWN_MS: u64 = 2_000;
/// For how long a full scan counts as proof that the rows are intact, in milliseconds.
const VERIFICATION_VALIDITY_MS: u64 = 60_000;

/// A replica's response to a request for one row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum FetchedRow {
    /// The replica cannot read the row, or is behind the requester.
    Unavailable,
    Absent,
    Present(Box<Item>),
}

/// The current step of a row repair. The random ids filter out stale replies.
#[derive(Clone, PartialEq, Eq, Debug)]
enum RepairStep {
    Idle,
    Scanning(u64),
    Fetching(u64, ItemKey),
    Writing(u64, ItemKey),
}

/// When the repair of a row completed.
#[derive(Debug)]
struct CompletedRepair {
    at_ms: u64,
    /// The reads up to this job id began earlier, so they may have seen the corrupt row.
    last_job_id: u64,
}

/// The corrupt rows of one replica, and the state of their repair.
#[derive(Debug)]
struct RowRepair {
    /// The corrupt rows, each with the commit index at its detection. Any replica that has applied
    /// that index can supply the row, because a later write removes the row from this map. The
    /// current commit index would not do: under constant writes, no follower ever reaches it.
    corrupt_keys: BTreeMap<ItemKey, Index>,
    /// For the first of those rows, the peers that have responded that they have no copy.
    peers_without_copy: Option<(ItemKey, BTreeSet<NodeId>)>,
    /// Those of the corrupt rows that this member has reported as lost.
    reported_keys: BTreeSet<ItemKey>,
    /// The key after which the corruption scan continues. The outer `None` means that the scan is
    /// complete.
    scan_cursor: Option<Option<ItemKey>>,
    /// When the last corruption scan batch completed.
    last_scan_ms: u64,
    /// Whether that batch reached the last row.
    is_scan_complete: bool,
    /// The recently repaired keys, with the time of each repair.
    recently_repaired: BTreeMap<ItemKey, CompletedRepair>,
    step: RepairStep,
    due_ms: u64,
    /// When the last row was repaired, or else when the repair began.
    last_progress_ms: u64,
    /// The number of fetches since the last successful repair.
    fetch_attempts: usize,
    /// The requests that hit a corrupt row and are waiting for its repair.
    waiting_requests: Vec<PendingRequest>,
    last_error: String,
}

impl RowRepair {
    fn new(now_ms: u64) -> Box<Self> {
        Box::new(RowRepair {
            corrupt_keys: BTreeMap::new(),
            peers_without_copy: None,
            reported_keys: BTreeSet::new(),
            scan_cursor: Some(None),
            last_scan_ms: now_ms,
            is_scan_complete: false,
            recently_repaired: BTreeMap::new(),
            step: RepairStep::Idle,
            due_ms: now_ms,
            last_progress_ms: now_ms,
            fetch_attempts: 0,
            waiting_requests: Vec::new(),
            last_error: String::new(),
        })
    }

    /// Queues the repair of rows, except those that are already queued or were recently repaired.
    fn queue_rows(&mut self, keys: impl IntoIterator<Item = ItemKey>, commit_index: Index) {
        for key in keys.into_iter().filter(|key| !self.recently_repaired.contains_key(key)) {
            self.corrupt_keys.entry(key).or_insert(commit_index);
        }
    }

    /// Returns whether the row awaits repair, and no other member has a copy of it.
    fn is_lost(&self, core: &GroupCore, ctx: &GroupContext, key: &ItemKey) -> bool {
        let responses = self.peers_without_copy.as_ref().filter(|(other, _)| other == key);
        let has_no_copy = |node| {
            responses.is_some_and(|(_, peers)| {
                peers.contains(&node) || is_planted(PlantedBug::RowGivenUpEarly)
            })
        };
        self.corrupt_keys.contains_key(key)
            && core.nodes().all(|node| node == ctx.me.node || has_no_copy(node))
            && (!ctx.has_read_errors() || is_planted(PlantedBug::UnreadableRowGivenUp))
            && !is_planted(PlantedBug::LostRowKept)
    }

    /// Removes a row from the queue, together with what its fetches have found.
    fn remove_row(&mut self, key: &ItemKey) {
        self.corrupt_keys.remove(key);
        self.reported_keys.remove(key);
        self.peers_without_copy.take_if(|(other, _)| other == key);
    }

    fn is_finished(&self) -> bool {
        self.corrupt_keys.is_empty()
            && self.scan_cursor.is_none()
            && self.waiting_requests.is_empty()
    }

    /// Forgets repairs older than `RECURRENCE_WINDOW_MS`, so that a row that becomes corrupt again
    /// can be repaired again.
    fn forget_old_repairs(&mut self, now_ms: u64) {
        self.recently_repaired.retain(|_, repaired| now_ms < repaired.at_ms + RECURRENCE_WINDOW_MS);
    }

    /// Returns when the row repair should continue, or `None` if the repair is finished or waiting
    /// for the store.
    fn due_ms(&self) -> Option<u64> {
        let awaits_store = matches!(self.step, RepairStep::Scanning(_) | RepairStep::Writing(..));
        (!awaits_store && !self.is_finished()).then_some(self.due_ms)
    }

    /// Removes the keys that a committed entry overwrites or deletes from the repair queue.
    fn on_committed(&mut self, command: &Command) {
        if is_planted(PlantedBug::RepairedWithStaleRow) {
            return;
        }
        let writes = command.writes().iter();
        let item_writes = writes.filter(|write| !matches!(write.change, Change::Keep));
        let dropped = match command {
            Command::DropTable(dropped) => &dropped.keys[..],
            _ => &[],
        };
        for key in item_writes.map(|write| &write.key).chain(dropped) {
            self.remove_row(key);
            // Cancel the fetch of this row from another replica: the fetched copy may predate this
            // log entry, and must never overwrite the entry's write.
            if matches!(&self.step, RepairStep::Fetching(_, requested_key) if requested_key == key)
            {
                (self.step, self.due_ms) = (RepairStep::Idle, 0);
            }
        }
    }

    /// Removes and returns the requests that wait for the repair of the item `key`. If `key` is
    /// `None`, returns all waiting requests.
    fn take_waiting_requests(&mut self, key: Option<&ItemKey>) -> Vec<PendingRequest> {
        let matches_key = |pending_request: &mut PendingRequest| {
            key.is_none_or(|key| {
                single_key(pending_request).is_some_and(|request_key| request_key == key)
            })
        };
        self.waiting_requests.extract_if(.., matches_key).collect()
    }

    fn pause(&mut self, ctx: &GroupContext, delay_ms: u64) {
        self.step = RepairStep::Idle;
        self.due_ms = ctx.now_ms() + delay_ms;
    }
}

/// Returns the key that a request accesses, or `None` if it reads many items.
pub(crate) fn single_key(pending_request: &PendingRequest) -> Option<&ItemKey> {
    let is_range_read = matches!(
        pending_request.request.kind,
        RequestKind::Scan(_)
            | RequestKind::ReadChanges(_)
            | RequestKind::ReadHistory(..)
            | RequestKind::ReadHistoryEnds
    );
    (!is_range_read).then_some(&pending_request.request.key)
}

/// Repairs the corrupt rows of one group member.
#[derive(Debug, Default)]
pub(crate) struct RowRepairer {
    /// The state of repairing corrupt rows, if any were found.
    repair: Option<Box<RowRepair>>,
    /// When this member last transferred leadership because of a row that it cannot repair.
    last_corruption_transfer_ms: Option<u64>,
}

impl RowRepairer {
    /// Returns when the repair should continue, or `None` if no step is scheduled.
    pub fn due_ms(&self) -> Option<u64> {
        self.repair.as_ref()?.due_ms()
    }

    /// Cancels the repair of the rows that a committed entry overwrites or deletes.
    pub fn on_committed(&mut self, command: &Command) {
        if let Some(repair) = &mut self.repair {
            repair.on_committed(command);
        }
    }

    /// Starts or extends a repair after a corrupt row was detected. `key` identifies the row, if
    /// known.
    pub fn record_corruption(
        &mut self,
        core: &GroupCore,
        ctx: &GroupContext,
        key: Option<&ItemKey>,
    ) {
        let now_ms = ctx.now_ms();
        let repair = self.repair.get_or_insert_with(|| RowRepair::new(now_ms));
        let was_finished = repair.is_finished();
        repair.forget_old_repairs(now_ms);
        if repair.scan_cursor.is_none() && now_ms >= repair.last_scan_ms + RESCAN_COOLDOWN_MS {
            repair.scan_cursor = Some(None);
        }
        repair.queue_rows(key.cloned(), core.commit_index);
        if was_finished && !repair.is_finished() {
            repair.last_progress_ms = now_ms;
        }
    }

    /// Returns whether a recent scan has read every row, and all of them are intact now. Otherwise
    /// makes sure that such a scan is running.
    pub fn verify_rows(&mut self, now_ms: u64) -> bool {
        let repair = self.repair.get_or_insert_with(|| RowRepair::new(now_ms));
        let is_recent = now_ms < repair.last_scan_ms + VERIFICATION_VALIDITY_MS;
        if repair.scan_cursor.is_none() && !(repair.is_scan_complete && is_recent) {
            repair.scan_cursor = Some(None);
        }
        repair.scan_cursor.is_none() && repair.corrupt_keys.is_empty()
    }

    /// Returns true if the row with item key `key` awaits repair and the repair has not stalled. If
    /// `key` is `None`, checks for any row.
    pub fn expects_repair(&self, ctx: &GroupContext, key: Option<&ItemKey>) -> bool {
        let Some(repair) = &self.repair else {
            return false;
        };
        let is_pending = match key {
            Some(key) => repair.corrupt_keys.contains_key(key),
            None => !repair.corrupt_keys.is_empty() || repair.scan_cursor.is_some(),
        };
        is_pending && ctx.now_ms() < repair.last_progress_ms + MAX_REPAIR_WAIT_MS
    }

    /// Returns true if the row was repaired after the read `job_id` began, so that the read's failure
    /// is no evidence of a recurrence. If `key` is `None`, checks for any row.
    pub fn was_repaired_during(&self, job_id: u64, key: Option<&ItemKey>) -> bool {
        let overlaps = |repaired: &CompletedRepair| job_id <= repaired.last_job_id;
        self.repair.as_ref().is_some_and(|repair| match key {
            Some(key) => repair.recently_repaired.get(key).is_some_and(overlaps),
            None => repair.recently_repaired.values().any(overlaps),
        })
    }

    /// Handles a client request that hit a corrupt row. Queues the request if the row is being
    /// repaired, and rejects the request otherwise.
    pub fn queue_or_reject(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        pending_request: PendingRequest,
        reason: String,
    ) {
        let key = single_key(&pending_request).cloned();
        let is_pending = self.expects_repair(ctx, key.as_ref());
        if let Some(repair) = self.repair.as_mut().filter(|_| is_pending) {
            repair.last_error = reason;
            return repair.waiting_requests.push(pending_request);
        }
        reject(ctx, &pending_request, Rejection::Storage(StorageFailure::Other(reason)));
        let now_ms = ctx.now_ms();
        let cannot_repair = self.repair.as_ref().is_some_and(|repair| match &key {
            Some(key) => repair.recently_repaired.contains_key(key),
            None => repair.scan_cursor.is_none(),
        });
        if cannot_repair
            && self
                .last_corruption_transfer_ms
                .is_none_or(|at_ms| now_ms >= at_ms + RECURRENCE_WINDOW_MS)
        {
            // Transfer leadership to a replica that can read the row. The corrupt file is salvaged
            // when this node restarts.
            self.last_corruption_transfer_ms = Some(now_ms);
            core.raft.transfer_leadership(now_ms, None, &mut core.actions);
        }
    }

    /// Runs the next step of the row repair if it is due. Returns the requests to dispatch again.
    pub fn advance(
        &mut self,
        core: &mut GroupCore,
        commits: &CommitPipeline,
        ctx: &mut GroupContext,
    ) -> Vec<PendingRequest> {
        let now_ms = ctx.now_ms();
        let is_store_failing = commits.is_store_failing();
        let Some(repair) = &mut self.repair else {
            return Vec::new();
        };
        if repair.due_ms().is_none_or(|due_ms| now_ms < due_ms) {
            return Vec::new();
        }
        let source = core.choose_source_replica(ctx, repair.fetch_attempts);
        let first_key = repair.corrupt_keys.keys().next();
        let is_lost =
            core.raft.can_serve() && first_key.is_some_and(|key| repair.is_lost(core, ctx, key));
        let cannot_repair =
            source.is_none() && !is_lost || now_ms >= repair.last_progress_ms + MAX_REPAIR_WAIT_MS;
        if cannot_repair && !repair.corrupt_keys.is_empty() {
            let reason = repair.last_error.clone();
            for pending_request in repair.take_waiting_requests(None) {
                reject(
                    ctx,
                    &pending_request,
                    Rejection::Storage(StorageFailure::Other(reason.clone())),
                );
            }
        }
        let rpc_id = (ctx.rng)();
        let group = core.id;
        match (repair.corrupt_keys.first_key_value(), repair.scan_cursor.clone(), source) {
            _ if is_store_failing => repair.pause(ctx, FETCH_TIMEOUT_MS),
            // Waiting is no progress, so requests are rejected if the record cannot be written.
            _ if is_lost && ctx.awaits_loss_record() => repair.pause(ctx, REPAIR_STEP_DELAY_MS),
            (Some((key, _)), ..) if is_lost => {
                let key = key.clone();
                let read = StrictStoreRequest::Read { group, key: key.clone(), request_id: None };
                core.submit_read(ctx, read, LeaderRead::LostRow(key));
                repair.pause(ctx, FETCH_TIMEOUT_MS);
            }
            (Some((key, &applied)), _, Some(source)) => {
                repair.fetch_attempts += 1;
                repair.step = RepairStep::Fetching(rpc_id, key.clone());
                repair.due_ms = now_ms + FETCH_TIMEOUT_MS;
                let request = SnapshotMessage::RowRequest { rpc_id, key: key.clone(), applied };
                ctx.send_snapshot_message(source, group, request);
            }
            (Some(_), _, None) => repair.pause(ctx, FETCH_TIMEOUT_MS),
            (None, Some(after), _) => {
                repair.step = RepairStep::Scanning(rpc_id);
                let scan = StrictStoreRequest::FindCorruptRows { group, after };
                ctx.submit_to_store(scan, Job::FindCorruptRows(group, rpc_id));
            }
            (None, None, _) => return repair.take_waiting_requests(None),
        }
        Vec::new()
    }

    /// Handles the leader's read of a row that no other member has. If the row is still corrupt and
    /// has no pending write, reports its loss. Returns true once that is recorded, so that the leader
    /// must delete the row.
    pub fn on_lost_row_read(
        &mut self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        key: &ItemKey,
        reply: &StorageResult,
    ) -> bool {
        let repair = self.repair.as_mut();
        let Some(repair) = repair.filter(|repair| repair.is_lost(core, ctx, key)) else {
            return false;
        };
        if repair.step == RepairStep::Idle && reply.is_ok() {
            repair.pause(ctx, REPAIR_STEP_DELAY_MS);
            repair.last_progress_ms = ctx.now_ms();
        }
        match reply {
            Ok(StrictStoreReply::Unreadable(_)) => {
                let has_pending_write = core.overlay.item(key, Index::MAX).is_some();
                if !has_pending_write && repair.reported_keys.insert(key.clone()) {
                    ctx.report_loss(Effect::ItemLost { key: key.clone() });
                }
                !has_pending_write && !ctx.awaits_loss_record()
            }
            Ok(_) => {
                repair.remove_row(key);
                false
            }
            Err(_) => false,
        }
    }

    /// Handles a batch of results from the corruption scan. Returns false for a stale reply.
    pub fn on_corruption_scan(
        &mut self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        step_id: u64,
        reply: StorageResult,
    ) -> bool {
        let repair = self.repair.as_mut();
        let Some(repair) = repair.filter(|repair| repair.step == RepairStep::Scanning(step_id))
        else {
            return false;
        };
        repair.pause(ctx, REPAIR_STEP_DELAY_MS);
        repair.last_scan_ms = ctx.now_ms();
        repair.is_scan_complete =
            matches!(reply, Ok(StrictStoreReply::CorruptRows { resume_after: None, .. }));
        // A membership change may be waiting for this scan.
        ctx.needs_membership_check |= repair.is_scan_complete;
        repair.scan_cursor = match reply {
            Ok(StrictStoreReply::CorruptRows { keys, resume_after, .. }) => {
                repair.queue_rows(keys, core.commit_index);
                resume_after.map(Some)
            }
            // Abandon the scan. The next read of a corrupt row restarts it.
            _ => None,
        };
        true
    }

    /// Overwrites a corrupt row with the copy fetched from another replica.
    pub fn on_row_fetched(
        &mut self,
        core: &GroupCore,
        commits: &mut CommitPipeline,
        ctx: &mut GroupContext,
        (from, rpc_id): (NodeId, u64),
        (row, has_no_copy): (FetchedRow, bool),
    ) {
        let Some(repair) = &mut self.repair else {
            return;
        };
        let RepairStep::Fetching(expected_rpc_id, key) = &repair.step else {
            return;
        };
        if *expected_rpc_id != rpc_id {
            return;
        }
        let key = key.clone();
        let mut update = SnapshotUpdate::default();
        match row {
            FetchedRow::Present(item) => update.items.push((key.clone(), *item)),
            FetchedRow::Absent => update.deleted_keys.push(key.clone()),
            FetchedRow::Unavailable => {
                repair.peers_without_copy.take_if(|(other, _)| *other != key);
                if has_no_copy {
                    repair.peers_without_copy.get_or_insert((key, BTreeSet::new())).1.insert(from);
                }
                return repair.pause(ctx, REPAIR_STEP_DELAY_MS);
            }
        }
        let step_id = (ctx.rng)();
        repair.step = RepairStep::Writing(step_id, key);
        commits.flush_deferred(core, ctx);
        let mut batch = PendingCommit::new(core.id);
        batch.commit.snapshot_update = Some(Box::new(update));
        batch.commit.can_defer_sync = false;
        ctx.submit_to_store(
            StrictStoreRequest::Commit(batch.commit),
            Job::WriteRepairedRow(core.id, step_id),
        );
    }

    /// Handles the completion or failure of a repair write. Returns the requests that waited for
    /// it, or `None` for a stale reply.
    pub fn on_row_repaired(
        &mut self,
        ctx: &GroupContext,
        step: u64,
    ) -> Option<Vec<PendingRequest>> {
        let repair = self.repair.as_mut()?;
        let key = match &repair.step {
            RepairStep::Writing(step_id, key) if *step_id == step => key.clone(),
            _ => return None,
        };
        repair.pause(ctx, 0);
        (repair.last_progress_ms, repair.fetch_attempts) = (ctx.now_ms(), 0);
        repair.remove_row(&key);
        let released_requests = repair.take_waiting_requests(Some(&key));
        let completed = CompletedRepair { at_ms: ctx.now_ms(), last_job_id: ctx.last_job_id() };
        repair.recently_repaired.insert(key, completed);
        Some(released_requests)
    }

    /// Cancels the repair because a snapshot is replacing all rows. A late repair could resurrect
    /// an item that the snapshot no longer contains.
    pub fn cancel(&mut self, ctx: &mut GroupContext) {
        self.redirect_waiters(ctx, None);
        self.repair = None;
    }

    /// Redirects the requests that are waiting for a repair to the next leader.
    pub fn redirect_waiters(&mut self, ctx: &mut GroupContext, leader: Option<NodeId>) {
        let Some(repair) = &mut self.repair else {
            return;
        };
        for pending_request in repair.take_waiting_requests(None) {
            let reply = MemberReply::NotLeader { leader, may_have_applied: false };
            ctx.reply(pending_request.sender, reply);
        }
    }
}

/// Serves a row to a peer whose own copy is corrupt, provided that the local store has applied
/// the log up to index `applied`.
pub(crate) fn on_row_request(
    core: &GroupCore,
    ctx: &mut GroupContext,
    (from, rpc_id): (NodeId, u64),
    key: ItemKey,
    applied: Index,
    is_receiving_snapshot: bool,
) {
    let is_recent_enough =
        core.store_applied_position.0 >= applied || is_planted(PlantedBug::RepairedWithStaleRow);
    let to = RequestSender { node: from, rpc_id };
    if !is_receiving_snapshot && !is_recent_enough {
        return send_row(ctx, core.id, to, (FetchedRow::Unavailable, false));
    }
    let (group, is_partial) = (core.id, is_receiving_snapshot);
    let read = StrictStoreRequest::Read { group, key: key.clone(), request_id: None };
    ctx.submit_to_store(read, Job::ReadRowForPeer { group, key, to, is_partial });
}

/// Sends the result of a row read to the repairing replica. A replica that `is_partial` cannot supply
/// rows, but it can report that it has no copy.
pub(crate) fn on_row_read(
    ctx: &mut GroupContext,
    (group, is_partial): (Partition, bool),
    to: RequestSender,
    reply: StorageResult,
) {
    let response = match reply {
        Ok(StrictStoreReply::Item { item, .. }) if is_partial => {
            (FetchedRow::Unavailable, item.is_none())
        }
        Ok(StrictStoreReply::Item { item, .. }) => {
            (item.map_or(FetchedRow::Absent, |item| FetchedRow::Present(Box::new(item))), false)
        }
        Ok(StrictStoreReply::Unreadable(_)) => (FetchedRow::Unavailable, !ctx.has_read_errors()),
        _ => (FetchedRow::Unavailable, false),
    };
    send_row(ctx, group, to, response);
}

fn send_row(
    ctx: &mut GroupContext,
    group: Partition,
    RequestSender { node, rpc_id }: RequestSender,
    (row, has_no_copy): (FetchedRow, bool),
) {
    ctx.send_snapshot_message(
        node,
        group,
        SnapshotMessage::RowResponse { rpc_id, row, has_no_copy },
    );
}
