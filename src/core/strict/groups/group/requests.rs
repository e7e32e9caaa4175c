//! Dispatches client requests on a group member.
//!
//! For a write, the leader reads the item and the deduplication record from the store, without
//! locking. It then merges in the in-flight writes, evaluates the request and proposes the result
//! in a single step, so no other write can intervene. A read fetches the committed state
//! concurrently with its ReadIndex round.

use std::collections::BTreeSet;

use kinfold_causality::id::TableId;

use crate::entry::{DedupRecord, Index};
use crate::evaluate::{
    self, DEDUP_RETENTION_US, Evaluation, EvaluationContext, VersionedOperationResult,
};
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::features::{change_feed, drop_table, history_reads};
use crate::groups::group::RaftGroup;
use crate::groups::group::leader_reads::{ClientRead, LeaderRead};
use crate::groups::messages::MemberReply;
use crate::groups::requests::operations::{LoadedRequest, PendingValidation};
use crate::groups::requests::read_index::{BatchedRead, TermChangeCount};
use crate::groups::requests::response_queue::ReadRound;
use crate::groups::requests::{dedup, evaluation_context, is_expired, reject, scan};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Item, Rejection, RequestKind, StallCause, Version};
use crate::storage::{StrictStoreReply, StrictStoreRequest};
use crate::transactions::TransactionStep;
use crate::transactions::intent::WriteIntent;
use crate::validation::{WriteValidation, writes_unknown_table};

/// How many parked requests a leader resumes at a time as backpressure eases.
const RESUME_BATCH_SIZE: usize = 32;

impl RaftGroup {
    /// Handles a request, and executes the resulting Raft actions.
    pub fn serve(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        self.last_used_ms = ctx.now_ms();
        self.served_count += u64::from(self.core.is_leader);
        self.dispatch_request(ctx, pending);
        self.execute_actions(ctx);
    }

    /// Dispatches a request by its kind. The caller must execute the resulting Raft actions.
    pub(super) fn dispatch_request(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        let is_write = !pending.request.kind.is_read();
        let frees_space = matches!(pending.request.kind, RequestKind::DropTable);
        if is_write && !frees_space && self.core.is_log_stalled(ctx) {
            return reject(ctx, &pending, StallCause::DiskFull.into());
        }
        if !self.core.is_leader || !self.core.raft.can_serve() {
            return self.core.redirect_or_park(ctx, pending);
        }
        if is_write && !self.core.has_live_quorum(ctx) {
            // Keep the write out of the log, where it could commit after the client's timeout.
            // Heartbeats either disprove the suspicion or make this leader step down.
            if self.core.parked_requests.is_empty() {
                self.core.raft.wake(ctx.now_ms(), &mut self.core.actions);
            }
            return self.core.park_request(ctx, pending);
        }
        if self.purge.targets_dropped_table(&self.core, &pending) {
            return reject(ctx, &pending, Rejection::TableDropped);
        }
        if let Some(tables) = &ctx.known_tables
            && writes_unknown_table(&pending.request.key, &pending.request.kind, tables)
        {
            // A new table may have validation rules. A redirect to this node makes the router retry.
            let reply =
                MemberReply::NotLeader { leader: Some(ctx.me.node), may_have_applied: false };
            return ctx.reply(pending.sender, reply);
        }
        match &pending.request.kind {
            RequestKind::DropTable => {
                let table = pending.request.key.table();
                return drop_table::scan_dropped_table(&mut self.core, ctx, table, Some(pending));
            }
            RequestKind::Get => return self.start_read(ctx, pending),
            RequestKind::TransactionStep(step) if **step == TransactionStep::Read => {
                return self.start_read(ctx, pending);
            }
            RequestKind::Transact(_) | RequestKind::Replicate(_) => {
                return self.transactions.start(&mut self.core, ctx, pending);
            }
            RequestKind::Scan(range_scan) => {
                self.outbox.on_scan(&mut self.core, ctx, range_scan);
                return scan::start_scan(&mut self.core, ctx, pending, BTreeSet::new());
            }
            RequestKind::ReadChanges(_) => {
                return change_feed::read_changes(&mut self.core, ctx, pending);
            }
            RequestKind::ReadHistoryEnds => {
                return self.history_ends.serve(&mut self.core, ctx, pending, TableId(0));
            }
            RequestKind::ReadHistory(..) => {
                return history_reads::start(self.proposer(), ctx, pending);
            }
            _ => {}
        }
        let Some(pending_request) = self.run_index_task(ctx, pending) else {
            return;
        };
        let request = &pending_request.request;
        let request_id = request.attempt.request_id;
        if self.core.overlay.dedup_record(&request.key, request_id).is_some() {
            return self.evaluate_request(
                ctx,
                LoadedRequest::without_read(pending_request, None),
                None,
            );
        }
        if is_write && let Some(error) = self.commits.blocking_error(&self.core) {
            return reject(ctx, &pending_request, error.into());
        }
        let read = StrictStoreRequest::Read {
            group: self.core.id,
            key: request.key.clone(),
            request_id: Some(request_id),
        };
        let job = LeaderRead::Client(pending_request, ClientRead::WriteState);
        self.core.submit_read(ctx, read, job);
    }

    /// Dispatches the writes whose turn has come in their items' wait queues. Returns false if
    /// there were none.
    pub(super) fn serve_waiters(&mut self, ctx: &mut GroupContext) -> bool {
        if self.intents.waiters.is_empty() {
            return false;
        }
        let ready = self.intents.take_ready_waiters();
        let has_ready = !ready.is_empty();
        for pending in ready {
            self.dispatch_request(ctx, pending);
        }
        has_ready
    }

    /// Fails the pending writes if the log is waiting for disk space.
    pub(super) fn fail_stalled_writes(&mut self, ctx: &mut GroupContext) {
        if !self.core.is_log_stalled(ctx) {
            return;
        }
        // A redirect reports whether the write is in the log. The resent request is then
        // rejected with the cause.
        let leader = Some(ctx.me.node);
        for write in self.core.responses.take_uncommitted_writes() {
            ctx.reply(
                write.sender,
                MemberReply::NotLeader { leader, may_have_applied: write.is_logged },
            );
        }
        for pending in
            self.core.parked_requests.extract_if(.., |pending| !pending.request.kind.is_read())
        {
            reject(ctx, &pending, StallCause::DiskFull.into());
        }
    }

    /// Dispatches all requests that were waiting for a leader.
    pub(super) fn serve_parked(&mut self, ctx: &mut GroupContext) {
        for pending in std::mem::take(&mut self.core.parked_requests) {
            self.dispatch_request(ctx, pending);
        }
    }

    /// Resumes requests parked by backpressure, after entries were committed or applied.
    pub(super) fn resume_parked(&mut self, ctx: &mut GroupContext) {
        if !self.core.is_leader
            || self.core.parked_requests.is_empty()
            || self.core.overlay.is_full()
        {
            return;
        }
        // Resume in batches, because each request needs another store read.
        let is_idle = self.core.last_proposed_index <= self.core.commit_index;
        let batch_size = if is_idle { usize::MAX } else { RESUME_BATCH_SIZE };
        let still_parked =
            self.core.parked_requests.split_off(batch_size.min(self.core.parked_requests.len()));
        for pending in std::mem::replace(&mut self.core.parked_requests, still_parked) {
            self.dispatch_request(ctx, pending);
        }
    }

    /// Rejects the parked requests whose deadline has passed.
    pub(super) fn time_out_parked(&mut self, ctx: &mut GroupContext) {
        let is_out_of_space =
            !self.core.parked_requests.is_empty() && self.core.is_out_of_space(ctx);
        let now_ms = ctx.now_ms();
        for pending in
            self.core.parked_requests.extract_if(.., |pending| pending.deadline_ms <= now_ms)
        {
            self.last_leaderless_ms = Some(now_ms);
            if is_out_of_space && !pending.request.kind.is_read() {
                reject(ctx, &pending, StallCause::DiskFull.into());
            } else {
                ctx.reply(pending.sender, MemberReply::NoLeader);
            }
        }
    }

    fn start_read(&mut self, ctx: &mut GroupContext, pending_request: PendingRequest) {
        let is_batched = self.read_index.usable_leadership_ack(&self.core, ctx).is_some();
        let read_round = (!is_batched).then(|| self.core.responses.next_round());
        if let Some((_, item)) =
            self.core.overlay.item(&pending_request.request.key, self.core.commit_index)
        {
            return self.complete_read(ctx, pending_request, read_round, item);
        }
        let read = StrictStoreRequest::Read {
            group: self.core.id,
            key: pending_request.request.key.clone(),
            request_id: None,
        };
        let job = LeaderRead::Client(pending_request, ClientRead::Item(read_round));
        self.core.submit_read(ctx, read, job);
    }

    /// Completes a read of the committed item, handling write intents and expiry first.
    fn complete_read(
        &mut self,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        round: Option<ReadRound>,
        item: Option<Item>,
    ) {
        if let Some(intent) = item.as_ref().and_then(WriteIntent::from_row) {
            return self.intents.read_through_intent(
                &mut self.core,
                &self.read_index,
                ctx,
                pending,
                round,
                intent,
            );
        }
        let (trimmer, mut proposer) = self.trimmer_and_proposer();
        let is_history_row =
            trimmer.on_row_read(&mut proposer, ctx, &pending.request.key, item.as_ref());
        if !is_history_row && is_expired(&self.leases, ctx, &pending.request.key, item.as_ref()) {
            return self.evaluate_request(ctx, LoadedRequest::without_read(pending, item), None);
        }
        let group_version = match pending.request.kind {
            // Skip looking up the group's latest version for a plain read: only read-only
            // transactions need that version.
            RequestKind::Get => Version(0),
            _ => self.core.overlay.version(self.core.commit_index),
        };
        self.read_index.respond_to_read(&mut self.core, ctx, pending, round, (item, group_version));
    }

    /// Handles the store's reply for a client read.
    pub(super) fn on_item_read(
        &mut self,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        round: Option<ReadRound>,
        reply: StrictStoreReply,
    ) {
        let overlay_item = self.core.overlay.item(&pending.request.key, self.core.commit_index);
        let item = overlay_item.map_or_else(|| reply.into_item().0, |(_, item)| item);
        self.complete_read(ctx, pending, round, item);
    }

    /// Rejects a write whose deadline has passed before its evaluation.
    pub(super) fn reject_late_write(&self, ctx: &mut GroupContext, pending: &PendingRequest) {
        let rejection = if self.intents.waiters.is_contended(&pending.request.key) {
            Rejection::TransactionConflict
        } else {
            Rejection::Overloaded
        };
        reject(ctx, pending, rejection);
    }

    /// Evaluates a write once the store has returned its item and deduplication record.
    pub(super) fn on_write_state_read(
        &mut self,
        ctx: &mut GroupContext,
        read_job_id: u64,
        pending: PendingRequest,
        reply: StrictStoreReply,
    ) {
        let (stored_item, dedup_record) = reply.into_item();
        let request = LoadedRequest::without_read(pending, stored_item);
        self.evaluate_request(ctx, LoadedRequest { dedup_record, read_job_id, ..request }, None);
    }

    /// Evaluates a request, then ends its store read, which lets the overlay evict the writes that
    /// it kept in memory for that read. If the table's module must run the request's operation
    /// first, the read stays open, and this method is called again with the module's result in
    /// `module_run`.
    fn evaluate_request(
        &mut self,
        ctx: &mut GroupContext,
        loaded_request: LoadedRequest,
        module_run: Option<&VersionedOperationResult>,
    ) {
        let read_job = loaded_request.read_job_id;
        if !self.run_evaluation(ctx, loaded_request, module_run) {
            self.core.overlay.end_read(read_job);
        }
    }

    /// Evaluates a request and acts on the result. Returns true if the request is now waiting for
    /// the table's module.
    fn run_evaluation(
        &mut self,
        ctx: &mut GroupContext,
        mut loaded_request: LoadedRequest,
        module_run: Option<&VersionedOperationResult>,
    ) -> bool {
        if self.purge.targets_dropped_table(&self.core, &loaded_request.pending_request) {
            reject(ctx, &loaded_request.pending_request, Rejection::TableDropped);
            return false;
        }
        if !self.derivations.propose_latest_definitions(
            &mut self.core,
            &self.purge,
            ctx,
            loaded_request.pending_request.request.key.table(),
        ) {
            self.core.park_request(ctx, loaded_request.pending_request);
            return false;
        }
        // A duplicate of an executed write does not wait: its own intent may be blocking the queue.
        if self.intents.waiters.would_overtake(&loaded_request.pending_request)
            && self.find_dedup_record(ctx, &loaded_request).1.is_none()
        {
            self.intents.waiters.wait(ctx, loaded_request.pending_request);
            return false;
        }
        let coordinator_timed_out =
            self.intents.coordinator_timed_out(ctx, &loaded_request.pending_request.request.kind);
        loop {
            let request = &loaded_request.pending_request.request;
            let overlay_item = self.core.overlay.item(&request.key, Index::MAX);
            let (observed_index, latest_item) = match &overlay_item {
                Some((index, item)) => (*index, item.as_ref()),
                None => (0, loaded_request.stored_item.as_ref()),
            };
            let (dedup_index, dedup_record) = self.find_dedup_record(ctx, &loaded_request);
            let base = evaluation_context(&self.core, &self.leases, ctx, &request.key, latest_item);
            let validation =
                ctx.write_rules.get(&request.key.table()).map(|rules| WriteValidation {
                    rules: &**rules,
                    module_result: loaded_request.validation_result.as_deref(),
                });
            let mut current = EvaluationContext {
                dedup_record,
                module_run,
                validation,
                coordinator_timed_out,
                ..base
            };
            if is_planted(PlantedBug::DedupExpiredLocally) {
                current.dedup_horizon_us = 0;
            }
            let evaluation = evaluate::evaluate(request, &current);
            if matches!(evaluation, Evaluation::Expired | Evaluation::NeedsDedupExpiry { .. })
                && let Some(row) = dedup::extend_transaction_record(ctx, &request.key, latest_item)
            {
                if self.proposer().propose_row(ctx, &request.key, row) {
                    continue;
                }
                break;
            }
            match evaluation {
                Evaluation::Expired => {
                    if !self.proposer().propose_expiry(ctx, &request.key, latest_item) {
                        break;
                    }
                }
                Evaluation::NeedsVersionBump(version) => {
                    if !self.proposer().propose_version_bump(ctx, version) {
                        break;
                    }
                }
                Evaluation::RunOperation => {
                    let item = latest_item.cloned();
                    if module_run.is_some() {
                        // Another write invalidated the result. Prevent that from happening again.
                        self.intents.waiters.reserve(&mut loaded_request.pending_request);
                    }
                    self.operations.run_operation(&self.core, ctx, loaded_request, item.as_ref());
                    return true;
                }
                Evaluation::RunValidator(change) => {
                    let pending = PendingValidation {
                        leadership_epoch: self.core.leadership_epoch,
                        loaded_request,
                        module_run: module_run.cloned(),
                        change,
                    };
                    self.operations.run_validator(ctx, pending);
                    return true;
                }
                Evaluation::Propose { write, returned_item: current } => {
                    if !self.proposer().propose_and_respond(
                        ctx,
                        &loaded_request.pending_request,
                        (write, latest_item),
                        current,
                    ) {
                        break;
                    }
                    return false;
                }
                Evaluation::Respond(response) => {
                    let observed_index = observed_index.max(dedup_index);
                    self.core.respond_when_confirmed(
                        ctx,
                        loaded_request.pending_request.sender,
                        observed_index,
                        response,
                    );
                    return false;
                }
                prerequisite => {
                    match self.intents.handle_prerequisite(
                        &mut self.core,
                        ctx,
                        loaded_request.pending_request,
                        prerequisite,
                    ) {
                        Some(pending) => loaded_request.pending_request = pending,
                        None => return false,
                    }
                }
            }
        }
        // Queue the request for later: a proposal was rejected because of backpressure.
        self.core.park_request(ctx, loaded_request.pending_request);
        false
    }

    /// Returns a log index and the request's deduplication record, if any. The index is that of the
    /// recent in-memory write that holds the record, or 0 if there is no such write.
    fn find_dedup_record<'a>(
        &'a self,
        ctx: &GroupContext,
        loaded_request: &'a LoadedRequest,
    ) -> (Index, Option<&'a DedupRecord>) {
        let request = &loaded_request.pending_request.request;
        let (index, dedup_record) =
            match self.core.overlay.dedup_record(&request.key, request.attempt.request_id) {
                Some((index, dedup_record)) => (index, Some(dedup_record)),
                None => (0, loaded_request.dedup_record.as_ref()),
            };
        let skips_dedup = (request.attempt.is_first
            && is_planted(PlantedBug::LateFirstAttemptApplied))
            || (index > self.core.commit_index
                && is_planted(PlantedBug::UncommittedAttemptIgnored));
        let has_expired = |dedup_record: &DedupRecord| {
            is_planted(PlantedBug::DedupExpiredLocally)
                && dedup_record.sent_us < ctx.cluster_time_us - DEDUP_RETENTION_US
        };
        (index, dedup_record.filter(|record| !skips_dedup && !has_expired(record)))
    }

    /// Evaluates a request with its module result, and starts the item's next queued operation.
    pub fn on_module_result(
        &mut self,
        ctx: &mut GroupContext,
        epoch: u64,
        loaded_request: LoadedRequest,
        module_run: Option<&VersionedOperationResult>,
    ) {
        let key = loaded_request.pending_request.request.key.clone();
        let mut queued_operations = self.operations.finish(&key);
        if epoch != self.core.leadership_epoch {
            for loaded_request in std::iter::once(loaded_request).chain(queued_operations) {
                self.core.overlay.end_read(loaded_request.read_job_id);
                self.dispatch_request(ctx, loaded_request.pending_request);
            }
            return self.execute_actions(ctx);
        }
        if loaded_request.pending_request.deadline_ms > ctx.now_ms() {
            let is_held = self.group_commit.hold_if_hot(
                &mut self.core,
                ctx.now_ms(),
                &loaded_request.pending_request,
                !queued_operations.is_empty(),
            );
            self.evaluate_request(ctx, loaded_request, module_run);
            if is_held {
                self.group_commit.extend_batch(&self.core);
            }
        } else {
            queued_operations.push_front(loaded_request);
        }
        queued_operations.retain(|queued| {
            let is_expired = queued.pending_request.deadline_ms <= ctx.now_ms();
            if is_expired {
                self.core.overlay.end_read(queued.read_job_id);
                reject(ctx, &queued.pending_request, Rejection::TransactionConflict);
            }
            !is_expired
        });
        while !self.operations.is_running(&key)
            && let Some(next) = queued_operations.pop_front()
        {
            self.evaluate_request(ctx, next, None);
        }
        self.operations.requeue(&key, queued_operations);
        self.execute_actions(ctx);
    }

    /// Completes a read after a follower's node has responded to the ReadIndex probe. `count` is the
    /// number of Raft term changes on that node; an unchanged number confirms this leader.
    pub fn finish_batched_read(
        &mut self,
        ctx: &mut GroupContext,
        read: BatchedRead,
        count: TermChangeCount,
    ) {
        if self.read_index.finish_batched_read(&mut self.core, ctx, read, count) {
            self.execute_actions(ctx);
        }
    }
}
