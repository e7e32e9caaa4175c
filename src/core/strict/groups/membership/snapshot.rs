//! Snapshot transfer between members, and deletion of a replica.
//!
//! A member that joins a group, or needs compacted entries, pulls the items and deduplication
//! records from another member in small pages. Meanwhile it follows the log from the index of the
//! first page. Later pages are newer, so some entries are replayed onto items that already reflect
//! them. This is harmless: the replica is consistent once it has applied the log up to the index of
//! the last page.
//!
//! Guarantees: until then the member serves no requests, leads only to transfer leadership, and is
//! not promoted to voter. A page older than the applied entries is never installed, since it could
//! resurrect deleted items. All old rows are deleted before the first page. An interrupted transfer
//! resumes where it stopped.
//!
//! A witness stays at the start of a transfer until it is promoted to a full replica or removed. If
//! it needs compacted entries, it installs the group state without items and follows the log from
//! there.
//!
//! If no member is complete, a partial leader keeps its role and [merges](merge) their rows.

mod merge;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::limits::Limit;

use crate::entry::{Entry, Index, Term};
use crate::groups::Effect;
use crate::groups::commits::CommitPipeline;
use crate::groups::context::{GroupContext, Job, PendingCommit};
use crate::groups::group_core::GroupCore;
use crate::groups::membership::row_repair::RowRepairer;
use crate::groups::messages::SnapshotMessage;
use crate::groups::requests::dedup::DedupUsage;
use crate::groups::requests::dedup_horizon::DedupHorizon;
use crate::groups::requests::overlay::WriteOverlay;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::raft;
use crate::storage::{
    GroupState, MissingState, SnapshotCursor, SnapshotPage, SnapshotUpdate, StorageResult,
    StoredGroup, StrictStoreReply, StrictStoreRequest,
};

/// How many groups of a node receive snapshots concurrently. Each reads one row at a time from its
/// source's disk, so it takes many of them to keep the local writer busy.
pub const MAX_CONCURRENT_SNAPSHOTS: usize = 16;
/// The size of a snapshot page: a few milliseconds of disk or network time.
pub(crate) const SNAPSHOT_PAGE_BYTES: usize = 256 << 10;
/// How many items of a discarded replica are deleted per store commit.
const DELETE_BATCH_SIZE: usize = 500;
/// The size limit of the committed log entries that are buffered while waiting for a snapshot page.
/// Above the limit, the entries are applied and a newer page is requested.
pub const MAX_BUFFERED_BYTES: usize = 16 << 20;
/// How long a member waits for a snapshot page before trying another source, in milliseconds. The
/// timeout doubles after each miss, and follows the time that the last page took.
const PAGE_TIMEOUT_MS: u64 = 1_000;
/// The longest such timeout. A page that takes even longer is still accepted during a retry.
const MAX_PAGE_TIMEOUT_MS: u64 = 8_000;
/// How often a source that is known to be slow is asked again for a page that only it can supply.
const MAX_SLOW_SOURCE_RETRIES: usize = 3;
/// The delay before a blocked snapshot transfer tries again, in milliseconds.
const RETRY_DELAY_MS: u64 = 50;
/// After this many milliseconds without a message, a joining member that never received the Raft
/// group's membership assumes that it was removed.
const ORPHAN_TIMEOUT_MS: u64 = 10_000;

/// The event that a snapshot transfer is waiting for. The random ids filter out stale replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SnapshotStep {
    /// No request is outstanding; the transfer continues when its timer fires.
    Idle,
    /// A request to the local store is outstanding.
    AwaitingStore(u64),
    /// A page request to another member is outstanding.
    AwaitingPage(u64),
}

/// A request for a page that has not arrived. Retries keep its id, so that a late response counts.
#[derive(Debug)]
struct PageRequest {
    rpc_id: u64,
    cursor: SnapshotCursor,
    first_sent_ms: u64,
}

/// The receiver's state of a snapshot transfer.
#[derive(Debug)]
struct SnapshotTransfer {
    /// The data that the replica will still lack after the in-flight store commits finish, or
    /// `None` if the replica will then be complete.
    missing_state: Option<MissingState>,
    /// True if all old items are deleted and none has been written since.
    are_old_items_deleted: bool,
    /// Whether the store had applied all submitted log entries when the latest listing of old items
    /// was requested. Only then does an empty listing prove that all old items are deleted.
    was_store_caught_up: bool,
    /// The member that serves the pages, for as long as it responds.
    source_node: Option<NodeId>,
    /// The position in the source's deduplication records. Valid only for that source's store.
    dedup_cursor: u128,
    step: SnapshotStep,
    due_ms: u64,
    /// The number of page requests that have timed out since the last page arrived.
    failed_attempts: usize,
    page_request: Option<PageRequest>,
    page_timeout_ms: u64,
    /// The index of the last entry submitted to the store for applying.
    submitted_index: Index,
    /// The highest index that may be applied before the next page arrives.
    max_apply_index: Index,
    buffered_entries: VecDeque<Arc<Entry>>,
    buffered_bytes: usize,
    /// The leader's latest announcement of this member's role: the leader's applied index, and
    /// whether this member is a witness (log-only voter).
    announced_witness_role: Option<(Index, bool)>,
    /// Time spent waiting to learn whether this member is a witness (log-only voter), in
    /// milliseconds. Wraps to zero at `PAGE_TIMEOUT_MS`, when the group state is requested again.
    role_wait_ms: u64,
    /// True if the member needs only the group's metadata and no items, in order to restart its log
    /// at the snapshot index.
    needs_state_only: bool,
    /// True if the member is a witness with nothing left to transfer.
    is_idle_witness: bool,
    /// The merge that replaces the transfer while no complete source is known.
    merge: Option<merge::Merge>,
}

impl SnapshotTransfer {
    fn new(missing: MissingState, submitted_index: Index) -> Box<Self> {
        let max_apply_index = match missing {
            MissingState::Entries { .. } => Index::MAX,
            _ => submitted_index,
        };
        Box::new(SnapshotTransfer {
            missing_state: Some(missing),
            are_old_items_deleted: false,
            was_store_caught_up: false,
            source_node: None,
            dedup_cursor: 0,
            step: SnapshotStep::Idle,
            due_ms: 0,
            failed_attempts: 0,
            page_request: None,
            page_timeout_ms: PAGE_TIMEOUT_MS,
            submitted_index,
            max_apply_index,
            buffered_entries: VecDeque::new(),
            buffered_bytes: 0,
            announced_witness_role: None,
            role_wait_ms: 0,
            needs_state_only: false,
            is_idle_witness: false,
            merge: None,
        })
    }

    /// Returns when the transfer's timer fires, or `None` if it is idle or waiting for the store.
    fn due_ms(&self) -> Option<u64> {
        let awaits_store = matches!(self.step, SnapshotStep::AwaitingStore(_));
        (!awaits_store && !self.is_idle_witness).then_some(self.due_ms)
    }

    /// Buffers committed entries, and returns the entries that may be applied now. A witness
    /// (log-only voter) may apply all entries immediately.
    fn buffer_entries(&mut self, entries: Vec<Arc<Entry>>, is_witness: bool) -> Vec<Arc<Entry>> {
        self.buffered_bytes += entries.iter().map(|entry| raft::size_bytes(entry)).sum::<usize>();
        self.buffered_entries.extend(entries);
        if is_witness {
            return self.take_entries_up_to(Index::MAX);
        }
        if self.buffered_bytes > MAX_BUFFERED_BYTES {
            self.are_old_items_deleted = false;
            return self.take_entries_up_to(Index::MAX);
        }
        if self.are_old_items_deleted && is_planted(PlantedBug::StaleSnapshotPageApplied) {
            return self.take_entries_up_to(Index::MAX);
        }
        self.take_entries_up_to(self.max_apply_index)
    }

    fn take_entries_up_to(&mut self, last_index: Index) -> Vec<Arc<Entry>> {
        let mut released_entries = Vec::new();
        while let Some(entry) =
            self.buffered_entries.pop_front_if(|entry| entry.index <= last_index)
        {
            self.buffered_bytes -= raft::size_bytes(&entry);
            self.submitted_index = entry.index;
            released_entries.push(entry);
        }
        released_entries
    }

    /// Returns true if the transfer's next step copies or deletes items, and so counts towards
    /// [`MAX_CONCURRENT_SNAPSHOTS`]. A transfer that only waits for the leader holds no slot: the
    /// leader may itself be waiting for a transfer that needs the slot, which would deadlock.
    fn needs_transfer_slot(&self, is_witness: Option<bool>) -> bool {
        match self.missing_state {
            _ if is_witness == Some(true) => false,
            None | Some(MissingState::Entries { .. }) => false,
            Some(MissingState::Everything) => !self.are_old_items_deleted || is_witness.is_some(),
            Some(MissingState::Items { .. } | MissingState::DedupRecords { .. }) => true,
        }
    }

    /// Returns the data still missing after a page whose continuation cursor is `next`.
    fn missing_after_page(
        &mut self,
        next: Option<SnapshotCursor>,
        catch_up_index: Index,
    ) -> MissingState {
        match next {
            Some(SnapshotCursor::Items { after } | SnapshotCursor::IntactItems { after }) => {
                MissingState::Items { after, catch_up_index }
            }
            Some(SnapshotCursor::DedupRecords { .. })
                if is_planted(PlantedBug::SnapshotOmitsDedupTable) =>
            {
                MissingState::Entries { catch_up_index }
            }
            Some(SnapshotCursor::DedupRecords { after }) => {
                self.dedup_cursor = after;
                MissingState::DedupRecords { catch_up_index }
            }
            None | Some(SnapshotCursor::StateOnly) => MissingState::Entries { catch_up_index },
        }
    }

    fn pause(&mut self, ctx: &GroupContext, delay_ms: u64) {
        self.step = SnapshotStep::Idle;
        self.due_ms = ctx.now_ms() + delay_ms;
    }
}

/// Limits how many groups of a node receive snapshots concurrently.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSlots {
    groups_with_slot: BTreeSet<Partition>,
}

impl SnapshotSlots {
    /// Acquires or keeps a snapshot transfer slot for the group. Returns false if all slots are
    /// taken.
    fn try_acquire(&mut self, group: Partition) -> bool {
        let has_slot = self.groups_with_slot.contains(&group)
            || !Limit::ConcurrentSnapshots
                .is_reached(self.groups_with_slot.len(), MAX_CONCURRENT_SNAPSHOTS);
        if has_slot {
            self.groups_with_slot.insert(group);
        }
        has_slot
    }

    fn release(&mut self, group: Partition) {
        self.groups_with_slot.remove(&group);
    }
}

/// The parts of a group member that a snapshot transfer reads or updates.
pub(crate) struct SnapshotEnv<'a> {
    pub core: &'a mut GroupCore,
    pub commits: &'a mut CommitPipeline,
    pub row_repair: &'a mut RowRepairer,
    pub dedup_usage: &'a mut DedupUsage,
    /// When the member last received a request or a message.
    pub last_used_ms: u64,
}

/// Receives snapshots for one group member, and deletes its replica when it leaves.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    /// The incoming snapshot transfer, or `None` if this replica has full state.
    transfer: Option<Box<SnapshotTransfer>>,
    /// True if this member is leaving the group and must send no more messages.
    is_leaving: bool,
    /// True once it has submitted its last commit.
    has_left: bool,
}

impl SnapshotReceiver {
    /// Creates the receiver, which resumes a transfer if the stored replica is incomplete.
    pub fn new(stored: &StoredGroup) -> Self {
        let transfer = stored
            .missing_state
            .clone()
            .map(|missing| SnapshotTransfer::new(missing, stored.applied.0));
        SnapshotReceiver { transfer, is_leaving: false, has_left: false }
    }

    /// Returns true if a transfer is in progress, which is always the case on a witness.
    pub fn is_active(&self) -> bool {
        self.transfer.is_some()
    }

    /// Returns true if this member is leaving the group and must send no more messages.
    pub fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Returns when the transfer should continue, or `None` if no step is scheduled.
    pub fn due_ms(&self) -> Option<u64> {
        self.transfer.as_ref()?.due_ms()
    }

    /// Returns the committed entries that the store may apply now, and buffers the rest.
    pub fn on_committed(&mut self, core: &GroupCore, entries: Vec<Arc<Entry>>) -> Vec<Arc<Entry>> {
        let is_witness = self.is_active() && self.is_witness(core) == Some(true);
        match &mut self.transfer {
            Some(transfer) => transfer.buffer_entries(entries, is_witness),
            None => entries,
        }
    }

    /// Returns whether this member is a witness, or `None` if that is not known yet.
    fn is_witness(&self, core: &GroupCore) -> Option<bool> {
        let from_log = core.raft.is_witness();
        match self.transfer.as_ref().and_then(|transfer| transfer.announced_witness_role) {
            // Prefer the role that the leader announced: a lagging local log may describe an
            // earlier membership.
            Some((index, from_leader)) if from_log.is_none() || core.commit_index < index => {
                Some(from_leader)
            }
            _ => from_log,
        }
    }

    /// Reads a page for another member, if this replica is complete and has applied index `applied`.
    pub fn on_page_request(
        &self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        (from, rpc_id): (NodeId, u64),
        cursor: SnapshotCursor,
        applied: Index,
    ) {
        let is_member = core.nodes().any(|node| node == from);
        let is_recent_enough = core.store_applied_position.0 >= applied
            || is_planted(PlantedBug::StaleSnapshotPageApplied);
        if self.transfer.is_none() && is_member && is_recent_enough {
            read_page(core, ctx, (from, rpc_id), cursor, false);
        }
    }

    /// Restarts the transfer at the leader's request, unless the local log contains `applied`.
    pub fn on_needs_snapshot(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
        applied: (Index, Term),
        is_witness: bool,
    ) {
        if !env.core.raft.has_entry(applied) {
            self.discard_replica(env, ctx);
            if let Some(transfer) = &mut self.transfer {
                transfer.announced_witness_role = Some((applied.0, is_witness));
                // Never clear `needs_state_only` here: a page without items may be in flight, and
                // must not be mistaken for a complete snapshot.
                transfer.needs_state_only |= is_witness;
            }
            self.advance(env, ctx);
        }
    }

    /// Lets a removed member delete its replica although earlier commits keep failing, as on a full
    /// disk. Raft believes that it has their entries, so the member sends no more messages.
    pub fn abandon_failed_commits(&mut self, env: &mut SnapshotEnv<'_>, ctx: &mut GroupContext) {
        if env.core.raft.is_removed()
            && !is_planted(PlantedBug::RemedyWaitsForSpace)
            && env.commits.abandon_failed(env.core.id)
        {
            (self.transfer, self.is_leaving, self.has_left) = (None, true, false);
            self.discard_replica(env, ctx);
            let transfer = self.transfer.as_mut().expect("the replica was just discarded");
            let applied_index = env.core.store_applied_position.0;
            (transfer.submitted_index, transfer.max_apply_index) = (applied_index, applied_index);
        }
    }

    /// Marks the local replica as unusable, and restarts the snapshot transfer from the beginning.
    fn discard_replica(&mut self, env: &mut SnapshotEnv<'_>, ctx: &mut GroupContext) {
        let is_discarded = |transfer: &SnapshotTransfer| {
            matches!(transfer.missing_state, Some(MissingState::Everything))
        };
        if self.transfer.as_deref().is_some_and(is_discarded) {
            return;
        }
        env.row_repair.cancel(ctx);
        let mut transfer = SnapshotTransfer::new(MissingState::Everything, env.core.commit_index);
        if let Some(previous) = self.transfer.take() {
            transfer.submitted_index = previous.submitted_index;
            transfer.buffered_entries = previous.buffered_entries;
            transfer.buffered_bytes = previous.buffered_bytes;
        }
        self.transfer = Some(transfer);
        let now_ms = ctx.now_ms();
        env.core.raft.set_has_full_state(now_ms, false, &mut env.core.actions);
        // Persist that the replica is incomplete before deleting any row.
        self.commit_snapshot_update(
            env,
            ctx,
            SnapshotUpdate {
                missing_state: Some(MissingState::Everything),
                ..SnapshotUpdate::default()
            },
            None,
        );
    }

    /// Advances the snapshot transfer, if there is one and its next step is due.
    pub fn advance(&mut self, env: &mut SnapshotEnv<'_>, ctx: &mut GroupContext) {
        if env.core.raft.is_removed() {
            self.discard_replica(env, ctx);
        }
        let is_removed = is_removed_or_orphaned(env, ctx);
        let is_witness = self.is_witness(env.core);
        let has_partial_data =
            |transfer: &SnapshotTransfer| transfer.missing_state != Some(MissingState::Everything);
        if is_witness == Some(true) && self.transfer.as_deref().is_some_and(has_partial_data) {
            self.discard_replica(env, ctx);
        }
        let Some(transfer) = &mut self.transfer else {
            return;
        };
        let is_witness_ready = is_witness == Some(true)
            && transfer.are_old_items_deleted
            && !transfer.needs_state_only
            && !is_removed;
        if is_witness_ready && transfer.step == SnapshotStep::Idle {
            transfer.is_idle_witness = true;
            ctx.snapshot_slots.release(env.core.id);
            return;
        }
        if std::mem::take(&mut transfer.is_idle_witness) {
            transfer.pause(ctx, 0);
        }
        if transfer.due_ms().is_none_or(|due_ms| ctx.now_ms() < due_ms) {
            return;
        }
        if let SnapshotStep::AwaitingPage(_) = transfer.step {
            // The source timed out, so release the transfer slot to a waiting group.
            transfer.failed_attempts += 1;
            // Another source would start the deduplication records over.
            let keeps_source = transfer.dedup_cursor > 0
                && transfer.page_timeout_ms == MAX_PAGE_TIMEOUT_MS
                && transfer.failed_attempts <= MAX_SLOW_SOURCE_RETRIES;
            transfer.source_node.take_if(|_| !keeps_source);
            transfer.page_timeout_ms = (2 * transfer.page_timeout_ms).min(MAX_PAGE_TIMEOUT_MS);
            ctx.snapshot_slots.release(env.core.id);
            return transfer.pause(ctx, 2 * RETRY_DELAY_MS);
        }
        if !transfer.needs_transfer_slot(is_witness.filter(|_| !is_removed)) {
            ctx.snapshot_slots.release(env.core.id);
        } else if !ctx.snapshot_slots.try_acquire(env.core.id) {
            return transfer.pause(ctx, RETRY_DELAY_MS);
        }
        self.run_snapshot_step(env, ctx, is_witness, is_removed);
    }

    /// Executes the next step of the snapshot transfer. A removed member deletes its rows and then
    /// leaves.
    fn run_snapshot_step(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
        is_witness: Option<bool>,
        is_removed: bool,
    ) {
        let Some(transfer) = &mut self.transfer else {
            return;
        };
        match transfer.missing_state {
            None => {}
            Some(MissingState::Everything) if !transfer.are_old_items_deleted => {
                let rpc_id = (ctx.rng)();
                transfer.step = SnapshotStep::AwaitingStore(rpc_id);
                transfer.was_store_caught_up =
                    env.core.store_applied_position.0 >= transfer.submitted_index;
                let group = env.core.id;
                let limit = if is_planted(PlantedBug::SnapshotKeepsOldItems) {
                    0
                } else {
                    DELETE_BATCH_SIZE
                };
                ctx.submit_to_store(
                    StrictStoreRequest::ListKeys { group, limit },
                    Job::ListKeysToDelete(group, rpc_id),
                );
            }
            Some(MissingState::Everything) if is_removed => self.leave(env, ctx),
            // Wait for the leader to announce whether this member is a witness (log-only voter).
            // Request the group state after a timeout, in case the member has discarded the
            // membership entry.
            Some(MissingState::Everything) if is_witness.is_none() => {
                transfer.role_wait_ms = (transfer.role_wait_ms + RETRY_DELAY_MS) % PAGE_TIMEOUT_MS;
                if transfer.role_wait_ms == 0 && env.core.raft.leader().is_some() {
                    self.request_snapshot_page(env, ctx)
                } else {
                    transfer.pause(ctx, RETRY_DELAY_MS)
                }
            }
            Some(MissingState::Entries { catch_up_index }) => {
                if env.core.store_applied_position.0 >= catch_up_index {
                    transfer.missing_state = None;
                    self.commit_snapshot_update(env, ctx, SnapshotUpdate::default(), None);
                } else {
                    transfer.pause(ctx, RETRY_DELAY_MS);
                }
            }
            // A witness needs no rows, and a group may need it to commit.
            Some(_) if ctx.now_ms() < ctx.snapshots_paused_until_ms && is_witness != Some(true) => {
                transfer
                    .pause(ctx, RETRY_DELAY_MS.min(ctx.snapshots_paused_until_ms - ctx.now_ms()))
            }
            Some(_) => self.request_snapshot_page(env, ctx),
        }
    }

    /// Leaves the group, keeping only the state needed to vote safely if this node rejoins.
    fn leave(&mut self, env: &mut SnapshotEnv<'_>, ctx: &mut GroupContext) {
        let forgets_commit = is_planted(PlantedBug::RemovedMemberLosesLogPosition);
        let state = GroupState {
            applied: if forgets_commit {
                env.core.store_applied_position
            } else {
                env.core.raft.last_known_committed().max(env.core.store_applied_position)
            },
            dedup_horizon_us: u64::MAX,
            ..GroupState::default()
        };
        (self.is_leaving, self.has_left) = (true, true);
        self.commit_snapshot_update(
            env,
            ctx,
            SnapshotUpdate {
                state: Some((state, false)),
                missing_state: Some(MissingState::Everything),
                ..SnapshotUpdate::default()
            },
            None,
        );
    }

    fn request_snapshot_page(&mut self, env: &mut SnapshotEnv<'_>, ctx: &mut GroupContext) {
        if self.advance_merge(env, ctx) {
            return;
        }
        let failed_attempts = self.transfer.as_ref().map_or(0, |transfer| transfer.failed_attempts);
        let source = env.core.choose_source_replica(ctx, failed_attempts);
        let is_witness = self.is_witness(env.core) != Some(false);
        let Some(transfer) = &mut self.transfer else {
            return;
        };
        transfer.needs_state_only = is_witness;
        if transfer.source_node.is_none_or(|node| ctx.down_nodes.contains(&node)) {
            (transfer.source_node, transfer.dedup_cursor) = (source, 0);
        }
        let Some(source) = transfer.source_node else {
            ctx.snapshot_slots.release(env.core.id);
            return transfer.pause(ctx, PAGE_TIMEOUT_MS);
        };
        let from = match &transfer.missing_state {
            Some(MissingState::Items { after, .. }) => {
                SnapshotCursor::Items { after: after.clone() }
            }
            Some(MissingState::DedupRecords { .. }) => {
                SnapshotCursor::DedupRecords { after: transfer.dedup_cursor }
            }
            _ if is_witness => SnapshotCursor::StateOnly,
            _ => SnapshotCursor::Items { after: None },
        };
        transfer.page_request.take_if(|request| request.cursor != from);
        let PageRequest { rpc_id, .. } = *transfer.page_request.get_or_insert_with(|| {
            PageRequest { rpc_id: (ctx.rng)(), cursor: from.clone(), first_sent_ms: ctx.now_ms() }
        });
        transfer.step = SnapshotStep::AwaitingPage(rpc_id);
        transfer.due_ms = ctx.now_ms() + transfer.page_timeout_ms;
        let request = SnapshotMessage::PageRequest {
            rpc_id,
            from,
            applied: transfer.submitted_index,
            accepts_partial: false,
        };
        ctx.send_snapshot_message(source, env.core.id, request);
    }

    /// Deletes the next batch of old items that the store has listed, or continues the transfer if
    /// none remain. Returns false for a stale reply.
    pub fn on_keys_to_delete(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
        step_id: u64,
        reply: StorageResult,
    ) -> bool {
        let transfer = self.transfer.as_mut();
        let Some(transfer) =
            transfer.filter(|transfer| transfer.step == SnapshotStep::AwaitingStore(step_id))
        else {
            return false;
        };
        transfer.pause(ctx, 0);
        match reply {
            Ok(StrictStoreReply::Keys(keys)) if keys.is_empty() => {
                transfer.are_old_items_deleted = transfer.was_store_caught_up;
                if !transfer.are_old_items_deleted {
                    transfer.pause(ctx, RETRY_DELAY_MS);
                }
                self.advance(env, ctx);
            }
            Ok(StrictStoreReply::Keys(keys)) => self.delete_old_items(env, ctx, keys),
            _ => transfer.pause(ctx, PAGE_TIMEOUT_MS),
        }
        true
    }

    fn delete_old_items(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
        keys: Vec<ItemKey>,
    ) {
        let update = SnapshotUpdate {
            deleted_keys: keys,
            missing_state: Some(MissingState::Everything),
            ..SnapshotUpdate::default()
        };
        self.commit_snapshot_update(env, ctx, update, None);
    }

    /// Installs a snapshot page. Returns true if the page replaced the group's replicated state.
    pub fn on_page(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
        (from, rpc_id): (NodeId, u64),
        page: SnapshotPage,
    ) -> bool {
        let Some(transfer) = &mut self.transfer else {
            return false;
        };
        if transfer.step != SnapshotStep::AwaitingPage(rpc_id) {
            return false;
        }
        transfer.pause(ctx, RETRY_DELAY_MS);
        let request = transfer.page_request.take().expect("a page was requested");
        // After a retry, it is unknown which request this page answers.
        if transfer.failed_attempts == 0 {
            let elapsed_ms = ctx.now_ms() - request.first_sent_ms;
            transfer.page_timeout_ms = (2 * elapsed_ms).clamp(PAGE_TIMEOUT_MS, MAX_PAGE_TIMEOUT_MS);
        }
        if transfer.source_node != Some(from) {
            (transfer.source_node, transfer.dedup_cursor) = (Some(from), 0);
        }
        let (applied, _) = page.state.applied;
        if applied < transfer.submitted_index && !is_planted(PlantedBug::StaleSnapshotPageApplied) {
            return false;
        }
        let is_first = matches!(transfer.missing_state, Some(MissingState::Everything));
        let tracked_tables = page.state.tracked_tables.clone();
        let mut state = None;
        let mut raft_write_id = None;
        if is_first {
            // Check this first: once Raft has moved its log, the store must follow.
            if !transfer.are_old_items_deleted {
                return false;
            }
            let installed = env.core.raft.install_snapshot(page.state.applied, &page.state.members);
            let Some((rpc_id, keeps_log_tail)) = installed else {
                return false;
            };
            transfer.buffered_entries.retain(|entry| entry.index > applied);
            transfer.buffered_bytes =
                transfer.buffered_entries.iter().map(|entry| raft::size_bytes(entry)).sum();
            transfer.submitted_index = applied;
            env.core.commit_index = env.core.commit_index.max(applied);
            env.core.state = page.state.clone();
            env.core.dedup_horizon = DedupHorizon::new(page.state.dedup_horizon_us, ctx.now_ms());
            ctx.purge_scheduler.schedule_purge(env.core.id);
            env.core.overlay = WriteOverlay::new(page.state.version_offset);
            raft_write_id = Some(rpc_id);
            state = Some((page.state.clone(), keeps_log_tail));
        }
        if transfer.needs_state_only {
            transfer.needs_state_only = false;
            let update = SnapshotUpdate {
                state,
                missing_state: transfer.missing_state.clone(),
                ..SnapshotUpdate::default()
            };
            self.commit_snapshot_update(env, ctx, update, raft_write_id);
            return is_first;
        }
        let previous_index = match &transfer.missing_state {
            Some(
                MissingState::Items { catch_up_index, .. }
                | MissingState::DedupRecords { catch_up_index },
            ) => *catch_up_index,
            _ => 0,
        };
        let catch_up_index = previous_index.max(page.catch_up_index);
        transfer.failed_attempts = 0;
        let (item_count, bytes) = (page.items.len(), page.size_bytes());
        ctx.snapshot_meter.on_page(env.core.id, bytes, is_first, page.next.is_none());
        ctx.effects.push(Effect::SnapshotPageReceived { item_count, bytes });
        transfer.missing_state = Some(transfer.missing_after_page(page.next, catch_up_index));
        // Do not apply log entries beyond this snapshot page yet: the next page can be installed
        // only if it is at least as recent as the applied log.
        transfer.max_apply_index = match transfer.missing_state {
            Some(MissingState::Entries { .. }) => Index::MAX,
            _ => applied.max(transfer.submitted_index),
        };
        let released_entries = transfer.take_entries_up_to(transfer.max_apply_index);
        (page.dedup_records.iter()).for_each(|record| env.dedup_usage.add(record));
        let update = SnapshotUpdate {
            state,
            deleted_keys: Vec::new(),
            items: page.items,
            dedup_records: page.dedup_records,
            change_records: page.change_records,
            tracked_tables,
            missing_state: transfer.missing_state.clone(),
        };
        self.commit_snapshot_update(env, ctx, update, raft_write_id);
        env.commits.queue_for_apply(env.core.id, released_entries);
        is_first
    }

    /// Queues a store commit for a snapshot update, ordered after all earlier changes.
    fn commit_snapshot_update(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
        update: SnapshotUpdate,
        raft_write_id: Option<u64>,
    ) {
        let step_id = (ctx.rng)();
        if let Some(transfer) = &mut self.transfer {
            transfer.step = SnapshotStep::AwaitingStore(step_id);
        }
        let mut batch = PendingCommit::new(env.core.id);
        batch.snapshot_step_id = step_id;
        batch.commit.snapshot_update = Some(Box::new(update));
        batch.commit.can_defer_sync = false;
        batch.raft_write_id = raft_write_id;
        env.commits.start_commit(env.core, ctx, batch);
    }

    /// Continues or completes the transfer after the store has committed a snapshot update.
    /// Returns true if the replica has just become complete.
    pub fn on_update_stored(
        &mut self,
        env: &mut SnapshotEnv<'_>,
        ctx: &mut GroupContext,
        step_id: u64,
    ) -> bool {
        let transfer = self.transfer.as_mut();
        let Some(transfer) =
            transfer.filter(|transfer| transfer.step == SnapshotStep::AwaitingStore(step_id))
        else {
            return false;
        };
        transfer.pause(ctx, 0);
        if self.has_left {
            ctx.snapshot_slots.release(env.core.id);
            ctx.departed_groups.push(env.core.id);
        } else if transfer.missing_state.is_none() {
            ctx.snapshot_slots.release(env.core.id);
            let buffered_entries = transfer.take_entries_up_to(Index::MAX);
            self.transfer = None;
            env.commits.queue_for_apply(env.core.id, buffered_entries);
            let now_ms = ctx.now_ms();
            env.core.raft.set_has_full_state(now_ms, true, &mut env.core.actions);
            return true;
        } else {
            self.advance(env, ctx);
        }
        false
    }
}

/// Reads a page for the member `to`. `is_partial` is set if the local replica is incomplete.
fn read_page(
    core: &GroupCore,
    ctx: &mut GroupContext,
    (to, rpc_id): (NodeId, u64),
    from: SnapshotCursor,
    is_partial: bool,
) {
    let (group, max_bytes) = (core.id, Limit::SnapshotPageBytes.or(SNAPSHOT_PAGE_BYTES));
    let request = StrictStoreRequest::ReadSnapshotPage { group, from, max_bytes };
    ctx.submit_to_store(request, Job::ReadSnapshotPage { group, to, rpc_id, is_partial });
}

/// Returns true if this member was removed, or never learned the membership and has lost
/// contact with the group.
fn is_removed_or_orphaned(env: &SnapshotEnv<'_>, ctx: &GroupContext) -> bool {
    let has_no_peers =
        env.core.raft.members().voters.is_empty() && env.core.raft.leader().is_none();
    let is_orphaned = has_no_peers && ctx.now_ms() > env.last_used_ms + ORPHAN_TIMEOUT_MS;
    env.core.raft.is_removed() || is_orphaned
}
