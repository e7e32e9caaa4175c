//! `kinfold reconciler list`: lists the modules and the tables that use them.

use serde_json::Value;

use super::super::Common;
use super::super::error::{CliError, expect_success};
use super::super::output::{self, cell};
use super::{kind, laws, short_digest};

pub async fn run(common: &Common) -> Result<(), CliError> {
    let output = common.output();
    let client = common.client()?;
    let answer: Value = expect_success(client.get("/v1/reconcilers").await?)?.json()?;
    if output.json {
        return output.json(&answer);
    }
    let rows = output::list(&answer, "reconcilers")
        .iter()
        .map(|module| {
            let tables: Vec<String> = output::list(module, "tables").iter().map(cell).collect();
            vec![
                cell(&module["name"]),
                kind(module),
                short_digest(&module["digest"]),
                output::list(module, "versions").len().to_string(),
                laws(&module["laws"]),
                health(&module["health"]),
                tables.join(" "),
            ]
        })
        .collect();
    output.table(&["reconciler", "kind", "current", "versions", "laws", "here", "tables"], rows)
}

/// Summarizes a module's health on the responding node.
fn health(health: &Value) -> String {
    if health["quarantined_since"].is_string() {
        return "QUARANTINED".to_owned();
    }
    let count = |name: &str| health[name].as_u64().unwrap_or_default();
    let regressed = count("regressed_items");
    if regressed > 0 {
        return format!("REFUSES {regressed} items");
    }
    // Rejections are not failures: a module is supposed to reject invalid values.
    match count("failures").saturating_sub(count("refusals")) {
        0 => "ok".to_owned(),
        failures => format!("{failures} failures"),
    }
}
