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
const MAX_LEVELS: usize = 32;

/// Parses a plain JSON object into DynamoDB attributes.
pub fn read(json: &str) -> Result<Attributes, String> {
    members(json, 1)
}

fn members(json: &str, level: usize) -> Result<Attributes, String> {
    let all: BTreeMap<String, &RawValue> =
        serde_json::from_str(json).map_err(|error| error.to_string())?;
    all.into_iter().map(|(name, json)| Ok((name, value(json.get(), level)?))).collect()
}

fn value(json: &str, level: usize) -> Result<Value, String> {
    let said = |error: serde_json::Error| error.to_string();
    Ok(match json.as_bytes()[0] {
        _ if level > MAX_LEVELS => return Err(format!("it has more than {MAX_LEVELS} levels")),
        b'{' => Value::Map(members(json, level + 1)?),
        b'[' => {
            let all: Vec<&RawValue> = serde_json::from_str(json).map_err(said)?;
            let all = all.iter().map(|json| value(json.get(), level + 1));
            Value::List(all.collect::<Result<_, _>>()?)
        }
        b'"' => Value::String(serde_json::from_str(json).map_err(said)?),
        b't' | b'f' => Value::Boolean(json == "true"),
        b'n' => Value::Null,
        _ => Value::Number(json.parse().map_err(|_| format!("{json} is beyond 38 digits"))?),
    })
}

pub fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Formats DynamoDB attributes as a plain JSON object.
pub fn write(item: &Attributes) -> String {
    let all = item.iter().map(|(name, value)| format!("{}:{}", quoted(name), json(value)));
    format!("{{{}}}", all.collect::<Vec<_>>().join(","))
}

fn json(value: &Value) -> String {
    let all: Vec<String> = match value {
        Value::String(_) | Value::Binary(_) => return quoted(&text(value)),
        Value::Number(number) => return number.to_string(),
        Value::Boolean(so) => return so.to_string(),
        Value::Null => return "null".to_owned(),
        Value::Map(map) => return write(map),
        Value::Strings(set) => set.iter().map(|text| quoted(text)).collect(),
        Value::Numbers(set) => set.iter().map(ToString::to_string).collect(),
        Value::Binaries(set) => set.iter().map(|it| quoted(&STANDARD.encode(it))).collect(),
        Value::List(list) => list.iter().map(json).collect(),
    };
    format!("[{}]", all.join(","))
}

/// Formats a value as unquoted text, for a key or a CSV cell.
pub fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Binary(bytes) => STANDARD.encode(bytes),
        other => json(other),
    }
}
