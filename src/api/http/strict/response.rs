//! Converts the results of strict table requests to HTTP responses.
//!
//! Guarantees: every success carries the item's version in `Kinfold-Version` and `ETag`. A failed
//! precondition carries the current item's version, if it exists. Every response that reveals the
//! item's state includes a context for the next write.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ETAG, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};
use kinfold_causality::id::ItemKey;
use kinfold_strict::request::{
    Condition, Item, Rejection, Response as NodeResponse, StallCause, Version, WriteOutcome,
};
use kinfold_strict::storage::StorageFailure;

use super::condition::{IfMatch, Precondition, version_to_context};
use super::should_return_item;
use crate::etag::EntityTag;
use crate::headers::{self, HeaderFlags};
use crate::item_json::{self, ItemJson as JsonItem};
use crate::items::{ItemTarget, not_found, prefers_return};
use crate::problem::{ErrorCode, Problem};
use crate::siblings::rfc3339;
use crate::{ApiRequest, ApiResult, Body, accept, context_token};

impl From<Rejection> for Problem {
    fn from(rejection: Rejection) -> Self {
        let (code, may_be_applied) = match &rejection {
            Rejection::QuorumUnmet { may_have_applied: true } => {
                (ErrorCode::WriteOutcomeUnknown, true)
            }
            Rejection::QuorumUnmet { may_have_applied: false } => (ErrorCode::QuorumUnmet, false),
            Rejection::DedupRecordExpired => (ErrorCode::IdempotencyRecordExpired, true),
            Rejection::IdempotencyKeyReused => (ErrorCode::IdempotencyKeyReused, false),
            Rejection::Overloaded => (ErrorCode::Overloaded, false),
            Rejection::NotReady(_) => (ErrorCode::NotReady, false),
            Rejection::Indeterminate(StallCause::Contention) => {
                (ErrorCode::TransactionContention, true)
            }
            Rejection::Indeterminate(StallCause::DiskFull) => (ErrorCode::StorageFull, true),
            Rejection::Storage(StorageFailure::DiskFull) => (ErrorCode::StorageFull, false),
            Rejection::Storage(_) => (ErrorCode::StorageFailed, false),
            Rejection::ModuleFailed(_) => (ErrorCode::ReconcileFailed, false),
            Rejection::ModuleFailedOnRetry(_) => (ErrorCode::ReconcileFailed, true),
            Rejection::Quarantined(_) => (ErrorCode::Quarantined, false),
            Rejection::CursorExpired => (ErrorCode::CursorExpired, false),
            Rejection::ValueRejected(_) => (ErrorCode::ValueRejected, false),
            Rejection::TransactionConflict => (ErrorCode::TransactionContention, false),
            Rejection::TableDropped => (ErrorCode::NoSuchTable, false),
        };
        let problem = Problem::with_storage_remedy(code, &rejection).quoting_failed_module();
        if may_be_applied { problem.with_unknown_outcome() } else { problem }
    }
}

/// Sets the `ETag`, version and context headers for the item's current state.
fn set_version_headers(
    response_headers: &mut HeaderMap,
    target: &ItemTarget<'_>,
    version: Version,
    exists: bool,
) {
    response_headers.reserve(headers::TYPICAL_HEADER_COUNT);
    let etag = EntityTag::for_version(&target.key, version);
    headers::set_etag(response_headers, etag.to_header_value());
    response_headers.insert(headers::VERSION, HeaderValue::from(version.0));
    let read_context = version_to_context(exists.then_some(version));
    let token = context_token::header_for_read(&target.key, &read_context);
    response_headers.insert(headers::CONTEXT, token);
}

/// Sets `Kinfold-Expires` if the item has a TTL.
fn set_expires_header(response_headers: &mut HeaderMap, expires_at_us: Option<u64>) {
    if let Some(expires_at_us) = expires_at_us {
        response_headers
            .insert(headers::EXPIRES, headers::sanitized_value(&rfc3339(expires_at_us)));
    }
}

/// Builds the response to a GET, evaluating `If-Match` and `If-None-Match`.
pub fn for_read(
    target: &ItemTarget<'_>,
    request: &ApiRequest<'_>,
    if_match: &Option<IfMatch>,
    result: NodeResponse,
) -> ApiResult {
    let item = match result {
        NodeResponse::Item(Some(item)) => item,
        NodeResponse::Item(None) => {
            let token = context_token::header_for_read(&target.key, &version_to_context(None));
            return Err(not_found().with_header(headers::CONTEXT, token));
        }
        NodeResponse::Rejected(rejection) => return Err(rejection.into()),
        other => unreachable!("unexpected response to a read: {other:?}"),
    };
    let request_headers = &request.parts.headers;
    if let Some(if_match) = if_match
        && !if_match.matches(item.version)
    {
        let current_version = Some(item.version);
        let problem = precondition_error(
            current_version,
            "If-Match does not match it",
            if_match.has_weak_etag,
        );
        return Err(with_current_version(target, current_version, problem));
    }
    if accept::is_excluded(request_headers, &item.content_type) {
        return Err(Problem::new(
            ErrorCode::NotAcceptable,
            format_args!("the value is {}", item.content_type),
        ));
    }
    let mut response = Response::new(Body::default());
    let response_headers = response.headers_mut();
    set_version_headers(response_headers, target, item.version, true);
    response_headers.insert(headers::SIBLINGS, headers::sibling_count(1));
    set_expires_header(response_headers, item.expires_at_us);
    let etag_matches =
        || EntityTag::for_version(&target.key, item.version).matches_if_none_match(request_headers);
    if request.header_flags.has(HeaderFlags::PRECONDITION) && etag_matches() {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    headers::set_sandboxed_content_type(response_headers, &item.content_type);
    *response.body_mut() = Full::new(item.value);
    Ok(response)
}

/// Builds the response to a write. `returned_value` is the written value, if the client requested
/// it back.
pub fn for_write(
    target: &ItemTarget<'_>,
    request: &ApiRequest<'_>,
    precondition: &Precondition,
    returned_value: Option<(Bytes, Arc<str>)>,
    result: NodeResponse,
) -> ApiResult {
    let (outcome, current_item, expires_at_us) = match result {
        NodeResponse::Written { outcome, returned_item, expires_at_us } => {
            (outcome, returned_item, expires_at_us)
        }
        NodeResponse::Rejected(rejection) => return Err(rejection.into()),
        other => unreachable!("unexpected response to a write: {other:?}"),
    };
    let exists = request.parts.method != hyper::Method::DELETE;
    match outcome {
        WriteOutcome::Done { version } => {
            let preference_applied = returned_value.is_some();
            // Include the item that an operation produced only if the client has read permission.
            let resulting_item = current_item.filter(|_| target.may_read(request));
            let returned_value =
                returned_value.or(resulting_item.map(|item| (item.value, item.content_type)));
            let mut response =
                write_success(target, version, exists, expires_at_us, returned_value);
            if preference_applied {
                let preference_value = HeaderValue::from_static("return=representation");
                let response_headers = response.headers_mut();
                response_headers.insert(headers::PREFERENCE_APPLIED, preference_value);
            }
            Ok(response)
        }
        WriteOutcome::OperationApplied { version, value, content_type } => {
            let returned_value = target.may_read(request).then_some((value, content_type));
            Ok(write_success(target, version, exists, expires_at_us, returned_value))
        }
        WriteOutcome::OperationRejected { reason, is_invalid: is_malformed } => {
            Err(operation_error(&reason, is_malformed))
        }
        WriteOutcome::ValueRejected { reason } => Err(validation_error(&reason)),
        WriteOutcome::NotFound => {
            let token = context_token::header_for_read(&target.key, &version_to_context(None));
            Err(not_found().with_header(headers::CONTEXT, token))
        }
        WriteOutcome::ConditionFailed { version } => {
            let problem =
                with_current_version(target, version, precondition_failed(version, precondition));
            match current_item.filter(|_| should_return_item(target, request)) {
                Some(item) => Ok(error_with_item(target, request, problem, &item)),
                None => Err(problem),
            }
        }
    }
}

/// Builds the response to an operation. With `Prefer: return=minimal`, a success has no body.
pub fn for_operation(
    target: &ItemTarget<'_>,
    request: &ApiRequest<'_>,
    precondition: &Precondition,
    result: NodeResponse,
) -> ApiResult {
    let is_minimal = prefers_return(request.header_flags, &request.parts.headers, "minimal");
    let result = if is_minimal { without_view(result) } else { result };
    let mut response = for_write(target, request, precondition, None, result)?;
    let has_no_view = response.status() == StatusCode::NO_CONTENT;
    if has_no_view && matches!(precondition.condition, Condition::None | Condition::Exists) {
        // The client has not seen this version, so its context must not match it.
        let token = context_token::header_for_read(&target.key, &version_to_context(None));
        response.headers_mut().insert(headers::CONTEXT, token);
    }
    if is_minimal {
        let preference = HeaderValue::from_static("return=minimal");
        response.headers_mut().insert(headers::PREFERENCE_APPLIED, preference);
    }
    Ok(response)
}

/// Builds the response to a successful write: 200 with `returned_value`, or 204 without it.
fn write_success(
    target: &ItemTarget<'_>,
    version: Version,
    exists: bool,
    expires_at_us: Option<u64>,
    returned_value: Option<(Bytes, Arc<str>)>,
) -> Response<Body> {
    let mut response = Response::new(Body::default());
    let response_headers = response.headers_mut();
    set_version_headers(response_headers, target, version, exists);
    set_expires_header(response_headers, expires_at_us);
    match returned_value {
        None => *response.status_mut() = StatusCode::NO_CONTENT,
        Some((value, content_type)) => {
            response_headers.insert(headers::SIBLINGS, headers::sibling_count(1));
            headers::set_sandboxed_content_type(response_headers, &content_type);
            *response.body_mut() = Full::new(value);
        }
    }
    response
}

/// Builds the error for an operation that the module rejected, with the module's reason.
fn operation_error(reason: &str, is_malformed: bool) -> Problem {
    if is_malformed {
        Problem::new(ErrorCode::BadOperation, reason)
    } else {
        Problem::new(ErrorCode::OperationRejected, reason)
    }
}

/// Builds the error for a write that the table's schema or one of its modules rejected.
fn validation_error(reason: &str) -> Problem {
    Problem::new(
        ErrorCode::ValueRejected,
        format_args!("the write failed validation, and nothing was written: {reason}"),
    )
}

/// Strips the value from a write's result, for a client that may not or need not read it.
pub fn without_view(result: NodeResponse) -> NodeResponse {
    match result {
        NodeResponse::Written { outcome, expires_at_us, .. } => {
            let outcome = match outcome {
                WriteOutcome::OperationApplied { version, .. } => WriteOutcome::Done { version },
                outcome => outcome,
            };
            NodeResponse::Written { outcome, returned_item: None, expires_at_us }
        }
        result => result,
    }
}

/// Converts a read or write result to a batch response entry. `has_value` is whether the item
/// has a value that the client knows after the write.
pub fn to_batch_item<'a>(
    key: &ItemKey,
    has_value: bool,
    precondition: &Precondition,
    result: &'a NodeResponse,
) -> Result<JsonItem<'a>, Problem> {
    let missing_item = || {
        let token = context_token::encode_for_read(key, &version_to_context(None));
        not_found().with_field("context", token.into())
    };
    let (outcome, current_item, expires_at_us) = match result {
        NodeResponse::Item(Some(item)) => {
            let token =
                context_token::encode_for_read(key, &version_to_context(Some(item.version)));
            let mut returned_value = JsonItem::from_strict_item(key, item, token);
            returned_value.status = Some(200);
            return Ok(returned_value);
        }
        NodeResponse::Item(None) => return Err(missing_item()),
        NodeResponse::Rejected(rejection) => return Err(rejection.clone().into()),
        NodeResponse::Written { outcome, returned_item, expires_at_us } => {
            (outcome, returned_item, *expires_at_us)
        }
        other => unreachable!("unexpected response to a batch request: {other:?}"),
    };
    let write_success = |version: Version, returned_value: Option<(&'a Bytes, &'a str)>| {
        let token =
            context_token::encode_for_read(key, &version_to_context(has_value.then_some(version)));
        Ok(JsonItem::from_strict_write(key, version, token, expires_at_us, returned_value))
    };
    match outcome {
        WriteOutcome::Done { version } => {
            let resulting_item = current_item.as_ref();
            write_success(*version, resulting_item.map(|item| (&item.value, &*item.content_type)))
        }
        WriteOutcome::OperationApplied { version, value, content_type } => {
            write_success(*version, Some((value, &**content_type)))
        }
        WriteOutcome::OperationRejected { reason, is_invalid: is_malformed } => {
            Err(operation_error(reason, *is_malformed))
        }
        WriteOutcome::ValueRejected { reason } => Err(validation_error(reason)),
        WriteOutcome::NotFound => Err(missing_item()),
        WriteOutcome::ConditionFailed { version } => {
            let token = context_token::encode_for_read(key, &version_to_context(*version));
            let problem =
                precondition_failed(*version, precondition).with_field("context", token.into());
            Err(match version {
                None => problem,
                Some(version) => problem
                    .with_field("etag", EntityTag::for_version(key, *version).as_str().into())
                    .with_field("version", version.0.into()),
            })
        }
    }
}

/// Adds the item's current context, ETag and version headers to a 412 error.
fn with_current_version(
    target: &ItemTarget<'_>,
    current_version: Option<Version>,
    problem: Problem,
) -> Problem {
    let token = context_token::header_for_read(&target.key, &version_to_context(current_version));
    let problem = problem.with_header(headers::CONTEXT, token);
    match current_version {
        None => problem,
        Some(version) => problem
            .with_header(ETAG, EntityTag::for_version(&target.key, version).to_header_value())
            .with_header(headers::VERSION, HeaderValue::from(version.0)),
    }
}

/// Builds the 412 error for a write whose precondition failed.
fn precondition_failed(current_version: Option<Version>, precondition: &Precondition) -> Problem {
    let reason = match precondition.condition {
        Condition::Absent => "the request requires that it does not exist",
        _ => "the request expects a different version",
    };
    precondition_error(current_version, reason, precondition.has_weak_etag)
}

fn precondition_error(
    current_version: Option<Version>,
    reason: &str,
    has_weak_etag: bool,
) -> Problem {
    let state_text = match current_version {
        Some(Version(version)) => format!("there is an item of version {version}, and {reason}"),
        None => "there is no such item".to_owned(),
    };
    let weak_hint = if has_weak_etag {
        "; a weak tag (W/…) never matches here: send the ETag as a node gave it"
    } else {
        ""
    };
    Problem::new(
        ErrorCode::PreconditionFailed,
        format_args!(
            "{state_text}; nothing was changed{weak_hint}. Read the item again, then retry"
        ),
    )
}

/// Builds an error response that includes the conflicting item, in the JSON format of scans.
fn error_with_item(
    target: &ItemTarget<'_>,
    request: &ApiRequest<'_>,
    problem: Problem,
    item: &Item,
) -> Response<Body> {
    let token =
        context_token::encode_for_read(&target.key, &version_to_context(Some(item.version)));
    let json_item = JsonItem::from_strict_item(&target.key, item, token);
    let item_field = [&b"\"item\":"[..], &item_json::to_json_line(&json_item, 1)].concat();
    let problem = problem.for_method(&request.parts.method);
    problem.into_response_with(&item_field)
}
