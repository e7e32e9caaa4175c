//! Single-group transactions, which commit in one log entry without write intents.
//!
//! The leader reads all items, evaluates all parts in one step, and proposes the result as one
//! entry.
//!
//! Guarantees: each write uses the request id that its write intent would have. A coordinator can
//! therefore safely fall back to intents if the outcome is unknown or one entry is not enough.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::entry::{Change, Command, DedupRecord, Index, Write};
use crate::evaluate::{self, Evaluation, EvaluationContext, deduplicate};
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::group_core::GroupCore;
use crate::groups::requests::proposer::Proposer;
use crate::groups::requests::response_queue::PendingResponse;
use crate::groups::requests::{evaluation_context, is_expired, reject};
use crate::request::{
    Item, Rejection, Request, RequestAttempt, RequestKind, Response, StrictRequestId, Version,
    WriteOutcome,
};
use crate::storage::{StorageError, StorageResult, StrictStoreRequest};
use crate::transactions::intent::is_intent;
use crate::transactions::{Transaction, TransactionAttempt, TransactionPart};

/// The size limit of the values in one log entry, which must fit into a network frame. Checked
/// after evaluation, since a small update can produce a large item.
const MAX_ENTRY_BYTES: usize = 16 << 20;

/// A single-group transaction whose items are being read from the store.
#[derive(Debug)]
pub(crate) struct TransactionReads {
    epoch: u64,
    pending: PendingRequest,
    /// The stored item and deduplication record for each part.
    stored_rows: Vec<(Option<Item>, Option<DedupRecord>)>,
    /// The job ids of the store reads. The in-memory overlay of recent writes retains later writes
    /// until all these reads have ended.
    read_jobs: Vec<u64>,
    outstanding_reads: usize,
    error: Option<StorageError>,
}

/// The writes and responses that result from evaluating a single-group transaction.
#[derive(Default)]
struct EvaluatedTransaction {
    writes: Vec<Arc<Write>>,
    responses: Vec<Option<Response>>,
    is_rejected: bool,
    observed_index: Index,
}

fn transaction_of(pending: &PendingRequest) -> Option<&Transaction> {
    match &pending.request.kind {
        RequestKind::Transact(transaction) => Some(transaction),
        _ => None,
    }
}

/// A leader's single-group transactions in progress.
#[derive(Debug, Default)]
pub(crate) struct SingleGroupTransactions {
    /// The single-group transactions whose items are being read, by the job id of their first read.
    transaction_reads: BTreeMap<u64, TransactionReads>,
}

impl SingleGroupTransactions {
    /// Starts the store reads for all items of a single-group transaction.
    pub fn start(&mut self, core: &mut GroupCore, ctx: &mut GroupContext, pending: PendingRequest) {
        let Some(transaction) = transaction_of(&pending) else {
            return;
        };
        let txn = TransactionAttempt::from_request(&pending.request);
        let items = transaction.parts.iter().enumerate();
        let items =
            items.map(|(position, part)| (part.key.clone(), txn.intent_request_id(position)));
        // Also read the transaction record, because a client retry may already have been rejected.
        let txn_record = (txn.digest != 0).then(|| (txn.record_key(), txn.request_id));
        let items: Vec<_> = items.chain(txn_record).collect();
        let first_job = ctx.last_job() + 1;
        let mut read_jobs = Vec::with_capacity(items.len());
        for (position, (key, request_id)) in items.into_iter().enumerate() {
            let read =
                StrictStoreRequest::Read { group: core.id, key, request_id: Some(request_id) };
            let job = Job::ReadTransactionPart { group: core.id, transaction: first_job, position };
            let job = ctx.submit_to_store(read, job);
            core.overlay.begin_read(job);
            read_jobs.push(job);
        }
        let state = TransactionReads {
            epoch: core.epoch,
            pending,
            stored_rows: vec![(None, None); read_jobs.len()],
            outstanding_reads: read_jobs.len(),
            read_jobs,
            error: None,
        };
        self.transaction_reads.insert(first_job, state);
    }

    /// Records one item read from the store. After a transaction's last read, returns the transaction
    /// and the job ids of its reads, which the caller must end after [`finish`].
    pub fn on_part_read(
        &mut self,
        (first_job, position): (u64, usize),
        reply: StorageResult,
    ) -> Option<(TransactionReads, Vec<u64>)> {
        let state = self.transaction_reads.get_mut(&first_job)?;
        match reply {
            Ok(reply) => state.stored_rows[position] = reply.into_item(),
            Err(error) => state.error = Some(error),
        }
        state.outstanding_reads -= 1;
        if state.outstanding_reads > 0 {
            return None;
        }
        let mut state = self.transaction_reads.remove(&first_job)?;
        let read_jobs = std::mem::take(&mut state.read_jobs);
        Some((state, read_jobs))
    }
}

/// Completes a transaction whose items have been read. Returns the request if it must be dispatched
/// again because leadership has changed.
pub(crate) fn finish(
    proposer: &mut Proposer<'_>,
    ctx: &mut GroupContext,
    state: TransactionReads,
) -> Option<PendingRequest> {
    if state.pending.deadline_ms <= ctx.now_ms() {
        return None;
    }
    if state.epoch != proposer.core.epoch || !proposer.core.raft.can_serve() {
        return Some(state.pending);
    }
    evaluate_and_propose(proposer, ctx, state);
    None
}

fn evaluate_and_propose(
    proposer: &mut Proposer<'_>,
    ctx: &mut GroupContext,
    state: TransactionReads,
) {
    let pending = state.pending;
    if let Some(error) = state.error.or_else(|| proposer.commits.blocking_error(proposer.core)) {
        return reject(ctx, &pending, error.into());
    }
    let Some(transaction) = transaction_of(&pending) else {
        return;
    };
    let is_read_only = transaction.is_read_only();
    let mut tables = transaction.parts.iter().map(|part| part.key.table());
    if !is_read_only
        && !tables.all(|table| proposer.derivations.sync(proposer.core, proposer.purge, ctx, table))
    {
        return proposer.core.park(ctx, pending);
    }
    let evaluated = if is_read_only {
        evaluate_transaction_reads(proposer, ctx, transaction, &state.stored_rows)
    } else {
        evaluate_transaction_writes(
            proposer,
            ctx,
            &pending.request,
            transaction,
            &state.stored_rows,
        )
    };
    let EvaluatedTransaction { writes, responses, is_rejected, observed_index } = match evaluated {
        Ok(evaluated) => evaluated,
        Err(rejection) => return reject(ctx, &pending, rejection),
    };
    let response = Response::Transaction { is_committed: !is_rejected, responses };
    if is_rejected || is_read_only {
        return proposer.core.respond_when_confirmed(ctx, pending.sender, observed_index, response);
    }
    let command = Command::WriteBatch(writes.clone());
    let Some(index) = proposer.propose_command(ctx, command, &writes) else {
        return proposer.core.park(ctx, pending);
    };
    let pending_response = PendingResponse { sender: pending.sender, response, is_logged: true };
    proposer.core.respond_after(ctx, index, 0, pending_response);
    proposer.expire_old_dedup_records(ctx);
}

/// Reads the committed items of a read-only transaction. Reports a conflict if one has a write
/// intent or has expired, so that the coordinator uses the multi-step protocol.
fn evaluate_transaction_reads(
    proposer: &Proposer<'_>,
    ctx: &GroupContext,
    transaction: &Transaction,
    stored: &[(Option<Item>, Option<DedupRecord>)],
) -> Result<EvaluatedTransaction, Rejection> {
    let items = transaction.parts.iter().zip(stored);
    let items = items.map(|(part, (stored, _))| {
        let overlay_item = proposer.core.overlay.item(&part.key, proposer.core.commit_index);
        let item = overlay_item.map_or_else(|| stored.clone(), |(_, item)| item);
        if item.as_ref().is_some_and(is_intent) || is_expired(proposer.leases, ctx, item.as_ref()) {
            return Err(Rejection::TransactionConflict);
        }
        let item = item.map(|item| Item { state: None, ..item });
        Ok(Some(Response::Item(item)))
    });
    Ok(EvaluatedTransaction {
        writes: Vec::new(),
        responses: items.collect::<Result<_, _>>()?,
        is_rejected: false,
        observed_index: 0,
    })
}

/// Evaluates all parts against the latest state. Reports a conflict if one log entry cannot
/// handle the transaction, so that the coordinator falls back to write intents.
fn evaluate_transaction_writes(
    proposer: &Proposer<'_>,
    ctx: &GroupContext,
    request: &Request,
    transaction: &Transaction,
    stored: &[(Option<Item>, Option<DedupRecord>)],
) -> Result<EvaluatedTransaction, Rejection> {
    let txn = TransactionAttempt::from_request(request);
    let overlay_item = proposer.core.overlay.item(&txn.record_key(), Index::MAX);
    let txn_record = stored.get(transaction.parts.len());
    if overlay_item.is_some() || txn_record.is_some_and(|(txn_record, _)| txn_record.is_some()) {
        return Err(Rejection::TransactionConflict);
    }
    let mut next_version = proposer.core.next_version();
    let mut evaluated = EvaluatedTransaction::default();
    let mut previous_items = Vec::new();
    for (position, (part, (stored, dedup_record))) in
        transaction.parts.iter().zip(stored).enumerate()
    {
        let overlay_item = proposer.core.overlay.item(&part.key, Index::MAX);
        let (index, item) = overlay_item.unwrap_or_else(|| (0, stored.clone()));
        evaluated.observed_index = evaluated.observed_index.max(index);
        let request_id = txn.intent_request_id(position);
        if dedup_record.is_some()
            || proposer.core.overlay.dedup_record(&part.key, request_id).is_some()
        {
            return Err(Rejection::TransactionConflict);
        }
        let current = EvaluationContext {
            next_version,
            ..evaluation_context(proposer.core, proposer.leases, ctx, item.as_ref())
        };
        let single_request = request_for_part(request, part, request_id);
        if deduplicate(&single_request.attempt, &current).is_some() {
            return Err(Rejection::DedupRecordExpired);
        }
        let (write, response) = match evaluate::evaluate(&single_request, &current) {
            Evaluation::Propose { write, returned_item: current } => {
                let outcome = write.dedup_record.outcome.clone();
                (Some(write), Response::Written { outcome, returned_item: current })
            }
            Evaluation::Respond(response) => (None, response),
            _ => return Err(Rejection::TransactionConflict),
        };
        let Response::Written { outcome, .. } = &response else {
            return Err(Rejection::TransactionConflict);
        };
        evaluated.is_rejected |= outcome.is_rejection();
        let write =
            write.unwrap_or_else(|| no_op_write(&single_request, outcome.clone(), ctx.time_us));
        evaluated.writes.push(Arc::new(write));
        evaluated.responses.push(Some(response));
        next_version = Version(next_version.0 + 1);
        previous_items.push(item);
    }
    if evaluated.is_rejected {
        return Ok(evaluated.keep_only_rejections());
    }
    let rows = proposer.derivations.transaction_rows(
        proposer.core,
        ctx,
        txn.request_id,
        &evaluated.writes,
        &previous_items,
    );
    evaluated.writes.extend(rows.ok_or(Rejection::TransactionConflict)?);
    let bytes = evaluated.writes.iter().map(|write| write.change.value_bytes());
    match bytes.sum() {
        0..=MAX_ENTRY_BYTES => Ok(evaluated),
        _ => Err(Rejection::TransactionConflict),
    }
}

impl EvaluatedTransaction {
    /// Clears the responses of the parts that would have succeeded.
    fn keep_only_rejections(mut self) -> Self {
        for (response, write) in self.responses.iter_mut().zip(&self.writes) {
            response.take_if(|_| !write.dedup_record.outcome.is_rejection());
        }
        self
    }
}

/// Converts one part of a transaction into a standalone request.
fn request_for_part(
    request: &Request,
    part: &TransactionPart,
    request_id: StrictRequestId,
) -> Request {
    Request {
        partition: part.partition,
        key: part.key.clone(),
        kind: part.kind.clone(),
        attempt: RequestAttempt { request_id, is_first: true, ..request.attempt },
    }
}

/// Creates a write that leaves the item unchanged and only stores a deduplication record.
fn no_op_write(request: &Request, outcome: WriteOutcome, now_us: u64) -> Write {
    Write {
        key: request.key.clone(),
        change: Change::Keep,
        written_at_us: now_us,
        dedup_record: evaluate::new_dedup_record(&request.attempt, outcome, now_us),
    }
}
