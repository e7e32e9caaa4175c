//! Formats the items of API responses as table cells.

use std::collections::BTreeMap;

use serde_json::Value;
use serde_json::value::RawValue;

use super::output::{decode, preview};

/// Parses an item's JSON but keeps its value as text, because parsing a number could lose precision
/// or overflow.
pub fn item(json: &str) -> Value {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
    let shown = fields.into_iter().map(|(name, field)| {
        let field = field.get();
        let shown = match name.as_str() {
            "value" => Value::String(serde_json::from_str(field).unwrap_or_else(|_| field.into())),
            "conflict" => {
                let siblings: Vec<&RawValue> = serde_json::from_str(field).unwrap_or_default();
                siblings.iter().map(|one| item(one.get())).collect()
            }
            _ => serde_json::from_str(field).unwrap_or_default(),
        };
        (name, shown)
    });
    shown.collect()
}

/// Returns a preview of the field `name` or of its `_base64` variant, or a dash if both are
/// missing.
pub fn shown(item: &Value, name: &str) -> String {
    let base64 = item[format!("{name}_base64")].as_str().and_then(decode);
    match (item.get(name), base64) {
        (Some(Value::String(text)), _) => preview(text.as_bytes()),
        (Some(other), _) => preview(other.to_string().as_bytes()),
        (None, Some(bytes)) => preview(&bytes),
        (None, None) => "-".to_owned(),
    }
}

/// Returns a preview of an item's value, or of all its siblings if it has a conflict.
pub fn value(item: &Value) -> String {
    let Some(siblings) = item["conflict"].as_array() else {
        return shown(item, "value");
    };
    let of_each = siblings.iter().map(|sibling| match sibling["deleted"] {
        Value::Bool(true) => "deleted".to_owned(),
        _ => shown(sibling, "value"),
    });
    let all: Vec<String> = of_each.collect();
    format!("{} siblings: {}", all.len(), all.join(" | "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_keep_their_digits() {
        for (json, expected) in [
            (r#"{"value":{"n":1e400}}"#, r#"{"n":1e400}"#),
            (r#"{"value":12345678901234567890123.10}"#, "12345678901234567890123.10"),
            (r#"{"value":"text"}"#, "text"),
            (r#"{"value_base64":"AP8="}"#, "0x00ff"),
            (r#"{"conflict":[{"value":1e999},{"deleted":true}]}"#, "2 siblings: 1e999 | deleted"),
        ] {
            assert_eq!(value(&item(json)), expected, "{json}");
        }
    }
}
