//! Handling of write intents on a group's leader.
//!
//! A read that encounters an intent consults the transaction record. A write waits until the intent
//! is resolved. Meanwhile the leader polls the transaction record's leader, which aborts the
//! transaction after one second without a coordinator heartbeat. The expiry sweep finds intents
//! that no request encounters.
//!
//! Guarantees: reads never wait for a coordinator, and a scan sees all of a transaction's writes or
//! none. The durable state of an intent is in its row; the state here is safely discarded when
//! leadership is lost.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, Partition};

use crate::entry::Index;
use crate::evaluate::Evaluation;
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::group_core::GroupCore;
use crate::groups::requests::read_index::GroupReadIndex;
use crate::groups::requests::response_queue::{PendingResponse, ReadRound};
use crate::groups::requests::scan::start_scan;
use crate::groups::requests::wait_queue::WaitQueues;
use crate::groups::requests::{generate_request_id, reject};
use crate::request::{
    Item, RangeScanPage, Rejection, Request, RequestAttempt, RequestKind, Response, StallCause,
    StrictRequestId, Version,
};
use crate::transactions::intent::WriteIntent;
use crate::transactions::{StatusRequester, TransactionAttempt, TransactionStep, participant};

/// A transaction may be aborted after this many milliseconds without a coordinator heartbeat.
const COORDINATOR_TIMEOUT_MS: u64 = 1_000;
/// How often a leader polls the transaction status of a blocking intent, in milliseconds.
const STATUS_POLL_INTERVAL_MS: u64 = 200;
/// The timeout of requests that query or resolve a blocking intent, in milliseconds.
const INTENT_REQUEST_TIMEOUT_MS: u64 = 3_000;
/// The number of transaction coordinators whose heartbeats a leader tracks before evicting those
/// that have timed out. An evicted coordinator gets a fresh timeout at the next status query.
const MAX_TRACKED_COORDINATORS: usize = 4_096;

/// A leader's volatile state about write intents and their coordinators.
#[derive(Debug, Default)]
pub(crate) struct IntentTracker {
    /// The write intents that block requests or have passed their cleanup deadline, by item key.
    blocking_intents: BTreeMap<ItemKey, BlockingIntent>,
    /// The writes that wait for contended items.
    pub waiters: WaitQueues,
    /// The time of the last coordinator heartbeat, for each transaction whose record is in this
    /// group.
    last_heartbeats: BTreeMap<StrictRequestId, u64>,
    /// The scans that are waiting for transaction statuses, by scan id.
    pending_scans: BTreeMap<u64, PendingScan>,
}

/// A write intent that must be resolved.
#[derive(Debug)]
struct BlockingIntent {
    txn: TransactionAttempt,
    /// When to query the transaction's status next, or `None` while a query is in flight.
    next_status_query_ms: Option<u64>,
}

/// A range scan that encountered write intents and awaits the status of their transactions.
#[derive(Debug)]
struct PendingScan {
    pending_request: PendingRequest,
    read_round: ReadRound,
    required_index: Index,
    page: RangeScanPage,
    /// The transactions known to be committed.
    committed_txns: BTreeSet<StrictRequestId>,
    outstanding_queries: usize,
    /// True if a transaction may have committed after the items were read, so the scan must be
    /// repeated.
    needs_rescan: bool,
    rejection: Option<Rejection>,
}

/// The purpose of a request that one Raft group sent to another, with the state needed to handle
/// the response.
#[derive(Debug)]
pub(crate) enum InternalRequest {
    /// A transaction status query for a read that encountered an intent at `group_version`.
    StatusForRead {
        leadership_epoch: u64,
        read_round: Option<ReadRound>,
        pending_request: PendingRequest,
        intent: Box<WriteIntent>,
        group_version: Version,
    },
    /// A transaction status query for a scan that encountered an intent.
    StatusForScan { scan_id: u64, txn: TransactionAttempt },
    /// A transaction status query for a blocking intent on this item.
    StatusForCleanup { key: ItemKey, txn: TransactionAttempt },
    /// A request to resolve the blocking intent on this item.
    ResolveIntent { key: ItemKey },
    /// A delivery of outbox records to the partition `to`.
    DeliverOutbox { leadership_epoch: u64, to: Partition },
}

impl IntentTracker {
    /// Returns when the next transaction status poll is due, or `None` if none is scheduled.
    pub fn due_ms(&self) -> Option<u64> {
        self.blocking_intents
            .values()
            .filter_map(|blocking_intent| blocking_intent.next_status_query_ms)
            .min()
    }

    /// Resets the tracker after losing leadership, and returns all waiting requests.
    pub fn drain(&mut self) -> impl Iterator<Item = PendingRequest> + use<> {
        let intents = std::mem::take(self);
        intents.waiters.into_requests().chain(
            intents.pending_scans.into_values().map(|pending_scan| pending_scan.pending_request),
        )
    }

    /// Forgets the intent on `key`, which has just been overwritten, so that the next waiter runs.
    pub fn on_write(&mut self, key: &ItemKey) {
        self.blocking_intents.remove(key);
    }

    /// Returns the first waiter of each item that no intent or earlier waiter holds.
    pub fn take_ready_waiters(&mut self) -> Vec<PendingRequest> {
        self.waiters.take_ready(|key| self.blocking_intents.contains_key(key))
    }

    /// Returns true if a blocked writer may abort the transaction because its coordinator has timed
    /// out. A query from the coordinator counts as a heartbeat.
    fn on_status_query(
        &mut self,
        txn: &TransactionAttempt,
        requester: StatusRequester,
        now_ms: u64,
    ) -> bool {
        if self.last_heartbeats.len() > MAX_TRACKED_COORDINATORS {
            self.last_heartbeats
                .retain(|_, heartbeat_ms| now_ms < *heartbeat_ms + COORDINATOR_TIMEOUT_MS);
        }
        match requester {
            StatusRequester::Reader => false,
            StatusRequester::Coordinator => {
                self.last_heartbeats.insert(txn.request_id, now_ms);
                false
            }
            // If the coordinator has sent no heartbeat yet, start its timeout now: the transaction
            // may have just begun.
            StatusRequester::BlockedWriter => {
                now_ms
                    >= *self.last_heartbeats.entry(txn.request_id).or_insert(now_ms)
                        + COORDINATOR_TIMEOUT_MS
            }
        }
    }

    /// Returns true if the request is a blocked writer's status query, and the transaction's
    /// coordinator has timed out.
    pub fn coordinator_timed_out(&mut self, ctx: &GroupContext, kind: &RequestKind) -> bool {
        match kind {
            RequestKind::TransactionStep(step) => match &**step {
                TransactionStep::QueryStatus { txn, requester } => {
                    self.on_status_query(txn, *requester, ctx.now_ms())
                }
                _ => false,
            },
            _ => false,
        }
    }

    /// Serves a read of an item with a write intent, by querying the transaction's status.
    pub fn read_through_intent(
        &mut self,
        core: &mut GroupCore,
        read_index: &GroupReadIndex,
        ctx: &mut GroupContext,
        pending_request: PendingRequest,
        read_round: Option<ReadRound>,
        intent: WriteIntent,
    ) {
        let group_version = core.overlay.version(core.commit_index);
        let is_expiry_sweep =
            (pending_request.sender.node, pending_request.sender.rpc_id) == (ctx.me.node, 0);
        if is_expiry_sweep {
            // Resolve the write intent: the background TTL sweep found it past its cleanup
            // deadline.
            return self.track_intent(core, ctx, &pending_request.request.key, intent.txn);
        }
        if !participant::must_query_status(&pending_request.request.kind) {
            return read_index.respond_to_read(
                core,
                ctx,
                pending_request,
                read_round,
                (participant::visible_item(intent, None), group_version),
            );
        }
        let query = status_request(&intent.txn, StatusRequester::Reader);
        let timeout_ms = pending_request.deadline_ms.saturating_sub(ctx.now_ms());
        let internal_request = InternalRequest::StatusForRead {
            leadership_epoch: core.leadership_epoch,
            read_round,
            pending_request,
            intent: Box::new(intent),
            group_version,
        };
        ctx.send_internal_request(
            Job::InternalRequest(core.id, internal_request),
            query,
            timeout_ms,
        );
    }

    /// Handles a prerequisite of a request, for example waiting for a write intent to be resolved.
    /// Returns the request if it can be evaluated again now, and `None` if the request was queued
    /// or is finished.
    pub fn handle_prerequisite(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        pending_request: PendingRequest,
        prerequisite: Evaluation,
    ) -> Option<PendingRequest> {
        match prerequisite {
            // The item expired and a transaction is rewriting it. Retry the read later to see the
            // result.
            Evaluation::BlockedByIntent(_) if pending_request.request.kind.is_read() => {
                core.park_request(ctx, pending_request)
            }
            Evaluation::BlockedByIntent(intent) => {
                self.track_intent(core, ctx, &pending_request.request.key, intent.txn);
                self.waiters.wait(ctx, pending_request);
            }
            Evaluation::UnresolvedIntents(decision) => {
                if let Some(txn) = decision.attempt(&pending_request.request.key, core.id) {
                    ctx.internal.push_abandoned(txn, *decision);
                }
            }
            Evaluation::NeedsDedupExpiry { until_us } => {
                core.propose_dedup_expiry(ctx.now_ms(), until_us);
                if core.dedup_horizon.before_us() >= until_us {
                    return Some(pending_request);
                }
                core.park_request(ctx, pending_request);
            }
            _ => return Some(pending_request),
        }
        None
    }

    /// Starts resolving a blocking or overdue intent.
    fn track_intent(
        &mut self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        key: &ItemKey,
        txn: TransactionAttempt,
    ) {
        if let Some(blocking_intent) = self.blocking_intents.get_mut(key) {
            if blocking_intent.txn != txn {
                (blocking_intent.txn, blocking_intent.next_status_query_ms) =
                    (txn, Some(ctx.now_ms()));
            }
            return;
        }
        let blocking_intent = BlockingIntent { txn, next_status_query_ms: None };
        self.blocking_intents.insert(key.clone(), blocking_intent);
        query_blocking_intent(core, ctx, key.clone(), txn);
    }

    /// Polls the status of intents that are still blocking, and rejects blocked requests whose
    /// deadline has passed.
    pub fn tick(&mut self, core: &GroupCore, ctx: &mut GroupContext) {
        let now_ms = ctx.now_ms();
        if !self.waiters.is_empty() {
            // Without disk space, the blocking transaction can be neither committed nor aborted.
            let cause = if core.is_out_of_space(ctx) {
                StallCause::DiskFull
            } else {
                StallCause::Contention
            };
            self.waiters.time_out(ctx, &cause.into());
        }
        let mut due_queries = Vec::new();
        for (key, blocking_intent) in &mut self.blocking_intents {
            if blocking_intent.next_status_query_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
                due_queries.push((key.clone(), blocking_intent.txn));
            }
        }
        for (key, txn) in due_queries {
            query_blocking_intent(core, ctx, key, txn);
        }
    }

    /// Resolves a blocking intent if its transaction is decided, and otherwise schedules another poll.
    pub fn on_blocking_intent_status(
        &mut self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        key: ItemKey,
        txn: TransactionAttempt,
        response: &Response,
    ) {
        let blocking_intent = self.blocking_intents.get_mut(&key);
        let Some(blocking_intent) =
            blocking_intent.filter(|blocking_intent| blocking_intent.txn == txn)
        else {
            return;
        };
        let Some(committed) = participant::commit_status(&txn, response) else {
            blocking_intent.next_status_query_ms = Some(ctx.now_ms() + STATUS_POLL_INTERVAL_MS);
            return;
        };
        let request_id = generate_request_id(ctx);
        let request = Request {
            partition: core.id,
            key: key.clone(),
            kind: RequestKind::TransactionStep(Box::new(TransactionStep::ResolveIntent {
                txn,
                committed,
            })),
            attempt: RequestAttempt {
                request_id,
                ..status_request(&txn, StatusRequester::BlockedWriter).attempt
            },
        };
        let internal_request =
            Job::InternalRequest(core.id, InternalRequest::ResolveIntent { key });
        ctx.send_internal_request(internal_request, request, INTENT_REQUEST_TIMEOUT_MS);
    }

    /// Completes a scan whose page may contain write intents.
    ///
    /// `committed_txns` holds the transactions known to have committed before the page was read.
    /// The status of every other transaction is queried. If any has committed, the scan is
    /// repeated; otherwise their intents are ignored.
    pub fn resolve_scan_intents(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        pending_request: PendingRequest,
        (read_round, required_index): (ReadRound, Index),
        (page, committed_txns): (RangeScanPage, BTreeSet<StrictRequestId>),
    ) {
        let intents = page.items.iter().filter_map(|(_, item)| WriteIntent::from_row(item));
        let undecided_txns = intents.map(|intent| intent.txn);
        let undecided_txns = undecided_txns.filter(|txn| !committed_txns.contains(&txn.request_id));
        let undecided_txns: BTreeMap<StrictRequestId, TransactionAttempt> =
            undecided_txns.map(|txn| (txn.request_id, txn)).collect();
        let pending_scan = PendingScan {
            outstanding_queries: undecided_txns.len(),
            pending_request,
            read_round,
            required_index,
            page,
            committed_txns,
            needs_rescan: false,
            rejection: None,
        };
        if undecided_txns.is_empty() {
            return finish_scan(core, ctx, pending_scan);
        }
        let timeout_ms = pending_scan.pending_request.deadline_ms.saturating_sub(ctx.now_ms());
        // Use the job id of the first status query as the scan id.
        let scan_id = ctx.last_job_id() + 1;
        for txn in undecided_txns.into_values() {
            let internal_request = InternalRequest::StatusForScan { scan_id, txn };
            ctx.send_internal_request(
                Job::InternalRequest(core.id, internal_request),
                status_request(&txn, StatusRequester::Reader),
                timeout_ms,
            );
        }
        self.pending_scans.insert(scan_id, pending_scan);
    }

    /// Records a transaction's status for a scan, and completes or repeats the scan after the last one.
    pub fn on_scan_intent_status(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        scan_id: u64,
        txn: &TransactionAttempt,
        response: Response,
    ) {
        let Some(pending_scan) = self.pending_scans.get_mut(&scan_id) else {
            return;
        };
        match response {
            Response::TransactionStatus(Some(decision)) if decision.is_commit_of(txn) => {
                pending_scan.committed_txns.insert(txn.request_id);
                pending_scan.needs_rescan = true;
            }
            Response::TransactionStatus(_) => {}
            Response::Rejected(rejection) => pending_scan.rejection = Some(rejection),
            _ => {}
        }
        pending_scan.outstanding_queries -= 1;
        if pending_scan.outstanding_queries > 0 {
            return;
        }
        let Some(pending_scan) = self.pending_scans.remove(&scan_id) else {
            return;
        };
        match pending_scan.rejection {
            Some(rejection) => reject(ctx, &pending_scan.pending_request, rejection),
            None if pending_scan.needs_rescan => {
                start_scan(core, ctx, pending_scan.pending_request, pending_scan.committed_txns)
            }
            None => finish_scan(core, ctx, pending_scan),
        }
    }
}

/// Builds a status query for the leader of a transaction's record.
fn status_request(txn: &TransactionAttempt, requester: StatusRequester) -> Request {
    Request {
        partition: txn.record_partition,
        key: txn.record_key(),
        kind: RequestKind::TransactionStep(Box::new(TransactionStep::QueryStatus {
            txn: *txn,
            requester,
        })),
        attempt: RequestAttempt {
            request_id: StrictRequestId([0; 16]),
            digest: txn.digest,
            sent_us: txn.started_us,
            is_first: true,
        },
    }
}

/// Queries the transaction status of a blocking intent, which aborts the transaction if its
/// coordinator has timed out.
fn query_blocking_intent(
    core: &GroupCore,
    ctx: &mut GroupContext,
    key: ItemKey,
    txn: TransactionAttempt,
) {
    let internal_request =
        Job::InternalRequest(core.id, InternalRequest::StatusForCleanup { key, txn });
    ctx.send_internal_request(
        internal_request,
        status_request(&txn, StatusRequester::BlockedWriter),
        INTENT_REQUEST_TIMEOUT_MS,
    );
}

/// Replaces the intents in a scan's page with the visible items, and queues the response.
fn finish_scan(core: &mut GroupCore, ctx: &mut GroupContext, pending_scan: PendingScan) {
    let RequestKind::Scan(scan) = &pending_scan.pending_request.request.kind else {
        return;
    };
    let resolve = |item: Item| match WriteIntent::from_row(&item) {
        None => Some(item),
        Some(intent) => {
            let committed = pending_scan.committed_txns.contains(&intent.txn.request_id);
            intent.resolved_item(committed).map(|item| scan.projection.apply(item))
        }
    };
    let items = pending_scan.page.items.into_iter();
    let items = items.filter_map(|(key, item)| Some((key, resolve(item)?)));
    let page =
        RangeScanPage { items: items.collect(), resume_after: pending_scan.page.resume_after };
    let pending_response = PendingResponse {
        sender: pending_scan.pending_request.sender,
        response: Response::ScanPage(page),
        is_logged: false,
    };
    core.respond_after(ctx, pending_scan.required_index, pending_scan.read_round, pending_response);
}
