//! Dispatches messages and store replies to the snapshot transfer and row repair of a group member.

use kinfold_causality::id::{ItemKey, NodeId};

use crate::entry::Index;
use crate::groups::context::{GroupContext, Job, PendingRequest, RequestSender};
use crate::groups::features::audit;
use crate::groups::features::derived::PendingDerivations;
use crate::groups::features::drop_table::GroupPurge;
use crate::groups::group::RaftGroup;
use crate::groups::membership::row_repair;
use crate::groups::membership::snapshot::{SnapshotEnv, SnapshotReceiver};
use crate::groups::membership::status::StoreFault;
use crate::groups::messages::SnapshotMessage;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::storage::{
    SnapshotCursor, SnapshotPage, StorageResult, StrictStoreReply, StrictStoreRequest,
};

impl RaftGroup {
    /// Returns true if this replica has all items and may serve reads.
    pub fn has_full_state(&self) -> bool {
        !self.snapshot.is_active() || is_planted(PlantedBug::ServesWithoutFullState)
    }

    /// Returns true if this member is leaving the group and must send no more messages.
    pub fn is_leaving(&self) -> bool {
        self.snapshot.is_leaving()
    }

    /// Returns true if this member was removed from the group and is deleting its replica.
    pub fn is_deleting_replica(&self) -> bool {
        self.core.raft.is_removed() && self.snapshot.is_active()
    }

    /// Returns why this member cannot persist entries, or `None` if its store works.
    pub fn store_fault(&self, now_ms: u64) -> Option<StoreFault> {
        self.commits.fault(now_ms)
    }

    /// Returns how long this leader's oldest undelivered global index update has waited.
    pub fn index_lag_ms(&self, now_ms: u64) -> u64 {
        self.outbox.lag_ms(now_ms)
    }

    /// Runs `callback` on the snapshot receiver and the state that it needs.
    pub(super) fn with_snapshot<T>(
        &mut self,
        callback: impl FnOnce(&mut SnapshotReceiver, &mut SnapshotEnv<'_>) -> T,
    ) -> T {
        let RaftGroup { snapshot, core, commits, row_repair, dedup_usage, .. } = self;
        let last_used_ms = self.last_used_ms;
        callback(
            snapshot,
            &mut SnapshotEnv { core, commits, row_repair, dedup_usage, last_used_ms },
        )
    }

    /// Advances the snapshot transfer, if there is one and its next step is due.
    pub fn advance_snapshot(&mut self, ctx: &mut GroupContext) {
        self.with_snapshot(|snapshot, env| snapshot.advance(env, ctx));
    }

    /// Handles a snapshot or row repair message from another member.
    pub fn on_snapshot_message(
        &mut self,
        ctx: &mut GroupContext,
        from: NodeId,
        message: SnapshotMessage,
    ) {
        self.last_used_ms = ctx.now_ms();
        self.commits.pause_deferral(&self.core, ctx);
        match message {
            SnapshotMessage::NeedsSnapshot { applied, is_witness } => {
                self.with_snapshot(|snapshot, env| {
                    snapshot.on_needs_snapshot(env, ctx, applied, is_witness)
                });
            }
            SnapshotMessage::PageRequest {
                rpc_id,
                from: cursor,
                applied,
                accepts_partial: true,
            } if self.snapshot.is_active() || cursor == SnapshotCursor::StateOnly => {
                self.with_snapshot(|snapshot, env| {
                    snapshot.on_merge_request(env, ctx, (from, rpc_id), cursor, applied)
                });
            }
            SnapshotMessage::PageRequest { rpc_id, from: cursor, applied, .. } => {
                self.snapshot.on_page_request(&self.core, ctx, (from, rpc_id), cursor, applied);
            }
            SnapshotMessage::PageResponse { rpc_id, page, is_partial, .. }
                if is_partial || self.snapshot.is_merging() =>
            {
                self.with_snapshot(|snapshot, env| {
                    snapshot.on_merge_page(env, ctx, (from, rpc_id), *page, is_partial)
                });
            }
            SnapshotMessage::PageResponse { rpc_id, page, group_bytes, .. } => {
                let comparison = self.audit_comparison.as_deref_mut();
                if let Some(page) = audit::accept_page(comparison, &self.core, from, rpc_id, *page)
                {
                    ctx.snapshot_meter.source_group_bytes = group_bytes.unwrap_or_default();
                    self.on_snapshot_page(ctx, (from, rpc_id), page);
                }
            }
            SnapshotMessage::RowRequest { rpc_id, key, applied } => {
                // A new member knows only its leader until the first snapshot page, which the leader
                // cannot read while it waits for this response.
                let leader = self.core.raft.leader().map(|leader| leader.node);
                if self.core.nodes().chain(leader).any(|node| node == from) {
                    self.on_row_request(ctx, (from, rpc_id), key, applied);
                }
            }
            SnapshotMessage::RowResponse { rpc_id, row, has_no_copy } => {
                let (sender, response) = ((from, rpc_id), (row, has_no_copy));
                self.row_repair.on_row_fetched(&self.core, &mut self.commits, ctx, sender, response)
            }
        }
        self.execute_actions(ctx);
    }

    fn on_row_request(
        &mut self,
        ctx: &mut GroupContext,
        (node, rpc_id): (NodeId, u64),
        key: ItemKey,
        applied: Index,
    ) {
        let (group, to) = (self.core.id, RequestSender { node, rpc_id });
        if self.with_snapshot(|snapshot, env| snapshot.catch_up_partial_replica(env, applied)) {
            let read = StrictStoreRequest::Read { group, key, request_id: None };
            ctx.submit_to_store(read, Job::ReadPartialRow { group, to });
            return;
        }
        // A partial replica that lags must not deny having a copy, which may be in its log.
        let is_receiving =
            self.snapshot.is_active() && self.snapshot.partial_catch_up_index().is_none();
        row_repair::on_row_request(&self.core, ctx, (node, rpc_id), key, applied, is_receiving);
    }

    /// Sends a page of this incomplete replica to the merging leader, which retries after a failure.
    pub fn on_partial_page_read(
        &self,
        ctx: &mut GroupContext,
        (to, rpc_id): (NodeId, u64),
        reply: StorageResult,
    ) {
        let mut page = match reply {
            Ok(StrictStoreReply::SnapshotPage(page)) => page,
            Ok(_) => return,
            Err(error) => return ctx.report_store_error(&error),
        };
        match self.snapshot.partial_catch_up_index() {
            Some(index) => page.catch_up_index = page.catch_up_index.max(index),
            // The replica may have been discarded during the read, which makes its rows stale.
            None if page.size_bytes() > 0 => return,
            None => {}
        }
        let response =
            SnapshotMessage::PageResponse { rpc_id, page, group_bytes: None, is_partial: true };
        ctx.send_snapshot_message(to, self.core.id, response);
    }

    fn on_snapshot_page(
        &mut self,
        ctx: &mut GroupContext,
        sender: (NodeId, u64),
        page: SnapshotPage,
    ) {
        if self.with_snapshot(|snapshot, env| snapshot.on_page(env, ctx, sender, page)) {
            self.purge = GroupPurge::default();
            self.core.last_drop_index = self.core.commit_index;
            self.derivations = PendingDerivations::default();
        }
    }

    /// Passes the store's list of old items to the snapshot transfer, which deletes them.
    pub fn on_keys_to_delete(
        &mut self,
        ctx: &mut GroupContext,
        step_id: u64,
        reply: StorageResult,
    ) {
        if self.with_snapshot(|snapshot, env| snapshot.on_keys_to_delete(env, ctx, step_id, reply))
        {
            self.execute_actions(ctx);
        }
    }

    /// Starts or extends a repair after a corrupt row was detected. `key` identifies the row, if
    /// known.
    pub fn on_corruption(&mut self, ctx: &mut GroupContext, key: Option<&ItemKey>) {
        if self.snapshot.is_active() {
            // Skip the repair: a snapshot is replacing all rows anyway.
            return;
        }
        self.row_repair.record_corruption(&self.core, ctx, key);
        self.advance_row_repair(ctx);
    }

    /// Returns whether this member has recently read all of its rows and found them intact. Otherwise
    /// it starts to, and repairs those that are not.
    pub fn verify_rows(&mut self, ctx: &mut GroupContext) -> bool {
        let is_verified = self.row_repair.verify_rows(ctx.now_ms());
        self.advance_row_repair(ctx);
        self.execute_actions(ctx);
        is_verified
    }

    /// Deletes an item if this read confirms that every copy of it is corrupt, and its loss is recorded.
    pub(super) fn on_lost_row_read(
        &mut self,
        ctx: &mut GroupContext,
        key: ItemKey,
        reply: &StorageResult,
    ) {
        if self.row_repair.on_lost_row_read(&self.core, ctx, &key, reply) {
            // Under backpressure, the next step of the repair tries again.
            self.proposer().propose_deletes(ctx, &[key]);
        }
    }

    /// Returns true if the read `job_id` of a corrupt row is worth retrying, because the row has
    /// since been repaired, or its repair is pending and has not stalled.
    pub fn should_retry_read(&self, ctx: &GroupContext, job_id: u64, key: &ItemKey) -> bool {
        self.row_repair.expects_repair(ctx, Some(key))
            || self.row_repair.was_repaired_during(job_id, Some(key))
    }

    /// Handles a client request whose read `job_id` hit a corrupt row.
    pub(super) fn on_unreadable(
        &mut self,
        ctx: &mut GroupContext,
        job_id: u64,
        pending: PendingRequest,
        reason: String,
    ) {
        let key = row_repair::single_key(&pending);
        self.on_corruption(ctx, key);
        if !self.row_repair.expects_repair(ctx, key)
            && self.row_repair.was_repaired_during(job_id, key)
        {
            return self.dispatch_request(ctx, pending);
        }
        self.row_repair.queue_or_reject(&mut self.core, ctx, pending, reason);
    }

    /// Runs the next step of the row repair if it is due.
    pub(super) fn advance_row_repair(&mut self, ctx: &mut GroupContext) {
        for pending in self.row_repair.advance(&mut self.core, &self.commits, ctx) {
            self.dispatch_request(ctx, pending);
        }
    }

    /// Handles a batch of results from the corruption scan.
    pub fn on_corruption_scan(
        &mut self,
        ctx: &mut GroupContext,
        step_id: u64,
        reply: StorageResult,
    ) {
        if self.row_repair.on_corruption_scan(&self.core, ctx, step_id, reply) {
            self.advance_row_repair(ctx);
            self.execute_actions(ctx);
        }
    }

    /// Retries the requests that waited for a repair write, once it has completed or failed.
    pub fn on_row_repaired(&mut self, ctx: &mut GroupContext, step_id: u64) {
        let Some(released_requests) = self.row_repair.on_row_repaired(ctx, step_id) else {
            return;
        };
        for pending in released_requests {
            self.dispatch_request(ctx, pending);
        }
        self.advance_row_repair(ctx);
        self.execute_actions(ctx);
    }
}
