//! Evaluates transaction steps on the leaders of items and of transaction records.
//!
//! Guarantees, in addition to those of [`evaluate`]: an intent is written only if
//! the item has no other intent and the write would succeed. An intent is resolved only for its own
//! transaction. The first decision in a transaction record is final.

use bytes::Bytes;
use kinfold_causality::format;

use super::intent::{IntentEffect, WriteIntent};
use super::{
    StatusRequester, TRANSACTION_RECORD_TABLE, TransactionAttempt, TransactionRecord,
    TransactionStep,
};
use crate::entry::{Change, DedupRecord, Write};
use crate::evaluate::{self, Evaluation, EvaluationContext, deduplicate};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{
    Item, Rejection, Request, RequestAttempt, RequestKind, Response, Version, WriteOutcome,
};

/// How long a transaction record is retained after its write intents are resolved, in microseconds.
/// Must exceed the time that any of the transaction's requests can be in flight.
const RECORD_RETENTION_US: u64 = 20 * 60 * 1_000_000;
/// How long the coordinator of a committed transaction has to resolve the write intents, in
/// microseconds. Afterwards, the Raft leader that holds the transaction record resolves them.
const RECOVERY_DELAY_US: u64 = 5_000_000;

/// Evaluates a transaction step against the current state of its item or transaction record.
pub fn evaluate_transaction_step(
    request: &Request,
    step: &TransactionStep,
    context: &EvaluationContext<'_>,
) -> Evaluation {
    match step {
        TransactionStep::WriteIntent { txn, kind, waits_on_conflict } => {
            write_intent(request, (txn, kind, *waits_on_conflict), context)
        }
        TransactionStep::ResolveIntent { txn, committed } => {
            resolve_intent(request, txn, *committed, context)
        }
        TransactionStep::QueryStatus { txn, requester } => {
            query_status(request, txn, *requester, context)
        }
        TransactionStep::Decide { decision, .. } => evaluate_decision(request, decision, context),
        TransactionStep::MarkResolved { .. } => mark_resolved(request, context),
        TransactionStep::Read => Evaluation::Respond(Response::VersionedRead {
            item: context.item.cloned(),
            group_version: context.next_version,
        }),
    }
}

fn write_intent(
    request: &Request,
    (txn, kind, waits_on_conflict): (&TransactionAttempt, &RequestKind, bool),
    context: &EvaluationContext<'_>,
) -> Evaluation {
    if let Some(response) = deduplicate(&request.attempt, context)
        && !is_planted(PlantedBug::IntentWrittenTwice)
    {
        return Evaluation::Respond(response);
    }
    if let Some(intent) = context.item.and_then(WriteIntent::from_row) {
        return if waits_on_conflict {
            Evaluation::BlockedByIntent(Box::new(intent))
        } else {
            Evaluation::Respond(Response::Rejected(Rejection::TransactionConflict))
        };
    }
    // Mark the request as a first attempt, because rejecting one writes no deduplication record. A
    // transaction's rejections are stored only in its transaction record.
    let standalone_request = Request {
        partition: request.partition,
        key: request.key.clone(),
        kind: kind.clone(),
        attempt: RequestAttempt { is_first: true, ..request.attempt },
    };
    let context_without_dedup = EvaluationContext { dedup_record: None, ..context.clone() };
    let (dedup_record, intent_effect, returned_item) =
        match evaluate::evaluate(&standalone_request, &context_without_dedup) {
            Evaluation::Propose { write, returned_item } => {
                let intent_effect = match write.resulting_item(context.next_version) {
                    Some(Some(item)) => IntentEffect::Put(item),
                    Some(None) => IntentEffect::Delete,
                    None => IntentEffect::Keep,
                };
                (write.dedup_record, intent_effect, returned_item)
            }
            Evaluation::Respond(Response::Written { outcome, returned_item, .. })
                if !outcome.is_rejection()
                    && !is_planted(PlantedBug::ConditionCheckWithoutIntent) =>
            {
                let dedup_record =
                    evaluate::new_dedup_record(&request.attempt, outcome, context.now_us);
                (dedup_record, IntentEffect::Keep, returned_item)
            }
            other => return other,
        };
    let intent = WriteIntent { txn: *txn, before: context.item.cloned(), after: intent_effect };
    Evaluation::Propose {
        write: Write {
            key: request.key.clone(),
            change: intent.to_change(Some(context.now_us)),
            written_at_us: context.now_us,
            dedup_record,
        },
        returned_item,
    }
}

fn resolve_intent(
    request: &Request,
    txn: &TransactionAttempt,
    committed: bool,
    context: &EvaluationContext<'_>,
) -> Evaluation {
    let belongs_to_txn = |intent: &WriteIntent| {
        let is_same_transaction =
            (intent.txn.request_id, intent.txn.digest) == (txn.request_id, txn.digest);
        is_same_transaction || is_planted(PlantedBug::ForeignIntentResolved)
    };
    match context.item.and_then(WriteIntent::from_row).filter(belongs_to_txn) {
        Some(intent) => propose_change(request, intent.resolve(committed), context),
        None => no_op_response(),
    }
}

/// Returns a success response for a transaction protocol request that has nothing to change.
fn no_op_response() -> Evaluation {
    Evaluation::Respond(Response::written(WriteOutcome::Done { version: Version(0) }))
}

fn propose_change(
    request: &Request,
    change: Change,
    context: &EvaluationContext<'_>,
) -> Evaluation {
    let outcome = WriteOutcome::Done { version: context.next_version };
    Evaluation::Propose {
        write: Write {
            key: request.key.clone(),
            change,
            written_at_us: context.now_us,
            dedup_record: DedupRecord {
                request_id: request.attempt.request_id,
                digest: request.attempt.digest,
                sent_us: context.now_us,
                outcome,
            },
        },
        returned_item: None,
    }
}

/// The format of stored transaction records, which do not state theirs.
const RECORD_FORMAT: u32 = 10;

/// Decodes a transaction record. Returns `None` if the row is absent or malformed.
pub fn decode_record(row: Option<&Item>) -> Option<TransactionRecord> {
    format::decode(&row?.value, RECORD_FORMAT).ok()
}

/// Returns the row change that stores a transaction record.
pub(crate) fn put_transaction_record(decision: &TransactionRecord, now_us: u64) -> Change {
    let bytes = format::encode(decision, RECORD_FORMAT).expect("a decision needs no newer format");
    let ttl_us =
        if decision.unresolved_items.is_empty() { RECORD_RETENTION_US } else { RECOVERY_DELAY_US };
    Change::Put {
        value: Bytes::from(bytes),
        content_type: "application/octet-stream".into(),
        expires_at_us: Some(now_us + ttl_us),
        state: None,
    }
}

fn query_status(
    request: &Request,
    txn: &TransactionAttempt,
    requester: StatusRequester,
    context: &EvaluationContext<'_>,
) -> Evaluation {
    let status_response = |decision| Evaluation::Respond(Response::TransactionStatus(decision));
    let is_below_horizon = txn.started_us < context.dedup_horizon_us;
    let may_admit_by_age = context.dedup_complete_since_us.is_some();
    match decode_record(context.item) {
        Some(decision) if requester == StatusRequester::Coordinator => {
            status_response(Some(Box::new(decision)))
        }
        Some(decision) => status_response(Some(Box::new(decision.status_only()))),
        // The later steps of a client's retry would pass as recent requests, so reject it here.
        None if requester == StatusRequester::Coordinator
            && !request.attempt.is_first
            && is_below_horizon
            && may_admit_by_age =>
        {
            Evaluation::Respond(Response::Rejected(Rejection::DedupRecordExpired))
        }
        None if requester != StatusRequester::BlockedWriter => status_response(None),
        // Report an old transaction without a record as aborted. The transaction can no longer
        // commit, and the record of a committed transaction always outlives its write intents.
        // The horizon alone is not enough: early eviction advances it, and the coordinator of
        // another client attempt may have a later timestamp than this intent.
        None if is_below_horizon
            && !may_admit_by_age
            && txn.started_us < context.now_us.saturating_sub(RECORD_RETENTION_US) =>
        {
            status_response(Some(Box::new(TransactionRecord::aborted(txn))))
        }
        None if !context.coordinator_timed_out => status_response(None),
        None => propose_change(
            request,
            put_transaction_record(&TransactionRecord::aborted(txn), context.now_us),
            context,
        ),
    }
}

fn evaluate_decision(
    request: &Request,
    decision: &TransactionRecord,
    context: &EvaluationContext<'_>,
) -> Evaluation {
    if let Some(existing_decision) = decode_record(context.item) {
        return Evaluation::Respond(Response::TransactionStatus(Some(Box::new(existing_decision))));
    }
    match deduplicate(&request.attempt, context) {
        Some(response) if !is_planted(PlantedBug::PausedCoordinatorCommits) => {
            Evaluation::Respond(response)
        }
        _ => propose_change(request, put_transaction_record(decision, context.now_us), context),
    }
}

fn mark_resolved(request: &Request, context: &EvaluationContext<'_>) -> Evaluation {
    match decode_record(context.item).filter(|decision| !decision.unresolved_items.is_empty()) {
        None => no_op_response(),
        Some(mut decision) => {
            decision.unresolved_items.clear();
            propose_change(request, put_transaction_record(&decision, context.now_us), context)
        }
    }
}

/// Returns the work that the leader must do before deleting an expired transaction record. Returns
/// `None` if the row can be deleted now or is not a transaction record.
pub fn expiry_prerequisite(
    request: &Request,
    context: &EvaluationContext<'_>,
) -> Option<Evaluation> {
    if request.key.table() != TRANSACTION_RECORD_TABLE
        || is_planted(PlantedBug::TransactionRecordExpiresEarly)
    {
        return None;
    }
    let decision = decode_record(context.item)?;
    if !decision.unresolved_items.is_empty() {
        return Some(Evaluation::UnresolvedIntents(Box::new(decision)));
    }
    // Before deleting the transaction record, advance the deduplication horizon so that retries of
    // the transaction are rejected as too old.
    let can_be_retried = decision.started_us >= context.dedup_horizon_us;
    let until_us = decision.started_us.checked_add(1)?;
    can_be_retried.then_some(Evaluation::NeedsDedupExpiry { until_us })
}

/// Returns true if a reader that encounters a write intent must query the transaction record. False
/// only with a planted bug.
pub fn must_query_status(kind: &RequestKind) -> bool {
    let is_transaction_read = matches!(kind, RequestKind::TransactionStep(_));
    !(is_transaction_read && is_planted(PlantedBug::ReadOnlyIgnoresIntents))
}

/// Returns the item that a reader sees behind a write intent, given the transaction record.
pub fn visible_item(intent: WriteIntent, decision: Option<&TransactionRecord>) -> Option<Item> {
    if is_planted(PlantedBug::IntentReadAsAborted) || is_planted(PlantedBug::IntentReadAsCommitted)
    {
        return intent.resolved_item(is_planted(PlantedBug::IntentReadAsCommitted));
    }
    let committed = decision.is_some_and(|decision| decision.is_commit_of(&intent.txn));
    intent.resolved_item(committed)
}

/// Interprets the response to a blocked writer's status query. Returns whether the transaction
/// committed, or `None` if it is undecided.
pub fn commit_status(txn: &TransactionAttempt, response: &Response) -> Option<bool> {
    match response {
        Response::TransactionStatus(Some(decision)) => Some(decision.is_commit_of(txn)),
        // A write response means that the status query itself has just aborted the transaction.
        Response::Written { .. } => Some(false),
        Response::TransactionStatus(None) if is_planted(PlantedBug::PendingIntentDropped) => {
            Some(false)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::{ItemKey, Partition};

    use super::*;
    use crate::evaluate::DEDUP_RETENTION_US;
    use crate::request::StrictRequestId;

    /// A retry's intent is backdated, while the first attempt's coordinator can still commit. An
    /// unrecorded abort would roll back only that intent.
    #[test]
    fn abort_of_backdated_retry_is_recorded_after_early_eviction() {
        let now_us = 10 * RECORD_RETENTION_US;
        let txn = TransactionAttempt {
            request_id: StrictRequestId([1; 16]),
            digest: 1,
            record_partition: Partition(0),
            started_us: now_us - DEDUP_RETENTION_US,
        };
        let step = TransactionStep::QueryStatus { txn, requester: StatusRequester::BlockedWriter };
        let request = Request {
            partition: txn.record_partition,
            key: ItemKey::new(TRANSACTION_RECORD_TABLE, &txn.request_id.0, None),
            kind: RequestKind::TransactionStep(Box::new(step.clone())),
            attempt: RequestAttempt::WITHOUT_ID,
        };
        let query = |coordinator_timed_out| {
            let context = EvaluationContext {
                item: None,
                is_expired: false,
                dedup_record: None,
                dedup_horizon_us: now_us - DEDUP_RETENTION_US / 10,
                dedup_complete_since_us: None,
                now_us,
                next_version: Version(1),
                module_run: None,
                validation: None,
                coordinator_timed_out,
            };
            evaluate_transaction_step(&request, &step, &context)
        };
        assert!(matches!(query(false), Evaluation::Respond(Response::TransactionStatus(None))));
        assert!(matches!(query(true), Evaluation::Propose { .. }));
    }
}
