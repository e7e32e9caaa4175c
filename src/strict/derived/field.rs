//! Order-preserving byte encoding of the JSON values that secondary indexes use as keys.
//!
//! Sort order: `false` < `true` < numbers < strings. Numbers compare by value at full precision, so
//! `1`, `1.0` and `10e-1` are equal. Strings compare bytewise.

use std::collections::BTreeMap;

use kinfold_attributes::{Value, json};
use serde_json::value::RawValue;

/// The maximum length of an indexed value, in bytes for a string and digits for a number. The value
/// becomes part of a key.
pub const MAX_BYTES: usize = 1_024;

/// Type tags. The tag is the first byte of an encoded value.
const BOOLEAN: u8 = 1;
const NEGATIVE: u8 = 2;
const ZERO: u8 = 3;
const POSITIVE: u8 = 4;
const STRING: u8 = 5;

/// A string, number or boolean, encoded so that byte order matches value order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Field(Vec<u8>);

/// The reason why a field cannot be indexed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoField {
    /// The field is missing, null, an array or an object, or the input is not JSON.
    Other,
    /// The value is longer than [`MAX_FIELD_BYTES`].
    TooLong,
}

impl Field {
    /// Parses and encodes one JSON value.
    pub fn parse(json: &str) -> Result<Self, NoField> {
        let value: &RawValue = serde_json::from_str(json).map_err(|_| NoField::Other)?;
        let text = value.get();
        let (bytes, length) = match text.as_bytes().first() {
            Some(b'f') => (vec![BOOLEAN, 0], 0),
            Some(b't') => (vec![BOOLEAN, 1], 0),
            Some(b'"') => {
                let string: String = serde_json::from_str(text).map_err(|_| NoField::Other)?;
                ([&[STRING], string.as_bytes()].concat(), string.len())
            }
            Some(b'-' | b'0'..=b'9') => number(text).ok_or(NoField::TooLong)?,
            _ => return Err(NoField::Other),
        };
        match length <= MAX_BYTES {
            true => Ok(Field(bytes)),
            false => Err(NoField::TooLong),
        }
    }

    /// Encodes a DynamoDB key attribute. Binary values sort bytewise, like strings.
    pub fn of_attribute(value: &Value) -> Result<Self, NoField> {
        match (value, value.bytes()) {
            (Value::Number(number), _) => Field::parse(&number.to_string()),
            (_, None | Some([])) => Err(NoField::Other),
            (_, Some(bytes)) => Ok(Field([&[STRING], bytes].concat())),
        }
    }

    /// Returns the smallest encoding greater than this one. A range that ends there includes this
    /// value, and a range that starts there excludes it.
    pub fn next(&self) -> Self {
        Field([&self.0[..], &[0]].concat())
    }

    /// Extracts the value at a JSON pointer (RFC 6901) from a document. A pointer such as `N:price`
    /// instead selects a DynamoDB attribute by type and name; such a value may exceed
    /// [`MAX_FIELD_BYTES`].
    pub fn at(document: &str, pointer: &str) -> Result<Self, NoField> {
        if let Some((wanted @ ("S" | "N" | "B"), name)) = pointer.split_once(':') {
            let value = member(document, name).and_then(|it| json::read_value(it.as_bytes()).ok());
            let value = value.filter(|value| value.type_name() == wanted);
            return Field::of_attribute(&value.ok_or(NoField::Other)?);
        }
        let mut steps = pointer.split('/').skip(1);
        let found = steps.try_fold(document, step);
        Field::parse(found.ok_or(NoField::Other)?)
    }

    /// Returns the order-preserving encoding. The encoding of a string starts with the encoding of
    /// each of its prefixes.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns true if the value is too long to be a sort field. Lookup fields are hashed, so the
    /// limit does not apply to them.
    pub(super) fn is_too_long(&self) -> bool {
        self.is_string() && self.0.len() > 1 + MAX_BYTES
    }

    /// Returns true if the value is a string.
    pub fn is_string(&self) -> bool {
        self.0.first() == Some(&STRING)
    }
}

/// Returns the object member or array element that one JSON pointer segment selects, or `None` if
/// there is none.
fn step<'j>(json: &'j str, step: &str) -> Option<&'j str> {
    if json.trim_start().starts_with('[') {
        let place = step.parse::<usize>().ok();
        let place = place.filter(|place| place.to_string() == step)?;
        let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        return elements.get(place).map(|element| element.get());
    }
    member(json, &step.replace("~1", "/").replace("~0", "~"))
}

fn member<'j>(json: &'j str, name: &str) -> Option<&'j str> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    members.get(name).map(|member| member.get())
}

/// Encodes a JSON number as sign, decimal exponent and digits, and also returns the digit count.
/// Returns `None` if the exponent does not fit an `i32`.
fn number(text: &str) -> Option<(Vec<u8>, usize)> {
    let magnitude = text.trim_start_matches('-');
    let (mantissa, exponent) = magnitude.split_once(['e', 'E']).unwrap_or((magnitude, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all = [whole, fraction].concat();
    let digits = all.trim_start_matches('0');
    if digits.is_empty() {
        return Some((vec![ZERO], 0));
    }
    let place = i64::from(exponent.parse::<i32>().ok()?) + digits.len() as i64;
    let place = (place - fraction.len() as i64).cast_unsigned() ^ (1 << 63);
    let digits = digits.trim_end_matches('0');
    // The terminator byte makes a negative number sort before one whose digits are a prefix of its
    // own (-1.25 < -1.2).
    let mut bytes = [&[POSITIVE], &place.to_be_bytes()[..], digits.as_bytes(), &[1]].concat();
    if text.starts_with('-') {
        bytes.iter_mut().for_each(|byte| *byte = !*byte);
        bytes[0] = NEGATIVE;
    }
    Some((bytes, digits.len()))
}
