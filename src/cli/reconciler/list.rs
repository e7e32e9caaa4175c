//! `kinfold reconciler list`: lists the modules and the tables that use them.

use serde_json::Value;

use super::{format_kind, format_law_check, short_digest};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{self, cell};

pub async fn run(global_args: &GlobalArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client()?;
    let response: Value = expect_success(client.get("/v1/reconcilers").await?)?.json()?;
    if output.json {
        return output.json(&response);
    }
    let rows = output::array_field(&response, "reconcilers")
        .iter()
        .map(|module| {
            let tables: Vec<String> =
                output::array_field(module, "tables").iter().map(cell).collect();
            vec![
                cell(&module["name"]),
                format_kind(module),
                short_digest(&module["digest"]),
                output::array_field(module, "versions").len().to_string(),
                format_law_check(&module["laws"]),
                format_health(module),
                tables.join(" "),
            ]
        })
        .collect();
    output
        .table(&["reconciler", "kind", "current", "versions", "laws", "health", "tables"], rows)?;
    let modules = output::array_field(&response, "reconcilers").iter();
    let migrations = modules.flat_map(|module| output::array_field(module, "migrations"));
    let rows: Vec<Vec<String>> = migrations.map(migration_row).collect();
    if rows.is_empty() {
        return Ok(());
    }
    output.line("")?;
    output.table(&["table", "migration", "partitions", "items", "failed"], rows)
}

/// Formats the progress of a strict table's migration to the current version of its module.
fn migration_row(migration: &Value) -> Vec<String> {
    let field = |name: &str| cell(&migration[name]);
    let partitions = format!("{}/{}", field("partitions_done"), field("partitions"));
    vec![field("table"), field("state"), partitions, field("items"), field("failed")]
}

/// Summarizes a module's violations, or else its health on the responding node.
fn format_health(module: &Value) -> String {
    let (health, violations) = (&module["health"], output::array_field(module, "violations"));
    if let Some(violation) = violations.iter().find(|violation| violation["active"] == true) {
        return format!("VIOLATION: not {}", cell(&violation["law"]));
    }
    if health["quarantined_since"].is_string() {
        return "QUARANTINED".to_owned();
    }
    let count = |name: &str| health[name].as_u64().unwrap_or_default();
    let regressed_count = count("regressed_items");
    if regressed_count > 0 {
        return format!("REJECTS {regressed_count} items");
    }
    // Subtract rejections from the failure count: a module is supposed to reject invalid values.
    match count("failures").saturating_sub(count("refusals")) {
        0 => "ok".to_owned(),
        failures => format!("{failures} failures"),
    }
}
