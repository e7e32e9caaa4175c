//! Proposes a leader's writes, and updates the state that tracks in-flight writes.

use std::sync::Arc;

use kinfold_causality::id::ItemKey;

use crate::derived::rows::internal_write;
use crate::entry::{Change, Command, Index, Write};
use crate::groups::commits::CommitPipeline;
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::features::derived::PendingDerivations;
use crate::groups::features::drop_table::GroupPurge;
use crate::groups::features::expiry::LeaseTracker;
use crate::groups::features::intents::IntentTracker;
use crate::groups::group_core::GroupCore;
use crate::groups::requests::DEDUP_EXPIRY_INTERVAL_US;
use crate::groups::requests::reject;
use crate::groups::requests::response_queue::PendingResponse;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Item, RequestKind, Response, StallCause, Version};
use crate::transactions::TransactionStep;

/// Returns true if the write stores a value, which a store rejects when its disk is nearly full.
pub(crate) fn adds_value(write: &Write) -> bool {
    matches!(write.change, Change::Put { .. })
}

/// The parts of a group member that proposing a write reads or updates.
pub(crate) struct Proposer<'a> {
    pub core: &'a mut GroupCore,
    pub leases: &'a mut LeaseTracker,
    pub intents: &'a mut IntentTracker,
    pub derivations: &'a mut PendingDerivations,
    pub purge: &'a GroupPurge,
    pub commits: &'a CommitPipeline,
}

impl Proposer<'_> {
    /// Proposes a request's write, and queues the response until it is committed. Returns false
    /// under backpressure.
    pub fn propose_and_respond(
        &mut self,
        ctx: &mut GroupContext,
        pending: &PendingRequest,
        (write, before): (Write, Option<&Item>),
        returned_item: Option<Item>,
    ) -> bool {
        let sender = pending.sender;
        let rows = match self.derivations.derived_rows_for_write(
            self.core,
            self.purge,
            ctx,
            &pending.request.kind,
            &write,
            before,
        ) {
            Ok(rows) => rows,
            Err(rejection) => {
                self.core.respond_when_confirmed(
                    ctx,
                    sender,
                    self.core.last_proposed_index,
                    Response::Rejected(rejection),
                );
                return true;
            }
        };
        // Never reject the resolution of an intent: its transaction is already decided.
        let resolves_intent = matches!(&pending.request.kind, RequestKind::TransactionStep(step)
            if matches!(**step, TransactionStep::ResolveIntent { .. }));
        let needs_space = adds_value(&write) || rows.iter().any(|row| adds_value(row));
        if needs_space && !resolves_intent && self.core.is_out_of_space(ctx) {
            reject(ctx, pending, StallCause::DiskFull.into());
            return true;
        }
        let response = write.response(returned_item);
        let Some(index) = self.propose_write(ctx, write, rows) else {
            return false;
        };
        let pending_response = PendingResponse { sender, response, is_logged: true };
        let required_index = if is_planted(PlantedBug::AnsweredUncommitted) { 0 } else { index };
        self.core.respond_after(ctx, required_index, 0, pending_response);
        self.expire_old_dedup_records(ctx);
        true
    }

    /// Proposes a command, and adds its writes to the in-memory overlay of unapplied writes.
    /// Returns the log index, or `None` under backpressure or without a live quorum.
    pub fn propose_command(
        &mut self,
        ctx: &GroupContext,
        command: Command,
        writes: &[Arc<Write>],
    ) -> Option<Index> {
        if self.core.overlay.is_full() || !self.core.has_live_quorum(ctx) {
            return None;
        }
        let now_ms = ctx.now_ms();
        let first_version = self.core.next_version();
        let index = self.core.propose(now_ms, command)?;
        for (write, version) in writes.iter().zip((first_version.0..).map(Version)) {
            if let Some(expires_at_us) = write.change.expires_at_us() {
                let times_us = (write.written_at_us, expires_at_us);
                self.leases.record_write(now_ms, version, times_us);
            }
            if adds_value(write) {
                self.core.last_value_index = index;
            }
            self.intents.on_write(&write.key);
        }
        self.core.overlay.propose(index, writes);
        Some(index)
    }

    /// Proposes to raise the group's next item version past `above`, and at least to the current
    /// Unix time in microseconds, so that another increase is rarely needed. Returns false under
    /// backpressure.
    pub fn propose_version_bump(&mut self, ctx: &GroupContext, above: Version) -> bool {
        let min_version = ctx.cluster_time_us.max(above.0);
        let offset = min_version.saturating_sub(self.core.raft.next_index());
        let command = Command::BumpVersions { offset };
        let Some(index) = self.core.propose(ctx.now_ms(), command) else {
            return false;
        };
        self.core.overlay.set_version_offset(index, offset);
        true
    }

    /// Proposes to expire deduplication records past their retention, at most once per
    /// [`DEDUP_EXPIRY_INTERVAL_US`].
    pub fn expire_old_dedup_records(&mut self, ctx: &GroupContext) {
        let (horizon, limit_us) = (&self.core.dedup_horizon, ctx.dedup_expiry_limit_us);
        if limit_us >= horizon.before_us().saturating_add(DEDUP_EXPIRY_INTERVAL_US) {
            self.core.propose_dedup_expiry(ctx.now_ms(), limit_us);
        } else if let Some(before_us) = horizon.due_step_us(ctx.now_ms(), ctx.cluster_time_us) {
            self.core.propose_dedup_expiry(ctx.now_ms(), before_us);
        }
    }

    /// Proposes to store an internal row as given. Returns false under backpressure.
    pub fn propose_row(&mut self, ctx: &GroupContext, key: &ItemKey, row: Item) -> bool {
        let change = Change::Restore(Box::new(row));
        let write = internal_write(key.clone(), change, ctx.cluster_time_us);
        self.propose_write(ctx, write, Vec::new()).is_some()
    }

    /// Proposes a write and its derived rows as one log entry. Returns `None` under backpressure.
    fn propose_write(
        &mut self,
        ctx: &GroupContext,
        mut write: Write,
        mut rows: Vec<Arc<Write>>,
    ) -> Option<Index> {
        self.core.dedup_horizon.raise_timestamp(&mut write.dedup_record);
        let write = Arc::new(write);
        if rows.is_empty() {
            let command = Command::Write(write.clone());
            return self.propose_command(ctx, command, std::slice::from_ref(&write));
        }
        rows.insert(0, write);
        self.propose_command(ctx, Command::WriteBatch(rows.clone()), &rows)
    }

    /// Proposes the deletion of these rows. Returns false under backpressure.
    pub fn propose_deletes(&mut self, ctx: &GroupContext, keys: &[ItemKey]) -> bool {
        let delete = |key: &ItemKey| {
            Arc::new(internal_write(key.clone(), Change::Delete, ctx.cluster_time_us))
        };
        let writes: Vec<Arc<Write>> = keys.iter().map(delete).collect();
        let command = Command::WriteBatch(writes.clone());
        writes.is_empty() || self.propose_command(ctx, command, &writes).is_some()
    }

    /// Proposes the deletion of an expired item. Returns false under backpressure.
    pub fn propose_expiry(
        &mut self,
        ctx: &mut GroupContext,
        key: &ItemKey,
        item: Option<&Item>,
    ) -> bool {
        if !self.derivations.propose_latest_definitions(self.core, self.purge, ctx, key.table()) {
            return false;
        }
        let write = internal_write(key.clone(), Change::Expire, ctx.cluster_time_us);
        let rows = self.derivations.derived_rows_for_write(
            self.core,
            self.purge,
            ctx,
            &RequestKind::Get,
            &write,
            item,
        );
        rows.is_ok_and(|rows| self.propose_write(ctx, write, rows).is_some())
    }
}
