//! `kinfold reconciler show`: shows a module's versions, its history, and its health on the
//! responding node.

use clap::Args;
use serde_json::Value;

use super::{format_kind, format_law_check, reconciler_path, short_digest};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{self, cell};

#[derive(Args, Debug)]
pub struct ShowArgs {
    /// Name of the module
    name: String,
}

/// Number of recent history entries to print. `--json` includes all of them.
const MAX_HISTORY_ROWS: usize = 10;

pub async fn run(global_args: &GlobalArgs, args: ShowArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client()?;
    let response: Value =
        expect_success(client.get(&reconciler_path(&args.name)).await?)?.json()?;
    if output.json {
        return output.json(&response);
    }
    for line in summary_lines(&response) {
        output.line(&line)?;
    }
    output.line("")?;
    let versions =
        output::array_field(&response, "versions").iter().rev().map(version_row).collect();
    output.table(&["", "version", "uploaded", "node", "bytes", "laws", "pinned by"], versions)?;
    let history = output::array_field(&response, "history");
    if history.is_empty() {
        return Ok(());
    }
    output.line("")?;
    let changes = history
        .iter()
        .rev()
        .take(MAX_HISTORY_ROWS)
        .map(|change| {
            vec![
                format_time(&change["at"]),
                cell(&change["node"]),
                cell(&change["deed"]),
                short_digest(&change["digest"]),
            ]
        })
        .collect();
    output.table(&["time", "node", "action", "version"], changes)
}

/// Formats an RFC 3339 timestamp as `YYYY-MM-DD hh:mm:ss`.
pub(super) fn format_time(time: &Value) -> String {
    match time.as_str().and_then(|text| text.split_once('T')) {
        Some((day, time)) => {
            let seconds = time.split(['.', 'Z']).next().unwrap_or(time);
            format!("{day} {seconds}")
        }
        None => cell(time),
    }
}

/// Returns the summary printed above the version table: usage, current version and health.
fn summary_lines(response: &Value) -> Vec<String> {
    let tables: Vec<String> = output::array_field(response, "tables").iter().map(cell).collect();
    let usage = if tables.is_empty() {
        "no table uses it".to_owned()
    } else {
        format!("used by {}", tables.join(", "))
    };
    let health = &response["health"];
    let count = |name: &str| health[name].as_u64().unwrap_or_default();
    let mut lines = vec![
        format!("{} ({}), {usage}", cell(&response["name"]), format_kind(response)),
        format!(
            "current {}, {}",
            short_digest(&response["digest"]),
            format_law_check(&response["laws"])
        ),
        format!(
            "health  on this node: {} runs, {} failed, {} rejected values, {} skipped, {} items fail",
            cell(&health["folds"]),
            count("failures").saturating_sub(count("refusals")),
            count("refusals") + count("validator_rejections"),
            cell(&health["spared"]),
            cell(&health["failing_items"]),
        ),
    ];
    let failure = &health["last_failure"];
    if failure.is_object() {
        lines.push(format!(
            "failed  {} UTC: {} ({})",
            format_time(&failure["at"]),
            cell(&failure["error"]),
            cell(&failure["item"])
        ));
    }
    let remedy = if super::rollback::has_effect(response) {
        "`kinfold reconciler rollback` restores the previous version"
    } else {
        "push a version that works"
    };
    lines.extend(output::array_field(response, "violations").iter().map(|violation| {
        let (summary, name) =
            (super::failures::describe_violation(violation), cell(&response["name"]));
        format!("{summary}; see `kinfold reconciler failures {name}`")
    }));
    let regression = &health["last_regression"];
    if regression.is_object() {
        lines.push(format!(
            "REJECTS {} items that another version accepts, last {} ({}); `kinfold reconciler \
             failures {}` lists them, {remedy}",
            count("regressed_items"),
            cell(&regression["item"]),
            cell(&regression["error"]),
            cell(&response["name"]),
        ));
    }
    if health["quarantined_since"].is_string() {
        let consequence = if response["kind"] == "validator" {
            "writes are rejected"
        } else {
            "siblings are served unmerged"
        };
        lines.push(format!(
            "QUARANTINED on this node since {} UTC: {consequence}; {remedy}",
            format_time(&health["quarantined_since"])
        ));
    }
    lines
}

fn version_row(module: &Value) -> Vec<String> {
    let current_marker = if module["current"] == true { "*" } else { "" };
    let pinning_tables: Vec<String> =
        output::array_field(module, "pinned_by").iter().map(cell).collect();
    let upload_time = match (&module["uploaded_at"], &module["built_in"]) {
        (Value::Null, Value::Bool(true)) => "built in".to_owned(),
        (time, _) => format_time(time),
    };
    vec![
        current_marker.to_owned(),
        short_digest(&module["digest"]),
        upload_time,
        cell(&module["uploaded_on"]),
        cell(&module["size_bytes"]),
        format_law_check(&module["laws"]),
        pinning_tables.join(" "),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn summary_reports_usage_failures_and_quarantine() {
        let response = json!({
            "name": "mine", "kind": "reconciler", "digest": "sha256:7692c3ad3540bb",
            "laws": {"verdict": "unchecked"}, "tables": ["carts"], "previous": "sha256:00",
            "health": {
                "folds": 9, "failures": 8, "refusals": 2, "spared": 70, "failing_items": 8,
                "quarantined_since": "2026-11-22T03:04:05.000001Z",
                "last_failure": {
                    "error": "ran out of fuel", "at": "2026-11-22T03:04:05.000000Z",
                    "item": "/v1/tables/carts/items/alice",
                },
            },
        });
        assert_eq!(
            summary_lines(&response),
            [
                "mine (reconciler), used by carts",
                "current 7692c3ad3540, unchecked",
                "health  on this node: 9 runs, 6 failed, 2 rejected values, 70 skipped, 8 items fail",
                "failed  2026-11-22 03:04:05 UTC: ran out of fuel (/v1/tables/carts/items/alice)",
                "QUARANTINED on this node since 2026-11-22 03:04:05 UTC: siblings are served \
                 unmerged; `kinfold reconciler rollback` restores the previous version",
            ]
        );
    }
}
