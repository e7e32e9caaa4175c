//! Formats the items of API responses as table cells.

use std::collections::BTreeMap;

use serde_json::Value;
use serde_json::value::RawValue;

use super::output::{decode_base64, preview};

/// Parses an item's JSON but keeps its value as text, because parsing a number could lose precision
/// or overflow.
pub fn parse_item(json: &str) -> Value {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
    let parsed = fields.into_iter().map(|(name, field)| {
        let field = field.get();
        let parsed = match name.as_str() {
            "value" => Value::String(serde_json::from_str(field).unwrap_or_else(|_| field.into())),
            "old" => parse_item(field),
            "conflict" => {
                let siblings: Vec<&RawValue> = serde_json::from_str(field).unwrap_or_default();
                siblings.iter().map(|sibling| parse_item(sibling.get())).collect()
            }
            _ => serde_json::from_str(field).unwrap_or_default(),
        };
        (name, parsed)
    });
    parsed.collect()
}

/// Returns a preview of the field `name` or of its `_base64` variant, or a dash if both are
/// missing.
pub fn field_preview(item: &Value, name: &str) -> String {
    let base64 = item[format!("{name}_base64")].as_str().and_then(decode_base64);
    match (item.get(name), base64) {
        (Some(Value::String(text)), _) => preview(text.as_bytes()),
        (Some(other), _) => preview(other.to_string().as_bytes()),
        (None, Some(bytes)) => preview(&bytes),
        (None, None) => "-".to_owned(),
    }
}

/// Returns a preview of an item's value, or of all its siblings if it has a conflict.
pub fn value_preview(item: &Value) -> String {
    let Some(siblings) = item["conflict"].as_array() else {
        return field_preview(item, "value");
    };
    let previews = siblings.iter().map(|sibling| match sibling["deleted"] {
        Value::Bool(true) => "deleted".to_owned(),
        _ => field_preview(sibling, "value"),
    });
    let cells: Vec<String> = previews.collect();
    format!("{} siblings: {}", cells.len(), cells.join(" | "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_full_precision() {
        for (json, expected) in [
            (r#"{"value":{"n":1e400}}"#, r#"{"n":1e400}"#),
            (r#"{"value":12345678901234567890123.10}"#, "12345678901234567890123.10"),
            (r#"{"value":"text"}"#, "text"),
            (r#"{"value_base64":"AP8="}"#, "0x00ff"),
            (r#"{"conflict":[{"value":1e999},{"deleted":true}]}"#, "2 siblings: 1e999 | deleted"),
        ] {
            assert_eq!(value_preview(&parse_item(json)), expected, "{json}");
        }
    }
}
