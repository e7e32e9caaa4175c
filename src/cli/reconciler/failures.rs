//! `kinfold reconciler failures`: lists the stored items that a module cannot merge or read.
//!
//! Guarantees: the command scans stored items, so through any node it also finds items that have
//! not been read since the module changed. Nothing is modified. The exit code is 0 only if no item
//! fails.

use clap::Args;
use kinfold_client::path::segment;
use kinfold_client::{Client, Request};
use serde_json::{Value, json};

use super::super::Common;
use super::super::error::{CliError, expect_success};
use super::super::output::{self, cell};
use super::{dry_run, path, short_digest};

pub const EXAMPLES: &str = "\
Goes through the tables that fold with the module, and tries each item in conflict, and each
state of a data type. An item that fails is mended by a version that takes it: push one, or go
back with `kinfold reconciler rollback`. Its versions are all still there.

Examples:
  kinfold reconciler failures my-merge
  kinfold reconciler failures my-merge --table carts --json

Exit codes: 0 there are none, 7 there are some.";

/// Number of items tested per table. This is the maximum that a node allows in one dry run.
const MAX_TRIED: u64 = 100_000;
/// Maximum number of failing items listed per table.
const MAX_LISTED: u64 = 1_000;

#[derive(Args, Debug)]
pub struct FailuresArgs {
    /// Name of the module
    name: String,
    /// Check only this table [default: all tables that use the module]
    #[arg(long)]
    table: Option<String>,
}

pub async fn run(common: &Common, args: FailuresArgs) -> Result<(), CliError> {
    let output = common.output();
    let client = common.client()?;
    let known: Value = expect_success(client.get(&path(&args.name)).await?)?.json()?;
    let tables: Vec<String> = match args.table {
        Some(table) => vec![table],
        None => output::list(&known, "tables").iter().map(cell).collect(),
    };
    let (mut failures, mut failed, mut tried, mut is_complete) = (Vec::new(), 0, 0, true);
    for table in &tables {
        let report = look(&client, &known, table).await?;
        let figure = |key: &str| report[key].as_u64().unwrap_or_default();
        failed += ["failed", "unresolved", "unreadable"].map(figure).iter().sum::<u64>();
        tried += figure("sibling_sets") + figure("states");
        is_complete &= report["complete"] == true;
        for kind in ["unreadable_examples", "failed_examples", "unresolved_examples"] {
            failures.extend(output::list(&report, kind).iter().map(|one| failure(table, one)));
        }
    }
    if output.json {
        output.json(&json!({
            "reconciler": args.name,
            "digest": known["digest"],
            "tried": tried,
            "failed": failed,
            "complete": is_complete,
            "failures": failures,
        }))?;
    } else if !failures.is_empty() {
        let columns = ["table", "item", "why"];
        let row = |one: &Value| columns.iter().map(|column| cell(&one[column])).collect();
        output.table(&columns, failures.iter().map(row).collect())?;
        let unlisted = failed.saturating_sub(failures.len() as u64);
        if unlisted > 0 {
            output.line(&format!("and {unlisted} more"))?;
        }
    }
    if !is_complete {
        output.note("not all items could be tried: a table has very many, or nodes are away")?;
    }
    if failed == 0 {
        return output.note(&format!(
            "{} takes all {tried} items that it would have to fold or read",
            args.name
        ));
    }
    Err(CliError::Fails { name: args.name, failed, tried })
}

/// Dry-runs the module version that `table` uses against the table's items.
async fn look(client: &Client, known: &Value, table: &str) -> Result<Value, CliError> {
    let of_table = format!("/v1/tables/{}", segment(table.as_bytes()));
    let definition: Value = expect_success(client.get(&of_table).await?)?.json()?;
    let digest = match &definition["reconciler_digest"] {
        Value::Null => &known["digest"],
        pinned => pinned,
    };
    let body = json!({
        "reconciler": known["name"],
        "digest": digest,
        "limit": MAX_TRIED,
        "examples": MAX_LISTED,
    });
    let request = Request::post(format!("{of_table}/dry-run"), body.to_string());
    let request = request.content_type("application/json")?;
    tracing::debug!(table, digest = short_digest(digest), "looking for items that fail");
    dry_run::follow(client, request).await
}

/// Builds the output entry for a failing item, including the reason.
fn failure(table: &str, example: &Value) -> Value {
    let item = dry_run::name_of(example);
    let why = match &example["candidate"]["reason"] {
        Value::String(reason) => reason.clone(),
        _ => "it declines to decide".to_owned(),
    };
    json!({"table": table, "item": item, "path": example["path"], "why": why})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_is_told_with_its_reason() {
        let example = json!({
            "key": "ann", "sort_key": "1", "path": "/v1/tables/bags/items/ann/1",
            "candidate": {"outcome": "failed", "reason": "refused: no pair"},
        });
        let told = failure("bags", &example);
        assert_eq!((&told["item"], &told["why"]), (&json!("ann/1"), &json!("refused: no pair")));
        let declined = failure("bags", &json!({"candidate": {"outcome": "unresolved"}}));
        assert_eq!(declined["why"], "it declines to decide");
    }
}
