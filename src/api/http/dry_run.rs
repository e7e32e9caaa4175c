//! `POST /v1/tables/{table}/dry-run`: runs a candidate module on a table's items without changing
//! them.
//!
//! The body names the candidate (`{"reconciler"}`, `{"digest"}`) or is the module itself
//! (`application/wasm`), which is not stored. The response is a JSON report. With `Accept:
//! application/x-ndjson`, it is a stream of `{"event":"progress",…}` lines followed by
//! `{"event":"report",…}` or `{"event":"error",…}`. An invalid request gets an error status before
//! streaming starts.

mod endpoint;
mod examples;
mod report;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{HeaderValue, VARY};
use hyper::{Response, StatusCode};
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::{Catalog, Digest, Table};
use kinfold_node::dry_run::comparison::{DEFAULT_EXAMPLE_COUNT, MAX_REQUESTED_EXAMPLES};
use kinfold_node::dry_run::{
    CandidateModule, Coverage, DEFAULT_ITEM_LIMIT, DryRunHandle, DryRunPlan, DryRunProgress,
    DryRunReport, InvalidItem, MAX_ITEM_LIMIT,
};
use kinfold_node::{AdminError, Node};
use kinfold_protocol::may_hold_states;
use kinfold_protocol::message::Rejection;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;

pub(crate) use self::report::Report;
use crate::access::Caller;
use crate::headers::{self, JSON};
use crate::lookup_errors::no_such_table;
use crate::pagination::NDJSON;
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::reconcilers::{read_module, require_binary};
use crate::response_body::{MAX_BUFFERED_LINES, ResponseBody, ok_response};
use crate::{ApiRequest, accept, json_body, path};

/// Maximum size of a JSON request body.
const MAX_JSON_BYTES: u64 = 4 << 10;
/// Minimum interval between progress events, about as fast as a person can follow.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

const WASM_MEDIA_TYPE: &str = "application/wasm";

/// Handles a dry run request, returning a JSON report or an NDJSON progress stream.
async fn handle(
    node: &Arc<Node>,
    table: &str,
    request: &mut ApiRequest<'_>,
) -> Result<Response<ResponseBody>, Problem> {
    let media_type =
        accept::best_match(&request.parts.headers, &[JSON, NDJSON]).ok_or_else(|| {
            Problem::new(
                ErrorCode::NotAcceptable,
                "a dry run is reported as application/json, or as application/x-ndjson line by \
                 line",
            )
        })?;
    let table = path::decode_string(table)?
        .and_then(|name| node.tables().get(name.as_str()).cloned())
        .ok_or_else(|| no_such_table(node))?;
    if may_hold_states(&table) {
        // The report has stored states, and the caller chooses the module that renders them.
        request.caller.authorize_states(&table.name)?;
    }
    let plan = parse_plan(node, table, request).await?;
    let run_handle = node.dry_runs.start(plan).await?;
    let mut response = if media_type == NDJSON {
        let (line_sender, rx) = mpsc::channel(MAX_BUFFERED_LINES);
        tokio::spawn(stream_progress(node.clone(), run_handle, line_sender));
        ok_response(NDJSON, ResponseBody::Streaming(rx))
    } else {
        let report = flatten_result(run_handle.report.await)?;
        crate::json_response(StatusCode::OK, &Report::new(node, &report)).map(ResponseBody::from)
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

/// Parses the request into a dry run plan.
async fn parse_plan(
    node: &Node,
    table: Arc<Table>,
    request: &mut ApiRequest<'_>,
) -> Result<DryRunPlan, Problem> {
    let (headers, media_types) = (&request.parts.headers, [JSON, WASM_MEDIA_TYPE]);
    headers::require_content_type(headers, &media_types)?;
    // With a generic content type, both are accepted, and the body decides.
    let [may_be_json, may_be_module] =
        media_types.map(|media_type| headers::require_content_type(headers, &[media_type]).is_ok());
    let body = if may_be_module {
        read_module(request).await?
    } else {
        request.body.read(MAX_JSON_BYTES).await?
    };
    let is_module =
        !may_be_json || body.starts_with(b"\0asm") || body.len() as u64 > MAX_JSON_BYTES;
    let allowed_params =
        if is_module { &["options", "limit", "examples"][..] } else { &["options"] };
    let query = Query::parse(request.parts.uri.query(), allowed_params)?;
    let options = query.get("options").map(serde_json::from_str).transpose();
    let options =
        options.map_err(|error| Problem::bad_request(format_args!("options: {error}")))?;
    let (candidate, item_limit, examples) = if is_module {
        let parse_number = |param: &NumericParam| match query.get(param.name) {
            None => Ok(param.default),
            Some(text) => text
                .bytes()
                .all(|byte| byte.is_ascii_digit())
                .then(|| text.parse().ok())
                .flatten()
                .ok_or_else(|| param.out_of_range_error(&path::truncate(text))),
        };
        let (limit, examples) = (parse_number(&LIMIT_PARAM)?, parse_number(&EXAMPLES_PARAM)?);
        LIMIT_PARAM.check(limit)?;
        EXAMPLES_PARAM.check(examples)?;
        require_binary(&body)?;
        (CandidateModule::Uploaded(body), limit, examples)
    } else {
        parse_json_request(&node.catalog(), &table, json_body::parse_object(&body)?)?
    };
    LIMIT_PARAM.check(item_limit)?;
    EXAMPLES_PARAM.check(examples)?;
    Ok(DryRunPlan { table, candidate, options, item_limit, max_examples: examples as usize })
}

/// The name, default and maximum of a numeric request parameter.
struct NumericParam {
    name: &'static str,
    description: &'static str,
    default: u64,
    max: u64,
}

const LIMIT_PARAM: NumericParam = NumericParam {
    name: "limit",
    description: "the maximum number of items to test",
    default: DEFAULT_ITEM_LIMIT,
    max: MAX_ITEM_LIMIT,
};
const EXAMPLES_PARAM: NumericParam = NumericParam {
    name: "examples",
    description: "the maximum number of examples of each kind",
    default: DEFAULT_EXAMPLE_COUNT as u64,
    max: MAX_REQUESTED_EXAMPLES as u64,
};

impl NumericParam {
    fn out_of_range_error(&self, value: &dyn std::fmt::Display) -> Problem {
        let NumericParam { name, description, max, .. } = self;
        Problem::bad_request(format_args!("{name} is {value}; expected {description}, 1..={max}"))
    }

    fn check(&self, value: u64) -> Result<(), Problem> {
        let in_range = (1..=self.max).contains(&value);
        in_range.then_some(()).ok_or_else(|| self.out_of_range_error(&value))
    }
}

/// Parses a JSON body into the candidate module, the item limit and the number of examples.
fn parse_json_request(
    catalog: &Catalog,
    table: &Table,
    mut body: Map<String, Value>,
) -> Result<(CandidateModule, u64, u64), Problem> {
    const BODY_SYNTAX_HINT: &str = "the body is {\"reconciler\": NAME}, {\"digest\": \"sha256:…\"} or both, \
        and \"limit\" and \"examples\" where you want them; or send a module's bytes as application/wasm";
    let mut parse_number = |param: &NumericParam| match body.remove(param.name) {
        None => Ok(param.default),
        Some(value) => value.as_u64().ok_or_else(|| param.out_of_range_error(&value)),
    };
    let (limit, examples) = (parse_number(&LIMIT_PARAM)?, parse_number(&EXAMPLES_PARAM)?);
    let mut text = |key: &str| match body.remove(key) {
        None => Ok(None),
        Some(Value::String(text)) => Ok(Some(text)),
        Some(other) => {
            Err(Problem::bad_request(format_args!("{key} is {other}; {BODY_SYNTAX_HINT}")))
        }
    };
    let (name, digest) = (text("reconciler")?, text("digest")?);
    if let Some(key) = body.keys().next() {
        return Err(Problem::bad_request(format_args!(
            "the key {key:?} is unknown; {BODY_SYNTAX_HINT}"
        )));
    }
    let digest: Option<Digest> = digest
        .map(|text| text.parse())
        .transpose()
        .map_err(|error| Problem::bad_request(format_args!("digest: {error}")))?;
    let version = |name: &str| {
        let reconciler = catalog.reconciler(name)?;
        let module = reconciler.module(digest.unwrap_or(reconciler.current))?.clone();
        Some(CandidateModule::Registered { name: name.into(), module })
    };
    let candidate = match (&name, digest) {
        (None, None) => return Err(Problem::bad_request(BODY_SYNTAX_HINT)),
        (Some(name), _) => version(name),
        (None, Some(_)) => {
            let names = catalog.reconcilers().map(|(name, _)| name);
            table.definition.reconciler.iter().chain(names).find_map(|name| version(name))
        }
    };
    Ok((candidate.ok_or_else(Problem::no_such_reconciler)?, limit, examples))
}

/// Unwraps a dry run's result. A closed channel means that the node is shutting down.
fn flatten_result<E>(
    report: Result<Result<DryRunReport, AdminError>, E>,
) -> Result<DryRunReport, Problem> {
    match report {
        Ok(report) => Ok(report?),
        Err(_) => Err(Rejection::NotReady("the node is shutting down".to_owned()).into()),
    }
}

fn ndjson_line(value: &Value) -> Bytes {
    let mut text = value.to_string();
    text.push('\n');
    text.into()
}

fn progress_line(progress: DryRunProgress, stage: &str) -> Bytes {
    ndjson_line(&json!({
        "event": "progress",
        "stage": stage,
        "partitions_done": progress.partitions_done,
        "partitions": progress.partition_count,
        "items": progress.items_scanned,
        "found": progress.items_selected,
        "tried": progress.items_tested,
    }))
}

/// Streams progress events and then the report. Stops early if the client disconnects.
async fn stream_progress(
    node: Arc<Node>,
    run_handle: DryRunHandle,
    line_sender: mpsc::Sender<Bytes>,
) {
    let DryRunHandle { mut progress, mut report } = run_handle;
    let outcome = loop {
        let current = *progress.borrow_and_update();
        let stage = if current.is_checking_merge_laws { "laws" } else { "folding" };
        if line_sender.send(progress_line(current, stage)).await.is_err() {
            return;
        }
        tokio::select! {
            biased;
            outcome = &mut report => break outcome,
            () = line_sender.closed() => return,
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
        }
    };
    let last = match flatten_result(outcome) {
        Ok(report) => json!({ "event": "report", "report": Report::new(&node, &report) }),
        Err(problem) => json!({ "event": "error", "problem": problem.to_json() }),
    };
    if line_sender.send(ndjson_line(&last)).await.is_err() {
        tracing::debug!("client disconnected before the dry run report was sent");
    }
}

/// Converts a rejected catalog change to an error response. Dry run reports contain stored values,
/// so they are included only if the caller may read all of their tables.
pub(super) fn rejection_with_reports(
    node: &Node,
    caller: &Caller<'_>,
    error: AdminError,
) -> Problem {
    if let AdminError::InvalidItems { summary, name, items } = &error {
        return invalid_items_problem(caller, summary, name, items);
    }
    let AdminError::BreakingChange { name, reports, .. } = &error else {
        return error.into();
    };
    if !reports
        .iter()
        .all(|report| caller.is_allowed(Action::Read, Scope::Table(&report.table.name)))
    {
        return Problem::new(
            ErrorCode::NeedsConfirm,
            format_args!(
                "the change would alter read results, and details are shown only to an access key \
                 with read permission; nothing was changed. Add ?confirm={name} if this is what \
                 you want"
            ),
        );
    }
    let reports = reports.iter().map(|report| json!(Report::new(node, report))).collect();
    Problem::from(error).with_field("trials", reports)
}

/// The extent of the check on stored items, if one ran. Only `complete` is shown without read
/// permission.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Coverage")]
pub(crate) struct CoverageJson {
    /// Whether every stored item was tested.
    complete: bool,
    #[serde(flatten)]
    details: Option<CoverageDetails>,
}

#[derive(Serialize, JsonSchema)]
struct CoverageDetails {
    items_tested: u64,
    /// The number of affected tables.
    tables: usize,
    incomplete_tables: Vec<String>,
    text: String,
}

/// Converts the coverage of a preflight check to JSON, or returns `None` if no check ran. Includes
/// names and counts only if the caller may read all affected tables.
pub(super) fn coverage_to_json(caller: &Caller<'_>, coverage: &Coverage) -> Option<CoverageJson> {
    if coverage.is_empty() {
        return None;
    }
    let may_read =
        coverage.tables().all(|table| caller.is_allowed(Action::Read, Scope::Table(table)));
    let details = may_read.then(|| CoverageDetails {
        items_tested: coverage.items_tested(),
        tables: coverage.tables().count(),
        incomplete_tables: coverage.incomplete_tables().map(str::to_owned).collect(),
        text: coverage.to_string(),
    });
    Some(CoverageJson { complete: coverage.is_complete(), details })
}

/// Builds the error for stored items that fail validation. Names them only if the caller may read
/// all of their tables.
fn invalid_items_problem(
    caller: &Caller<'_>,
    summary: &str,
    name: &str,
    items: &[InvalidItem],
) -> Problem {
    let advice =
        format!("nothing was changed. Add ?confirm={name} to proceed; the items stay readable");
    if !items.iter().all(|item| caller.is_allowed(Action::Read, Scope::Table(&item.table))) {
        let detail = format!(
            "stored items would fail validation, and details are shown only to an access key with \
             read permission; {advice}"
        );
        return Problem::new(ErrorCode::NeedsConfirm, detail);
    }
    let examples: Vec<String> = items
        .iter()
        .take(DEFAULT_EXAMPLE_COUNT)
        .map(|item| format!("{} ({})", item.name, item.reason))
        .collect();
    let items = items
        .iter()
        .map(|item| json!({"table": item.table, "name": item.name, "reason": item.reason}));
    Problem::new(ErrorCode::NeedsConfirm, format!("{summary}: {}; {advice}", examples.join(", ")))
        .with_field("invalid_items", items.collect())
}
