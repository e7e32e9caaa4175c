//! Prints the output of `kinfold get --explain`: a summary, each replica's state, and the merge
//! result.

use serde_json::Value;

use super::error::CliError;
use super::output::{Output, array_field, cell, decode_base64, preview};

/// Number of characters shown of the node id and epoch in a dot (a write's unique id). Enough to
/// distinguish the siblings of one item.
const DOT_PREFIX_CHARS: usize = 4;

/// Abbreviates a dot (`node.epoch:counter`) for display. JSON output keeps the full dot.
fn short_dot(dot: &Value) -> String {
    let text = cell(dot);
    let Some((actor, counter)) = text.rsplit_once(':') else {
        return text;
    };
    let abbreviate = |part: &str| part.chars().take(DOT_PREFIX_CHARS).collect::<String>();
    match actor.split_once('.') {
        Some((node, epoch)) => format!("{}.{}:{counter}", abbreviate(node), abbreviate(epoch)),
        None => text,
    }
}

fn join_array_field(value: &Value, key: &str) -> String {
    let names: Vec<String> = array_field(value, key).iter().map(cell).collect();
    if names.is_empty() { "-".to_owned() } else { names.join(" ") }
}

fn sibling_row(sibling: &Value) -> Vec<String> {
    vec![
        short_dot(&sibling["dot"]),
        cell(&sibling["node"]),
        cell(&sibling["written_at"]),
        if sibling["deleted"] == true {
            "deleted".to_owned()
        } else {
            cell(&sibling["size_bytes"])
        },
        cell(&sibling["content_type"]),
        join_array_field(sibling, "held_by"),
    ]
}

fn replica_row(replica: &Value) -> Vec<String> {
    let contents = match replica["saw"].as_str() {
        Some("state") => {
            let dots: Vec<String> =
                array_field(replica, "siblings").iter().map(short_dot).collect();
            dots.join(" ")
        }
        Some("nothing") => "item not found".to_owned(),
        Some("failed") => "request failed".to_owned(),
        _ => "no response yet (not needed)".to_owned(),
    };
    vec![
        cell(&replica["node"]),
        if replica["primary"] == true { "primary".to_owned() } else { "fallback".to_owned() },
        contents,
        replica["state"].as_str().map_or("-", |hash| &hash[..8.min(hash.len())]).to_owned(),
    ]
}

/// Prints a read explanation in human-readable form.
pub fn print_explanation(output: &Output, explanation: &Value) -> Result<(), CliError> {
    output.line(&cell(&explanation["story"]))?;
    let read_status = match explanation["code"].as_str() {
        Some(code) => format!("{} {code}", cell(&explanation["status"])),
        None => cell(&explanation["status"]),
    };
    output.line(&format!("A plain read returns {read_status}."))?;
    let siblings: Vec<Vec<String>> =
        array_field(explanation, "siblings").iter().map(sibling_row).collect();
    if !siblings.is_empty() {
        output.line("")?;
        let header = ["sibling", "coordinator", "written at", "bytes", "type", "stored on"];
        output.table(&header, siblings)?;
    }
    let replicas: Vec<Vec<String>> =
        array_field(explanation, "replicas").iter().map(replica_row).collect();
    if !replicas.is_empty() {
        output.line("")?;
        output.table(&["replica", "role", "siblings", "state hash"], replicas)?;
    }
    output.line("")?;
    if let Some(name) = explanation["reconciler"]["name"].as_str() {
        let digest = cell(&explanation["reconciler"]["digest"]);
        output.line(&format!("module  {name}@{digest}"))?;
    }
    if !explanation["fuel"].is_null() {
        output.line(&format!(
            "cost    {} fuel, {} µs",
            cell(&explanation["fuel"]),
            cell(&explanation["time_us"])
        ))?;
    }
    if let Some(reason) = explanation["reason"].as_str() {
        output.line(&format!("reason  {reason}"))?;
    }
    let value = &explanation["value"];
    if value.is_null() && explanation["content_type"].is_null() {
        return Ok(());
    }
    let value_text = match value.as_str() {
        Some(text) if explanation["value_base64"] == true => {
            preview(&decode_base64(text).unwrap_or_default())
        }
        _ => value.to_string(),
    };
    output.line(&format!("value   {value_text}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn dots_are_abbreviated() {
        let dot = json!("0123456789abcdef.fedcba9876543210:17");
        assert_eq!(short_dot(&dot), "0123.fedc:17");
        assert_eq!(short_dot(&json!("odd")), "odd");
    }
}
