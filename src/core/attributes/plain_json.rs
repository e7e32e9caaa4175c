//! Formats DynamoDB attributes as plain JSON, for write validation and exports.
//!
//! Numbers keep all their digits. Sets become sorted arrays, and binaries become base64 strings.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::Value;

/// Formats text as a JSON string.
pub fn quote_json_string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Formats DynamoDB attributes as a plain JSON object.
pub fn format_item<'i>(item: impl IntoIterator<Item = (&'i String, &'i Value)>) -> String {
    let elements = item
        .into_iter()
        .map(|(name, value)| format!("{}:{}", quote_json_string(name), format_value(value)));
    format!("{{{}}}", elements.collect::<Vec<_>>().join(","))
}

fn format_value(value: &Value) -> String {
    let elements: Vec<String> = match value {
        Value::String(_) | Value::Binary(_) => return quote_json_string(&to_text(value)),
        Value::Number(number) => return number.to_string(),
        Value::Boolean(flag) => return flag.to_string(),
        Value::Null => return "null".to_owned(),
        Value::Map(map) => return format_item(map.iter()),
        Value::StringSet(set) => set.iter().map(|text| quote_json_string(text)).collect(),
        Value::NumberSet(set) => set.iter().map(ToString::to_string).collect(),
        Value::BinarySet(set) => {
            set.iter().map(|bytes| quote_json_string(&STANDARD.encode(bytes))).collect()
        }
        Value::List(list) => list.iter().map(format_value).collect(),
    };
    format!("[{}]", elements.join(","))
}

/// Formats a value as unquoted text, for a key or a CSV cell.
pub fn to_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Binary(bytes) => STANDARD.encode(bytes),
        other => format_value(other),
    }
}
