//! Handling of client requests on a group member.
//!
//! For a write, the leader reads the item and the deduplication record from the store, without
//! locking. It then merges in the in-flight writes, evaluates the request and proposes the result
//! in a single step, so no other write can intervene. A read fetches the committed state
//! concurrently with its ReadIndex round.
//!
//! | module | contents |
//! | --- | --- |
//! | `router` | routing and retries of client requests |
//! | `overlay` | writes that store reads may not reflect yet |
//! | `response_queue` | responses that wait for a commit or a ReadIndex round |
//! | `read_index` | ReadIndex batched across groups |
//! | `dedup` | expiry and size limit of deduplication tables |
//! | `operations` | operations that run in a data type module |
//! | `scan` | range scans |

pub(super) mod dedup;
pub(super) mod operations;
pub(super) mod overlay;
pub(crate) mod read_index;
pub(super) mod response_queue;
pub(super) mod router;
pub(super) mod scan;

use std::collections::BTreeSet;
use std::sync::Arc;

use kinfold_causality::id::ItemKey;
use kinfold_causality::planted_bugs::{PlantedBug, is_planted};

use crate::derived::rows::internal_write;
use crate::entry::{Change, Command, DedupRecord, Index, Write};
use crate::evaluate::{self, DEDUP_RETENTION_US, Evaluation, EvaluationContext, OperationRun};
use crate::groups::MemberReply;
use crate::groups::context::{GroupContext, Job, PendingRequest, RequestSender};
use crate::groups::features::{change_feed, drop_table};
use crate::groups::group::RaftGroup;
use crate::request::{Item, Rejection, RequestKind, Response, StrictRequestId, Version};
use crate::storage::{StorageResult, StrictStoreRequest};
use crate::transactions::TransactionStep;
use crate::transactions::intent::{WriteIntent, is_intent};
use operations::LoadedRequest;
use read_index::BatchedRead;
use response_queue::{PendingResponse, ReadRound};

/// How often a group with write traffic expires old deduplication records, in microseconds. Rare
/// enough that the extra log entries are negligible, and frequent enough that each expiry removes
/// few records.
pub(super) const DEDUP_EXPIRY_INTERVAL_US: u64 = 60 * 1_000_000;

/// How many parked requests a leader resumes at a time as backpressure eases.
const RESUME_BATCH_SIZE: usize = 32;

impl RaftGroup {
    /// Handles a request, and executes the resulting Raft actions.
    pub fn serve(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        self.last_used_ms = ctx.now_ms();
        self.dispatch_request(ctx, pending);
        self.execute_actions(ctx);
    }

    /// Dispatches a request by its kind. The caller must execute the resulting Raft actions.
    pub(super) fn dispatch_request(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        if !self.core.is_leader || !self.core.raft.can_serve() {
            return self.redirect_or_park(ctx, pending);
        }
        if self.purge.targets_dropped_table(&self.core, &pending) {
            return reject(ctx, &pending, Rejection::TableDropped);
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
            RequestKind::Transact(_) => return self.start_single_group_transaction(ctx, pending),
            RequestKind::Scan(_) => return self.start_scan(ctx, pending, BTreeSet::new()),
            RequestKind::ReadChanges(_) => {
                return change_feed::read_changes(&mut self.core, ctx, pending);
            }
            RequestKind::ReadHistory(..) => {
                return self.derivations.read_history(&mut self.core, &self.purge, ctx, pending);
            }
            _ => {}
        }
        let Some(pending) = self.run_index_task(ctx, pending) else {
            return;
        };
        let request = &pending.request;
        let request_id = request.attempt.request_id;
        if self.core.overlay.dedup_record(&request.key, request_id).is_some() {
            return self.evaluate_request(ctx, LoadedRequest::without_read(pending, None), None);
        }
        if let Some(error) = self.commits.blocking_error(&self.core) {
            return reject(ctx, &pending, error.into());
        }
        let read = StrictStoreRequest::Read {
            group: self.core.id,
            key: request.key.clone(),
            request_id: Some(request_id),
        };
        let epoch = self.core.epoch;
        self.core.submit_read(ctx, read, Job::ReadForWrite { epoch, pending });
    }

    /// Redirects a request to the leader, or parks it until a leader can serve it.
    fn redirect_or_park(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        let leader = self.core.raft.leader().map(|leader| leader.node);
        match leader {
            Some(node) if node == ctx.me.node => {}
            Some(node) if !ctx.down_nodes.contains(&node) => {
                let reply = MemberReply::NotLeader { leader, may_have_applied: false };
                return ctx.reply(pending.sender, reply);
            }
            // Do not request another election: the first waiting request has already triggered one.
            _ if !self.core.parked_requests.is_empty() => {}
            Some(node) => self.core.raft.on_node_down(ctx.now_ms(), node, &mut self.core.actions),
            None => self.core.request_election(ctx),
        }
        self.core.park(ctx, pending);
    }

    /// Removes a parked request. Returns `None` if the request is not parked, for example because
    /// it is being processed.
    pub fn unpark(&mut self, sender: RequestSender) -> Option<PendingRequest> {
        let position =
            self.core.parked_requests.iter().position(|pending| pending.sender == sender)?;
        Some(self.core.parked_requests.swap_remove(position))
    }

    /// Dispatches all requests that were waiting for a leader.
    pub fn serve_parked(&mut self, ctx: &mut GroupContext) {
        for pending in std::mem::take(&mut self.core.parked_requests) {
            self.dispatch_request(ctx, pending);
        }
    }

    /// Resumes requests parked by backpressure, after entries were committed or applied.
    pub fn resume_parked(&mut self, ctx: &mut GroupContext) {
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
    pub fn time_out_parked(&mut self, ctx: &mut GroupContext) {
        let now_ms = ctx.now_ms();
        for pending in
            self.core.parked_requests.extract_if(.., |pending| pending.deadline_ms <= now_ms)
        {
            self.last_leaderless_ms = Some(now_ms);
            ctx.reply(pending.sender, MemberReply::NoLeader);
        }
    }

    fn start_read(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        let is_batched = self.usable_leadership_ack(ctx).is_some();
        let round = (!is_batched).then(|| self.core.responses.next_round());
        if let Some((_, item)) =
            self.core.overlay.item(&pending.request.key, self.core.commit_index)
        {
            return self.complete_read(ctx, pending, round, item);
        }
        let read = StrictStoreRequest::Read {
            group: self.core.id,
            key: pending.request.key.clone(),
            request_id: None,
        };
        let job = Job::Get { epoch: self.core.epoch, round, pending };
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
            return self.read_through_intent(ctx, pending, round, intent);
        }
        if self.is_expired(ctx, item.as_ref()) {
            return self.evaluate_request(ctx, LoadedRequest::without_read(pending, item), None);
        }
        let group_version = match pending.request.kind {
            // Skip looking up the group's latest version for a plain read: only read-only
            // transactions need that version.
            RequestKind::Get => Version(0),
            _ => self.core.overlay.version(self.core.commit_index),
        };
        self.respond_to_read(ctx, pending, round, (item, group_version));
    }

    /// Queues the response to a read until leadership is confirmed. The item was current at
    /// `group_version`.
    pub(super) fn respond_to_read(
        &mut self,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        round: Option<ReadRound>,
        (item, group_version): (Option<Item>, Version),
    ) {
        let item = item.map(|item| Item { state: None, ..item });
        let pending_response = PendingResponse {
            sender: pending.sender,
            response: match pending.request.kind {
                RequestKind::Get => Response::Item(item),
                _ => Response::VersionedRead { item, group_version },
            },
            is_logged: false,
        };
        match round.ok_or_else(|| self.usable_leadership_ack(ctx)) {
            Ok(round) => self.core.respond_after(ctx, 0, round, pending_response),
            Err(None) => self.respond_after_next_round(ctx, pending_response),
            Err(Some(ack)) => ctx.read_index.add(BatchedRead {
                group: self.core.id,
                epoch: self.core.epoch,
                ack,
                pending_response,
            }),
        }
    }

    pub(super) fn respond_after_next_round(
        &mut self,
        ctx: &mut GroupContext,
        pending_response: PendingResponse,
    ) {
        let round = self.core.responses.next_round();
        self.core.respond_after(ctx, 0, round, pending_response);
    }

    /// Handles the store's reply for a client read.
    pub fn on_item_read(
        &mut self,
        ctx: &mut GroupContext,
        job: u64,
        (epoch, round, pending): (u64, Option<ReadRound>, PendingRequest),
        reply: StorageResult,
    ) {
        match reply {
            _ if epoch != self.core.epoch => self.dispatch_request(ctx, pending),
            Err(error) => reject(ctx, &pending, error.into()),
            Ok(reply) => {
                let overlay_item =
                    self.core.overlay.item(&pending.request.key, self.core.commit_index);
                let item = overlay_item.map_or_else(|| reply.into_item().0, |(_, item)| item);
                self.complete_read(ctx, pending, round, item);
            }
        }
        self.core.overlay.end_read(job);
        self.execute_actions(ctx);
    }

    /// Evaluates a write once the store has returned its item and deduplication record.
    pub fn on_write_state_read(
        &mut self,
        ctx: &mut GroupContext,
        job: u64,
        (epoch, pending): (u64, PendingRequest),
        reply: StorageResult,
    ) {
        match reply {
            _ if pending.deadline_ms <= ctx.now_ms() => {}
            _ if epoch != self.core.epoch || !self.core.raft.can_serve() => {
                self.dispatch_request(ctx, pending)
            }
            Err(error) => reject(ctx, &pending, error.into()),
            Ok(reply) => {
                let (stored_item, dedup_record) = reply.into_item();
                let loaded_request =
                    LoadedRequest { pending, stored_item, dedup_record, read_job: job };
                self.evaluate_request(ctx, loaded_request, None);
                return self.execute_actions(ctx);
            }
        }
        self.core.overlay.end_read(job);
        self.execute_actions(ctx);
    }

    /// Evaluates a request. Unless the request must wait for the table's module, also ends its
    /// store read, so that applied writes can be evicted from memory. `module_run` is the module's
    /// result, if available.
    pub(super) fn evaluate_request(
        &mut self,
        ctx: &mut GroupContext,
        loaded_request: LoadedRequest,
        module_run: Option<&OperationRun>,
    ) {
        let read_job = loaded_request.read_job;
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
        module_run: Option<&OperationRun>,
    ) -> bool {
        if self.purge.targets_dropped_table(&self.core, &loaded_request.pending) {
            reject(ctx, &loaded_request.pending, Rejection::TableDropped);
            return false;
        }
        if !self.derivations.sync(
            &mut self.core,
            &self.purge,
            ctx,
            loaded_request.pending.request.key.table(),
        ) {
            self.core.park(ctx, loaded_request.pending);
            return false;
        }
        let coordinator_timed_out =
            self.coordinator_timed_out(ctx, &loaded_request.pending.request.kind);
        loop {
            let request = &loaded_request.pending.request;
            let overlay_item = self.core.overlay.item(&request.key, Index::MAX);
            let (observed_index, latest_item) = match &overlay_item {
                Some((index, item)) => (*index, item.as_ref()),
                None => (0, loaded_request.stored_item.as_ref()),
            };
            let (dedup_index, dedup_record) = self.find_dedup_record(ctx, &loaded_request);
            let base = self.evaluation_context(ctx, latest_item);
            let mut current =
                EvaluationContext { dedup_record, module_run, coordinator_timed_out, ..base };
            if is_planted(PlantedBug::DedupExpiredLocally) {
                current.dedup_horizon_us = 0;
            }
            match evaluate::evaluate(request, &current) {
                Evaluation::Expired => {
                    if !self.propose_expiry(ctx, &request.key, latest_item) {
                        break;
                    }
                }
                Evaluation::NeedsVersionBump(version) => {
                    if !self.propose_version_bump(ctx, version) {
                        break;
                    }
                }
                Evaluation::RunOperation => {
                    let item = latest_item.cloned();
                    self.run_operation(ctx, loaded_request, item.as_ref());
                    return true;
                }
                Evaluation::Propose { write, returned_item: current } => {
                    if !self.propose_and_respond(
                        ctx,
                        &loaded_request.pending,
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
                        loaded_request.pending.sender,
                        observed_index,
                        response,
                    );
                    return false;
                }
                prerequisite => {
                    match self.handle_prerequisite(ctx, loaded_request.pending, prerequisite) {
                        Some(pending) => loaded_request.pending = pending,
                        None => return false,
                    }
                }
            }
        }
        // Queue the request for later: a proposal was rejected because of backpressure.
        self.core.park(ctx, loaded_request.pending);
        false
    }

    /// Returns a log index and the request's deduplication record, if any. The index is that of the
    /// recent in-memory write that holds the record, or 0 if there is no such write.
    fn find_dedup_record<'a>(
        &'a self,
        ctx: &GroupContext,
        loaded_request: &'a LoadedRequest,
    ) -> (Index, Option<&'a DedupRecord>) {
        let request = &loaded_request.pending.request;
        let (index, dedup_record) =
            match self.core.overlay.dedup_record(&request.key, request.attempt.request_id) {
                Some((index, dedup_record)) => (index, Some(dedup_record)),
                None => (0, loaded_request.dedup_record.as_ref()),
            };
        let skips_dedup =
            request.attempt.is_first && is_planted(PlantedBug::LateFirstAttemptApplied);
        let has_expired = |dedup_record: &DedupRecord| {
            is_planted(PlantedBug::DedupExpiredLocally)
                && dedup_record.sent_us < ctx.time_us - DEDUP_RETENTION_US
        };
        (index, dedup_record.filter(|record| !skips_dedup && !has_expired(record)))
    }

    /// Proposes a request's write, and queues the response until it is committed. Returns false
    /// under backpressure.
    fn propose_and_respond(
        &mut self,
        ctx: &mut GroupContext,
        pending: &PendingRequest,
        (write, before): (Write, Option<&Item>),
        returned_item: Option<Item>,
    ) -> bool {
        let (sender, outcome) = (pending.sender, write.dedup_record.outcome.clone());
        let rows = match self.derivations.rows(
            &self.core,
            &self.purge,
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
        let Some(index) = self.propose_write(ctx, write, rows) else {
            return false;
        };
        let pending_response = PendingResponse {
            sender,
            response: Response::Written { outcome, returned_item },
            is_logged: true,
        };
        let required_index = if is_planted(PlantedBug::AnsweredUncommitted) { 0 } else { index };
        self.core.respond_after(ctx, required_index, 0, pending_response);
        self.expire_old_dedup_records(ctx);
        true
    }

    /// Returns true if the item exists and its TTL has expired.
    pub(super) fn is_expired(&self, ctx: &GroupContext, item: Option<&Item>) -> bool {
        item.is_some_and(|item| {
            let is_expired = (self.leases).is_expired(item, ctx.now_ms(), ctx.time_us);
            // An item with a write intent does not expire.
            is_expired && !is_intent(item)
        })
    }

    /// Proposes a command, and adds its writes to the in-memory overlay of unapplied writes.
    /// Returns the log index, or `None` under backpressure.
    pub(super) fn propose_command(
        &mut self,
        ctx: &GroupContext,
        command: Command,
        writes: &[Arc<Write>],
    ) -> Option<Index> {
        if self.core.overlay.is_full() {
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
            self.core.parked_requests.extend(self.intents.on_write(&write.key));
        }
        self.core.overlay.propose(index, writes);
        Some(index)
    }

    /// Proposes to raise the group's next item version past `above`, and at least to the current
    /// Unix time in microseconds, so that another increase is rarely needed. Returns false under
    /// backpressure.
    fn propose_version_bump(&mut self, ctx: &GroupContext, above: Version) -> bool {
        let min_version = ctx.time_us.max(above.0);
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
    pub(super) fn expire_old_dedup_records(&mut self, ctx: &GroupContext) {
        // Add a margin for clock skew, so that no record expires early by another leader's clock.
        let before_us = (ctx.time_us).saturating_sub(DEDUP_RETENTION_US + DEDUP_EXPIRY_INTERVAL_US);
        if before_us >= self.core.proposed_dedup_horizon_us.saturating_add(DEDUP_EXPIRY_INTERVAL_US)
        {
            self.core.propose_dedup_expiry(ctx.now_ms(), before_us);
        }
    }

    /// Proposes a write and its derived rows as one log entry. Returns `None` under backpressure.
    pub(super) fn propose_write(
        &mut self,
        ctx: &GroupContext,
        write: Write,
        mut rows: Vec<Arc<Write>>,
    ) -> Option<Index> {
        let write = Arc::new(write);
        if rows.is_empty() {
            let command = Command::Write(write.clone());
            return self.propose_command(ctx, command, std::slice::from_ref(&write));
        }
        rows.insert(0, write);
        self.propose_command(ctx, Command::WriteBatch(rows.clone()), &rows)
    }

    /// Proposes the deletion of these rows. Returns false under backpressure.
    pub(super) fn propose_deletes(&mut self, ctx: &GroupContext, keys: &[ItemKey]) -> bool {
        let delete =
            |key: &ItemKey| Arc::new(internal_write(key.clone(), Change::Delete, ctx.time_us));
        let writes: Vec<Arc<Write>> = keys.iter().map(delete).collect();
        let command = Command::WriteBatch(writes.clone());
        writes.is_empty() || self.propose_command(ctx, command, &writes).is_some()
    }

    /// Collects the leader's state for evaluating a request on `item`. Supplies the inputs of
    /// [`evaluate::evaluate`] for both single writes and transactions.
    pub(super) fn evaluation_context<'a>(
        &self,
        ctx: &GroupContext,
        item: Option<&'a Item>,
    ) -> EvaluationContext<'a> {
        EvaluationContext {
            item,
            is_expired: self.is_expired(ctx, item),
            dedup_record: None,
            dedup_horizon_us: self.core.proposed_dedup_horizon_us,
            now_us: ctx.time_us,
            next_version: self.core.next_version(),
            module_run: None,
            coordinator_timed_out: false,
        }
    }
}

/// Generates a request id. It starts with a timestamp, so that stores insert it in append order.
pub(super) fn generate_request_id(ctx: &mut GroupContext) -> StrictRequestId {
    let time = u128::from(ctx.time_us) << 64;
    StrictRequestId((time | u128::from((ctx.rng)())).to_be_bytes())
}

pub(super) fn reject(ctx: &mut GroupContext, pending: &PendingRequest, rejection: Rejection) {
    ctx.respond(pending.sender, Response::Rejected(rejection));
}
