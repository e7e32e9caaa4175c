//! `POST /v1/tables/{table}/dry-run`: runs a candidate module on a table's items without changing
//! them.
//!
//! The body names the candidate (`{"reconciler"}`, `{"digest"}`) or is the module itself
//! (`application/wasm`), which is not stored. The response is a JSON report. With `Accept:
//! application/x-ndjson`, it is a stream of `{"event":"progress",…}` lines followed by
//! `{"event":"report",…}` or `{"event":"error",…}`. An invalid request gets an error status before
//! streaming starts.

mod endpoint;

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue, VARY};
use hyper::{Response, StatusCode};
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;

use super::headers::JSON;
use super::paged::NDJSON;
use super::problem::{Code, Problem};
use super::query::Query;
use super::reconcilers::{MAX_MODULE_BYTES, kind, laws};
use super::sent::{MAX_WAITING_LINES, Sent};
use super::unknown::no_such_table;
use super::{Call, accept, document, explain, headers, path};
use crate::node::dry_run::tally::{
    Costs, Example, MAX_EXAMPLES, MAX_LISTED, Shown, ShownResult, ShownSibling, Spread, Tally,
    Verdict,
};
use crate::node::dry_run::{
    Candidate, DEFAULT_LIMIT, DryRunPlan, MAX_DURATION, MAX_LIMIT, Progress, Report, Running,
    Stopped,
};
use crate::node::{AdminError, Node};
use crate::protocol::catalog::{Catalog, Digest, ModuleInfo, Table};
use crate::protocol::id::{ItemKey, NodeId};
use crate::protocol::message::Refusal;
use crate::reconcile::wasm::limit_named;

/// Maximum size of a JSON request body.
const MAX_JSON_BYTES: u64 = 4 << 10;
/// Minimum interval between progress events, about as fast as a person can follow.
const PROGRESS_EVERY: Duration = Duration::from_millis(100);

const WASM: &str = "application/wasm";

/// Handles a dry run request, returning a JSON report or an NDJSON progress stream.
async fn handle(
    service: &Arc<Node>,
    table: &str,
    call: &mut Call<'_>,
) -> Result<Response<Sent>, Problem> {
    let form = accept::best(&call.parts.headers, &[JSON, NDJSON]).ok_or_else(|| {
        Problem::new(
            Code::NotAcceptable,
            "a dry run is told as application/json, or as application/x-ndjson line by line",
        )
    })?;
    let table = path::name(table)?
        .and_then(|name| service.tables().get(name.as_str()).cloned())
        .ok_or_else(|| no_such_table(service))?;
    let plan = plan(service, table, call).await?;
    let running = service.dry_run(plan).await?;
    let mut response = if form == NDJSON {
        let (lines, sent) = mpsc::channel(MAX_WAITING_LINES);
        tokio::spawn(tell(service.clone(), running, lines));
        let mut response = Response::new(Sent::Lines(sent));
        let fields = response.headers_mut();
        fields.insert(CONTENT_TYPE, HeaderValue::from_static(NDJSON));
        response
    } else {
        let report = finished(running.report.await)?;
        super::json(StatusCode::OK, &document(service, &report)).map(Sent::from)
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

/// Parses the request into a dry run plan.
async fn plan(
    service: &Node,
    table: Arc<Table>,
    call: &mut Call<'_>,
) -> Result<DryRunPlan, Problem> {
    let given = headers::request_content_type(&call.parts.headers)?.unwrap_or_default();
    let essence = given.split(';').next().unwrap_or_default().trim();
    let (candidate, limit, examples) = if essence.eq_ignore_ascii_case(WASM) {
        let query = Query::parse(call.parts.uri.query(), &["limit", "examples"])?;
        let number = |of: &Bound| match query.get(of.name) {
            None => Ok(of.default),
            Some(text) => text
                .bytes()
                .all(|byte| byte.is_ascii_digit())
                .then(|| text.parse().ok())
                .flatten()
                .ok_or_else(|| of.refuse(&path::shorten(text))),
        };
        let (limit, examples) = (number(&LIMIT)?, number(&EXAMPLES)?);
        LIMIT.check(limit)?;
        EXAMPLES.check(examples)?;
        let bytes = call.body.read(MAX_MODULE_BYTES).await?;
        if bytes.is_empty() {
            return Err(Problem::new(
                Code::InvalidModule,
                "the body is empty; send the module's bytes",
            ));
        }
        (Candidate::Bytes(bytes), limit, examples)
    } else {
        Query::parse(call.parts.uri.query(), &[])?;
        let body = document::object(call, MAX_JSON_BYTES).await?;
        named(&service.catalog(), body)?
    };
    LIMIT.check(limit)?;
    EXAMPLES.check(examples)?;
    Ok(DryRunPlan { table, candidate, limit, examples: examples as usize })
}

/// The name, default and maximum of a numeric request parameter.
struct Bound {
    name: &'static str,
    means: &'static str,
    default: u64,
    most: u64,
}

const LIMIT: Bound = Bound {
    name: "limit",
    means: "how many items are tried at most",
    default: DEFAULT_LIMIT,
    most: MAX_LIMIT,
};
const EXAMPLES: Bound = Bound {
    name: "examples",
    means: "how many examples of each kind are wanted at most",
    default: MAX_EXAMPLES as u64,
    most: MAX_LISTED as u64,
};

impl Bound {
    fn refuse(&self, given: &dyn std::fmt::Display) -> Problem {
        let Bound { name, means, most, .. } = self;
        Problem::bad_request(format_args!("{name} is {given}; it is {means}, 1..={most}"))
    }

    fn check(&self, given: u64) -> Result<(), Problem> {
        let is_fine = (1..=self.most).contains(&given);
        is_fine.then_some(()).ok_or_else(|| self.refuse(&given))
    }
}

/// Parses a JSON body into the candidate module, the item limit and the number of examples.
fn named(
    catalog: &Catalog,
    mut body: Map<String, Value>,
) -> Result<(Candidate, u64, u64), Problem> {
    const SHAPE: &str = "the body is {\"reconciler\": NAME}, {\"digest\": \"sha256:…\"} or both, \
        and \"limit\" and \"examples\" where you want them; or send a module's bytes as application/wasm";
    let mut number = |of: &Bound| match body.remove(of.name) {
        None => Ok(of.default),
        Some(given) => given.as_u64().ok_or_else(|| of.refuse(&given)),
    };
    let (limit, examples) = (number(&LIMIT)?, number(&EXAMPLES)?);
    let mut text = |key: &str| match body.remove(key) {
        None => Ok(None),
        Some(Value::String(text)) => Ok(Some(text)),
        Some(other) => Err(Problem::bad_request(format_args!("{key} is {other}; {SHAPE}"))),
    };
    let (name, digest) = (text("reconciler")?, text("digest")?);
    if let Some(key) = body.keys().next() {
        return Err(Problem::bad_request(format_args!(
            "the key {key:?} is not known here; {SHAPE}"
        )));
    }
    let digest: Option<Digest> = digest
        .map(|text| text.parse())
        .transpose()
        .map_err(|error| Problem::bad_request(format_args!("digest: {error}")))?;
    let found: Option<&ModuleInfo> = match (&name, digest) {
        (None, None) => return Err(Problem::bad_request(SHAPE)),
        (Some(name), digest) => {
            catalog.reconciler(name).and_then(|known| known.module(digest.unwrap_or(known.current)))
        }
        (None, Some(digest)) => catalog.reconcilers().find_map(|(_, known)| known.module(digest)),
    };
    let info = found.cloned().ok_or_else(Problem::no_such_reconciler)?;
    Ok((Candidate::Known(info), limit, examples))
}

/// Unwraps a dry run's result. A closed channel means that the node is shutting down.
fn finished<E>(report: Result<Result<Report, AdminError>, E>) -> Result<Report, Problem> {
    match report {
        Ok(report) => Ok(report?),
        Err(_) => Err(Refusal::NotReady("it is shutting down".to_owned()).into()),
    }
}

fn line(value: &Value) -> Bytes {
    let mut text = value.to_string();
    text.push('\n');
    text.into()
}

fn progress_line(progress: Progress, limit_hint: &str) -> Bytes {
    line(&json!({
        "event": "progress",
        "stage": limit_hint,
        "partitions_done": progress.partitions_done,
        "partitions": progress.partitions,
        "items": progress.items,
        "found": progress.found,
        "tried": progress.tried,
    }))
}

/// Streams progress events and then the report. Stops early if the client disconnects.
async fn tell(service: Arc<Node>, running: Running, lines: mpsc::Sender<Bytes>) {
    let Running { mut progress, mut report } = running;
    let done = loop {
        let now = *progress.borrow_and_update();
        let stage = if now.checking_laws { "laws" } else { "folding" };
        if lines.send(progress_line(now, stage)).await.is_err() {
            return;
        }
        tokio::select! {
            done = &mut report => break done,
            () = lines.closed() => return,
            () = tokio::time::sleep(PROGRESS_EVERY) => {}
        }
    };
    let last = match finished(done) {
        Ok(report) => json!({ "event": "report", "report": document(&service, &report) }),
        Err(problem) => json!({ "event": "error", "problem": problem.document() }),
    };
    if lines.send(line(&last)).await.is_err() {
        tracing::debug!("whoever wanted a dry run has gone");
    }
}


fn spread(spread: Spread) -> Value {
    json!({ "p50": spread.p50, "p99": spread.p99, "max": spread.max })
}

fn costs(costs: &Costs) -> Value {
    json!({
        "calls": costs.count(),
        "fuel": spread(costs.fuel()),
        "time_us": spread(costs.time_us()),
    })
}

/// Converts a sample value for the report. Complete JSON is inlined; truncated or other values are
/// base64-encoded.
fn shown(value: &Shown, content_type: &str) -> Map<String, Value> {
    let is_cut = (value.bytes.len() as u64) < value.size_bytes;
    let (shown, is_base64) = if is_cut {
        (json!(STANDARD.encode(&value.bytes)), true)
    } else {
        explain::value_as_json(&value.bytes, content_type)
    };
    let mut document = Map::new();
    document.insert("value".into(), shown);
    document.insert("value_base64".into(), json!(is_base64));
    document.insert("size_bytes".into(), json!(value.size_bytes));
    if is_cut {
        document.insert("cut".into(), json!(true));
    }
    document.insert("content_type".into(), json!(content_type));
    document
}

fn result(result: &ShownResult) -> Value {
    let bare = |outcome: &str| json!({ "outcome": outcome });
    match result {
        ShownResult::Value { value, content_type } => {
            let mut document = shown(value, content_type);
            document.insert("outcome".into(), json!("value"));
            Value::Object(document)
        }
        ShownResult::Deleted => bare("deleted"),
        ShownResult::Siblings => bare("siblings"),
        ShownResult::Unresolved => bare("unresolved"),
        ShownResult::Failed(reason) => {
            json!({ "outcome": "failed", "reason": reason, "limit": limit_named(reason) })
        }
    }
}

fn sibling(names: &explain::Names, sibling: &ShownSibling) -> Value {
    let mut document = match &sibling.value {
        Some(value) => shown(value, &sibling.content_type),
        None => Map::from_iter([("value".to_owned(), Value::Null)]),
    };
    document.insert("deleted".into(), json!(sibling.value.is_none()));
    document.insert("dot".into(), json!(sibling.dot.to_string()));
    document.insert("node".into(), json!(names.of(sibling.dot.actor.node)));
    let written_at = super::siblings::rfc3339(sibling.written_at_us);
    document.insert("written_at".into(), json!(written_at));
    Value::Object(document)
}

/// Returns an item's keys as lossy UTF-8, and its exact URL path.
fn item(table: &str, key: &ItemKey) -> Map<String, Value> {
    let (_, partition_key, sort_key) = key.parts();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut document = Map::new();
    document.insert("key".into(), json!(text(&partition_key)));
    if let Some(sort_key) = &sort_key {
        document.insert("sort_key".into(), json!(text(sort_key)));
    }
    let path = path::item_path(table, &partition_key, sort_key.as_deref());
    document.insert("path".into(), json!(path));
    document
}

fn example(table: &str, names: &explain::Names, one: &Example) -> Value {
    let mut document = item(table, &one.key);
    document.insert("verdict".into(), json!(one.verdict.name()));
    document.insert("replica".into(), json!(names.of(one.replica)));
    document.insert("sibling_count".into(), json!(one.siblings));
    let siblings: Vec<Value> = one.shown.iter().map(|one| sibling(names, one)).collect();
    document.insert("siblings".into(), json!(siblings));
    document.insert("present".into(), result(&one.present));
    document.insert("candidate".into(), result(&one.candidate));
    Value::Object(document)
}

/// Converts a rejected catalog change to an error response, attaching any dry run reports.
pub(super) fn refused(service: &Node, error: AdminError) -> Problem {
    let trials: Option<Vec<Value>> = match &error {
        AdminError::WouldHarm { trials, .. } => {
            Some(trials.iter().map(|one| document(service, one)).collect())
        }
        _ => None,
    };
    let problem = Problem::from(error);
    match trials {
        Some(trials) => problem.with_member("trials", json!(trials)),
        None => problem,
    }
}

/// Returns caveats about the dry run's coverage, for the operator.
fn notes(report: &Report) -> Vec<String> {
    let mut notes = Vec::new();
    if report.is_sample {
        let told = match report.stopped {
            Some(_) => "a sample of the table's items was tried, those in conflict first",
            None => "all of the table's items were looked at",
        };
        return vec![told.to_owned()];
    }
    let eager = |module: &ModuleInfo| module.folds_eagerly();
    if report.table.module.as_ref().is_some_and(eager) {
        notes.push(
            "the table folds eagerly, when siblings meet: few are stored at any time, and what \
             was folded before is not tried again"
                .to_owned(),
        );
    }
    match report.stopped {
        Some(Stopped::Limit) => notes.push(format!(
            "stopped after {} items, as the limit says; what lies beyond was not looked at",
            report.tally.tried()
        )),
        Some(Stopped::Time) => notes.push(format!(
            "stopped after {} s, the longest that a dry run may take",
            MAX_DURATION.as_secs()
        )),
        None => {}
    }
    if report.partitions_unread > 0 {
        notes.push(format!(
            "no replica of {} partitions answered; their items are not in the figures",
            report.partitions_unread
        ));
    }
    notes
}

/// Describes the table's current module. Returns `None` if it has none.
fn present(table: &Table) -> Option<Value> {
    let module = table.module.as_ref()?;
    Some(json!({
        "name": table.definition.reconciler,
        "digest": module.digest.to_string(),
        "kind": kind(module.kind),
    }))
}

/// Describes the candidate module. Returns `None` if the report has none.
fn candidate(report: &Report) -> Option<Value> {
    let candidate = report.candidate.as_ref()?;
    Some(json!({
        "digest": candidate.digest.to_string(),
        "size_bytes": candidate.size_bytes,
        "kind": kind(candidate.kind),
        "eager": candidate.folds_eagerly(),
        "summary": candidate.summary.as_ref(),
        "version": candidate.version.as_ref(),
        "laws": laws(&candidate.lawfulness),
        "stored": !report.is_upload,
    }))
}

/// Lists the candidate's failure reasons with their counts.
fn failures(tally: &Tally) -> Vec<Value> {
    let failures = tally.failures.iter().map(|(reason, failures)| {
        json!({
            "reason": reason,
            "limit": limit_named(reason),
            "count": failures.count,
            "fuel_max": failures.fuel_max,
        })
    });
    failures.collect()
}

/// Converts a dry run report to JSON.
fn document(service: &Node, report: &Report) -> Value {
    let names = explain::Names::of_cluster(service);
    let tally = &report.tally;
    let table = &*report.table.name;
    let replicas: Vec<Value> = report
        .replicas
        .iter()
        .map(|(node, (partitions, items)): (&NodeId, &(u64, u64))| {
            json!({ "node": names.of(*node), "partitions": partitions, "items": items })
        })
        .collect();
    let examples = |verdict: Verdict| -> Vec<Value> {
        let told = tally.examples.iter().filter(|one| one.verdict == verdict);
        told.map(|one| example(table, &names, one)).collect()
    };
    let words = tally.words.iter().map(|(key, words)| {
        let mut document = item(table, key);
        document.insert("text".into(), json!(words));
        Value::Object(document)
    });
    let words: Vec<Value> = words.collect();
    json!({
        "table": table,
        "present": present(&report.table),
        "candidate": candidate(report),
        "sample": report.is_sample,
        "limit": report.limit,
        "complete": report.is_complete(),
        "stopped": report.stopped.map(|stopped| match stopped {
            Stopped::Limit => "limit",
            Stopped::Time => "time",
        }),
        "partitions": {
            "all": report.partitions,
            "read": report.partitions_read,
            "unread": report.partitions_unread,
        },
        "replicas": replicas,
        "items": report.items,
        "sibling_sets": tally.sibling_sets,
        "states": tally.states,
        "deleted": tally.deleted,
        "same": tally.same,
        "different": tally.different,
        "newly_folded": tally.newly_folded,
        "failed": tally.failed,
        "unresolved": tally.unresolved,
        "unreadable": tally.unreadable,
        "lost": tally.lost,
        "present_failed": tally.present_failed,
        "failures": failures(tally),
        "costs": { "present": costs(&tally.present), "candidate": costs(&tally.candidate) },
        "elapsed_ms": report.elapsed_ms,
        "examples_at_most": MAX_EXAMPLES,
        "differences": examples(Verdict::Different),
        "failed_examples": examples(Verdict::Failed),
        "unresolved_examples": examples(Verdict::Unresolved),
        "unreadable_examples": examples(Verdict::Unreadable),
        "printed": words,
        "notes": notes(report),
    })
}
