//! `kinfold reconciler failures`: lists the stored items that a module cannot merge or read, and the
//! laws that it violates on real conflicts.
//!
//! Guarantees: the command scans stored items, so through any node it also finds items that have
//! not been read since the module changed. Nothing is modified. The exit code is 0 only if every
//! item was tested, and none fails.

use clap::Args;
use kinfold_client::path::segment;
use kinfold_client::{Client, Request};
use serde_json::{Value, json};

use super::show::format_time;
use super::{dry_run, reconciler_path, rollback, short_digest};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{self, cell};

pub const EXAMPLES: &str = "\
Runs the module on the items of the tables that use it, up to 100,000 in each. That includes
values without a conflict, which stay readable but would fail to merge at their next conflict.
To fix a failing item, push a module version that accepts it, or run `kinfold reconciler
rollback`. The item's siblings are all retained.

Also shows a conflict, stored or already merged, whose result depends on the order, grouping or
repetition of its siblings.

Examples:
  kinfold reconciler failures my-merge
  kinfold reconciler failures my-merge --table carts --json

Exit codes: 0 no failures, 6 none among the items that could be tested, 7 failures found.";

/// Number of items tested per table. This is the maximum that a node allows in one dry run.
const MAX_TESTED_ITEMS: u64 = 100_000;
/// Maximum number of failing items listed per table.
const MAX_LISTED_FAILURES: u64 = 1_000;

#[derive(Args, Debug)]
pub struct FailuresArgs {
    /// Name of the module
    name: String,
    /// Check only this table [default: all tables that use the module]
    #[arg(long)]
    table: Option<String>,
}

pub async fn run(global_args: &GlobalArgs, args: FailuresArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client()?;
    let module: Value = expect_success(client.get(&reconciler_path(&args.name)).await?)?.json()?;
    let is_one_table = args.table.is_some();
    let tables: Vec<String> = match args.table {
        Some(table) => vec![table],
        None => output::array_field(&module, "tables").iter().map(cell).collect(),
    };
    let (mut failures, mut failed_count, mut tested_count) = (Vec::new(), 0, 0);
    let mut gaps = Vec::new();
    let mut violations = output::array_field(&module, "violations").to_vec();
    violations.retain(|violation| !is_one_table || tables.contains(&cell(&violation["table"])));
    for node in output::array_field(&module, "unreachable_nodes") {
        gaps.push(format!("node {} is unreachable and its violations are unknown", cell(node)));
    }
    for table in &tables {
        let Some(report) = dry_run_table(&client, &module, table).await? else {
            let logs = format!("`kinfold reconciler logs {}`", args.name);
            gaps.push(format!("{table} uses it only as a validator, whose failures {logs} shows"));
            continue;
        };
        let count = |key: &str| report[key].as_u64().unwrap_or_default();
        failed_count += ["failed", "unresolved", "unreadable"].map(count).iter().sum::<u64>();
        tested_count += count("sibling_sets") + count("states");
        if report["partitions"]["unread"].as_u64() > Some(0) {
            gaps.push(format!("the nodes that have parts of {table} are down"));
        } else if report["complete"] != true {
            gaps.push(format!("{table} is too large to test completely"));
        }
        let is_known =
            violations.iter().any(|known| known["table"] == *table && known["active"] == true);
        violations.extend(stored_violation(&module, table, &report).filter(|_| !is_known));
        for kind in ["unreadable_examples", "failed_examples", "unresolved_examples"] {
            failures.extend(
                output::array_field(&report, kind).iter().map(|entry| failure_entry(table, entry)),
            );
        }
    }
    if output.json {
        output.json(&json!({
            "reconciler": args.name,
            "digest": module["digest"],
            "tried": tested_count,
            "failed": failed_count,
            "complete": gaps.is_empty(),
            "failures": failures,
            "violations": violations,
        }))?;
    } else if !failures.is_empty() {
        let keys = ["table", "item", "why"];
        let row = |entry: &Value| keys.iter().map(|key| cell(&entry[key])).collect();
        output.table(&["table", "item", "reason"], failures.iter().map(row).collect())?;
        let unlisted_count = failed_count.saturating_sub(failures.len() as u64);
        if unlisted_count > 0 {
            output.line(&format!("and {unlisted_count} more"))?;
        }
    }
    for violation in violations.iter().filter(|_| !output.json) {
        output.line(&format!("{}\n", describe_violation(violation)))?;
        let hidden = "the counterexample is shown only to an access key with read permission";
        dry_run::print_counterexample(&output, violation["text"].as_str().unwrap_or(hidden))?;
    }
    let active_violation = violations.iter().find(|violation| violation["active"] == true);
    if !gaps.is_empty() {
        let gaps = gaps.join(", and ");
        if failed_count == 0 && active_violation.is_none() {
            return Err(CliError::PartlyTested { name: args.name, tried: tested_count, gaps });
        }
        output::warn(&format!("there may be more failures: {gaps}"));
    }
    if let Some(violation) = active_violation {
        let (law, table) = (cell(&violation["law"]), cell(&violation["table"]));
        let advice = violation_remedy(&module, violation);
        return Err(CliError::UnlawfulOnTable { module: args.name, law, table, advice });
    }
    if failed_count == 0 {
        return output.info(&format!(
            "{} accepts all {tested_count} items that it must merge or read",
            args.name
        ));
    }
    Err(CliError::DryRunFailed { name: args.name, failed: failed_count, tried: tested_count })
}

/// Returns the violation that a dry run has found in a stored conflict, in the form of the audit's.
fn stored_violation(module: &Value, table: &str, report: &Value) -> Option<Value> {
    let (digest, laws) = (&report["candidate"]["digest"], &report["candidate"]["laws"]);
    // A version that was uploaded as unlawful repeats the counterexample of its upload.
    let versions = output::array_field(module, "versions");
    let is_from_upload = versions.iter().any(|version| version["laws"] == *laws);
    let law = laws["law"].as_str().filter(|_| !is_from_upload)?;
    Some(json!({
        "digest": digest, "table": table, "law": law, "active": true, "text": laws["counterexample"],
    }))
}

/// Summarizes a violation on real data in one line.
pub(super) fn describe_violation(violation: &Value) -> String {
    let field = |name: &str| cell(&violation[name]);
    let subject = format!("version {} is not {}", short_digest(&violation["digest"]), field("law"));
    let place = format!("in the table {}", field("table"));
    let evidence = match violation["count"].as_u64() {
        Some(count) => {
            format!("in {count} audited merges, first at {} UTC", format_time(&violation["at"]))
        }
        None => "on a stored conflict".to_owned(),
    };
    if violation["active"] == true {
        format!("VIOLATION {place}: {subject} {evidence}")
    } else {
        format!("earlier violation {place}, which no longer merges this way: {subject} {evidence}")
    }
}

/// Says how to stop a violation from doing more damage.
fn violation_remedy(module: &Value, violation: &Value) -> String {
    let (name, table) = (cell(&module["name"]), cell(&violation["table"]));
    let mut ways = vec!["push a fixed version".to_owned()];
    if rollback::has_effect(module) {
        ways.push(format!("run `kinfold reconciler rollback {name}`"));
    }
    if module["kind"] == "reconciler" {
        ways.push(format!(
            "keep the siblings with `kinfold table set {table} --reconciler none --reconciler-options none --yes`"
        ));
    }
    let replay = if violation["count"].is_u64() {
        format!(" Test a fix with `kinfold reconciler replay FILE --violation {name}`.")
    } else {
        String::new()
    };
    format!(
        "to stop the damage, {}.{replay} Values that were merged on write stay wrong",
        ways.join(", or ")
    )
}

/// Dry-runs the module version that `table` uses against the table's items. Returns `None` if the
/// table uses the module only as its validator.
async fn dry_run_table(
    client: &Client,
    module: &Value,
    table: &str,
) -> Result<Option<Value>, CliError> {
    let table_path = format!("/v1/tables/{}", segment(table.as_bytes()));
    let definition: Value = expect_success(client.get(&table_path).await?)?.json()?;
    if definition["validator"] == module["name"] && definition["reconciler"] != module["name"] {
        return Ok(None);
    }
    let digest = match &definition["reconciler_digest"] {
        Value::Null => &module["digest"],
        pinned_digest => pinned_digest,
    };
    let body = json!({
        "reconciler": module["name"],
        "digest": digest,
        "limit": MAX_TESTED_ITEMS,
        "examples": MAX_LISTED_FAILURES,
    });
    let request = Request::post(format!("{table_path}/dry-run"), body.to_string());
    let request = request.content_type("application/json")?;
    tracing::debug!(table, digest = short_digest(digest), "looking for items that fail");
    dry_run::run_with_progress(client, request).await.map(Some)
}

/// Builds the output entry for a failing item, including the reason.
fn failure_entry(table: &str, example: &Value) -> Value {
    let item = dry_run::item_name(example);
    let reason = match &example["candidate"]["reason"] {
        Value::String(reason) => reason.clone(),
        _ => "the module left the conflict unresolved".to_owned(),
    };
    json!({"table": table, "item": item, "path": example["path"], "why": reason})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_entry_includes_item_and_reason() {
        let example = json!({
            "key": "ann", "sort_key": "1", "path": "/v1/tables/bags/items/ann/1",
            "candidate": {"outcome": "failed", "reason": "refused: no pair"},
        });
        let entry = failure_entry("bags", &example);
        assert_eq!((&entry["item"], &entry["why"]), (&json!("ann/1"), &json!("refused: no pair")));
        let unresolved_entry =
            failure_entry("bags", &json!({"candidate": {"outcome": "unresolved"}}));
        assert_eq!(unresolved_entry["why"], "the module left the conflict unresolved");
    }
}
