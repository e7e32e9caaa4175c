//! Single-item requests: `/v1/tables/{table}/items/…`.
//!
//! The path depends on the table. Without sort keys, an item is `/{pk}` and its operations go to
//! `/{pk}/operations`. With sort keys, these are `/{pk}/{sk}` and `/{pk}/{sk}/operations`. POST
//! always means an operation, so an item whose sort key is `operations` is still reachable with the
//! other methods.

pub(super) mod documents;
pub mod edits;
mod endpoint;
pub(super) mod keep_expiry;
pub(super) mod operation_body;
pub(super) mod removal_check;
pub(super) mod removals;
mod unsupported_headers;

use std::borrow::Cow;
use std::sync::Arc;

use futures_util::future::Either;
use http_body_util::Full;
use hyper::header::{HeaderValue, IF_MATCH, IF_UNMODIFIED_SINCE, VARY};
use hyper::{HeaderMap, Method, Response, StatusCode};

pub(super) use self::unsupported_headers::reject_partial_content;
use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::expiry::RequestedExpiry;
use kinfold_causality::id::ItemKey;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::Table;
use kinfold_node::metrics::Metrics;
use kinfold_node::{KeyAccess, Node};
use kinfold_protocol::editing::documents::WriteWarning;
use kinfold_protocol::editing::removal_scope::Removal;
use kinfold_protocol::message::{
    ItemOperation, ItemRequest, Rejection, Response as NodeResponse, ValueResponse,
};

use self::operation_body::OperationBody;
use self::removal_check::CheckedRemoval;
use self::unsupported_headers::{reject_conditional_write, reject_preconditions};
use crate::access::rate_limits::{RateLimitScope, usage};
use crate::etag::EntityTag;
use crate::expires::{self, EXPIRES_PARAM};
use crate::headers::{self, HeaderFlags, JSON};
use crate::index_warnings::Warning;
use crate::limiter::RequestPermit;
use crate::lookup_errors::no_such_table_named;
use crate::problem::{ErrorCode, Problem};
use crate::query::{Query, QuorumOptions};
use crate::response_body::no_content;
use crate::siblings::views::{self, ReadForm, SiblingViews};
use crate::siblings::{self, rfc3339};
use crate::{
    ApiRequest, ApiResult, Body, accept, context_token, document_warnings, explain, idempotency,
    index_warnings, large_items, path, scans, strict, write_checks,
};

const MULTIPART: &str = "multipart/mixed";

/// The table and item key addressed by a request path.
pub struct ItemTarget<'a> {
    pub table: Arc<Table>,
    pub key: ItemKey,
    pub partition_key: Cow<'a, [u8]>,
    pub is_operation: bool,
}

/// Looks up the table named by a path segment. Fails if it does not exist or is being restored.
pub fn resolve_table(node: &Node, segment: &str) -> Result<Arc<Table>, Problem> {
    let table = path::decode_utf8(segment)?.and_then(|name| node.tables().get(&*name).cloned());
    let table = table.ok_or_else(|| no_such_table_named(node, segment))?;
    write_checks::ensure_not_restoring(&table)?;
    Ok(table)
}

/// Handles a request for one item, `/v1/tables/{table}/items/{keys…}`.
pub async fn handle(
    node: &Node,
    metrics: &Metrics,
    table: Arc<Table>,
    keys: &[&str],
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let is_read = matches!(request.parts.method, Method::GET | Method::HEAD);
    if !is_read {
        write_checks::ensure_writable(&table).map_err(|problem| {
            let may_be_retry = idempotency::may_be_retry(&request.parts.headers);
            if may_be_retry { write_checks::for_possible_retry(problem) } else { problem }
        })?;
    }
    let target = parse_target(table, keys, &request.parts.method)?;
    let access = if is_read { KeyAccess::Read } else { KeyAccess::Write };
    node.hot_keys.record(target.table.id, &target.partition_key, access);
    let result = execute(node, metrics, &target, request, permit).await;
    result.map_err(|problem| {
        if target.may_read(request) {
            problem.for_state_access(request.caller.state_access(&target.table))
        } else {
            problem.redacted()
        }
    })
}

/// Dispatches an item request by table type and method.
async fn execute(
    node: &Node,
    metrics: &Metrics,
    target: &ItemTarget<'_>,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    if target.table.definition.is_strict() {
        return strict::handle(node, target, request, permit).await;
    }
    if target.is_operation || request.parts.method == Method::PATCH {
        return apply_operation(node, target, request, permit).await;
    }
    match request.parts.method {
        Method::GET | Method::HEAD => {
            let rate_limits = RateLimitScope::new(request.caller, &target.table);
            rate_limits.admit(node, usage::SINGLE_READ)?;
            let response = get(node, metrics, target, request, permit).await?;
            rate_limits.charge(node, usage::for_response(&response));
            Ok(response)
        }
        Method::PUT => put(node, target, request, permit).await,
        Method::DELETE => {
            let rate_limits = RateLimitScope::new(request.caller, &target.table);
            rate_limits.admit(node, usage::for_write(0))?;
            delete(node, target, request, permit).await
        }
        _ => Err(Problem::method_not_allowed(
            write_checks::allowed_methods(&target.table),
            if request.parts.method == Method::POST {
                "operations are posted to …/{key}/operations"
            } else {
                "an item takes GET, HEAD, PUT and DELETE"
            },
        )),
    }
}

/// The query parameters allowed for puts.
const PUT_PARAMS: [&str; 6] =
    ["r", "w", "quorum", "timeout_ms", EXPIRES_PARAM, edits::REPLACE_PARAM];
/// Those allowed for operations.
const WRITE_PARAMS: [&str; 5] = ["r", "w", "quorum", "timeout_ms", EXPIRES_PARAM];

fn parse_target<'a>(
    table: Arc<Table>,
    keys: &[&'a str],
    method: &Method,
) -> Result<ItemTarget<'a>, Problem> {
    let is_post = *method == Method::POST;
    let (partition_key, sort_key, is_operation) = match (table.definition.sort_keys, keys) {
        (false, [partition_key]) => (partition_key, None, false),
        (false, [partition_key, "operations"]) => (partition_key, None, true),
        (true, [partition_key, sort_key]) if !(is_post && *sort_key == "operations") => {
            (partition_key, Some(sort_key), false)
        }
        (true, [partition_key, sort_key, "operations"]) => (partition_key, Some(sort_key), true),
        (true, [_] | [_, _]) => {
            return Err(Problem::missing_sort_key(
                "an item is items/{partition_key}/{sort_key}, and its \
                 operations items/{partition_key}/{sort_key}/operations",
            ));
        }
        (true, _) => {
            return Err(Problem::bad_request(format_args!(
                "too many segments: an item of this table is \
                 items/{{partition_key}}/{{sort_key}}, and {}",
                path::SLASH_HINT
            )));
        }
        (false, _) => {
            return Err(Problem::bad_request(format_args!(
                "the table has no sort keys: an item is items/{{partition_key}}, and {} \
                 (percent-encoding)",
                path::SLASH_HINT
            )));
        }
    };
    let partition_key = path::partition_key(partition_key)?;
    let sort_key = sort_key.map(|key| path::sort_key(key)).transpose()?;
    if is_operation && !is_post {
        return Err(Problem::method_not_allowed(
            "POST",
            "operations require POST; GET the item to read the result",
        ));
    }
    Ok(ItemTarget {
        key: ItemKey::new(table.id, &partition_key, sort_key.as_deref()),
        table,
        partition_key,
        is_operation,
    })
}

impl ItemTarget<'_> {
    fn submit(
        &self,
        node: &Node,
        quorum: QuorumOptions,
        item_op: ItemOperation,
    ) -> impl Future<Output = NodeResponse> {
        node.requests.execute_item(self.request(node, quorum, item_op))
    }

    /// Submits a write to the node, with its optional idempotency record and expiry time.
    fn submit_write<'a>(
        &'a self,
        node: &'a Node,
        quorum: QuorumOptions,
        item_op: ItemOperation,
        idempotency: Option<IdempotencyRecord>,
        expires: RequestedExpiry,
    ) -> impl Future<Output = NodeResponse> + use<'a> {
        let write = ItemRequest { idempotency, expires, ..self.request(node, quorum, item_op) };
        if keep_expiry::needs_read(&write) {
            // Box this path, so that it does not enlarge the future of every request.
            Either::Left(Box::pin(keep_expiry::read_and_write(node, &self.table, write)))
        } else {
            Either::Right(node.requests.execute_item(write))
        }
    }

    fn request(&self, node: &Node, quorum: QuorumOptions, item_op: ItemOperation) -> ItemRequest {
        ItemRequest {
            table: self.table.id,
            partition: node.cluster.partition(&self.table.name, &self.partition_key),
            key: self.key.clone(),
            operation: item_op,
            r: quorum.r,
            w: quorum.w,
            strict_quorum: quorum.strict,
            timeout_ms: quorum.timeout_ms,
            idempotency: None,
            expires: Default::default(),
        }
    }

    /// Waits to reserve memory if the item is known to be large.
    async fn reserve_memory(
        &self,
        node: &Node,
        permit: &mut RequestPermit<'_>,
        quorum: &mut QuorumOptions,
    ) -> Result<(), Problem> {
        match node.storage.large_item_bytes(&self.key) {
            0 => Ok(()),
            // Box this rare path, so that it does not enlarge the future of every request.
            size_bytes => {
                Box::pin(permit.reserve_large_item(size_bytes, &mut quorum.timeout_ms)).await
            }
        }
    }

    /// Reads the item, and returns the size of its merged value, or 0 if it has none.
    async fn merged_bytes(
        &self,
        node: &Node,
        permit: &mut RequestPermit<'_>,
        quorum: &mut QuorumOptions,
    ) -> Result<u64, Problem> {
        self.reserve_memory(node, permit, quorum).await?;
        match self.submit(node, *quorum, ItemOperation::Get { raw: false }).await.split_warnings().0
        {
            NodeResponse::Value(merged) => Ok(merged.value.len() as u64),
            NodeResponse::Rejected(rejection) => Err(rejection.into()),
            _ => Ok(0),
        }
    }

    /// Returns true if the caller may read this item.
    pub fn may_read(&self, request: &ApiRequest<'_>) -> bool {
        let scope = Scope::Items(&self.table.name, &self.partition_key);
        request.caller.is_allowed(Action::Read, scope)
    }

    /// Returns the maximum request body size, which is the table's `max_value_bytes`.
    pub fn max_body_bytes(&self) -> u64 {
        self.table.definition.max_value_bytes
    }
}

async fn get(
    node: &Node,
    metrics: &Metrics,
    target: &ItemTarget<'_>,
    request: &ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    const READ_PARAMS: [&str; 8] =
        ["r", "w", "quorum", "timeout_ms", "siblings", "states", "explain", "view"];
    let (parts, header_flags) = (request.parts, request.header_flags);
    let query = Query::parse(parts.uri.query(), &READ_PARAMS).map_err(|problem| {
        let has_scan_params = scans::has_scan_params(parts.uri.query().unwrap_or_default());
        if has_scan_params && !target.table.definition.sort_keys {
            problem.with_detail(format_args!(
                "{0} has no sort keys, so this path is one item and cannot be scanned; all items \
                 of the table are at /v1/tables/{0}/items",
                target.table.name
            ))
        } else {
            problem
        }
    })?;
    let wants_conflicts = documents::wants_conflicts(&target.table, &query)?;
    let form = ReadForm::from_query(&query)?;
    let raw = form != ReadForm::Value || wants_conflicts;
    let is_explain = query.flag("explain")?;
    if is_explain && let Some(parameter) = form.parameter() {
        return Err(Problem::bad_request(format_args!(
            "{parameter} and explain=true cannot be combined: an explanation lists the siblings, \
             and {parameter} gives their values"
        )));
    }
    if form == ReadForm::States {
        request.caller.authorize_states(&target.table.name)?;
    }
    let mut quorum = QuorumOptions::from_query(&query, &target.table.definition)?;
    reject_preconditions(header_flags, &parts.headers, &[IF_MATCH, IF_UNMODIFIED_SINCE])?;
    let item_op = if is_explain { ItemOperation::Explain } else { ItemOperation::Get { raw } };
    target.reserve_memory(node, permit, &mut quorum).await?;
    let _turn = permit.wait_for_turn(target.table.id, &mut quorum.timeout_ms).await?;
    let (mut result, warnings) = target.submit(node, quorum, item_op).await.split_warnings();
    if wants_conflicts {
        result =
            Box::pin(documents::read_conflicts(node, &target.table, &target.key, result)).await;
    }
    let unreserved_bytes = large_items::large_response_size(&result);
    if unreserved_bytes > 0 && permit.reservation.is_empty() {
        Box::pin(permit.reserve_large_item(unreserved_bytes, &mut quorum.timeout_ms)).await?;
    }
    let item = (&*target.table, &target.key);
    let mut sibling_views = None;
    match &result {
        NodeResponse::Value(value) => metrics.record_read_siblings(u64::from(value.siblings)),
        NodeResponse::Siblings { set, .. } => {
            metrics.record_read_siblings(set.len() as u64);
            let access = request.caller.state_access(&target.table);
            sibling_views = Box::pin(views::render(node, item, &result, form, access)).await?;
        }
        NodeResponse::Explained(explanation) => {
            let access = request.caller.state_access(&target.table);
            return Ok(explain::explanation_response(node, item, explanation, access));
        }
        _ => {}
    }
    let warnings = warnings.iter().map(document_warnings::describe);
    let access = AccessKind::Read(sibling_views.as_ref());
    match to_http_response(target, header_flags, &parts.headers, result, access) {
        Ok(response) => Ok(index_warnings::attach(response, warnings)),
        // The unreachable primaries may have a newer item than the one that was deleted or has expired.
        Err(problem) => Err(warnings.fold(problem, |problem, warning| {
            problem.with_header(headers::WARNING, headers::sanitized_value(&warning))
        })),
    }
}

async fn put(
    node: &Node,
    target: &ItemTarget<'_>,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let (parts, header_flags) = (request.parts, request.header_flags);
    let query = Query::parse(parts.uri.query(), &PUT_PARAMS)?;
    let mut quorum = QuorumOptions::from_query(&query, &target.table.definition)?;
    let (expires_text, expires) = expires::from_request(node, &query, &parts.headers)?;
    reject_conditional_write(header_flags, &parts.headers)?;
    write_checks::ensure_accepts_values(&target.table)?;
    let content_type: Arc<str> =
        headers::request_content_type(&parts.headers)?.unwrap_or(headers::OCTET_STREAM).into();
    reject_partial_content(header_flags)?;
    let client_context = context_token::from_headers(header_flags, &parts.headers, &target.key)?;
    let replaces_value =
        client_context.as_ref().is_some_and(|it| !it.is_empty()) || target.table.is_editable();
    let base =
        edits::PutBase::new(&target.table, client_context, query.flag(edits::REPLACE_PARAM)?)?;
    let return_representation =
        prefers_representation(header_flags, &parts.headers) && target.may_read(request);
    let mut max_bytes = target.max_body_bytes();

    if let Some(bytes) = request.body.declared_bytes()
        && bytes > max_bytes
        && replaces_value
        && target.table.module.is_some()
    {
        // A merged value can exceed the limit, and then accepts writes that do not enlarge it.
        RateLimitScope::new(request.caller, &target.table).admit(node, usage::SINGLE_READ)?;
        if bytes <= Box::pin(target.merged_bytes(node, permit, &mut quorum)).await? {
            max_bytes = bytes;
        }
    }
    // Box the body read, so that it does not enlarge the future of GET requests.
    let value = Box::pin(permit.read_body(&mut request.body, max_bytes)).await?;
    RateLimitScope::new(request.caller, &target.table)
        .admit(node, usage::for_write(value.len()))?;

    let fingerprint_parts = [b"PUT", content_type.as_bytes(), &value];
    let idempotency = idempotency::record_from_headers(
        header_flags,
        &parts.headers,
        &target.key,
        &fingerprint_parts,
        expires_text,
    )?;
    let keeps_expiry = expires == RequestedExpiry::Keep;
    if return_representation || keeps_expiry || target.table.module.is_some() {
        target.reserve_memory(node, permit, &mut quorum).await?;
    }
    let item_op =
        edits::build_put(&target.table, (value, content_type), base, return_representation)?;
    let result = target.submit_write(node, quorum, item_op, idempotency, expires).await;
    if target.table.is_editable() {
        let (result, warnings) = result.split_warnings();
        let preference = return_representation.then_some("return=representation");
        let response =
            edits::edit_response(target, (header_flags, &parts.headers), result, true, preference)?;
        return Ok(index_warnings::attach(response, all_warnings(None, &warnings)));
    }
    if let NodeResponse::Absent { context } = result {
        // The module merged the siblings into a deletion. Return 204, because a 404 would suggest
        // that the write failed.
        let mut response = no_content();
        set_context_header(
            &mut response,
            context.map(|context| context_token::header_for_read(&target.key, &context)),
        );
        return Ok(response);
    }
    // Report `Preference-Applied` only if the item is returned. A 304 is impossible here, because
    // precondition headers were rejected above.
    let preference_applied =
        return_representation && !matches!(result, NodeResponse::Written { .. });
    let mut response =
        to_http_response(target, header_flags, &parts.headers, result, AccessKind::Write)?;
    if preference_applied {
        response
            .headers_mut()
            .insert(headers::PREFERENCE_APPLIED, HeaderValue::from_static("return=representation"));
    }
    Ok(response)
}

async fn delete(
    node: &Node,
    target: &ItemTarget<'_>,
    request: &ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let (parts, header_flags) = (request.parts, request.header_flags);
    let query = Query::parse(parts.uri.query(), &QuorumOptions::PARAMETERS)?;
    let mut quorum = QuorumOptions::from_query(&query, &target.table.definition)?;
    reject_conditional_write(header_flags, &parts.headers)?;
    let client_context = context_token::from_headers(header_flags, &parts.headers, &target.key)?;
    let idempotency = idempotency::record_from_headers(
        header_flags,
        &parts.headers,
        &target.key,
        &[b"DELETE"],
        None,
    )?;
    removals::check_context(&target.table, client_context.as_ref())?;
    if client_context.is_none() || target.table.module.is_some() {
        // These deletes read the item, for its causal context or to check what they remove.
        target.reserve_memory(node, permit, &mut quorum).await?;
    }
    let item_op = ItemOperation::Delete { client_context };
    let result =
        target.submit_write(node, quorum, item_op, idempotency, RequestedExpiry::Default).await;
    let (result, warnings) = result.split_warnings();
    let item = (&*target.table, &target.key);
    let warning =
        removal_check::start_check(node, item, quorum, CheckedRemoval::Delete, &result).await?;
    let response =
        to_http_response(target, header_flags, &parts.headers, result, AccessKind::Write)?;
    Ok(index_warnings::attach(response, all_warnings(warning, &warnings)))
}

/// Returns the texts of a write's warnings. That of a removal comes first, where the libraries expect it.
fn all_warnings(removal: Option<&'static str>, others: &[WriteWarning]) -> Vec<Warning> {
    removal
        .map(Cow::from)
        .into_iter()
        .chain(others.iter().map(document_warnings::describe))
        .collect()
}

async fn apply_operation(
    node: &Node,
    target: &ItemTarget<'_>,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let (parts, header_flags) = (request.parts, request.header_flags);
    let query = Query::parse(parts.uri.query(), &WRITE_PARAMS)?;
    let mut quorum = QuorumOptions::from_query(&query, &target.table.definition)?;
    let (expires_text, expires) = expires::from_request(node, &query, &parts.headers)?;
    reject_conditional_write(header_flags, &parts.headers)?;
    let format = documents::check_operation(&target.table, request)?;
    reject_partial_content(header_flags)?;
    let operation = Box::pin(permit.read_body(&mut request.body, target.max_body_bytes())).await?;
    let content_type = headers::content_type_or_empty(&parts.headers);
    let OperationBody { operation, fingerprint } =
        OperationBody::new(&target.table, (operation, content_type), format)?;
    RateLimitScope::new(request.caller, &target.table)
        .admit(node, usage::for_write(operation.len()))?;
    let fingerprint_parts: [&[u8]; 2] = [b"POST", &fingerprint];
    let idempotency = idempotency::record_from_headers(
        header_flags,
        &parts.headers,
        &target.key,
        &fingerprint_parts,
        expires_text,
    )?;
    target.reserve_memory(node, permit, &mut quorum).await?;
    // Operations other than removals and edits ignore the causal context.
    let removal = header_flags
        .has(HeaderFlags::CONTEXT)
        .then(|| removals::recognize(&target.table, &operation))
        .flatten();
    let client_context = if removal.is_some() || target.table.is_editable() {
        context_token::from_headers(header_flags, &parts.headers, &target.key)?
    } else {
        None
    };
    let is_minimal = prefers_return(header_flags, &parts.headers, "minimal");
    let omit_view = is_minimal || !target.may_read(request);
    let has_context =
        client_context.as_ref().is_some_and(|it| !it.is_empty() || !target.table.has_documents());
    let cleared_read =
        client_context.as_ref().filter(|_| removal == Some(Removal::Everything)).cloned();

    let item_op = edits::build_operation(&target.table, operation, client_context, omit_view)?;
    let result = target.submit_write(node, quorum, item_op, idempotency, expires).await;
    let (result, warnings) = result.split_warnings();
    let result = match result {
        // A 404 would mean that the operation was rejected.
        NodeResponse::Absent { context } => NodeResponse::Written {
            context: context.unwrap_or_else(|| ClientBase::Absent.to_context()),
        },
        result => result,
    };
    let warning = match &cleared_read {
        Some(read) => {
            let (item, removal) = ((&*target.table, &target.key), CheckedRemoval::Clear(read));
            Box::pin(removal_check::start_check(node, item, quorum, removal, &result)).await?
        }
        None => None,
    };
    let warning = all_warnings(warning, &warnings);
    if !omit_view {
        let response =
            to_http_response(target, header_flags, &parts.headers, result, AccessKind::Write)?;
        return Ok(index_warnings::attach(response, warning));
    }
    let result = match result {
        // Only an editable type can name the client's own writes apart from the others in a state.
        NodeResponse::Written { context } if target.table.is_editable() => {
            NodeResponse::Written { context }
        }
        result => without_view(result),
    };
    let preference = is_minimal.then_some("return=minimal");
    let has_copy = has_context && target.table.is_editable();
    let response =
        edits::edit_response(target, (header_flags, &parts.headers), result, has_copy, preference)?;
    Ok(index_warnings::attach(response, warning))
}

/// Strips the value from an operation's result, for a client that does not want it or may not read
/// it. The context then covers nothing, because the operation's version contains unseen writes.
pub fn without_view(result: NodeResponse) -> NodeResponse {
    match result {
        NodeResponse::Rejected(_) => result,
        _ => NodeResponse::Written { context: Context::new() },
    }
}

/// Whether a response is for a read or a write. A write never gets 406, which would suggest that
/// nothing was written.
#[derive(Clone, Copy)]
enum AccessKind<'a> {
    /// A read, with the result of [`views::render`].
    Read(Option<&'a SiblingViews>),
    Write,
}

/// Converts the node's result to an HTTP response.
fn to_http_response(
    target: &ItemTarget<'_>,
    header_flags: HeaderFlags,
    request_headers: &HeaderMap,
    result: NodeResponse,
    access: AccessKind<'_>,
) -> ApiResult {
    let with_context = |problem: Problem, context: Option<Context>| {
        let context = context.unwrap_or_else(|| ClientBase::Absent.to_context());
        problem.with_header(headers::CONTEXT, context_token::header_for_read(&target.key, &context))
    };
    if let AccessKind::Write = access {
        views::ensure_write_has_no_states(&target.table, &result)?;
    }
    match result {
        NodeResponse::Value(value) => {
            value_response(target, header_flags, request_headers, value, access)
        }
        NodeResponse::Siblings { set, .. } if set.is_empty() => {
            Err(with_context(not_found(), None))
        }
        NodeResponse::Siblings { set, reason, raw } => {
            let media_type = accept::best_match(request_headers, &[JSON, MULTIPART]);
            let (views, media_type) = match access {
                AccessKind::Read(views) => (views, media_type),
                AccessKind::Write => (None, media_type.or(Some(JSON))),
            };
            let reason = reason.as_deref();
            siblings_response(target, request_headers, &set, views, reason, raw, media_type)
        }
        NodeResponse::Absent { context } => Err(with_context(not_found(), context)),
        NodeResponse::Rejected(rejection @ Rejection::ItemDeleted) => {
            Err(with_context(rejection.into(), None))
        }
        NodeResponse::Written { context } => {
            let mut response = no_content();
            let token = context_token::header_for_write(&target.key, &context);
            set_context_header(&mut response, Some(token));
            Ok(response)
        }
        NodeResponse::Rejected(rejection) => Err(rejection.into()),
        NodeResponse::Warned(response, _) => {
            to_http_response(target, header_flags, request_headers, *response, access)
        }
        // Discard the explanation and convert the inner response: `get` has already handled
        // `explain=true`.
        NodeResponse::Explained(explanation) => {
            to_http_response(target, header_flags, request_headers, explanation.response, access)
        }
    }
}

pub(super) fn not_found() -> Problem {
    Problem::not_found("the table has no item with this key")
}

fn set_context_header(response: &mut Response<Body>, token: Option<HeaderValue>) {
    if let Some(token) = token {
        response.headers_mut().insert(headers::CONTEXT, token);
    }
}

fn value_response(
    target: &ItemTarget<'_>,
    header_flags: HeaderFlags,
    request_headers: &HeaderMap,
    value: ValueResponse,
    access: AccessKind<'_>,
) -> ApiResult {
    let is_read = matches!(access, AccessKind::Read(_));
    if is_read && accept::is_excluded(request_headers, &value.content_type) {
        return Err(Problem::new(
            ErrorCode::NotAcceptable,
            format_args!("the value is {}", value.content_type),
        ));
    }
    let etag = EntityTag::for_value(&target.table, &value);
    let token = context_token::header_for_read(&target.key, &value.context);
    let is_not_modified =
        header_flags.has(HeaderFlags::PRECONDITION) && etag.matches_if_none_match(request_headers);
    let mut response = Response::new(Body::default());
    let response_headers = response.headers_mut();
    response_headers.reserve(headers::TYPICAL_HEADER_COUNT);
    response_headers.insert(headers::CONTEXT, token);
    headers::set_etag(response_headers, etag.to_header_value());
    response_headers.insert(headers::SIBLINGS, headers::sibling_count(value.siblings as usize));
    if value.conflicts > 0 {
        response_headers.insert(headers::CONFLICTS, value.conflicts.into());
    }
    if let Some((name, digest)) = &value.merged_by {
        response_headers
            .insert(headers::RECONCILER, headers::sanitized_value(&format!("{name}@{digest}")));
    }
    if let Some(expires_at_us) = value.expires_at_us {
        response_headers
            .insert(headers::EXPIRES, headers::sanitized_value(&rfc3339(expires_at_us)));
    }
    if is_not_modified {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        headers::set_sandboxed_content_type(response_headers, &value.content_type);
        *response.body_mut() = Full::new(value.value);
    }
    Ok(response)
}

fn siblings_response(
    target: &ItemTarget<'_>,
    request_headers: &HeaderMap,
    set: &SiblingSet,
    views: Option<&SiblingViews>,
    reason: Option<&str>,
    raw: bool,
    media_type: Option<&str>,
) -> ApiResult {
    let token = context_token::encode_for_siblings(&target.key, set);
    let Some(media_type) = media_type else {
        return Err(Problem::new(
            ErrorCode::NotAcceptable,
            "the item has siblings, which are shown as application/json or multipart/mixed",
        )
        .with_header(headers::CONTEXT, context_token::to_header(&token))
        .with_header(headers::SIBLINGS, headers::sibling_count(set.len())));
    };
    let mut response = Response::new(Body::default());
    let response_headers = response.headers_mut();
    response_headers.insert(headers::CONTEXT, context_token::to_header(&token));
    response_headers.insert(headers::SIBLINGS, headers::sibling_count(set.len()));
    response_headers.insert(VARY, HeaderValue::from_static("Accept"));
    if let Some(expires_at_us) = set.expires_at_us() {
        response_headers
            .insert(headers::EXPIRES, headers::sanitized_value(&rfc3339(expires_at_us)));
    }
    if let Some(reason) = reason {
        response_headers.insert(headers::RECONCILE_ERROR, headers::sanitized_value(reason));
    }
    if raw {
        let etag = EntityTag::for_siblings(&target.table, set, media_type);
        let is_not_modified = etag.matches_if_none_match(request_headers);
        headers::set_etag(response_headers, etag.to_header_value());
        if is_not_modified {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            return Ok(response);
        }
    } else {
        *response.status_mut() = StatusCode::MULTIPLE_CHOICES;
    }
    let (content_type, body) = if media_type == MULTIPART {
        siblings::to_multipart(set, views)
    } else {
        (JSON.into(), siblings::to_json(set, views, &token))
    };
    headers::set_sandboxed_content_type(response.headers_mut(), &content_type);
    *response.body_mut() = Full::new(body);
    Ok(response)
}

/// Returns true if the request has `Prefer: return=representation` (RFC 7240).
pub(super) fn prefers_representation(
    header_flags: HeaderFlags,
    request_headers: &HeaderMap,
) -> bool {
    prefers_return(header_flags, request_headers, "representation")
}

/// Returns true if the request's `Prefer` header sets `return` to `expected`.
pub(super) fn prefers_return(
    header_flags: HeaderFlags,
    request_headers: &HeaderMap,
    expected: &str,
) -> bool {
    if !header_flags.has(HeaderFlags::PREFERENCE) {
        return false;
    }
    request_headers
        .get_all(headers::PREFER)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|preference| preference.split(';').next()?.split_once('='))
        .find(|(name, _)| name.trim().eq_ignore_ascii_case("return"))
        .is_some_and(|(_, value)| value.trim().trim_matches('"').eq_ignore_ascii_case(expected))
}
