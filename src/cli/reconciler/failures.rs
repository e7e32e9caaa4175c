//! `kinfold reconciler failures`: lists the stored items that a module cannot merge or read.
//!
//! Guarantees: the command scans stored items, so through any node it also finds items that have
//! not been read since the module changed. Nothing is modified. The exit code is 0 only if no item
//! fails.

use clap::Args;
use kinfold_client::path::segment;
use kinfold_client::{Client, Request};
use serde_json::{Value, json};

use super::{dry_run, reconciler_path, short_digest};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{self, cell};

pub const EXAMPLES: &str = "\
Runs the module on every conflicting item and every data type state in the tables that use it.
To fix a failing item, push a module version that accepts it, or run `kinfold reconciler
rollback`. The item's siblings are all retained.

Examples:
  kinfold reconciler failures my-merge
  kinfold reconciler failures my-merge --table carts --json

Exit codes: 0 no failures, 7 failures found.";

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
    let tables: Vec<String> = match args.table {
        Some(table) => vec![table],
        None => output::array_field(&module, "tables").iter().map(cell).collect(),
    };
    let (mut failures, mut failed_count, mut tested_count, mut is_complete) =
        (Vec::new(), 0, 0, true);
    for table in &tables {
        let Some(report) = dry_run_table(&client, &module, table).await? else {
            output.info(&format!(
                "{table} uses {0} only as a validator; `kinfold reconciler logs {0}` shows its failures", args.name))?;
            continue;
        };
        let count = |key: &str| report[key].as_u64().unwrap_or_default();
        failed_count += ["failed", "unresolved", "unreadable"].map(count).iter().sum::<u64>();
        tested_count += count("sibling_sets") + count("states");
        is_complete &= report["complete"] == true;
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
            "complete": is_complete,
            "failures": failures,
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
    if !is_complete {
        output.info("not all items were tested: a table is too large, or nodes are down")?;
    }
    if failed_count == 0 {
        return output.info(&format!(
            "{} accepts all {tested_count} items that it must merge or read",
            args.name
        ));
    }
    Err(CliError::DryRunFailed { name: args.name, failed: failed_count, tried: tested_count })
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
