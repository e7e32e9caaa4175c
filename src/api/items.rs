//! Single-item requests: `/v1/tables/{table}/items/…`.
//!
//! The path depends on the table. Without sort keys, an item is `/{pk}` and its operations go to
//! `/{pk}/operations`. With sort keys, these are `/{pk}/{sk}` and `/{pk}/{sk}/operations`. POST
//! always means an operation, so an item whose sort key is `operations` is still reachable with the
//! other methods.

pub(super) mod edits;
mod endpoint;
mod refusals;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HeaderValue, IF_MATCH, IF_UNMODIFIED_SINCE, VARY};
use hyper::{HeaderMap, Method, Response, StatusCode};

pub(super) use self::refusals::refuse_partial_content;
use self::refusals::{refuse_conditional_write, refuse_preconditions};
use super::access::shares::{Share, usage};
use super::etag::EntityTag;
use super::expires::EXPIRES;
use super::gate::Pass;
use super::headers::{JSON, RequestHeaders};
use super::problem::{Code, Problem};
use super::query::{Query, Quorum};
use super::siblings::rfc3339;
use super::unknown::no_table_called;
use super::{
    Answer, Body, Call, accept, document, expires, explain, headers, lists, once, path, room,
    siblings, strict, taking, token,
};
use crate::metrics::Metrics;
use crate::node::Node;
use crate::protocol::access::{Action, Scope};
use crate::protocol::catalog::Table;
use crate::protocol::id::ItemKey;
use crate::protocol::message::{Ask, ItemRequest, Response as NodeResponse, ValueResponse};
use crate::protocol::once::Once;
use crate::protocol::siblings::SiblingSet;

const MULTIPART: &str = "multipart/mixed";

/// The table and item key addressed by a request path.
pub struct Target<'a> {
    pub table: Arc<Table>,
    pub key: ItemKey,
    pub partition_key: Cow<'a, [u8]>,
    pub operations: bool,
}

/// Looks up the table named by a path segment. Fails if it does not exist or is being restored.
pub fn table(service: &Node, segment: &str) -> Result<Arc<Table>, Problem> {
    let table = path::text(segment)?.and_then(|name| service.tables().get(&*name).cloned());
    let table = table.ok_or_else(|| no_table_called(service, segment))?;
    taking::anything(&table)?;
    Ok(table)
}

/// Handles a request for one item, `/v1/tables/{table}/items/{keys…}`.
pub async fn handle(
    service: &Node,
    metrics: &Metrics,
    table: Arc<Table>,
    keys: &[&str],
    call: &mut Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    if !matches!(call.parts.method, Method::GET | Method::HEAD) {
        taking::writes(&table)?;
    }
    let target = target(table, keys, &call.parts.method)?;
    if target.table.definition.is_strict() {
        return strict::handle(service, &target, call, pass).await;
    }
    if target.operations {
        return operate(service, &target, call, pass).await;
    }
    match call.parts.method {
        Method::GET | Method::HEAD => {
            let share = Share::of(call.caller, &target.table);
            share.admit(service, usage::READ)?;
            let answer = get(service, metrics, &target, call, pass).await?;
            share.charge(service, usage::of_answer(&answer));
            Ok(answer)
        }
        Method::PUT => put(service, &target, call, pass).await,
        Method::DELETE => {
            let share = Share::of(call.caller, &target.table);
            share.admit(service, usage::of_write(0))?;
            delete(service, &target, call, pass).await
        }
        _ => Err(Problem::method_not_allowed(
            taking::methods(&target.table),
            if call.parts.method == Method::POST {
                "operations are posted to …/{key}/operations"
            } else {
                "an item takes GET, HEAD, PUT and DELETE"
            },
        )),
    }
}

/// The query parameters allowed for puts and operations.
const OF_WRITES: [&str; 5] = ["r", "w", "quorum", "timeout_ms", EXPIRES];

fn target<'a>(table: Arc<Table>, keys: &[&'a str], method: &Method) -> Result<Target<'a>, Problem> {
    let posts = *method == Method::POST;
    let (partition_key, sort_key, operations) = match (table.definition.sort_keys, keys) {
        (false, [partition_key]) => (partition_key, None, false),
        (false, [partition_key, "operations"]) => (partition_key, None, true),
        (true, [partition_key, sort_key]) if !(posts && *sort_key == "operations") => {
            (partition_key, Some(sort_key), false)
        }
        (true, [partition_key, sort_key, "operations"]) => (partition_key, Some(sort_key), true),
        (true, [_] | [_, _]) => {
            return Err(Problem::bad_request(
                "the table has sort keys: an item is items/{partition_key}/{sort_key}, and its \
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
    if operations && !posts {
        return Err(Problem::method_not_allowed(
            "POST",
            "operations are posted; a GET of the item shows what they came to",
        ));
    }
    Ok(Target {
        key: ItemKey::new(table.id, &partition_key, sort_key.as_deref()),
        table,
        partition_key,
        operations,
    })
}

impl Target<'_> {
    fn ask(&self, service: &Node, quorum: Quorum, ask: Ask) -> impl Future<Output = NodeResponse> {
        self.write(service, quorum, ask, None, None)
    }

    /// Submits a write to the node, with its optional idempotency record and expiry time.
    fn write(
        &self,
        service: &Node,
        quorum: Quorum,
        ask: Ask,
        once: Option<Once>,
        ends_us: Option<u64>,
    ) -> impl Future<Output = NodeResponse> + use<> {
        let partition = service.partition(&self.table.name, &self.partition_key);
        service.item(ItemRequest {
            table: self.table.id,
            partition,
            key: self.key.clone(),
            ask,
            r: quorum.r,
            w: quorum.w,
            strict: quorum.strict,
            timeout_ms: quorum.timeout_ms,
            once,
            ends_us,
        })
    }

    /// Waits to reserve memory if the item is known to be large.
    async fn find_room(
        &self,
        service: &Node,
        pass: &mut Pass<'_>,
        quorum: &mut Quorum,
    ) -> Result<(), Problem> {
        match service.weight(&self.key) {
            0 => Ok(()),
            // Box this rare path, so that it does not enlarge the future of every request.
            weight => Box::pin(pass.admit_heavy(weight, &mut quorum.timeout_ms)).await,
        }
    }

    /// Returns true if the caller may read this item.
    pub fn may_read(&self, call: &Call<'_>) -> bool {
        let scope = Scope::Items(&self.table.name, &self.partition_key);
        call.caller.is_allowed(Action::Read, scope)
    }

    /// Returns the maximum request body size, which is the table's `max_value_bytes`.
    pub fn limit_bytes(&self) -> u64 {
        self.table.definition.max_value_bytes
    }
}

async fn get(
    service: &Node,
    metrics: &Metrics,
    target: &Target<'_>,
    call: &Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    const KNOWN: [&str; 6] = ["r", "w", "quorum", "timeout_ms", "siblings", "explain"];
    let (parts, said) = (call.parts, call.said);
    let query = Query::parse(parts.uri.query(), &KNOWN).map_err(|problem| {
        let wants_list = lists::wanted(parts.uri.query().unwrap_or_default());
        match wants_list && !target.table.definition.sort_keys {
            true => Problem::bad_request(format_args!(
                "{0} has no sort keys, so this path is one item and no list; all items of the table \
                 are at /v1/tables/{0}/items",
                target.table.name
            )),
            false => problem,
        }
    })?;
    let raw = query.flag("siblings")?;
    let explains = query.flag("explain")?;
    if raw && explains {
        return Err(Problem::bad_request(
            "siblings=true and explain=true do not go together: an explanation lists the siblings, \
             and siblings=true gives their values",
        ));
    }
    let mut quorum = Quorum::of(&query, &target.table.definition)?;
    refuse_preconditions(said, &parts.headers, &[IF_MATCH, IF_UNMODIFIED_SINCE])?;
    let ask = if explains { Ask::Explain } else { Ask::Get { raw } };
    target.find_room(service, pass, &mut quorum).await?;
    let told = target.ask(service, quorum, ask).await;
    let unknown = room::weight(&told);
    if unknown > 0 && pass.room.is_none() {
        Box::pin(pass.admit_heavy(unknown, &mut quorum.timeout_ms)).await?;
    }
    match &told {
        NodeResponse::Value(value) => metrics.read_siblings(u64::from(value.siblings)),
        NodeResponse::Siblings { set, .. } => metrics.read_siblings(set.len() as u64),
        NodeResponse::Explained(explanation) => {
            let answer = explain::represent(service, &target.table, &target.key, explanation);
            return Ok(answer);
        }
        _ => {}
    }
    represent(target, said, &parts.headers, told, Done::Read)
}

async fn put(
    service: &Node,
    target: &Target<'_>,
    call: &mut Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    let (parts, said) = (call.parts, call.said);
    let query = Query::parse(parts.uri.query(), &OF_WRITES)?;
    let mut quorum = Quorum::of(&query, &target.table.definition)?;
    let expires = expires::of_write(service, &query, &parts.headers)?;
    refuse_conditional_write(said, &parts.headers)?;
    taking::values(&target.table)?;
    let content_type: Arc<str> =
        headers::request_content_type(&parts.headers)?.unwrap_or(headers::OCTET_STREAM).into();
    refuse_partial_content(said, &parts.headers)?;
    let client = token::of_request(said, &parts.headers, &target.key)?.unwrap_or_default();
    let representation = prefers_representation(said, &parts.headers) && target.may_read(call);
    pass.admit_body(call.body.expected_bytes(target.limit_bytes()))?;
    // Box the body read, so that it does not enlarge the future of GET requests.
    let value = Box::pin(call.body.read(target.limit_bytes())).await?;
    Share::of(call.caller, &target.table).admit(service, usage::of_write(value.len()))?;
    let (text, ends_us) = expires.unzip();
    let request = [b"PUT", content_type.as_bytes(), &value];
    let once = once::of_request(said, &parts.headers, &target.key, &request, text)?;
    if representation || target.table.module.is_some() {
        target.find_room(service, pass, &mut quorum).await?;
    }
    let ask = edits::put(&target.table, (value, content_type), client, representation);
    let told = target.write(service, quorum, ask, once, ends_us).await;
    if target.table.is_edited() {
        let preference = representation.then_some("return=representation");
        return edits::answer(target, call, told, preference);
    }
    if let NodeResponse::Absent { context } = told {
        // The module merged the siblings into a deletion. Return 204, because a 404 would suggest
        // that the write failed.
        let mut response = Response::new(Body::default());
        *response.status_mut() = StatusCode::NO_CONTENT;
        put_token(
            &mut response,
            context.map(|context| token::header_of_read(&target.key, &context)),
        );
        return Ok(response);
    }
    // Preconditions were rejected above, so the response cannot be a 304.
    let applied = representation && !matches!(told, NodeResponse::Written { .. });
    let mut response = represent(target, said, &parts.headers, told, Done::Written)?;
    if applied {
        response
            .headers_mut()
            .insert(headers::PREFERENCE_APPLIED, HeaderValue::from_static("return=representation"));
    }
    Ok(response)
}

async fn delete(
    service: &Node,
    target: &Target<'_>,
    call: &Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    let (parts, said) = (call.parts, call.said);
    let query = Query::parse(parts.uri.query(), &Quorum::PARAMETERS)?;
    let mut quorum = Quorum::of(&query, &target.table.definition)?;
    refuse_conditional_write(said, &parts.headers)?;
    let client = token::of_request(said, &parts.headers, &target.key)?;
    let once = once::of_request(said, &parts.headers, &target.key, &[b"DELETE"], None)?;
    if client.is_none() {
        // A delete without a causal context first reads the item.
        target.find_room(service, pass, &mut quorum).await?;
    }
    let ask = Ask::Delete { client };
    let told = target.write(service, quorum, ask, once, None).await;
    represent(target, said, &parts.headers, told, Done::Written)
}

async fn operate(
    service: &Node,
    target: &Target<'_>,
    call: &mut Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    let (parts, said) = (call.parts, call.said);
    let query = Query::parse(parts.uri.query(), &OF_WRITES)?;
    let mut quorum = Quorum::of(&query, &target.table.definition)?;
    let (text, ends_us) = expires::of_write(service, &query, &parts.headers)?.unzip();
    refuse_conditional_write(said, &parts.headers)?;
    taking::operations(&target.table)?;
    refuse_partial_content(said, &parts.headers)?;
    pass.admit_body(call.body.expected_bytes(target.limit_bytes()))?;
    let operation = Box::pin(call.body.read(target.limit_bytes())).await?;
    let operation = document::unmarked_operation(&operation).map_or(operation, Bytes::from);
    Share::of(call.caller, &target.table).admit(service, usage::of_write(operation.len()))?;
    let request: [&[u8]; 2] = [b"POST", &operation];
    let once = once::of_request(said, &parts.headers, &target.key, &request, text)?;
    target.find_room(service, pass, &mut quorum).await?;
    // Only editable data types use the causal context of an operation.
    let client = match target.table.is_edited() {
        true => token::of_request(said, &parts.headers, &target.key)?,
        false => None,
    };
    let is_minimal = client.is_some() && prefers(said, &parts.headers, "minimal");
    let is_brief = is_minimal || (client.is_some() && !target.may_read(call));
    let ask = edits::operation(&target.table, operation, client, is_brief);
    let mut told = target.write(service, quorum, ask, once, ends_us).await;
    if is_brief {
        return edits::answer(target, call, told, is_minimal.then_some("return=minimal"));
    }
    if !target.may_read(call) {
        told = without_view(told);
    }
    represent(target, said, &parts.headers, told, Done::Written)
}

/// Strips the value from a write's result, for a client without read permission.
pub fn without_view(told: NodeResponse) -> NodeResponse {
    match told {
        NodeResponse::Value(value) => NodeResponse::Written { context: value.context },
        NodeResponse::Siblings { set, .. } => {
            NodeResponse::Written { context: set.context().clone() }
        }
        NodeResponse::Absent { context } => {
            NodeResponse::Written { context: context.unwrap_or_default() }
        }
        told => told,
    }
}

/// Whether a response is for a read or a write. A write never gets 406, which would suggest that
/// nothing was written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Done {
    Read,
    Written,
}

/// Converts the node's result to an HTTP response.
fn represent(
    target: &Target<'_>,
    said: RequestHeaders,
    request: &HeaderMap,
    told: NodeResponse,
    done: Done,
) -> Answer {
    match told {
        NodeResponse::Value(value) => represent_value(target, said, request, value, done),
        NodeResponse::Siblings { set, .. } if set.is_empty() => Err(absent()),
        NodeResponse::Siblings { set, reason, raw } => {
            let form = accept::best(request, &[JSON, MULTIPART])
                .or((done == Done::Written).then_some(JSON));
            represent_siblings(target, request, &set, reason.as_deref(), raw, form)
        }
        NodeResponse::Absent { context } => {
            let problem = absent();
            Err(match context {
                Some(context) => {
                    let token = token::header_of_read(&target.key, &context);
                    problem.with(headers::CONTEXT, token)
                }
                None => problem,
            })
        }
        NodeResponse::Written { context } => {
            let mut response = Response::new(Body::default());
            *response.status_mut() = StatusCode::NO_CONTENT;
            let token = token::header_of_write(&target.key, &context);
            put_token(&mut response, Some(token));
            Ok(response)
        }
        NodeResponse::Refused(refusal) => Err(refusal.into()),
        // `get` handles explained reads itself, so just unwrap the result.
        NodeResponse::Explained(explanation) => {
            represent(target, said, request, explanation.told, done)
        }
    }
}

pub(super) fn absent() -> Problem {
    Problem::not_found("the table holds no item of this key")
}

fn put_token(response: &mut Response<Body>, token: Option<HeaderValue>) {
    if let Some(token) = token {
        response.headers_mut().insert(headers::CONTEXT, token);
    }
}

fn represent_value(
    target: &Target<'_>,
    said: RequestHeaders,
    request: &HeaderMap,
    value: ValueResponse,
    done: Done,
) -> Answer {
    if done == Done::Read && accept::rules_out(request, &value.content_type) {
        return Err(Problem::new(
            Code::NotAcceptable,
            format_args!("the value is {}", value.content_type),
        ));
    }
    let etag = EntityTag::of_value(&target.table, &value);
    let token = token::header_of_read(&target.key, &value.context);
    let unchanged = said.has(RequestHeaders::PRECONDITION) && etag.is_named_by(request);
    let mut response = Response::new(Body::default());
    let fields = response.headers_mut();
    fields.reserve(headers::USUAL);
    fields.insert(headers::CONTEXT, token);
    headers::tag(fields, etag.header());
    fields.insert(headers::SIBLINGS, headers::count(value.siblings as usize));
    if let Some((name, digest)) = &value.folded_by {
        fields.insert(headers::RECONCILER, headers::text(&format!("{name}@{digest}")));
    }
    if let Some(ends_us) = value.ends_us {
        fields.insert(headers::EXPIRES, headers::text(&rfc3339(ends_us)));
    }
    if unchanged {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        headers::confine(fields, &value.content_type);
        *response.body_mut() = Full::new(value.value);
    }
    Ok(response)
}

fn represent_siblings(
    target: &Target<'_>,
    request: &HeaderMap,
    set: &SiblingSet,
    reason: Option<&str>,
    raw: bool,
    form: Option<&str>,
) -> Answer {
    let token = token::of_read(&target.key, set.context());
    let Some(form) = form else {
        return Err(Problem::new(
            Code::NotAcceptable,
            "the item has siblings, which are shown as application/json or multipart/mixed",
        )
        .with(headers::CONTEXT, token::header(&token))
        .with(headers::SIBLINGS, headers::count(set.len())));
    };
    let mut response = Response::new(Body::default());
    let fields = response.headers_mut();
    fields.insert(headers::CONTEXT, token::header(&token));
    fields.insert(headers::SIBLINGS, headers::count(set.len()));
    fields.insert(VARY, HeaderValue::from_static("Accept"));
    if let Some(ends_us) = set.ends_us() {
        fields.insert(headers::EXPIRES, headers::text(&rfc3339(ends_us)));
    }
    if let Some(reason) = reason {
        fields.insert(headers::RECONCILE_ERROR, headers::text(reason));
    }
    if raw {
        let etag = EntityTag::of_siblings(set, form);
        let unchanged = etag.is_named_by(request);
        headers::tag(fields, etag.header());
        if unchanged {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            return Ok(response);
        }
    } else {
        *response.status_mut() = StatusCode::MULTIPLE_CHOICES;
    }
    let (content_type, body) = if form == MULTIPART {
        siblings::to_multipart(set)
    } else {
        (JSON.into(), siblings::to_json(set, &token))
    };
    headers::confine(response.headers_mut(), &content_type);
    *response.body_mut() = Full::new(body);
    Ok(response)
}

/// Returns true if the request has `Prefer: return=representation` (RFC 7240).
pub(super) fn prefers_representation(said: RequestHeaders, request: &HeaderMap) -> bool {
    prefers(said, request, "representation")
}

/// Returns true if the request's `Prefer` header sets `return` to `expected`.
fn prefers(said: RequestHeaders, request: &HeaderMap, wanted: &str) -> bool {
    if !said.has(RequestHeaders::PREFERENCE) {
        return false;
    }
    request
        .get_all(headers::PREFER)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|preference| preference.split(';').next()?.split_once('='))
        .find(|(name, _)| name.trim().eq_ignore_ascii_case("return"))
        .is_some_and(|(_, value)| value.trim().trim_matches('"').eq_ignore_ascii_case(wanted))
}
