//! `kinfold reconciler dry-run`: compares a candidate module with a table's current one on stored
//! items, before deployment.
//!
//! Guarantees: nothing is modified. The exit code is 0 only if every tested item reads the same
//! with both modules, the candidate violates no law, and it passes the check of a deployment.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use kinfold_client::path::segment;
use kinfold_client::{Client, Reply, Request};
use serde_json::{Value, json};

use super::push::report_law_violation;
use super::{format_law_check, short_digest};
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{Output, array_field, cell, decode_base64, preview};
use crate::cli::table::read_options;
use crate::cli::{GlobalArgs, item};
use kinfold_base::logging;

pub const EXAMPLES: &str = "\
Changes nothing and does not store the module. Runs the check that deploying it would. Then
merges stored items with both this module and the table's current one, and shows differences
side by side, marked with ≠. Each conflict is also merged reversed, repeated and regrouped.

Examples:
  kinfold reconciler dry-run my_merge.wasm --table carts
  kinfold reconciler dry-run cart-union --table wishes --limit 100
  kinfold reconciler dry-run sha256:4c5f… --table wishes --json

Exit codes: 0 no differences, 7 an item differs, fails or cannot be read, a law is violated, or
the deployment would fail or need confirmation.";

/// Maximum time without data on the dry run's response stream. Once the current and candidate
/// modules are compiled, the node reports progress several times per second.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of lines printed per value.
const MAX_VALUE_LINES: usize = 24;

#[derive(Args, Debug)]
pub struct DryRunArgs {
    /// Module to test: a file, a reconciler name, or the digest (sha256:…) of an uploaded version
    module: String,
    /// Table whose items to test
    #[arg(long)]
    table: String,
    /// Maximum number of items to test; plain values without a conflict count separately
    /// [default: 1000]
    #[arg(long)]
    limit: Option<u64>,
    /// The `reconciler_options` that the module receives, or none [default: the table's]
    #[arg(long, value_name = "JSON|FILE")]
    options: Option<String>,
}

/// The candidate module of a dry run, identified by file, digest or name.
enum ModuleRef {
    File(PathBuf),
    Digest(String),
    Name(String),
}

impl ModuleRef {
    fn parse(text: String) -> Self {
        let path = Path::new(&text);
        let is_file = path.is_file()
            || path.extension().is_some_and(|extension| extension == "wasm")
            || text.contains(std::path::MAIN_SEPARATOR);
        if is_file {
            ModuleRef::File(path.to_owned())
        } else if text.starts_with("sha256:") {
            ModuleRef::Digest(text)
        } else {
            ModuleRef::Name(text)
        }
    }
}

pub async fn run(global_args: &GlobalArgs, args: DryRunArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client()?;
    let path = format!("/v1/tables/{}/dry-run", segment(args.table.as_bytes()));
    let module_label = args.module.clone();
    let mut body = json!({});
    if let Some(limit) = args.limit {
        body["limit"] = json!(limit);
    }
    let request = match ModuleRef::parse(args.module) {
        ModuleRef::File(file) => {
            let bytes = item::read_input(Some(&file))?;
            let request = Request::post(path, bytes).content_type("application/wasm")?;
            match args.limit {
                Some(limit) => request.query("limit", &limit.to_string()),
                None => request,
            }
        }
        ModuleRef::Digest(digest) => {
            body["digest"] = json!(digest);
            Request::post(path, body.to_string()).content_type("application/json")?
        }
        ModuleRef::Name(name) => {
            body["reconciler"] = json!(name);
            Request::post(path, body.to_string()).content_type("application/json")?
        }
    };
    let request = match &args.options {
        Some(options) => request.query("options", &read_options(options)?.to_string()),
        None => request,
    };
    let report = run_with_progress(&client, request).await?;
    if output.json {
        output.json(&report)?;
    } else {
        print_report(&output, &report, &module_label)?;
    }
    if let Some(law) = report["candidate"]["laws"]["law"].as_str() {
        let (law, advice) = (law.to_owned(), "fix the module before you deploy it".to_owned());
        return Err(CliError::UnlawfulOnTable {
            module: module_label,
            law,
            table: args.table,
            advice,
        });
    }
    check_report(&report, &args.table)
}

/// Sends a dry run request, displays its progress, and returns the final report.
pub(super) async fn run_with_progress(
    client: &Client,
    request: Request,
) -> Result<Value, CliError> {
    let request = request.header(hyper::header::ACCEPT, "application/x-ndjson")?;
    // The progress bar is hidden automatically if stderr is not a terminal.
    let bar = ProgressBar::new(0);
    if let Ok(style) =
        ProgressStyle::with_template("{msg} [{bar:32}] {pos}/{len} partitions, {elapsed}")
    {
        bar.set_style(style.progress_chars("█▌ "));
    }
    let mut last_event = Value::Null;
    let mut parse_error = None;
    let reply = client
        .lines(request, STREAM_IDLE_TIMEOUT, |line| match serde_json::from_slice::<Value>(line) {
            Ok(event) if event["event"] == "progress" => update_progress(&bar, &event),
            Ok(event) => last_event = event,
            Err(source) => parse_error = Some(source),
        })
        .await;
    bar.finish_and_clear();
    expect_success(reply?)?;
    if let Some(source) = parse_error {
        return Err(kinfold_client::ClientError::NotJson { source }.into());
    }
    match last_event["event"].as_str() {
        Some("report") => Ok(last_event["report"].take()),
        Some("error") => Err(CliError::from_problem(&last_event["problem"])),
        _ => Err(CliError::TruncatedResponse),
    }
}

fn update_progress(bar: &ProgressBar, event: &Value) {
    let count = |key: &str| event[key].as_u64().unwrap_or_default();
    bar.set_length(count("partitions"));
    bar.set_position(count("partitions_done"));
    bar.set_message(match event["stage"].as_str() {
        Some("laws") => "checking the laws".to_owned(),
        _ => format!("{} of {} items tried", count("tried"), count("found")),
    });
}

/// Returns an error if the dry run found any differences or failures, or the deployment would stop.
fn check_report(report: &Value, table: &str) -> Result<(), CliError> {
    let count = |key: &str| report[key].as_u64().unwrap_or_default();
    let parts: Vec<String> = [
        ("different", "differ"),
        ("failed", "fail"),
        ("unresolved", "are unresolved"),
        ("unreadable", "cannot be read"),
    ]
    .into_iter()
    .filter(|(key, _)| count(key) > 0)
    .map(|(key, label)| format!("{} {label}", count(key)))
    .collect();
    if parts.is_empty() {
        return report["rejection"].as_str().map_or(Ok(()), |reason| {
            Err(CliError::DryRunRejected { table: table.to_owned(), reason: reason.to_owned() })
        });
    }
    Err(CliError::DryRunDiffers {
        table: table.to_owned(),
        summary: parts.join(", "),
        tried: count("sibling_sets") + count("states"),
    })
}

/// Returns the response if a table or module change was applied, and prints the coverage of its
/// check to stderr. If the change needs confirmation, first prints the dry run findings, which do
/// not fit in a one-line error.
pub fn expect_change_applied(output: &Output, reply: Reply) -> Result<Reply, CliError> {
    if reply.problem().code == "law_violated" {
        let advice = "nothing was changed; fix the module and push it again";
        return Err(report_law_violation(output, &reply, "the table's module", None, advice)?);
    }
    if reply.problem().code != "needs_confirm" {
        let reply = expect_success(reply)?;
        let response: Value = reply.json()?;
        if let Some(coverage) = response["coverage"]["text"].as_str() {
            logging::print_to_stderr(&format!("kinfold: {coverage}"));
        }
        return Ok(reply);
    }
    let problem: Value = reply.json()?;
    let dry_runs = array_field(&problem, "trials");
    if output.json && !dry_runs.is_empty() {
        output.json(&problem)?;
    } else {
        for report in dry_runs {
            output.line(&format!("{}, on some of its items", cell(&report["table"])))?;
            print_findings(output, report)?;
            output.line("")?;
        }
    }
    Err(CliError::from_reply(&reply))
}

fn print_report(output: &Output, report: &Value, module_label: &str) -> Result<(), CliError> {
    let candidate = &report["candidate"];
    let not_stored_suffix = if candidate["stored"] == true { "" } else { ", not stored" };
    output.line(&format!(
        "candidate  {module_label} {} ({}{not_stored_suffix}): {}",
        short_digest(&candidate["digest"]),
        cell(&candidate["kind"]),
        format_law_check(&candidate["laws"]),
    ))?;
    let current = match &report["present"] {
        Value::Null => "none: clients get the siblings".to_owned(),
        current => format!(
            "{} {} ({})",
            cell(&current["name"]),
            short_digest(&current["digest"]),
            cell(&current["kind"])
        ),
    };
    output.line(&format!("current    {current}"))?;
    let replicas: Vec<String> = array_field(report, "replicas")
        .iter()
        .map(|replica| format!("{} {}", cell(&replica["node"]), cell(&replica["partitions"])))
        .collect();
    output.line(&format!(
        "read       {} items in {} of {} partitions (by replica: {}), {} ms",
        cell(&report["items"]),
        cell(&report["partitions"]["read"]),
        cell(&report["partitions"]["all"]),
        replicas.join(", "),
        cell(&report["elapsed_ms"]),
    ))?;
    if report["rejection"].is_string() {
        output.line(&format!("rejected   {}", cell(&report["rejection"])))?;
    }
    for note in array_field(report, "notes") {
        output.line(&format!("note       {}", cell(note)))?;
    }
    output.line("")?;
    if let Some(counterexample) = candidate["laws"]["counterexample"].as_str() {
        print_counterexample(output, counterexample)?;
    }
    print_findings(output, report)
}

/// Prints the lines of a counterexample from a node, which can contain stored values.
pub(super) fn print_counterexample(output: &Output, text: &str) -> Result<(), CliError> {
    let escape =
        |char: char| if char.is_control() { char.escape_debug().to_string() } else { char.into() };
    text.lines()
        .chain([""])
        .try_for_each(|line| output.line(&String::from_iter(line.chars().map(escape))))
}

/// Prints a dry run's counts, costs, failures and example items.
fn print_findings(output: &Output, report: &Value) -> Result<(), CliError> {
    let mut row = vec![cell(&report["sibling_sets"]), cell(&report["states"])];
    for key in ["same", "different", "failed", "unresolved", "unreadable"] {
        row.push(cell(&report[key]));
    }
    let header = [
        "sibling sets",
        "single versions",
        "same",
        "different",
        "failed",
        "unresolved",
        "unreadable",
    ];
    output.table(&header, vec![row])?;
    let newly_merged_count = report["newly_folded"].as_u64().unwrap_or_default();
    if newly_merged_count > 0 {
        output.line(&format!(
            "{newly_merged_count} of the differing items are currently returned as siblings and would \
             be merged."
        ))?;
    }
    print_costs(output, report)?;
    print_failures(output, report)?;
    let debug_outputs = array_field(report, "printed");
    if !debug_outputs.is_empty() {
        output.line("\nPrinted by the candidate")?;
        let row = |entry: &Value| vec![item_name(entry), cell(&entry["text"])];
        output.table(&["item", "text"], debug_outputs.iter().map(row).collect())?;
    }
    for (key, title) in [
        ("differences", "Different"),
        ("failed_examples", "Failed"),
        ("unresolved_examples", "Unresolved"),
        ("unreadable_examples", "Unreadable"),
    ] {
        print_side_by_side(output, title, array_field(report, key))?;
    }
    Ok(())
}

fn print_costs(output: &Output, report: &Value) -> Result<(), CliError> {
    let rows: Vec<Vec<String>> = [("current", "present"), ("candidate", "candidate")]
        .into_iter()
        .map(|(side, key)| (side, &report["costs"][key]))
        .filter(|(_, costs)| costs["calls"].as_u64() > Some(0))
        .map(|(side, costs)| {
            let mut row = vec![side.to_owned(), cell(&costs["calls"])];
            for measure in ["fuel", "time_us"] {
                for percentile in ["p50", "p99", "max"] {
                    row.push(cell(&costs[measure][percentile]));
                }
            }
            row
        })
        .collect();
    if rows.is_empty() {
        return Ok(());
    }
    output.line("")?;
    let header = ["module", "calls", "fuel p50", "p99", "max", "µs p50", "p99", "max"];
    output.table(&header, rows)
}

fn print_failures(output: &Output, report: &Value) -> Result<(), CliError> {
    let rows: Vec<Vec<String>> = array_field(report, "failures")
        .iter()
        .map(|entry| vec![cell(&entry["count"]), cell(&entry["reason"]), cell(&entry["fuel_max"])])
        .collect();
    if rows.is_empty() {
        return Ok(());
    }
    output.line("")?;
    output.table(&["count", "candidate error", "max fuel"], rows)
}

fn print_side_by_side(output: &Output, title: &str, examples: &[Value]) -> Result<(), CliError> {
    if examples.is_empty() {
        return Ok(());
    }
    output.line(&format!("\n{title}"))?;
    let rows = examples
        .iter()
        .map(|entry| {
            let mut siblings: Vec<String> = if entry["new_item"] == true {
                vec!["as a new item".to_owned()]
            } else {
                array_field(entry, "siblings").iter().map(format_sibling).collect()
            };
            let operations = array_field(entry, "operations").iter().filter_map(Value::as_str);
            siblings.extend(operations.map(|body| format!("apply {}", preview(body.as_bytes()))));
            let (current, candidate) = (&entry["present"], &entry["candidate"]);
            vec![
                item_name(entry),
                siblings.join("\n"),
                format_result(current, candidate),
                format_result(candidate, current),
            ]
        })
        .collect();
    output.table(&["item", "siblings", "current", "candidate"], rows)
}

/// Formats an item's key as `partition_key` or `partition_key/sort_key`.
pub(super) fn item_name(item: &Value) -> String {
    match item["sort_key"].as_str() {
        Some(sort_key) => format!("{}/{sort_key}", cell(&item["key"])),
        None => cell(&item["key"]),
    }
}

/// Formats a sibling as one line: the node that wrote it and a preview of its value.
fn format_sibling(sibling: &Value) -> String {
    let value = match &sibling["value"] {
        Value::Null => "deleted".to_owned(),
        Value::String(text) if sibling["value_base64"] == true => match decode_base64(text) {
            Some(bytes) => preview(&bytes),
            None => "not base64".to_owned(),
        },
        value => preview(value.to_string().as_bytes()),
    };
    format!("{}: {value}", cell(&sibling["node"]))
}

/// Formats one module's merge result, marking the lines that differ from `other`.
fn format_result(result: &Value, other: &Value) -> String {
    match result["outcome"].as_str() {
        Some("value") if result["value_base64"] == true => {
            let bytes = result["value"].as_str().and_then(decode_base64);
            preview(&bytes.unwrap_or_default())
        }
        Some("value") => {
            let mut lines = Vec::new();
            let is_json = other["outcome"] == "value" && other["value_base64"] == false;
            let counterpart =
                if is_json { Counterpart::Present(&other["value"]) } else { Counterpart::None };
            pretty_print_diff(&result["value"], counterpart, "", 0, &mut lines);
            if lines.len() > MAX_VALUE_LINES {
                let omitted_lines = lines.len() - MAX_VALUE_LINES;
                lines.truncate(MAX_VALUE_LINES);
                lines.push(format!("  … {omitted_lines} more lines"));
            }
            if is_json && result["content_type"] != other["content_type"] {
                lines.push(format!("≠ {}", cell(&result["content_type"])));
            }
            lines.join("\n")
        }
        Some(outcome @ ("failed" | "rejected")) => {
            format!("{outcome}: {}", cell(&result["reason"]))
        }
        Some("siblings") => "siblings".to_owned(),
        Some("unresolved") => "siblings: left unresolved".to_owned(),
        Some(outcome) => outcome.to_owned(),
        None => "-".to_owned(),
    }
}

/// In a side-by-side diff of two modules' merge results: the value at the same JSON position in the
/// opposite result.
#[derive(Clone, Copy)]
enum Counterpart<'a> {
    /// The other module's merge result is not JSON, so no differences are marked.
    None,
    /// The other module's merge result has no value at this JSON position.
    Missing,
    Present(&'a Value),
}

/// Pretty-prints JSON into `lines`, marking each line that differs from `other`.
fn pretty_print_diff(
    value: &Value,
    other: Counterpart<'_>,
    name: &str,
    depth: usize,
    lines: &mut Vec<String>,
) {
    let indent = "  ".repeat(depth);
    let mut line = |differs: bool, text: String| {
        let mark = if differs { "≠ " } else { "  " };
        lines.push(format!("{mark}{indent}{text}"));
    };
    let differs = |matches: &dyn Fn(&Value) -> bool| match other {
        Counterpart::None => false,
        Counterpart::Missing => true,
        Counterpart::Present(counterpart) => !matches(counterpart),
    };
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            line(differs(&Value::is_object), format!("{name}{{"));
            for (key, field) in fields {
                let counterpart = match other {
                    Counterpart::None => Counterpart::None,
                    Counterpart::Present(counterpart) => {
                        counterpart.get(key).map_or(Counterpart::Missing, Counterpart::Present)
                    }
                    Counterpart::Missing => Counterpart::Missing,
                };
                pretty_print_diff(field, counterpart, &format!("{key}: "), depth + 1, lines);
            }
            lines.push(format!("  {indent}}}"));
        }
        Value::Array(elements) if !elements.is_empty() => {
            line(differs(&Value::is_array), format!("{name}["));
            for element in elements {
                // Array elements are matched by value, regardless of position.
                let counterpart = match other {
                    Counterpart::None => Counterpart::None,
                    Counterpart::Present(Value::Array(counterpart))
                        if counterpart.contains(element) =>
                    {
                        Counterpart::Present(element)
                    }
                    _ => Counterpart::Missing,
                };
                pretty_print_diff(element, counterpart, "", depth + 1, lines);
            }
            lines.push(format!("  {indent}]"));
        }
        scalar => line(differs(&|counterpart| counterpart == scalar), format!("{name}{scalar}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_diff(result: Value, other: Value) -> String {
        let mut lines = Vec::new();
        pretty_print_diff(&result, Counterpart::Present(&other), "", 0, &mut lines);
        lines.join("\n")
    }

    #[test]
    fn diff_marks_only_differing_lines() {
        let result = json!({"apple": 2, "pear": 1, "tags": ["a", "b"]});
        let other = json!({"apple": 3, "tags": ["b"]});
        assert_eq!(
            render_diff(result.clone(), other.clone()),
            "  {\n≠   apple: 2\n≠   pear: 1\n    tags: [\n≠     \"a\"\n      \"b\"\n    ]\n  }"
        );
        assert!(!render_diff(result.clone(), result.clone()).contains('≠'));
        assert_eq!(render_diff(json!(3), json!(4)), "≠ 3");
        assert_eq!(render_diff(json!({"a": null}), json!({})), "  {\n≠   a: null\n  }");
        assert_eq!(render_diff(json!([1]), json!({"a": 1})), "≠ [\n≠   1\n  ]");
    }

    #[test]
    fn each_merge_outcome_is_formatted() {
        let value = json!({"outcome": "value", "value": {"a": 1}, "value_base64": false,
            "content_type": "application/json"});
        let failed = json!({"outcome": "failed", "reason": "ran out of fuel (limit 5)"});
        assert_eq!(format_result(&failed, &value), "failed: ran out of fuel (limit 5)");
        assert_eq!(format_result(&value, &failed), "  {\n    a: 1\n  }");
        let bytes = json!({"outcome": "value", "value": "aGk=", "value_base64": true});
        assert_eq!(format_result(&bytes, &failed), "hi");
        assert_eq!(format_result(&json!({"outcome": "deleted"}), &value), "deleted");
    }

    #[test]
    fn any_difference_fails_dry_run() {
        let report = json!({"sibling_sets": 3, "states": 0, "same": 3, "different": 0});
        assert!(check_report(&report, "carts").is_ok());
        for key in ["different", "failed", "unresolved", "unreadable"] {
            let mut report = report.clone();
            report[key] = json!(1);
            let error = check_report(&report, "carts").expect_err("the results differ");
            assert_eq!(error.exit_code(), 7);
        }
    }
}
