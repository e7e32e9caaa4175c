//! `kinfold reconciler logs`: prints a module's recent failures and messages from all nodes.
//!
//! Guarantees: each entry is one line. Text from a module cannot control the terminal.

use clap::Args;
use serde_json::Value;

use super::{reconciler_path, short_digest};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{array_field, cell, escape_controls, warn_about_missing_nodes};

pub const EXAMPLES: &str = "\
Prints the newest 100 failures, 100 rejections and 100 printed messages, oldest first. Each line
has the time, node, module version, kind, item and text. Nodes keep the entries in memory, so a
restart clears them. An access key sees only the entries of items that it may read.

Examples:
  kinfold reconciler logs my-merge
  kinfold reconciler logs my-merge --json";

#[derive(Args, Debug)]
pub struct LogsArgs {
    /// Name of the module
    name: String,
}

pub async fn run(global_args: &GlobalArgs, args: LogsArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let path = format!("{}/logs", reconciler_path(&args.name));
    let log: Value = expect_success(global_args.client()?.get(&path).await?)?.json()?;
    if output.json {
        return output.line(&escape_controls(&log.to_string()));
    }
    let entries = array_field(&log, "entries");
    for entry in entries {
        output.line(&format_entry(entry))?;
    }
    if entries.is_empty() {
        output.info(&format!("{} has no recent log entries", args.name))?;
    }
    warn_about_missing_nodes(&log, "its log entries are missing");
    Ok(())
}

fn format_entry(entry: &Value) -> String {
    let [at, node, kind, item, text] =
        ["at", "node", "kind", "item", "text"].map(|field| cell(&entry[field]));
    let item = item.trim_start_matches("/v1/tables/").replacen("/items/", "/", 1);
    escape_controls(&format!(
        "{at} {node} {} {kind} {item}: {text}",
        short_digest(&entry["digest"])
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_text_cannot_control_the_terminal() {
        let entry = serde_json::json!({
            "at": "now", "node": "a", "digest": "sha256:12", "kind": "output",
            "item": "/v1/tables/t/items/k", "text": "é\u{1b}[2J\r\n\u{9b}\u{202e}",
        });
        assert_eq!(format_entry(&entry), r"now a 12 output t/k: é\u001b[2J\u000d\n\u009b\u202e");
        let json = escape_controls(&entry.to_string());
        assert_eq!(serde_json::from_str::<Value>(&json).expect("still JSON"), entry);
    }
}
