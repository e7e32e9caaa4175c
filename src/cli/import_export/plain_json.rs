//! Converts between DynamoDB attributes and plain JSON.
//!
//! Guarantees: numbers keep their full precision. Plain JSON has no sets or binaries, so sets
//! become arrays and binaries become base64 strings.

use std::collections::BTreeMap;

pub use kinfold_attributes::plain_json::{format_item, quote_json_string, to_text};
use kinfold_attributes::{Attributes, MAX_ITEM_BYTES, Value};
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::diagnostics::Diagnostics;

/// Maximum nesting depth of a value. Matches the DynamoDB limit.
const MAX_NESTING_DEPTH: usize = 32;
/// Maximum number of elements in an item. Each adds at least a byte to its size.
const MAX_ELEMENTS: usize = MAX_ITEM_BYTES;

/// Parses a plain JSON object into DynamoDB attributes.
pub fn parse_item(json: &str) -> Result<Attributes, String> {
    parse_object(json, 1)
}

fn parse_object(json: &str, depth: usize) -> Result<Attributes, String> {
    let elements = parse_members(json).map_err(|error| error.to_string())?;
    elements.into_iter().map(|(name, json)| Ok((name, parse_value(json.get(), depth)?))).collect()
}

/// Parses valid JSON at a nesting depth, which is 1 for an attribute of an item.
pub fn parse_value(json: &str, depth: usize) -> Result<Value, String> {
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
        _ => Value::Number(json.parse().map_err(|_| {
            format!(
                "{json:.100} is not a DynamoDB number, which has at most 38 digits and a magnitude \
                 from 1e-130 to below 1e126"
            )
        })?),
    })
}

/// The members of a JSON object, with unparsed values.
pub type Members<'j> = BTreeMap<String, &'j RawValue>;

/// Splits a JSON object into its members. Fails if it repeats a name, or has more than `MAX_ELEMENTS`.
pub fn parse_members(json: &str) -> serde_json::Result<Members<'_>> {
    struct MembersVisitor;
    impl<'j> Visitor<'j> for MembersVisitor {
        type Value = Members<'j>;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("an object")
        }

        fn visit_map<A: MapAccess<'j>>(self, mut map: A) -> Result<Members<'j>, A::Error> {
            let mut members = Members::new();
            while let Some((name, json)) = map.next_entry::<String, _>()? {
                if members.contains_key(&name) {
                    return Err(serde::de::Error::custom(format_args!("duplicate field {name:?}")));
                }
                members.insert(name, json);
                if members.len() > MAX_ELEMENTS {
                    return Err(serde::de::Error::custom("too many members"));
                }
            }
            Ok(members)
        }
    }
    let mut deserializer = serde_json::Deserializer::from_str(json);
    let members = deserializer.deserialize_map(MembersVisitor)?;
    deserializer.end().map(|()| members)
}

/// Returns whether `json` has the form of a DynamoDB JSON value, such as `{"N":"1"}`.
pub fn is_typed_value(json: &str) -> bool {
    let is_descriptor = |(name, json): (&String, &&RawValue)| {
        Value::TYPE_NAMES.contains(&name.as_str()) && (name == "M" || !json.get().starts_with('{'))
    };
    json.starts_with('{')
        && parse_members(json)
            .is_ok_and(|members| !members.is_empty() && members.iter().all(is_descriptor))
}

/// Tracks whether the bytes of a JSON text are inside a string.
#[derive(Default)]
pub struct StringTracker {
    is_inside: bool,
    is_escaped: bool,
}

impl StringTracker {
    /// Advances by one byte. Returns false if the byte belongs to a string or is one of its quotes.
    pub fn is_outside(&mut self, byte: u8) -> bool {
        self.is_inside ^= byte == b'"' && !self.is_escaped;
        self.is_escaped = self.is_inside && byte == b'\\' && !self.is_escaped;
        !self.is_inside && byte != b'"'
    }
}

/// Removes the whitespace between JSON tokens.
pub fn minify(json: &str) -> String {
    let mut strings = StringTracker::default();
    let bytes =
        json.bytes().filter(|byte| !(strings.is_outside(*byte) && byte.is_ascii_whitespace()));
    String::from_utf8_lossy(&Vec::from_iter(bytes)).into_owned()
}

/// Fails if the JSON arrays and objects among `texts` have more elements than fit in an item. Call
/// it before parsing input, because a parsed element is many times larger than its text.
pub fn check_element_count<'t>(texts: impl IntoIterator<Item = &'t str>) -> Result<(), String> {
    let counts = texts.into_iter().filter(|text| text.starts_with(['[', '{'])).map(|json| {
        let mut strings = StringTracker::default();
        json.bytes()
            .filter(|byte| strings.is_outside(*byte) && matches!(byte, b',' | b'[' | b'{'))
            .count()
    });
    match counts.sum::<usize>() {
        0..=MAX_ELEMENTS => Ok(()),
        _ => Err(format!("the item has more than {MAX_ELEMENTS} elements")),
    }
}

/// Returns whether plain JSON preserves the type of a value and of its elements.
fn preserves_type(value: &Value) -> bool {
    match value {
        Value::String(_) | Value::Number(_) | Value::Boolean(_) | Value::Null => true,
        Value::List(list) => list.iter().all(preserves_type),
        Value::Map(map) => map.iter().all(|(_, value)| preserves_type(value)),
        _ => false,
    }
}

/// Warns about the attributes whose types plain JSON does not preserve.
pub fn warn_about_lost_types(item: &Attributes, diagnostics: &mut Diagnostics) {
    for (name, _) in item.iter().filter(|(_, value)| !preserves_type(value)) {
        diagnostics.warn("sets become arrays, and binary values become base64 strings", name);
    }
}
