//! Converts between DynamoDB attributes and plain JSON.
//!
//! Guarantees: numbers keep their full precision. Plain JSON has no sets or binaries, so sets
//! become arrays and binaries become base64 strings.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kinfold_attributes::{Attributes, Value};
use serde_json::value::RawValue;

/// Maximum nesting depth of a value. Matches the DynamoDB limit.
const MAX_NESTING_DEPTH: usize = 32;

/// Parses a plain JSON object into DynamoDB attributes.
pub fn parse_item(json: &str) -> Result<Attributes, String> {
    parse_object(json, 1)
}

fn parse_object(json: &str, depth: usize) -> Result<Attributes, String> {
    let elements: BTreeMap<String, &RawValue> =
        serde_json::from_str(json).map_err(|error| error.to_string())?;
    elements.into_iter().map(|(name, json)| Ok((name, parse_value(json.get(), depth)?))).collect()
}

fn parse_value(json: &str, depth: usize) -> Result<Value, String> {
    let to_message = |error: serde_json::Error| error.to_string();
    Ok(match json.as_bytes()[0] {
        _ if depth > MAX_NESTING_DEPTH => {
            return Err(format!("the value is nested more than {MAX_NESTING_DEPTH} levels deep"));
        }
        b'{' => Value::Map(parse_object(json, depth + 1)?.into_iter().collect()),
        b'[' => {
            let elements: Vec<&RawValue> = serde_json::from_str(json).map_err(to_message)?;
            let elements = elements.iter().map(|json| parse_value(json.get(), depth + 1));
            Value::List(elements.collect::<Result<_, _>>()?)
        }
        b'"' => Value::String(serde_json::from_str(json).map_err(to_message)?),
        b't' | b'f' => Value::Boolean(json == "true"),
        b'n' => Value::Null,
        _ => Value::Number(json.parse().map_err(|_| format!("{json} exceeds 38 digits"))?),
    })
}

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
