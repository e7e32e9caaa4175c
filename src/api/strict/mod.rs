//! Single-item requests to strict tables, which use the same paths as eventual tables.
//!
//! The submodules parse preconditions and retry headers, build writes, and convert results to HTTP
//! responses.
//!
//! Guarantees: options that strict tables do not support are rejected with a reason. A write that
//! carries the context of an earlier read is a compare-and-swap: it replaces exactly the version
//! read, or fails.

mod answer;
pub mod attempt;
pub mod condition;
mod explain;
mod restoring;
pub mod writes;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::IF_NONE_MATCH;
use hyper::{Method, StatusCode};

pub use self::answer::{in_batch, without_view};
use self::condition::Matching;
pub use self::restoring::restore;
use self::writes::Said;
use super::access::shares::{Share, usage};
use super::gate::Pass;
use super::items::{Target, prefers_representation, refuse_partial_content};
use super::problem::{Code, Problem};
use super::query::{DEFAULT_TIMEOUT_MS, Query, Quorum};
use super::{Answer, Call, changes, document, expires, headers, path, taking};
use crate::clock::Stopwatch;
use crate::node::Node;
use crate::protocol::catalog::TableDefinition;
use crate::protocol::groups::StrictItem;
use crate::protocol::strict::request::{Ask, Attempt, Response as NodeResponse};

/// The only accepted value of each quorum parameter, because strict tables always use a majority.
const QUORUM: [(&str, &str); 3] = [("r", "quorum"), ("w", "quorum"), ("quorum", "strict")];

/// Handles a request for one item in a strict table. Each method's future is boxed separately, so
/// that a request allocates only what it needs.
pub async fn handle(
    service: &Node,
    target: &Target<'_>,
    call: &mut Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    if target.operations {
        return Box::pin(operate(service, target, call, pass)).await;
    }
    match call.parts.method {
        Method::GET | Method::HEAD => Box::pin(read(service, target, call, pass)).await,
        Method::PUT => Box::pin(put(service, target, call, pass)).await,
        Method::DELETE => Box::pin(delete(service, target, call)).await,
        _ => Err(Problem::method_not_allowed(
            taking::methods(&target.table),
            "an item takes GET, HEAD, PUT and DELETE",
        )),
    }
}

async fn read(service: &Node, target: &Target<'_>, call: &Call<'_>, pass: &mut Pass<'_>) -> Answer {
    let share = Share::of(call.caller, &target.table);
    share.admit(service, usage::READ)?;
    let answer = get(service, target, call, pass).await?;
    share.charge(service, usage::of_answer(&answer));
    Ok(answer)
}

/// Rejects quorum parameters that request anything other than a strict majority.
pub fn check_quorum<'a>(get: impl Fn(&str) -> Option<&'a str>) -> Result<(), Problem> {
    let other = |(name, so): &(&str, &str)| get(name).is_some_and(|given| given != *so);
    match QUORUM.iter().find(|one| other(one)) {
        None => Ok(()),
        Some((name, so)) => Err(Problem::new(
            Code::InvalidQuorum,
            format_args!(
                "{name} is {:?}, but in a strict table a majority of the item's nodes decides, \
                 which is {name}={so}; leave it out",
                path::shorten(get(name).unwrap_or_default())
            ),
        )),
    }
}

/// Rejects `siblings=true`, because strict items have no siblings.
fn refuse_siblings(query: &Query) -> Result<(), Problem> {
    match query.flag("siblings")? {
        false => Ok(()),
        true => Err(Problem::bad_request(
            "siblings=true: an item of a strict table has one value, and no siblings; leave it out",
        )),
    }
}

/// Parses the quorum options of a strict table scan, where only the timeout is configurable.
pub fn quorum_of_list(query: &Query, table: &TableDefinition) -> Result<Quorum, Problem> {
    check_quorum(|name| query.get(name))?;
    refuse_siblings(query)?;
    quorum_of_upkeep(query, table)
}

/// Parses the timeout of a backup or restore request. Quorum parameters are ignored, because
/// backups send them for all table types.
pub fn quorum_of_upkeep(query: &Query, table: &TableDefinition) -> Result<Quorum, Problem> {
    Quorum::said(|_| None, query.timeout_ms(DEFAULT_TIMEOUT_MS)?, table)
}

/// Submits a request for the target item to the node.
fn ask(
    service: &Node,
    target: &Target<'_>,
    ask: Ask,
    attempt: Option<Attempt>,
    timeout_ms: u64,
) -> impl Future<Output = NodeResponse> + use<> {
    let partition = service.partition(&target.table.name, &target.partition_key);
    let item = StrictItem { partition, key: target.key.clone(), ask, attempt, timeout_ms };
    service.strict(item)
}

async fn get(service: &Node, target: &Target<'_>, call: &Call<'_>, pass: &mut Pass<'_>) -> Answer {
    let known = ["r", "w", "quorum", "timeout_ms", "stale", "siblings", "explain", "wait"];
    let query = Query::parse(call.parts.uri.query(), &known)?;
    check_quorum(|name| query.get(name))?;
    refuse_siblings(&query)?;
    let explains = query.flag("explain")?;
    let wanted = condition::of_read(call, &target.key)?;
    let is_stale = query.flag("stale")?;
    if is_stale && explains {
        return Err(Problem::bad_request(
            "explain=true says what the item's nodes agree on, and stale=true asks one of them alone; \
             leave one of them out",
        ));
    }
    let how = if is_stale { Ask::GetStale } else { Ask::Get };
    let timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
    let wait_ms = changes::wait_ms(&query)?;
    if wait_ms > 0 {
        if is_stale || explains || !call.parts.headers.contains_key(IF_NONE_MATCH) {
            return Err(Problem::bad_request(
                "wait goes with If-None-Match, the ETag that you have: the answer comes when the \
                 item is another one. It goes neither with stale=true nor with explain=true",
            ));
        }
        // Box the long poll, so that it does not enlarge the future of plain reads.
        let waiting = wait(service, target, call, pass, &wanted, (wait_ms, timeout_ms));
        return Box::pin(waiting).await;
    }
    let told = ask(service, target, how, None, timeout_ms).await;
    match explains {
        true => Ok(explain::represent(service, target, told)),
        false => answer::to_read(target, call, &wanted, told),
    }
}

/// Long-polls an item: responds once it no longer matches `If-None-Match`, or with 304 after
/// `wait_ms`.
async fn wait(
    service: &Node,
    target: &Target<'_>,
    call: &Call<'_>,
    pass: &mut Pass<'_>,
    wanted: &Option<Matching>,
    (wait_ms, timeout_ms): (u64, u64),
) -> Answer {
    let begun = Stopwatch::start();
    let partition = service.partition(&target.table.name, &target.partition_key);
    let watch = service.watch(partition, &target.key);
    let mut unchanged = None;
    loop {
        let change = watch.next();
        let told = ask(service, target, Ask::Get, None, timeout_ms).await;
        let is_refused = matches!(told, NodeResponse::Refused(_));
        let answer = answer::to_read(target, call, wanted, told);
        if let (true, Some(unchanged)) = (is_refused, unchanged.take()) {
            // The reread failed, so return the previous 304. The client will poll again, possibly
            // on another node.
            return Ok(unchanged);
        }
        let answer = answer?;
        let left_ms = wait_ms.saturating_sub(begun.elapsed_ms());
        if answer.status() != StatusCode::NOT_MODIFIED || left_ms == 0 {
            return Ok(answer);
        }
        unchanged = Some(answer);
        let patience = watch.look.min(Duration::from_millis(left_ms));
        pass.rest();
        // Reread the item after either a change notification or a timeout.
        let _ = tokio::time::timeout(patience, change).await;
        pass.go_on();
    }
}

/// Parses a write's query parameters and timeout. `expires` is accepted only if `allow_expiry` is
/// set.
fn parameters(call: &Call<'_>, ends: bool) -> Result<(Query, u64), Problem> {
    const KNOWN: [&str; 5] = [expires::EXPIRES, "r", "w", "quorum", "timeout_ms"];
    let query = Query::parse(call.parts.uri.query(), &KNOWN[usize::from(!ends)..])?;
    check_quorum(|name| query.get(name))?;
    let timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
    Ok((query, timeout_ms))
}

async fn put(
    service: &Node,
    target: &Target<'_>,
    call: &mut Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    let (query, timeout_ms) = parameters(call, true)?;
    let expires = expires::of_write(service, &query, &call.parts.headers)?;
    let written = Said::of_request(service, call, &target.key, expires)?;
    let (parts, said) = (call.parts, call.said);
    taking::values(&target.table)?;
    let content_type: Arc<str> =
        headers::request_content_type(&parts.headers)?.unwrap_or(headers::OCTET_STREAM).into();
    refuse_partial_content(said, &parts.headers)?;
    pass.admit_body(call.body.expected_bytes(target.limit_bytes()))?;
    let value = Box::pin(call.body.read(target.limit_bytes())).await?;
    Share::of(call.caller, &target.table).admit(service, usage::of_write(value.len()))?;
    let shown = shows(target, call).then(|| (value.clone(), content_type.clone()));
    let write = written.put(&target.table, &target.key, value, content_type)?;
    let told = ask(service, target, write.ask, write.attempt, timeout_ms).await;
    answer::to_write(target, call, &write.wish, shown, told)
}

async fn operate(
    service: &Node,
    target: &Target<'_>,
    call: &mut Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    let (query, timeout_ms) = parameters(call, true)?;
    let expires = expires::of_write(service, &query, &call.parts.headers)?;
    let written = Said::of_request(service, call, &target.key, expires)?;
    taking::operations(&target.table)?;
    refuse_partial_content(call.said, &call.parts.headers)?;
    pass.admit_body(call.body.expected_bytes(target.limit_bytes()))?;
    let operation = Box::pin(call.body.read(target.limit_bytes())).await?;
    let operation = document::unmarked_operation(&operation).map_or(operation, Bytes::from);
    Share::of(call.caller, &target.table).admit(service, usage::of_write(operation.len()))?;
    let write = written.operate(&target.table, &target.key, operation)?;
    let told = ask(service, target, write.ask, write.attempt, timeout_ms).await;
    answer::to_write(target, call, &write.wish, None, told)
}

async fn delete(service: &Node, target: &Target<'_>, call: &Call<'_>) -> Answer {
    let (_, timeout_ms) = parameters(call, false)?;
    let written = Said::of_request(service, call, &target.key, None)?;
    Share::of(call.caller, &target.table).admit(service, usage::of_write(0))?;
    let write = written.delete(&target.key)?;
    let told = ask(service, target, write.ask, write.attempt, timeout_ms).await;
    answer::to_write(target, call, &write.wish, None, told)
}

/// Returns true if the client sent `Prefer: return=representation` and may read the item.
fn shows(target: &Target<'_>, call: &Call<'_>) -> bool {
    prefers_representation(call.said, &call.parts.headers) && target.may_read(call)
}
