//! `kinfold table hot`: prints a table's busiest partition keys.
//!
//! Guarantees: each key is one line, and cannot control the terminal.

use data_encoding::HEXLOWER;
use kinfold_client::Client;
use serde_json::Value;

use super::table_path;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{self, Output, array_field, cell, escape_controls};

pub const EXAMPLES: &str = "\
Lists up to 20 partition keys that each got at least 1% of the table's requests in the last 15 to
30 seconds, on all nodes together. The rates are lower bounds. Binary keys are shown in hex. An
access key sees only the keys that it may read.

Examples:
  kinfold table hot carts
  kinfold table hot carts --json";

pub async fn run(output: &Output, client: &Client, name: &str) -> Result<(), CliError> {
    let path = format!("{}/hot-keys", table_path(name));
    let response: Value = expect_success(client.get(&path).await?)?.json()?;
    if output.json {
        return output.line(&escape_controls(&response.to_string()));
    }
    let keys = array_field(&response, "keys");
    if let Some(first) = keys.first() {
        let nodes_title = if first.get("leader").is_some() { "leader" } else { "primaries" };
        let header = ["partition key", "reads/s", "writes/s", "partition", nodes_title];
        output.table(&header, keys.iter().map(format_row).collect())?;
    } else {
        output.info(&format!(
            "{name} has no hot keys that you may read; an idle or evenly loaded table has none"
        ))?;
    }
    output::warn_about_missing_nodes(&response, "its requests are not counted");
    Ok(())
}

fn format_row(key: &Value) -> Vec<String> {
    let rate = |field: &str| format!("{:.1}", key[field].as_f64().unwrap_or_default());
    let primaries: Vec<String> = array_field(key, "primaries").iter().map(cell).collect();
    vec![
        escape_controls(&format_key(key)),
        rate("reads_per_second"),
        rate("writes_per_second"),
        cell(&key["partition"]),
        key.get("leader").map_or_else(|| primaries.join(", "), cell),
    ]
}

/// Formats a key in full, because long keys often differ only at the end.
fn format_key(key: &Value) -> String {
    if let Some(text) = key.get("dynamodb_key").or_else(|| key.get("partition_key")) {
        return cell(text);
    }
    let bytes = key["partition_key_base64"].as_str().and_then(output::decode_base64);
    format!("0x{}", HEXLOWER.encode(&bytes.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn keys_cannot_control_the_terminal() {
        for (key, expected) in [
            (json!({"partition_key": "é\u{1b}[2J\n\u{202e}"}), r"é\u001b[2J\n\u202e"),
            (json!({"partition_key_base64": "/xs="}), "0xff1b"),
            (
                json!({"partition_key": "\u{9b}", "dynamodb_key": {"pk": {"S": "\u{9b}"}}}),
                r#"{"pk":{"S":"\u009b"}}"#,
            ),
        ] {
            assert_eq!(format_row(&key)[0], expected);
        }
    }
}
