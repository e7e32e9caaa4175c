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
//! Guarantees: a repair never replaces an item with an older version or resurrects a deleted one. A
//! corrupt row is never treated as absent.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::planted_bugs::{PlantedBug, is_planted};
use serde::{Deserialize, Serialize};

use crate::entry::{Change, Command, Index};
use crate::groups::MemberReply;
use crate::groups::context::{GroupContext, Job, PendingCommit, PendingRequest, RequestSender};
use crate::groups::group::RaftGroup;
use crate::groups::messages::SnapshotMessage;
use crate::groups::requests::reject;
use crate::request::{Item, Rejection, RequestKind};
use crate::storage::{SnapshotUpdate, StorageResult, StrictStoreReply, StrictStoreRequest};

/// How long a member waits for a row before trying another replica, in milliseconds.
const FETCH_TIMEOUT_MS: u64 = 1_000;
/// The delay before retrying a replica that could not supply a row, and between corruption scan
/// batches, in milliseconds. The delay gives priority to client requests.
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

/// The corrupt rows of one replica, and the state of their repair.
#[derive(Debug)]
pub(crate) struct RowRepair {
    corrupt_keys: BTreeSet<ItemKey>,
    /// The key after which the corruption scan continues. The outer `None` means that the scan is
    /// complete.
    scan_cursor: Option<Option<ItemKey>>,
    /// When the last corruption scan batch completed.
    last_scan_ms: u64,
    /// The recently repaired keys, with the time of each repair.
    recently_repaired: BTreeMap<ItemKey, u64>,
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
            corrupt_keys: BTreeSet::new(),
            scan_cursor: Some(None),
            last_scan_ms: now_ms,
            recently_repaired: BTreeMap::new(),
            step: RepairStep::Idle,
            due_ms: now_ms,
            last_progress_ms: now_ms,
            fetch_attempts: 0,
            waiting_requests: Vec::new(),
            last_error: String::new(),
        })
    }

    fn is_finished(&self) -> bool {
        self.corrupt_keys.is_empty()
            && self.scan_cursor.is_none()
            && self.waiting_requests.is_empty()
    }

    /// Forgets old repairs, so that new corruption of those rows is repaired again.
    fn prune_repaired(&mut self, now_ms: u64) {
        self.recently_repaired.retain(|_, at_ms| now_ms < *at_ms + RECURRENCE_WINDOW_MS);
    }

    /// Returns when the row repair should continue, or `None` if the repair is finished or waiting
    /// for the store.
    pub fn due_ms(&self) -> Option<u64> {
        let awaits_store = matches!(self.step, RepairStep::Scanning(_) | RepairStep::Writing(..));
        (!awaits_store && !self.is_finished()).then_some(self.due_ms)
    }

    /// Removes the keys that a committed entry overwrites or deletes from the repair queue.
    pub fn on_committed(&mut self, command: &Command) {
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
            self.corrupt_keys.remove(key);
            // Cancel the fetch of this row, because the response may predate this log entry. The
            // response must be ignored even if a read hits the corrupt row again before the store
            // applies the entry.
            if matches!(&self.step, RepairStep::Fetching(_, requested_key) if requested_key == key)
            {
                (self.step, self.due_ms) = (RepairStep::Idle, 0);
            }
        }
    }

    /// Removes and returns the requests waiting for this single key, or all waiting requests for
    /// `None`.
    fn release(&mut self, key: Option<&ItemKey>) -> Vec<PendingRequest> {
        let matches_key = |pending: &mut PendingRequest| {
            key.is_none_or(|key| single_key(pending).is_some_and(|request_key| request_key == key))
        };
        self.waiting_requests.extract_if(.., matches_key).collect()
    }

    fn pause(&mut self, ctx: &GroupContext, delay_ms: u64) {
        self.step = RepairStep::Idle;
        self.due_ms = ctx.now_ms() + delay_ms;
    }
}

/// Returns the key that a request accesses, or `None` if it reads many items.
fn single_key(pending: &PendingRequest) -> Option<&ItemKey> {
    let is_range_read = matches!(
        pending.request.kind,
        RequestKind::Scan(_) | RequestKind::ReadChanges(_) | RequestKind::ReadHistory(..)
    );
    (!is_range_read).then_some(&pending.request.key)
}

impl RaftGroup {
    /// Starts or extends a repair after a corrupt row was detected. `key` identifies the row, if
    /// known.
    pub fn on_corruption(&mut self, ctx: &mut GroupContext, key: Option<&ItemKey>) {
        let has_others = self.nodes().any(|node| node != ctx.me.node);
        if self.snapshot.is_some() || !has_others {
            // Skip the repair: a snapshot is replacing all rows anyway, or there is no other
            // replica.
            return;
        }
        let now_ms = ctx.now_ms();
        let repair = self.row_repair.get_or_insert_with(|| RowRepair::new(now_ms));
        let was_finished = repair.is_finished();
        repair.prune_repaired(now_ms);
        if repair.scan_cursor.is_none() && now_ms >= repair.last_scan_ms + RESCAN_COOLDOWN_MS {
            repair.scan_cursor = Some(None);
        }
        let is_new = |key: &&ItemKey| !repair.recently_repaired.contains_key(*key);
        repair.corrupt_keys.extend(key.filter(is_new).cloned());
        if was_finished && !repair.is_finished() {
            repair.last_progress_ms = now_ms;
        }
        self.advance_row_repair(ctx);
    }

    /// Returns true if a repair of this key, or of any row for `None`, is pending and has not
    /// stalled.
    pub fn expects_repair(&self, ctx: &GroupContext, key: Option<&ItemKey>) -> bool {
        let Some(repair) = &self.row_repair else {
            return false;
        };
        let is_pending = match key {
            Some(key) => repair.corrupt_keys.contains(key),
            None => !repair.corrupt_keys.is_empty() || repair.scan_cursor.is_some(),
        };
        is_pending && ctx.now_ms() < repair.last_progress_ms + MAX_REPAIR_WAIT_MS
    }

    /// Handles a client request that hit a corrupt row: queues it until the repair, or rejects it.
    pub fn on_unreadable(
        &mut self,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        reason: String,
    ) {
        let key = single_key(&pending).cloned();
        self.on_corruption(ctx, key.as_ref());
        let is_pending = self.expects_repair(ctx, key.as_ref());
        if let Some(repair) = self.row_repair.as_mut().filter(|_| is_pending) {
            repair.last_error = reason;
            return repair.waiting_requests.push(pending);
        }
        reject(ctx, &pending, Rejection::Storage(reason));
        let now_ms = ctx.now_ms();
        let cannot_repair = self.row_repair.as_ref().is_some_and(|repair| match &key {
            Some(key) => repair.recently_repaired.contains_key(key),
            None => repair.scan_cursor.is_none(),
        });
        if cannot_repair
            && self
                .last_corruption_transfer_ms
                .is_none_or(|at_ms| now_ms >= at_ms + RECURRENCE_WINDOW_MS)
        {
            // Transfer leadership to a replica that can read the row. The corrupt file is replaced
            // when this node restarts.
            self.last_corruption_transfer_ms = Some(now_ms);
            self.core.raft.transfer_leadership(now_ms, None, &mut self.core.actions);
        }
    }

    /// Runs the next step of the row repair if it is due.
    pub fn advance_row_repair(&mut self, ctx: &mut GroupContext) {
        let now_ms = ctx.now_ms();
        let is_store_failing = self.commits.is_store_failing();
        let fetch_attempts = self.row_repair.as_ref().map_or(0, |repair| repair.fetch_attempts);
        let source = self.choose_source_replica(ctx, fetch_attempts);
        let Some(repair) = &mut self.row_repair else {
            return;
        };
        if repair.due_ms().is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }
        let cannot_repair =
            source.is_none() || now_ms >= repair.last_progress_ms + MAX_REPAIR_WAIT_MS;
        if cannot_repair && !repair.corrupt_keys.is_empty() {
            let reason = repair.last_error.clone();
            for pending in repair.release(None) {
                reject(ctx, &pending, Rejection::Storage(reason.clone()));
            }
        }
        let rpc_id = (ctx.rng)();
        let group = self.core.id;
        match (repair.corrupt_keys.first().cloned(), repair.scan_cursor.clone(), source) {
            _ if is_store_failing => repair.pause(ctx, FETCH_TIMEOUT_MS),
            (Some(key), _, Some(source)) => {
                repair.fetch_attempts += 1;
                repair.step = RepairStep::Fetching(rpc_id, key.clone());
                repair.due_ms = now_ms + FETCH_TIMEOUT_MS;
                let applied = self.core.commit_index;
                let request = SnapshotMessage::RowRequest { rpc_id, key, applied };
                ctx.send_snapshot_message(source, group, request);
            }
            (Some(_), _, None) => repair.pause(ctx, FETCH_TIMEOUT_MS),
            (None, Some(after), _) => {
                repair.step = RepairStep::Scanning(rpc_id);
                let scan = StrictStoreRequest::FindCorruptRows { group, after };
                ctx.submit_to_store(scan, Job::FindCorruptRows(group, rpc_id));
            }
            (None, None, _) => {
                for pending in repair.release(None) {
                    self.dispatch_request(ctx, pending);
                }
            }
        }
    }

    /// Handles a batch of results from the corruption scan.
    pub fn on_corruption_scan(
        &mut self,
        ctx: &mut GroupContext,
        step_id: u64,
        reply: StorageResult,
    ) {
        let repair = self.row_repair.as_mut();
        let Some(repair) = repair.filter(|repair| repair.step == RepairStep::Scanning(step_id))
        else {
            return;
        };
        repair.pause(ctx, REPAIR_STEP_DELAY_MS);
        repair.last_scan_ms = ctx.now_ms();
        repair.scan_cursor = match reply {
            Ok(StrictStoreReply::CorruptRows { keys, resume_after }) => {
                let new_keys =
                    keys.into_iter().filter(|key| !repair.recently_repaired.contains_key(key));
                repair.corrupt_keys.extend(new_keys);
                resume_after.map(Some)
            }
            // Abandon the scan. The next read of a corrupt row restarts it.
            _ => None,
        };
        self.advance_row_repair(ctx);
        self.execute_actions(ctx);
    }

    /// Overwrites a corrupt row with the copy fetched from another replica.
    pub fn on_row_fetched(&mut self, ctx: &mut GroupContext, rpc_id: u64, row: FetchedRow) {
        let Some(repair) = &mut self.row_repair else {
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
            FetchedRow::Unavailable => return repair.pause(ctx, REPAIR_STEP_DELAY_MS),
        }
        let step_id = (ctx.rng)();
        repair.step = RepairStep::Writing(step_id, key);
        self.flush_commit(ctx);
        let mut batch = PendingCommit::new(self.core.id);
        batch.commit.snapshot_update = Some(Box::new(update));
        batch.commit.can_defer_sync = false;
        ctx.submit_to_store(
            StrictStoreRequest::Commit(batch.commit),
            Job::WriteRepairedRow(self.core.id, step_id),
        );
    }

    /// Handles the completion or failure of a repair write, and retries the requests that waited
    /// for it.
    pub fn on_row_repaired(&mut self, ctx: &mut GroupContext, step: u64) {
        let Some(repair) = &mut self.row_repair else {
            return;
        };
        let key = match &repair.step {
            RepairStep::Writing(step_id, key) if *step_id == step => key.clone(),
            _ => return,
        };
        repair.pause(ctx, 0);
        (repair.last_progress_ms, repair.fetch_attempts) = (ctx.now_ms(), 0);
        repair.corrupt_keys.remove(&key);
        let released_requests = repair.release(Some(&key));
        repair.recently_repaired.insert(key, repair.last_progress_ms);
        for pending in released_requests {
            self.dispatch_request(ctx, pending);
        }
        self.advance_row_repair(ctx);
        self.execute_actions(ctx);
    }

    /// Serves a row to a peer whose own copy is corrupt, provided that the local store has applied
    /// the log up to index `applied`.
    pub fn on_row_request(
        &mut self,
        ctx: &mut GroupContext,
        (from, rpc_id): (NodeId, u64),
        key: ItemKey,
        applied: Index,
    ) {
        let is_recent_enough =
            self.core.store_applied.0 >= applied || is_planted(PlantedBug::RepairedWithStaleRow);
        if self.snapshot.is_some() || !is_recent_enough {
            let row = FetchedRow::Unavailable;
            return ctx.send_snapshot_message(
                from,
                self.core.id,
                SnapshotMessage::RowResponse { rpc_id, row },
            );
        }
        let group = self.core.id;
        let read = StrictStoreRequest::Read { group, key: key.clone(), request_id: None };
        let to = RequestSender { node: from, rpc_id };
        ctx.submit_to_store(read, Job::ReadRowForPeer { group, key, to });
    }

    /// Cancels the repair because a snapshot is replacing all rows. A late repair could resurrect
    /// an item that the snapshot no longer contains.
    pub fn cancel_row_repair(&mut self, ctx: &mut GroupContext) {
        self.redirect_repair_waiters(ctx, None);
        self.row_repair = None;
    }

    /// Redirects the requests that are waiting for a repair to the next leader.
    pub fn redirect_repair_waiters(&mut self, ctx: &mut GroupContext, leader: Option<NodeId>) {
        let Some(repair) = &mut self.row_repair else {
            return;
        };
        for pending in repair.release(None) {
            let reply = MemberReply::NotLeader { leader, may_have_applied: false };
            ctx.reply(pending.sender, reply);
        }
    }
}

/// Sends the result of a row read to the repairing replica. `reply` is `None` if the result is
/// unusable.
pub(crate) fn on_row_read(
    ctx: &mut GroupContext,
    group: Partition,
    to: RequestSender,
    reply: Option<StrictStoreReply>,
) {
    let row = match reply {
        Some(StrictStoreReply::Item { item: None, .. }) => FetchedRow::Absent,
        Some(StrictStoreReply::Item { item: Some(item), .. }) => {
            FetchedRow::Present(Box::new(item))
        }
        _ => FetchedRow::Unavailable,
    };
    let rpc_id = to.rpc_id;
    ctx.send_snapshot_message(to.node, group, SnapshotMessage::RowResponse { rpc_id, row });
}
