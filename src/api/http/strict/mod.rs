//! Single-item requests to strict tables, which use the same paths as eventual tables.
//!
//! The submodules parse preconditions and retry headers, build writes, and convert results to HTTP
//! responses.
//!
//! Guarantees: options that strict tables do not support are rejected with a reason. A write that
//! carries the context of an earlier read is a compare-and-swap: it replaces exactly the version
//! read, or fails.

pub mod attempt;
mod backup;
pub mod condition;
mod explain;
mod import;
mod response;
pub mod writes;

use std::sync::Arc;
use std::time::Duration;

use hyper::body::Body as _;
use hyper::header::IF_NONE_MATCH;
use hyper::{Method, StatusCode};

use self::condition::IfMatch;
pub use self::import::restore;
pub use self::response::{to_batch_item, without_view};
use kinfold_base::clock::Stopwatch;
use kinfold_cluster::catalog::{Table, TableDefinition};
use kinfold_node::Node;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{Rejection, RequestAttempt, RequestKind, Response as NodeResponse};
use tokio::time::timeout;

use self::writes::WriteOptions;
use crate::access::rate_limits::{RateLimitScope, usage};
use crate::index_warnings::Warning;
use crate::items::edits::REPLACE_PARAM;
use crate::items::operation_body::OperationBody;
use crate::items::{ItemTarget, documents, prefers_representation, reject_partial_content};
use crate::limiter::RequestPermit;
use crate::problem::{ErrorCode, Problem};
use crate::query::{DEFAULT_TIMEOUT_MS, MAX_TIMEOUT_MS, Query, QuorumOptions};
use crate::siblings::views::ReadForm;
use crate::{
    ApiRequest, ApiResult, change_feed, document_warnings, expires, headers, index_warnings, path,
    write_checks,
};

/// The only accepted value of each quorum parameter, because strict tables always use a majority.
const FIXED_QUORUM_PARAMS: [(&str, &str); 3] =
    [("r", "quorum"), ("w", "quorum"), ("quorum", "strict")];

/// Handles a request for one item in a strict table. Each method's future is boxed separately, so
/// that a request allocates only what it needs.
pub async fn handle(
    node: &Node,
    target: &ItemTarget<'_>,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    if target.is_operation || request.parts.method == Method::PATCH {
        return Box::pin(apply_operation(node, target, request, permit)).await;
    }
    match request.parts.method {
        Method::GET | Method::HEAD => {
            Box::pin(rate_limited_get(node, target, request, permit)).await
        }
        Method::PUT => Box::pin(put(node, target, request, permit)).await,
        Method::DELETE => Box::pin(delete(node, target, request)).await,
        _ => Err(Problem::method_not_allowed(
            write_checks::allowed_methods(&target.table),
            "an item takes GET, HEAD, PUT and DELETE",
        )),
    }
}

async fn rate_limited_get(
    node: &Node,
    target: &ItemTarget<'_>,
    request: &ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let rate_limits = RateLimitScope::new(request.caller, &target.table);
    rate_limits.admit(node, usage::SINGLE_READ)?;
    let response = get(node, target, request, permit).await?;
    rate_limits.charge(node, usage::for_response(&response));
    Ok(response)
}

/// Rejects quorum parameters that request anything other than a strict majority.
pub fn check_quorum<'a>(get: impl Fn(&str) -> Option<&'a str>) -> Result<(), Problem> {
    let conflicts =
        |(name, required): &(&str, &str)| get(name).is_some_and(|value| value != *required);
    match FIXED_QUORUM_PARAMS.iter().find(|param| conflicts(param)) {
        None => Ok(()),
        Some((name, required)) => Err(Problem::new(
            ErrorCode::InvalidQuorum,
            format_args!(
                "{name} is {:?}, but a strict table always uses a majority quorum, which \
                 is {name}={required}; leave it out",
                path::truncate(get(name).unwrap_or_default())
            ),
        )),
    }
}

/// Rejects `siblings=true` and `states=true`, because strict items have no siblings.
fn reject_siblings(query: &Query) -> Result<(), Problem> {
    match ReadForm::from_query(query)?.parameter() {
        Some(parameter) => Err(Problem::bad_request(format_args!(
            "{parameter}: an item of a strict table has one value, and no siblings; leave it out"
        ))),
        None => Ok(()),
    }
}

/// Parses the quorum options of a strict table scan, where only the timeout is configurable.
pub fn scan_quorum(query: &Query, table: &TableDefinition) -> Result<QuorumOptions, Problem> {
    check_quorum(|name| query.get(name))?;
    reject_siblings(query)?;
    backup_quorum(query, table)
}

/// Parses the timeout of a backup or restore request. Quorum parameters are ignored, because
/// backups send them for all table types.
pub fn backup_quorum(query: &Query, table: &TableDefinition) -> Result<QuorumOptions, Problem> {
    QuorumOptions::from_params(|_| None, query.timeout_ms(DEFAULT_TIMEOUT_MS)?, table)
}

/// Submits a request for the target item to the node.
fn submit(
    node: &Node,
    target: &ItemTarget<'_>,
    kind: RequestKind,
    attempt: Option<RequestAttempt>,
    timeout_ms: u64,
) -> impl Future<Output = NodeResponse> + use<> {
    let partition = node.cluster.partition(&target.table.name, &target.partition_key);
    let item = StrictItemRequest { partition, key: target.key.clone(), kind, attempt, timeout_ms };
    node.requests.execute_strict(item)
}

async fn get(
    node: &Node,
    target: &ItemTarget<'_>,
    request: &ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let allowed_params = [
        "r",
        "w",
        "quorum",
        "timeout_ms",
        "stale",
        "siblings",
        "states",
        "explain",
        "wait",
        "view",
    ];
    let query = Query::parse(request.parts.uri.query(), &allowed_params)?;
    check_quorum(|name| query.get(name))?;
    reject_siblings(&query)?;
    let is_explain = query.flag("explain")?;
    let wants_conflicts = documents::wants_conflicts(&target.table, &query)?;
    let if_match = condition::parse_if_match(request, &target.key)?;
    let is_stale = query.flag("stale")?;
    if is_stale && is_explain {
        return Err(Problem::bad_request(
            "explain=true needs a linearizable read, but stale=true reads a single replica; omit \
             one of them",
        ));
    }
    let read_kind = if is_stale { RequestKind::GetStale } else { RequestKind::Get };
    let mut timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
    let wait_ms = change_feed::parse_wait_ms(&query)?;
    if wait_ms > 0 {
        if is_stale
            || is_explain
            || wants_conflicts
            || !request.parts.headers.contains_key(IF_NONE_MATCH)
        {
            return Err(Problem::bad_request(
                "wait requires If-None-Match with your current ETag, and responds when the item \
                 changes. It cannot be combined with stale=true, explain=true or view",
            ));
        }
        // Box the long poll, so that it does not enlarge the future of plain reads.
        let poll = long_poll(node, target, request, permit, &if_match, (wait_ms, timeout_ms));
        return Box::pin(poll).await;
    }
    // This also bounds what the leader reads for this node.
    let large_bytes = node.storage.large_item_bytes(&target.key);
    if large_bytes > 0 {
        Box::pin(permit.reserve_large_item(large_bytes, &mut timeout_ms)).await?;
    }
    let _turn = permit.wait_for_turn(target.table.id, &mut timeout_ms).await?;
    let result = submit(node, target, read_kind, None, timeout_ms).await;
    if is_explain {
        return Ok(explain::explanation_response(node, target, result));
    }
    let mut response = response::for_read(target, request, &if_match, result)?;
    if wants_conflicts && response.status() == StatusCode::OK {
        // Writes to a strict table are never concurrent.
        *response.body_mut() = "[]".into();
    }
    Ok(response)
}

/// Long-polls an item: responds once it no longer matches `If-None-Match`, or with 304 after
/// `wait_ms`.
async fn long_poll(
    node: &Node,
    target: &ItemTarget<'_>,
    request: &ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
    if_match: &Option<IfMatch>,
    (wait_ms, timeout_ms): (u64, u64),
) -> ApiResult {
    let stopwatch = Stopwatch::start();
    let partition = node.cluster.partition(&target.table.name, &target.partition_key);
    let watch = node.feeds.watch(partition, &target.key);
    let mut not_modified_response = None;
    loop {
        let change = watch.next_change();
        permit.suspend();
        let read = async {
            if permit.acquire_more(1).await.is_err() {
                return NodeResponse::Rejected(Rejection::Overloaded);
            }
            // One client's short timeout must not fail the others.
            submit(node, target, RequestKind::Get, None, timeout_ms.max(DEFAULT_TIMEOUT_MS)).await
        };
        let result = timeout(Duration::from_millis(timeout_ms), watch.share_read(read)).await;
        let timed_out = NodeResponse::Rejected(Rejection::QuorumUnmet { may_have_applied: false });
        let result = result.unwrap_or(timed_out);
        let is_rejected = matches!(result, NodeResponse::Rejected(_));
        let response = response::for_read(target, request, if_match, result);
        if let (true, Some(not_modified_response)) = (is_rejected, not_modified_response.take()) {
            // The reread failed, so return the previous 304. The client will poll again, possibly
            // on another node.
            return Ok(not_modified_response);
        }
        let response = response?;
        let remaining_ms = wait_ms.saturating_sub(stopwatch.elapsed_ms());
        if response.status() != StatusCode::NOT_MODIFIED || remaining_ms == 0 {
            // All watchers wake at once, so let other requests run between their responses.
            permit.record_value(target.table.id, response.body().size_hint().lower() as usize);
            if let Some(_turn) =
                permit.wait_for_turn(target.table.id, &mut { MAX_TIMEOUT_MS }).await?
            {
                tokio::task::yield_now().await;
            }
            return Ok(response);
        }
        not_modified_response = Some(response);
        let max_wait = watch.poll_interval.min(Duration::from_millis(remaining_ms));
        permit.suspend();
        // Reread the item after either a change notification or a timeout.
        let _ = timeout(max_wait, change).await;
    }
}

/// The query parameters of a put. It always replaces the item, so `replace` changes nothing.
const PUT_PARAMS: &[&str] =
    &[REPLACE_PARAM, expires::EXPIRES_PARAM, "r", "w", "quorum", "timeout_ms"];
const OPERATION_PARAMS: &[&str] = PUT_PARAMS.split_at(1).1;
const DELETE_PARAMS: &[&str] = PUT_PARAMS.split_at(2).1;

/// Parses a write's query parameters and timeout.
fn parse_write_params(
    request: &ApiRequest<'_>,
    allowed: &[&'static str],
) -> Result<(Query, u64), Problem> {
    let query = Query::parse(request.parts.uri.query(), allowed)?;
    query.flag(REPLACE_PARAM)?;
    check_quorum(|name| query.get(name))?;
    let timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
    Ok((query, timeout_ms))
}

async fn put(
    node: &Node,
    target: &ItemTarget<'_>,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let (query, timeout_ms) = parse_write_params(request, PUT_PARAMS)?;
    let expires = expires::from_request(node, &query, &request.parts.headers)?;
    let options = WriteOptions::from_request(node, request, &target.key, expires)?;
    let (parts, header_flags) = (request.parts, request.header_flags);
    write_checks::ensure_accepts_values(&target.table)?;
    let content_type: Arc<str> =
        headers::request_content_type(&parts.headers)?.unwrap_or(headers::OCTET_STREAM).into();
    reject_partial_content(header_flags)?;
    let value = Box::pin(permit.read_body(&mut request.body, target.max_body_bytes())).await?;
    RateLimitScope::new(request.caller, &target.table)
        .admit(node, usage::for_write(value.len()))?;
    let (returns_item, is_document) =
        (should_return_item(target, request), target.table.has_documents());
    let echoed_value =
        (returns_item && !is_document).then(|| (value.clone(), content_type.clone()));
    let mut warning = None;
    let write = options.put(&target.table, &target.key, value, content_type)?;
    let mut result = submit(node, target, write.kind.clone(), write.attempt, timeout_ms).await;
    if is_document {
        warning = operation_warning(&target.table, &write.kind, &result);
        result = if returns_item { result } else { without_view(result) };
    }
    response::for_write(target, request, &write.precondition, echoed_value, result)
        .map(|response| index_warnings::attach(response, warning))
}

async fn apply_operation(
    node: &Node,
    target: &ItemTarget<'_>,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let (query, timeout_ms) = parse_write_params(request, OPERATION_PARAMS)?;
    let expires = expires::from_request(node, &query, &request.parts.headers)?;
    let options = WriteOptions::from_request(node, request, &target.key, expires)?;
    let format = documents::check_operation(&target.table, request)?;
    reject_partial_content(request.header_flags)?;
    let operation = Box::pin(permit.read_body(&mut request.body, target.max_body_bytes())).await?;

    RateLimitScope::new(request.caller, &target.table)
        .admit(node, usage::for_write(operation.len()))?;
    let content_type = headers::content_type_or_empty(&request.parts.headers);
    let body = OperationBody::new(&target.table, (operation, content_type), format)?;
    let write = options.apply_operation(&target.table, &target.key, body)?;
    let result = submit(node, target, write.kind.clone(), write.attempt, timeout_ms).await;
    let warning = operation_warning(&target.table, &write.kind, &result);
    response::for_operation(target, request, &write.precondition, result)
        .map(|response| index_warnings::attach(response, warning))
}

/// Returns the warning for a write that the table's module has applied, if there is one.
pub(crate) fn operation_warning(
    table: &Table,
    write: &RequestKind,
    result: &NodeResponse,
) -> Option<Warning> {
    let index_warning = index_warnings::for_operation(table, result).map(Warning::from);
    index_warning.or_else(|| document_warnings::for_strict_write(table, write, result))
}

async fn delete(node: &Node, target: &ItemTarget<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let (_, timeout_ms) = parse_write_params(request, DELETE_PARAMS)?;
    let options = WriteOptions::from_request(node, request, &target.key, Default::default())?;
    RateLimitScope::new(request.caller, &target.table).admit(node, usage::for_write(0))?;
    let write = options.delete(&target.key)?;
    let result = submit(node, target, write.kind, write.attempt, timeout_ms).await;
    response::for_write(target, request, &write.precondition, None, result)
}

/// Returns true if the client sent `Prefer: return=representation` and may read the item.
fn should_return_item(target: &ItemTarget<'_>, request: &ApiRequest<'_>) -> bool {
    prefers_representation(request.header_flags, &request.parts.headers) && target.may_read(request)
}
