//! Evaluates a request against the current state of its item.
//!
//! Guarantees: a request with a deduplication record is not executed again, and a request whose
//! record may have expired is rejected. Evaluation has no side effects; the caller must log the
//! result.

use std::sync::Arc;

use bytes::Bytes;

use crate::derived::rows;
use crate::edits;
use crate::entry::{Change, DedupRecord, Write};
use crate::migration::evaluate_migration;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{
    Condition, ExpiryPolicy, Item, MAX_DEDUP_VALUE_BYTES, Rejection, Request, RequestAttempt,
    RequestKind, Response, Version, WriteOutcome,
};
use crate::transactions::intent::WriteIntent;
use crate::transactions::{TransactionRecord, TransactionStep, participant};
use crate::validation::{self, ValueChange, WriteValidation};

/// The minimum retention of a deduplication record, measured from the request's first attempt.
/// Longer than clients keep retrying.
pub const DEDUP_RETENTION_US: u64 = 10 * 60 * 1_000_000;

/// How far timestamps from synchronized clocks may differ, in microseconds. Generous, because
/// clients estimate the time from `Date` headers.
pub const MAX_TIMESTAMP_SKEW_US: u64 = 10_000_000;

/// How far the version of a restored item may be ahead of the wall clock, in microseconds. The two
/// are comparable because item versions start at the cluster's bootstrap timestamp. The margin
/// allows for clock error.
pub const MAX_VERSION_LEAD_US: u64 = 3_600 * 1_000_000;

/// The leader's state against which a request is evaluated.
#[derive(Clone, Debug)]
pub struct EvaluationContext<'a> {
    /// The latest state of the item, including uncommitted writes.
    pub item: Option<&'a Item>,
    /// True if the item's TTL has expired.
    pub is_expired: bool,
    /// The deduplication record for the request id, if there is one.
    pub dedup_record: Option<&'a DedupRecord>,
    /// Deduplication records of requests first sent before this time may have expired.
    pub dedup_horizon_us: u64,
    /// Set if the horizon may be ahead of the clock: all requests executed since this time still
    /// have their deduplication records.
    pub dedup_complete_since_us: Option<u64>,
    pub now_us: u64,
    /// The version that the item gets if this request changes it.
    pub next_version: Version,
    /// The result of the request's operation, if the table's module has already run it.
    pub module_run: Option<&'a VersionedOperationResult>,
    /// The table's validation rules, or `None` if it has none.
    pub validation: Option<WriteValidation<'a>>,
    /// True if the transaction's coordinator has sent no heartbeat for so long that the transaction
    /// may be aborted.
    pub coordinator_timed_out: bool,
}

/// The result of running an operation in a data type module, with the item version it was based on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionedOperationResult {
    /// The version of the item that the operation ran on, or `None` if the item did not exist.
    pub base_version: Option<Version>,
    pub result: OperationResult,
}

/// The result of running an operation in a data type module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OperationResult {
    Item {
        /// The new value as clients read it.
        value: Bytes,
        content_type: Arc<str>,
        /// The data type's internal state, if it differs from the value.
        state: Option<Bytes>,
    },
    /// The data type module rejected the operation. `is_invalid` is true if the operation would be
    /// rejected whatever the item's state.
    Rejected { reason: Arc<str>, is_invalid: bool },
    /// The module failed or could not be run.
    Failed(Rejection),
}

/// The result of evaluating a request: the leader's next step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Evaluation {
    /// Propose the write, and respond once it is committed. `returned_item` goes into the response,
    /// for example the item that failed the condition.
    Propose { write: Write, returned_item: Option<Item> },
    /// Respond without a log entry, once the state that was read is committed and leadership is
    /// confirmed.
    Respond(Response),
    /// The table's data type module must first run the operation on the current item.
    RunOperation,
    /// The table's modules must first validate this change.
    RunValidator(ValueChange),
    /// The Raft group must first raise its next item version above the given version, which belongs
    /// to an item being restored.
    NeedsVersionBump(Version),
    /// The item has expired. The leader must log its deletion and then evaluate the request again.
    Expired,
    /// The item has a write intent. The request must wait until the intent is resolved.
    BlockedByIntent(Box<WriteIntent>),
    /// The transaction record cannot expire until the transaction's write intents are resolved.
    UnresolvedIntents(Box<TransactionRecord>),
    /// The group must first expire the deduplication records of requests first sent before this
    /// time, in microseconds since the Unix epoch.
    NeedsDedupExpiry { until_us: u64 },
}

/// Evaluates a request and returns the leader's next step.
pub fn evaluate(request: &Request, context: &EvaluationContext<'_>) -> Evaluation {
    let attempt = &request.attempt;
    let kind = &request.kind;
    if let RequestKind::TransactionStep(step) = kind
        && **step != TransactionStep::Read
    {
        return participant::evaluate_transaction_step(request, step, context);
    }
    if let RequestKind::IndexTask(task) = kind {
        return rows::evaluate_index_task(request, task, context);
    }
    let is_migration = matches!(kind, RequestKind::Migrate { .. });
    if !kind.is_read()
        && !is_migration
        && let Some(response) = deduplicate(attempt, context)
    {
        return Evaluation::Respond(response);
    }
    if let Some(intent) = context.item.and_then(WriteIntent::from_row)
        && !is_planted(PlantedBug::WriteIgnoresIntent)
    {
        return Evaluation::BlockedByIntent(Box::new(intent));
    }
    if context.is_expired {
        return participant::expiry_prerequisite(request, context).unwrap_or(Evaluation::Expired);
    }
    if let RequestKind::TransactionStep(step) = kind {
        return participant::evaluate_transaction_step(request, step, context);
    }
    if is_migration {
        return evaluate_migration(request, context);
    }
    if kind.is_read() {
        return Evaluation::Respond(Response::Item(context.item.cloned()));
    }
    let (outcome, change, returned_item) = match evaluate_write(kind, context) {
        Ok(write_result) => write_result,
        Err(evaluation) => return *evaluation,
    };
    let (outcome, change, returned_item) = match validation::find_violation(kind, &change, context)
    {
        Ok(None) => (outcome, change, returned_item),
        Ok(Some(reason)) => {
            (WriteOutcome::ValueRejected { reason: reason.into() }, Change::Keep, None)
        }
        Err(evaluation) => return *evaluation,
    };
    // Log a deduplication record for a successful DynamoDB write even if the write changes nothing:
    // executing a retry later might change the item.
    let is_successful_dynamodb_write =
        matches!(kind, RequestKind::DynamoDbWrite(_)) && !outcome.is_rejection();
    let can_skip_log_entry = !is_successful_dynamodb_write
        && (attempt.is_first || is_planted(PlantedBug::RejectionNotRecorded));
    if change == Change::Keep && can_skip_log_entry {
        return Evaluation::Respond(Response::Written {
            outcome,
            returned_item,
            expires_at_us: None,
        });
    }
    Evaluation::Propose {
        write: Write {
            key: request.key.clone(),
            change,
            written_at_us: context.now_us,
            dedup_record: new_dedup_record(attempt, outcome, context.now_us),
        },
        returned_item,
    }
}

/// Evaluates a write. Returns its outcome, the change to the item, and an optional item for the
/// response. If the write cannot be proposed, `Err` holds the leader's next action, such as running
/// the module.
fn evaluate_write(
    kind: &RequestKind,
    context: &EvaluationContext<'_>,
) -> Result<(WriteOutcome, Change, Option<Item>), Box<Evaluation>> {
    let (outcome, change) = match (kind, failed_condition(kind.condition(), context.item)) {
        (RequestKind::DynamoDbWrite(encoded_write), _) => {
            return Ok(edits::evaluate_dynamodb_write(encoded_write, context));
        }
        (_, Some(failure)) => (failure, Change::Keep),
        (_, None) => compute_change(kind, context)?,
    };
    let returned_item = match (kind, &outcome) {
        // Return the current item for a failed condition, and for an unconditional check, which is
        // how a read-only transaction reads an item.
        (RequestKind::Check { condition: Condition::None }, _)
        | (_, WriteOutcome::ConditionFailed { .. }) => context.item.cloned(),
        (_, WriteOutcome::Done { version }) => operation_result_item(kind, *version, &change),
        _ => None,
    };
    Ok((outcome, change, returned_item))
}

/// Computes the item change for a write whose condition holds. If the write cannot be proposed,
/// `Err` holds the leader's next action, such as running the module.
fn compute_change(
    kind: &RequestKind,
    context: &EvaluationContext<'_>,
) -> Result<(WriteOutcome, Change), Box<Evaluation>> {
    let current_item = context.item;
    match kind {
        RequestKind::Put { value, content_type, expiry, .. } => {
            let put = Change::Put {
                value: value.clone(),
                content_type: content_type.clone(),
                expires_at_us: expiry.resolve_expiry_us(context.now_us, current_item),
                state: None,
            };
            Ok((success_outcome(context), put))
        }
        RequestKind::ApplyOperation { expiry, .. } => {
            let base_version = current_item.map(|item| item.version);
            let ran_on_current_version = |module_run: &&VersionedOperationResult| {
                module_run.base_version == base_version
                    || is_planted(PlantedBug::OperationOnStaleState)
            };
            let module_run = context.module_run.filter(ran_on_current_version);
            evaluate_operation(
                module_run.ok_or_else(|| Box::new(Evaluation::RunOperation))?,
                *expiry,
                context,
            )
        }
        RequestKind::Restore { item, keeps_version } => {
            evaluate_restore(item, *keeps_version, context)
        }
        RequestKind::Check { .. } => {
            let version = current_item.map_or(Version(0), |item| item.version);
            Ok((WriteOutcome::Done { version }, Change::Keep))
        }
        _ if current_item.is_none() => Ok((WriteOutcome::NotFound, Change::Keep)),
        _ => Ok((success_outcome(context), Change::Delete)),
    }
}

/// Evaluates the restore of an item from a backup.
fn evaluate_restore(
    item: &Item,
    preserve_item_version: bool,
    context: &EvaluationContext<'_>,
) -> Result<(WriteOutcome, Change), Box<Evaluation>> {
    let mut item = item.clone();
    if item.version >= context.next_version
        && item.version.0 <= context.now_us + MAX_VERSION_LEAD_US
    {
        // Raise the group's item versions first: otherwise the item's next write would get a lower
        // version than the restored one.
        return Err(Box::new(Evaluation::NeedsVersionBump(item.version)));
    } else if item.version >= context.next_version {
        let reason = format!(
            "version {} of the backup is ahead of this cluster's versions: the clocks were \
             behind when this cluster bootstrapped strict tables; restore it into another cluster",
            item.version.0
        );
        let rejection_response = Response::Rejected(Rejection::NotReady(reason));
        return Err(Box::new(Evaluation::Respond(rejection_response)));
    }
    if !preserve_item_version {
        item.version = context.next_version;
    }
    let version = item.version;
    Ok((WriteOutcome::Done { version }, Change::Restore(Box::new(item))))
}

/// Converts the module's result for an operation into a write outcome and a change.
fn evaluate_operation(
    module_run: &VersionedOperationResult,
    expiry: ExpiryPolicy,
    context: &EvaluationContext<'_>,
) -> Result<(WriteOutcome, Change), Box<Evaluation>> {
    match &module_run.result {
        OperationResult::Failed(rejection) => {
            Err(Box::new(Evaluation::Respond(Response::Rejected(rejection.clone()))))
        }
        OperationResult::Rejected { reason, is_invalid } => {
            let (reason, is_invalid) = (reason.clone(), *is_invalid);
            Ok((WriteOutcome::OperationRejected { reason, is_invalid }, Change::Keep))
        }
        OperationResult::Item { value, content_type, state } => {
            let outcome = if value.len() <= MAX_DEDUP_VALUE_BYTES {
                WriteOutcome::OperationApplied {
                    version: context.next_version,
                    value: value.clone(),
                    content_type: content_type.clone(),
                }
            } else {
                success_outcome(context)
            };
            let put = Change::Put {
                value: value.clone(),
                content_type: content_type.clone(),
                expires_at_us: expiry.resolve_expiry_us(context.now_us, context.item),
                state: state.clone(),
            };
            Ok((outcome, put))
        }
    }
}

/// Returns the item that an `ApplyOperation` request produced, for the response to the client.
/// Returns `None` for other kinds of request.
fn operation_result_item(kind: &RequestKind, version: Version, change: &Change) -> Option<Item> {
    match (kind, change) {
        (
            RequestKind::ApplyOperation { .. },
            Change::Put { value, content_type, expires_at_us, .. },
        ) => Some(Item {
            version,
            value: value.clone(),
            content_type: content_type.clone(),
            expires_at_us: *expires_at_us,
            written_us: 0,
            state: None,
        }),
        _ => None,
    }
}

/// Returns the response for a write that is a duplicate or too old to deduplicate, or `None` if the
/// write may be executed.
pub(super) fn deduplicate(
    attempt: &RequestAttempt,
    context: &EvaluationContext<'_>,
) -> Option<Response> {
    if let Some(dedup_record) = context.dedup_record {
        return Some(replay_response(attempt, dedup_record, context.item));
    }
    // Assume that a request without a timestamp was first sent one retention period ago. It is then
    // rejected only if deduplication records were expired early.
    let sent_us = match attempt.sent_us {
        0 => context.now_us.saturating_sub(DEDUP_RETENTION_US),
        sent_us => sent_us,
    };
    // A retry's timestamp does not prove its age: it may predate a correction of the clocks.
    let is_recent = (attempt.is_first || attempt.sent_us == 0)
        && context.dedup_complete_since_us.is_some_and(|since_us| {
            (since_us..=context.now_us + MAX_TIMESTAMP_SKEW_US).contains(&sent_us)
        });
    let may_have_expired = sent_us < context.dedup_horizon_us && !is_recent;
    may_have_expired.then_some(Response::Rejected(Rejection::DedupRecordExpired))
}

pub(super) fn new_dedup_record(
    attempt: &RequestAttempt,
    outcome: WriteOutcome,
    now_us: u64,
) -> DedupRecord {
    DedupRecord {
        request_id: attempt.request_id,
        digest: attempt.digest,
        sent_us: match attempt.sent_us {
            0 => now_us,
            sent_us => sent_us,
        },
        outcome,
    }
}

/// Returns the recorded response to a retry, or a rejection if a different request reuses the id.
fn replay_response(
    attempt: &RequestAttempt,
    dedup_record: &DedupRecord,
    item: Option<&Item>,
) -> Response {
    if attempt.digest != dedup_record.digest {
        return Response::Rejected(Rejection::IdempotencyKeyReused);
    }
    let outcome = dedup_record.outcome.clone();
    let written_item = item.filter(|item| {
        matches!(outcome, WriteOutcome::Done { version } | WriteOutcome::OperationApplied { version, .. }
            if version == item.version)
            && WriteIntent::from_row(item).is_none()
    });
    let expires_at_us = written_item.and_then(|item| item.expires_at_us);
    Response::Written { outcome, returned_item: None, expires_at_us }
}

fn success_outcome(context: &EvaluationContext<'_>) -> WriteOutcome {
    WriteOutcome::Done { version: context.next_version }
}

/// Returns the failure outcome if the condition does not hold, and `None` if it does.
fn failed_condition(condition: &Condition, item: Option<&Item>) -> Option<WriteOutcome> {
    let version = item.map(|item| item.version);
    let condition_holds = match condition {
        Condition::None => true,
        Condition::Exists => version.is_some(),
        Condition::Absent => version.is_none(),
        Condition::VersionIn(versions) => {
            version.is_some_and(|version| versions.contains(&version))
        }
    };
    (!condition_holds).then_some(WriteOutcome::ConditionFailed { version })
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::{ItemKey, Partition, TableId};

    use super::*;

    const NOW_US: u64 = 2 * DEDUP_RETENTION_US;

    fn item_with_version(version: u64) -> Item {
        Item {
            version: Version(version),
            value: Bytes::from_static(b"old"),
            content_type: Arc::from("text/plain"),
            expires_at_us: None,
            written_us: 1,
            state: None,
        }
    }

    fn request(kind: RequestKind, is_first: bool) -> Request {
        Request {
            partition: Partition(0),
            key: ItemKey::new(TableId(1), b"key", None),
            kind,
            attempt: RequestAttempt {
                request_id: crate::request::StrictRequestId([1; 16]),
                digest: 7,
                sent_us: NOW_US - 1,
                is_first,
            },
        }
    }

    fn put(condition: Condition) -> RequestKind {
        crate::tests::requests::put_if("new", condition)
    }

    fn context_for(item: Option<&Item>) -> EvaluationContext<'_> {
        EvaluationContext {
            item,
            is_expired: false,
            dedup_record: None,
            dedup_horizon_us: NOW_US - DEDUP_RETENTION_US,
            dedup_complete_since_us: None,
            now_us: NOW_US,
            next_version: Version(9),
            module_run: None,
            validation: None,
            coordinator_timed_out: false,
        }
    }

    /// Evaluates a write, and returns its outcome and whether it needs a log entry.
    fn write_outcome(
        kind: RequestKind,
        item: Option<&Item>,
        is_first: bool,
    ) -> (WriteOutcome, bool) {
        match evaluate(&request(kind, is_first), &context_for(item)) {
            Evaluation::Propose { write, .. } => (write.dedup_record.outcome, true),
            Evaluation::Respond(Response::Written { outcome, .. }) => (outcome, false),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn conditions_are_evaluated_against_current_item() {
        let existing_item = item_with_version(4);
        let success = WriteOutcome::Done { version: Version(9) };
        let condition_failed =
            |version: Option<u64>| WriteOutcome::ConditionFailed { version: version.map(Version) };
        let version_condition = |versions: &[u64]| {
            Condition::VersionIn(versions.iter().copied().map(Version).collect())
        };
        let delete_request = |condition| RequestKind::Delete { condition };
        let cases = [
            (put(Condition::None), None, success.clone()),
            (put(Condition::None), Some(&existing_item), success.clone()),
            (put(Condition::Exists), None, condition_failed(None)),
            (put(Condition::Exists), Some(&existing_item), success.clone()),
            (put(Condition::Absent), None, success.clone()),
            (put(Condition::Absent), Some(&existing_item), condition_failed(Some(4))),
            (put(version_condition(&[3, 4])), Some(&existing_item), success.clone()),
            (put(version_condition(&[3, 5])), Some(&existing_item), condition_failed(Some(4))),
            (put(version_condition(&[4])), None, condition_failed(None)),
            (delete_request(Condition::None), None, WriteOutcome::NotFound),
            (delete_request(Condition::Exists), None, condition_failed(None)),
            (delete_request(version_condition(&[4])), None, condition_failed(None)),
            (delete_request(version_condition(&[4])), Some(&existing_item), success.clone()),
            (delete_request(Condition::None), Some(&existing_item), success),
        ];
        for (kind, item, expected) in cases {
            let is_success = matches!(expected, WriteOutcome::Done { .. });
            assert_eq!(write_outcome(kind.clone(), item, true), (expected.clone(), is_success));
            assert_eq!(write_outcome(kind, item, false), (expected, true));
        }
    }

    #[test]
    fn retry_replays_response_and_reused_request_id_is_rejected() {
        let mut dedup_record = DedupRecord {
            request_id: crate::request::StrictRequestId([1; 16]),
            digest: 7,
            sent_us: 1,
            outcome: WriteOutcome::NotFound,
        };
        let evaluate_with = |dedup_record: &DedupRecord| {
            let context =
                EvaluationContext { dedup_record: Some(dedup_record), ..context_for(None) };
            evaluate(&request(put(Condition::None), true), &context)
        };
        let first_response = Response::written(WriteOutcome::NotFound);
        assert_eq!(evaluate_with(&dedup_record), Evaluation::Respond(first_response));
        dedup_record.digest = 8;
        let reuse_rejection = Response::Rejected(Rejection::IdempotencyKeyReused);
        assert_eq!(evaluate_with(&dedup_record), Evaluation::Respond(reuse_rejection));
    }

    #[test]
    fn request_older_than_dedup_horizon_is_rejected() {
        let rejection = Evaluation::Respond(Response::Rejected(Rejection::DedupRecordExpired));
        let mut request = request(put(Condition::None), true);
        request.attempt.sent_us = NOW_US - DEDUP_RETENTION_US - 1;
        assert_eq!(evaluate(&request, &context_for(None)), rejection);
        // A request without a timestamp is rejected only if deduplication records were expired
        // early.
        request.attempt.sent_us = 0;
        let mut context = context_for(None);
        assert!(matches!(evaluate(&request, &context), Evaluation::Propose { .. }));
        context.dedup_horizon_us += 1;
        assert_eq!(evaluate(&request, &context), rejection);
    }

    #[test]
    fn migration_writes_only_an_outdated_item_that_has_not_changed() {
        let item = Item { expires_at_us: Some(77), ..item_with_version(4) };
        let migrate = |item, base_version: Option<u64>, value: &'static str| {
            let result = OperationResult::Item {
                value: value.into(),
                content_type: "text/plain".into(),
                state: None,
            };
            let module_run =
                VersionedOperationResult { base_version: base_version.map(Version), result };
            let context = EvaluationContext { module_run: Some(&module_run), ..context_for(item) };
            evaluate(&request(RequestKind::Migrate { module_digest: [1; 32] }, false), &context)
        };
        assert_eq!(migrate(Some(&item), Some(3), "new"), Evaluation::RunOperation);
        assert_eq!(migrate(None, Some(4), "new"), Evaluation::RunOperation);
        assert!(matches!(migrate(None, None, "new"), Evaluation::Respond(_)));
        assert!(matches!(migrate(Some(&item), Some(4), "old"), Evaluation::Respond(_)));
        let Evaluation::Propose { write, .. } = migrate(Some(&item), Some(4), "new") else {
            panic!("expected a write")
        };
        assert_eq!((write.change.expires_at_us(), write.record_to_store()), (Some(77), None));
    }

    #[test]
    fn expired_item_is_deleted_before_evaluation() {
        let existing_item = item_with_version(4);
        let context = EvaluationContext { is_expired: true, ..context_for(Some(&existing_item)) };
        for kind in [RequestKind::Get, put(Condition::Absent)] {
            let request = request(kind, true);
            assert_eq!(evaluate(&request, &context), Evaluation::Expired);
        }
    }

    #[test]
    fn operation_result_is_valid_only_for_its_base_version() {
        let existing_item = item_with_version(4);
        let add_request = |condition| RequestKind::ApplyOperation {
            operation: Bytes::from_static(b"1"),
            expiry: ExpiryPolicy::Unchanged,
            condition,
        };
        let evaluate_with = |base_version: u64, result: OperationResult, condition| {
            let base_version = Some(Version(base_version));
            let module_run = VersionedOperationResult { base_version, result };
            let context = EvaluationContext {
                module_run: Some(&module_run),
                ..context_for(Some(&existing_item))
            };
            evaluate(&request(add_request(condition), true), &context)
        };
        let result_of_length = |length: usize| OperationResult::Item {
            value: Bytes::from(vec![b'1'; length]),
            content_type: Arc::from("text/plain"),
            state: None,
        };
        assert_eq!(
            evaluate(
                &request(add_request(Condition::None), true),
                &context_for(Some(&existing_item))
            ),
            Evaluation::RunOperation
        );
        assert_eq!(
            evaluate_with(3, result_of_length(1), Condition::None),
            Evaluation::RunOperation
        );
        let short_value_evaluation = evaluate_with(4, result_of_length(1), Condition::Exists);
        assert!(
            matches!(short_value_evaluation, Evaluation::Propose { returned_item: None, .. }),
            "{short_value_evaluation:?}"
        );
        let long_value_evaluation =
            evaluate_with(4, result_of_length(MAX_DEDUP_VALUE_BYTES + 1), Condition::Exists);
        assert!(
            matches!(long_value_evaluation, Evaluation::Propose { returned_item: Some(_), .. }),
            "{long_value_evaluation:?}"
        );
        let condition_failed = evaluate_with(4, result_of_length(1), Condition::Absent);
        assert!(matches!(condition_failed, Evaluation::Respond(_)), "{condition_failed:?}");
        let rejected_result = OperationResult::Rejected { reason: "no".into(), is_invalid: false };
        let rejected_result = evaluate_with(4, rejected_result, Condition::None);
        assert!(
            matches!(rejected_result, Evaluation::Respond(Response::Written { .. })),
            "{rejected_result:?}"
        );
    }
}
