//! Single-group transactions, which commit in one log entry without write intents.
//!
//! The leader reads all items, evaluates all parts in one step, and proposes the result as one
//! entry.
//!
//! Guarantees: each write uses the request id that its write intent would have. A coordinator can
//! therefore safely fall back to intents if the outcome is unknown or one entry is not enough. A
//! transaction that the client can retry commits together with its transaction record.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::ItemKey;

use crate::entry::{Change, Command, DedupRecord, Index, Write};
use crate::evaluate::{self, Evaluation, EvaluationContext, deduplicate};
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::features::standby;
use crate::groups::group_core::GroupCore;
use crate::groups::requests::proposer::{Proposer, adds_value};
use crate::groups::requests::response_queue::PendingResponse;
use crate::groups::requests::{evaluation_context, is_expired, reject};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{
    Item, Rejection, Request, RequestAttempt, RequestKind, Response, StallCause, StrictRequestId,
    Version, WriteOutcome,
};
use crate::storage::{StorageError, StorageResult, StrictStoreRequest};
use crate::transactions::intent::is_intent;
use crate::transactions::participant::put_transaction_record;
use crate::transactions::responses::{only_rejections, trim_for_record};
use crate::transactions::{Transaction, TransactionAttempt, TransactionPart, TransactionRecord};
use crate::validation::WriteValidation;

/// The size limit of the values in one log entry, which must fit into a network frame. Checked
/// after evaluation, since a small update can produce a large item.
const MAX_ENTRY_BYTES: usize = 16 << 20;

/// A single-group transaction whose items are being read from the store.
#[derive(Debug)]
pub(crate) struct TransactionReads {
    leadership_epoch: u64,
    pending_request: PendingRequest,
    /// The stored item and deduplication record for each part.
    stored_rows: Vec<(Option<Item>, Option<DedupRecord>)>,
    /// The job ids of the store reads. Until all these reads finish, the leader keeps newer writes
    /// in memory so that they can be merged into the results.
    read_job_ids: Vec<u64>,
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

fn transaction_of(pending_request: &PendingRequest) -> Option<&Transaction> {
    match &pending_request.request.kind {
        RequestKind::Transact(transaction) => Some(transaction),
        _ => None,
    }
}

/// Returns the keys of the rows that a request needs, each with the id of its deduplication record.
fn rows_to_read(request: &Request) -> Vec<(ItemKey, Option<StrictRequestId>)> {
    match &request.kind {
        RequestKind::Transact(transaction) => {
            let txn = TransactionAttempt::from_request(request);
            let items = transaction.parts.iter().enumerate();
            let items = items
                .map(|(position, part)| (part.key.clone(), Some(txn.intent_request_id(position))));
            // Also read the transaction record, which may hold the outcome of another attempt with
            // the same idempotency key.
            let txn_record = (txn.digest != 0).then(|| (txn.record_key(), Some(txn.request_id)));
            items.chain(txn_record).collect()
        }
        RequestKind::Replicate(batch) => {
            standby::keys_to_read(request.key.table(), batch).map(|key| (key, None)).collect()
        }
        _ => Vec::new(),
    }
}

/// A leader's single-group transactions in progress.
#[derive(Debug, Default)]
pub(crate) struct SingleGroupTransactions {
    /// The single-group transactions whose items are being read, by the job id of their first read.
    transaction_reads: BTreeMap<u64, TransactionReads>,
}

impl SingleGroupTransactions {
    /// Starts the store reads for all items of a single-group transaction or a replicated batch.
    pub fn start(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        pending_request: PendingRequest,
    ) {
        let items = rows_to_read(&pending_request.request);
        let first_job_id = ctx.last_job_id() + 1;
        let mut read_job_ids = Vec::with_capacity(items.len());
        for (position, (key, request_id)) in items.into_iter().enumerate() {
            let job = Job::ReadTransactionPart {
                group: core.id,
                table: key.table(),
                transaction_id: first_job_id,
                position,
            };
            let read = StrictStoreRequest::Read { group: core.id, key, request_id };
            let job = ctx.submit_to_store(read, job);
            core.overlay.begin_read(job);
            read_job_ids.push(job);
        }
        let transaction_reads = TransactionReads {
            leadership_epoch: core.leadership_epoch,
            pending_request,
            stored_rows: vec![(None, None); read_job_ids.len()],
            outstanding_reads: read_job_ids.len(),
            read_job_ids,
            error: None,
        };
        self.transaction_reads.insert(first_job_id, transaction_reads);
    }

    /// Records one item read from the store. After a transaction's last read, returns the transaction
    /// and the job ids of its reads, which the caller must end after [`finish`].
    pub fn on_part_read(
        &mut self,
        (first_job_id, position): (u64, usize),
        reply: StorageResult,
    ) -> Option<(TransactionReads, Vec<u64>)> {
        let transaction_reads = self.transaction_reads.get_mut(&first_job_id)?;
        match reply {
            Ok(reply) => transaction_reads.stored_rows[position] = reply.into_item(),
            Err(error) => transaction_reads.error = Some(error),
        }
        transaction_reads.outstanding_reads -= 1;
        if transaction_reads.outstanding_reads > 0 {
            return None;
        }
        let mut transaction_reads = self.transaction_reads.remove(&first_job_id)?;
        let read_job_ids = std::mem::take(&mut transaction_reads.read_job_ids);
        Some((transaction_reads, read_job_ids))
    }
}

/// Completes a transaction whose items have been read. Returns the request if it must be dispatched
/// again because leadership has changed.
pub(crate) fn finish(
    proposer: &mut Proposer<'_>,
    ctx: &mut GroupContext,
    transaction_reads: TransactionReads,
) -> Option<PendingRequest> {
    if transaction_reads.pending_request.deadline_ms <= ctx.now_ms() {
        reject(ctx, &transaction_reads.pending_request, Rejection::Overloaded);
        return None;
    }
    if transaction_reads.leadership_epoch != proposer.core.leadership_epoch
        || !proposer.core.raft.can_serve()
    {
        return Some(transaction_reads.pending_request);
    }
    evaluate_and_propose(proposer, ctx, transaction_reads);
    None
}

fn evaluate_and_propose(
    proposer: &mut Proposer<'_>,
    ctx: &mut GroupContext,
    transaction_reads: TransactionReads,
) {
    let pending_request = transaction_reads.pending_request;
    if matches!(transaction_reads.error, Some(StorageError::Corrupt(_))) {
        // Report a conflict, so that the coordinator retries with one request per item. Unlike this
        // request, those can wait for a corrupt row to be repaired.
        return reject(ctx, &pending_request, Rejection::TransactionConflict);
    }
    let commit_error = proposer
        .commits
        .blocking_error(proposer.core)
        .filter(|_| !pending_request.request.kind.is_read());
    if let Some(error) = transaction_reads.error.or(commit_error) {
        return reject(ctx, &pending_request, error.into());
    }
    if let RequestKind::Replicate(batch) = &Arc::clone(&pending_request.request).kind {
        let stored_rows = transaction_reads.stored_rows;
        return standby::apply_batch(proposer, ctx, pending_request, batch, stored_rows);
    }
    let Some(transaction) = transaction_of(&pending_request) else {
        return;
    };
    let is_read_only = transaction.is_read_only();
    let mut tables = transaction.parts.iter().map(|part| part.key.table());
    if !is_read_only
        && !tables.all(|table| {
            proposer.derivations.propose_latest_definitions(
                proposer.core,
                proposer.purge,
                ctx,
                table,
            )
        })
    {
        return proposer.core.park_request(ctx, pending_request);
    }
    let evaluated_txn = if is_read_only {
        evaluate_transaction_reads(proposer, ctx, transaction, &transaction_reads.stored_rows)
    } else {
        evaluate_transaction_writes(
            proposer,
            ctx,
            &pending_request.request,
            transaction,
            &transaction_reads.stored_rows,
        )
    };
    let EvaluatedTransaction { mut writes, responses, is_rejected, observed_index } =
        match evaluated_txn {
            Ok(evaluated_txn) => evaluated_txn,
            Err(rejection) => return reject(ctx, &pending_request, rejection),
        };
    let response = Response::Transaction { is_committed: !is_rejected, responses };
    if writes.is_empty() {
        return proposer.core.respond_when_confirmed(
            ctx,
            pending_request.sender,
            observed_index,
            response,
        );
    }
    if writes.iter().any(|write| adds_value(write)) && proposer.core.is_out_of_space(ctx) {
        return reject(ctx, &pending_request, StallCause::DiskFull.into());
    }
    for write in &mut writes {
        proposer.core.dedup_horizon.raise_timestamp(&mut Arc::make_mut(write).dedup_record);
    }
    let command = Command::WriteBatch(writes.clone());
    let Some(index) = proposer.propose_command(ctx, command, &writes) else {
        return proposer.core.park_request(ctx, pending_request);
    };
    let pending_response =
        PendingResponse { sender: pending_request.sender, response, is_logged: true };
    proposer.core.respond_after(ctx, index, 0, pending_response);
    proposer.expire_old_dedup_records(ctx);
}

/// Reads the committed items of a read-only transaction. Reports a conflict if one has a write
/// intent or has expired, so that the coordinator retries with one request per item.
fn evaluate_transaction_reads(
    proposer: &Proposer<'_>,
    ctx: &GroupContext,
    transaction: &Transaction,
    stored_state: &[(Option<Item>, Option<DedupRecord>)],
) -> Result<EvaluatedTransaction, Rejection> {
    let items = transaction.parts.iter().zip(stored_state);
    let items = items.map(|(part, (stored_state, _))| {
        let overlay_item = proposer.core.overlay.item(&part.key, proposer.core.commit_index);
        let item = overlay_item.map_or_else(|| stored_state.clone(), |(_, item)| item);
        if item.as_ref().is_some_and(is_intent)
            || is_expired(proposer.leases, ctx, &part.key, item.as_ref())
        {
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
    stored_state: &[(Option<Item>, Option<DedupRecord>)],
) -> Result<EvaluatedTransaction, Rejection> {
    let txn = TransactionAttempt::from_request(request);
    let overlay_item = proposer.core.overlay.item(&txn.record_key(), Index::MAX);
    let txn_record = stored_state.get(transaction.parts.len());
    if overlay_item.is_some() || txn_record.is_some_and(|(txn_record, _)| txn_record.is_some()) {
        return Err(Rejection::TransactionConflict);
    }
    let mut next_version = proposer.core.next_version();
    let mut evaluated_txn = EvaluatedTransaction::default();
    let mut previous_items = Vec::new();
    for (position, (part, (stored_state, dedup_record))) in
        transaction.parts.iter().zip(stored_state).enumerate()
    {
        let overlay_item = proposer.core.overlay.item(&part.key, Index::MAX);
        let (index, item) = overlay_item.unwrap_or_else(|| (0, stored_state.clone()));
        evaluated_txn.observed_index = evaluated_txn.observed_index.max(index);
        let request_id = txn.intent_request_id(position);
        if dedup_record.is_some()
            || proposer.intents.waiters.is_contended(&part.key)
            || proposer.core.overlay.dedup_record(&part.key, request_id).is_some()
        {
            return Err(Rejection::TransactionConflict);
        }
        let rules = ctx.write_rules.get(&part.key.table());
        let current = EvaluationContext {
            next_version,
            validation: rules.map(|rules| WriteValidation { rules: &**rules, module_result: None }),
            ..evaluation_context(proposer.core, proposer.leases, ctx, &part.key, item.as_ref())
        };
        let part_request = request_for_part(request, part, request_id);
        if deduplicate(&part_request.attempt, &current).is_some() {
            return Err(Rejection::DedupRecordExpired);
        }
        let (write, response) = match evaluate::evaluate(&part_request, &current) {
            Evaluation::Propose { write, returned_item: current } => {
                let response = write.response(current);
                (Some(write), response)
            }
            Evaluation::Respond(response) => (None, response),
            _ => return Err(Rejection::TransactionConflict),
        };
        let Response::Written { outcome, .. } = &response else {
            return Err(Rejection::TransactionConflict);
        };
        evaluated_txn.is_rejected |= outcome.is_rejection();
        let write = write
            .unwrap_or_else(|| no_op_write(&part_request, outcome.clone(), ctx.cluster_time_us));
        evaluated_txn.writes.push(Arc::new(write));
        evaluated_txn.responses.push(Some(response));
        next_version = Version(next_version.0 + 1);
        previous_items.push(item);
    }
    if evaluated_txn.is_rejected {
        return Ok(evaluated_txn.keep_only_rejections(&request.attempt));
    }
    let rows = proposer.derivations.transaction_rows(
        proposer.core,
        ctx,
        txn.request_id,
        &evaluated_txn.writes,
        &previous_items,
    );
    evaluated_txn.writes.extend(rows.ok_or(Rejection::TransactionConflict)?);
    if txn.digest != 0 && !is_planted(PlantedBug::SingleGroupOutcomeNotRecorded) {
        let record = commit_record(request, &evaluated_txn.responses, ctx.cluster_time_us);
        evaluated_txn.writes.push(Arc::new(record));
    }
    let bytes = evaluated_txn.writes.iter().map(|write| write.change.value_bytes());
    match bytes.sum() {
        0..=MAX_ENTRY_BYTES => Ok(evaluated_txn),
        _ => Err(Rejection::TransactionConflict),
    }
}

impl EvaluatedTransaction {
    /// Discards the parts of an aborted transaction that would have succeeded. If the request is a
    /// retry, the rejections are still logged as deduplication records. Otherwise the original
    /// request could arrive late and commit after the abort was reported to the client.
    fn keep_only_rejections(mut self, attempt: &RequestAttempt) -> Self {
        let must_log = !attempt.is_first && !is_planted(PlantedBug::SingleGroupOutcomeNotRecorded);
        self.writes.retain(|write| must_log && write.dedup_record.outcome.is_rejection());
        self.responses = only_rejections(self.responses);
        self
    }
}

/// Creates the write of a committed transaction's record. Without the record, a client retry that
/// times out would find no decision and record an abort. The next retry would execute the
/// transaction again.
fn commit_record(request: &Request, responses: &[Option<Response>], now_us: u64) -> Write {
    let txn = TransactionAttempt::from_request(request);
    let record = TransactionRecord {
        committed: true,
        responses: Some(trim_for_record(responses.to_vec())),
        ..TransactionRecord::aborted(&txn)
    };
    Write {
        key: txn.record_key(),
        change: put_transaction_record(&record, now_us),
        ..no_op_write(request, WriteOutcome::Done { version: Version(0) }, now_us)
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
