//! Recognizes SDK retries, and accounts for earlier attempts in the errors of retried writes.
//!
//! An SDK shows the application only the last attempt's error. That error must therefore not
//! suggest that a write failed if an earlier attempt may have applied it.

use hyper::HeaderMap;
use kinfold_api::ApiRequest;

use crate::error::{self, Error, ErrorKind, StatedOutcome};
use crate::wire::header;

/// The operations that can write items.
const WRITE_OPERATIONS: [&str; 8] = [
    "PutItem",
    "UpdateItem",
    "DeleteItem",
    "BatchWriteItem",
    "TransactWriteItems",
    "ExecuteStatement",
    "BatchExecuteStatement",
    "ExecuteTransaction",
];
/// Appended to an error message that describes only the latest attempt.
const EARLIER_ATTEMPT_WARNING: &str =
    " (this attempt only: an earlier attempt of the same request may have been applied)";

/// Returns the id that an SDK sends with every attempt of one call. The PHP SDK uses the prefix
/// `aws-` for its headers.
pub fn invocation_id<'c>(call: &ApiRequest<'c>) -> Option<&'c str> {
    let id =
        header(call, "amz-sdk-invocation-id").or_else(|| header(call, "aws-sdk-invocation-id"));
    id.filter(|id| !id.is_empty())
}

/// Returns true for an SDK call that is not marked as the first attempt.
pub fn is_retry(call: &ApiRequest<'_>) -> bool {
    invocation_id(call).is_some() && !is_first_attempt(&call.parts.headers)
}

fn is_first_attempt(headers: &HeaderMap) -> bool {
    attempt_number(headers) == Some(1)
}

/// Returns the number of an SDK call's attempt, counting from 1, or `None` if it is not given.
pub fn attempt_number(headers: &HeaderMap) -> Option<u32> {
    let value = |name: &str| headers.get(name)?.to_str().ok();
    if let Some(request_info) = value("amz-sdk-request") {
        return request_info
            .split(';')
            .find_map(|part| part.trim().strip_prefix("attempt=")?.parse().ok());
    }
    // The PHP SDK and older Java SDKs send `RETRIES/DELAY` instead.
    let (retries, _) = value("aws-sdk-retry").or(value("amz-sdk-retry"))?.split_once('/')?;
    retries.parse::<u32>().ok()?.checked_add(1)
}

/// Returns true for an SDK's retry of an operation that can write items.
pub fn is_write_retry(call: &ApiRequest<'_>) -> bool {
    is_retry(call) && is_write(call)
}

/// Returns true for an operation that can write items.
pub fn is_write(call: &ApiRequest<'_>) -> bool {
    let target = header(call, "x-amz-target").and_then(|target| target.split_once('.'));
    target.is_some_and(|(_, name)| WRITE_OPERATIONS.contains(&name))
}

/// Adds a warning to the rejection of a retry whose earlier attempts may have passed the same check.
pub fn for_this_attempt(call: &ApiRequest<'_>, error: Error) -> Error {
    if is_retry(call) { with_warning(error) } else { error }
}

fn with_warning(mut error: Error) -> Error {
    error.message.push_str(EARLIER_ATTEMPT_WARNING);
    Error { stated_outcome: Some(StatedOutcome::MayHaveApplied), ..error }
}

/// Makes a transient error report that an earlier attempt's outcome is unknown. Other errors are
/// returned unchanged.
pub fn with_unknown_outcome(error: Error) -> Error {
    match (error.stated_outcome, error.kind) {
        (Some(StatedOutcome::NoQuorum), _) => error::outcome_unknown(),
        (None, ErrorKind::Internal | ErrorKind::Throttling) => with_warning(error),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::{ItemKey, Partition, TableId};
    use kinfold_strict::evaluate::{DEDUP_RETENTION_US, Evaluation, EvaluationContext, evaluate};
    use kinfold_strict::request::{Condition, Request, RequestKind, Version};

    use super::*;
    use crate::context::SdkInvocation;

    #[test]
    fn retry_is_executed_after_early_eviction_of_deduplication_records() {
        let now_us = 2 * DEDUP_RETENTION_US;
        let leader_state = EvaluationContext {
            item: None,
            is_expired: false,
            dedup_record: None,
            dedup_horizon_us: now_us - DEDUP_RETENTION_US / 10,
            dedup_complete_since_us: None,
            now_us,
            next_version: Version(1),
            module_run: None,
            validation: None,
            coordinator_timed_out: false,
        };
        let key = ItemKey::new(TableId(1), b"key", None);
        let is_executed = |attempt| {
            let kind = RequestKind::Delete { condition: Condition::None };
            let request = Request { partition: Partition(0), key: key.clone(), kind, attempt };
            matches!(evaluate(&request, &leader_state), Evaluation::Propose { .. })
        };
        let retry = SdkInvocation { hash: [1; 32], is_first_attempt: false };
        assert!(is_executed(retry.write_attempt(&key, now_us)));
        assert!(!is_executed(retry.attempt(&key)), "a retry without a timestamp is too old");
    }

    #[test]
    fn first_attempt_is_recognized_in_each_header_format() {
        for (name, first, retry) in [
            ("amz-sdk-request", "ttl=1; attempt=1; max=3", "attempt=10"),
            ("aws-sdk-retry", "0/0", "10/0"),
            ("amz-sdk-retry", "0/0/500", "1/0/495"),
        ] {
            let is_first = |value: &str| {
                let mut headers = HeaderMap::new();
                headers.insert(name, value.parse().unwrap());
                is_first_attempt(&headers)
            };
            assert!(is_first(first) && !is_first(retry), "{name}");
        }
        assert!(!is_first_attempt(&HeaderMap::new()));
    }

    #[test]
    fn outcome_does_not_depend_on_the_message() {
        let reworded = |error| Error { message: "reworded".to_owned(), ..error };
        let error = with_unknown_outcome(reworded(error::no_quorum()));
        assert_eq!(error.message, error::outcome_unknown().message);
        assert_eq!(with_unknown_outcome(reworded(error::response_lost())).message, "reworded");
    }

    #[test]
    fn only_transient_errors_report_an_unknown_outcome() {
        for error in [error::no_quorum(), error::throttled("busy"), error::internal("not ready")] {
            let kind = error.kind;
            let error = with_unknown_outcome(with_unknown_outcome(error));
            assert_eq!((error.kind, error.message.matches(" may ").count()), (kind, 1));
        }
        for error in [error::condition_failed, error::response_lost, error::outcome_unknown] {
            assert_eq!(with_unknown_outcome(error()).message, error().message);
        }
    }
}
