//! The plain values in a document, as the JSON view shows them.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use serde::{Serialize, Serializer};

/// A value in the encoding of lib0, or in JSON. `undefined`, `NaN` and the infinities serialize as null.
#[derive(Serialize)]
#[serde(untagged)]
pub enum Value {
    Null,
    Undefined,
    Bool(bool),
    Integer(i64),
    #[serde(serialize_with = "serialize_float")]
    Float(f64),
    String(String),
    Bytes(Vec<u8>),
    Array(Vec<Value>),
    Object(BTreeMap<String, Value>),
}

impl Value {
    /// Parses JSON. Returns its source if it has a lone surrogate, a huge number or too many levels.
    pub fn from_json(source: &str) -> Self {
        let value = serde_json::from_str(source).ok().and_then(convert);
        value.unwrap_or_else(|| Value::String(source.to_owned()))
    }
}

fn convert(json: serde_json::Value) -> Option<Value> {
    use serde_json::Value as Json;
    Some(match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Bool(value),
        Json::Number(number) if number.is_f64() => Value::Float(number.as_f64()?),
        Json::Number(number) => Value::Integer(number.as_i64()?),
        Json::String(text) => Value::String(text),
        Json::Array(array) => Value::Array(array.into_iter().map(convert).collect::<Option<_>>()?),
        Json::Object(object) => {
            let entries = object.into_iter().map(|(key, value)| Some((key, convert(value)?)));
            Value::Object(entries.collect::<Option<_>>()?)
        }
    })
}

/// Writes a whole number without a fraction, as JavaScript does.
fn serialize_float<S: Serializer>(number: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    match *number as i64 {
        integer if integer as f64 == *number => serializer.serialize_i64(integer),
        _ => serializer.serialize_f64(*number),
    }
}

/// The text of an XML attribute or embed.
impl Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Null => f.write_str("null"),
            Value::Undefined => f.write_str("undefined"),
            Value::Bool(value) => value.fmt(f),
            Value::Integer(number) => number.fmt(f),
            Value::Float(number) => number.fmt(f),
            Value::String(text) => f.write_str(text),
            Value::Bytes(bytes) => {
                f.write_str("0x")?;
                bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
            Value::Array(elements) => {
                write!(f, "[{}]", Vec::from_iter(elements.iter().map(Value::to_string)).join(", "))
            }
            Value::Object(entries) => {
                let entries = entries.iter().map(|(key, value)| format!("{key}: {value}"));
                write!(f, "{{{}}}", Vec::from_iter(entries).join(", "))
            }
        }
    }
}
