//! The values that indexes go by: read from JSON, as bytes in the order of the values.
//!
//! Promises: `false` comes before `true`, those before numbers, and numbers before strings; numbers go by
//! their value with all their digits, so `1`, `1.0` and `10e-1` are one; strings go by their bytes.

use std::collections::BTreeMap;

use kinfold_attributes::{Value, json};
use serde_json::value::RawValue;

/// The most bytes of a string, and digits of a number, that an index takes: they are a part of a key.
pub const MAX_BYTES: usize = 1_024;

/// The first byte of each kind of value.
const BOOLEAN: u8 = 1;
const NEGATIVE: u8 = 2;
const ZERO: u8 = 3;
const POSITIVE: u8 = 4;
const STRING: u8 = 5;

/// A string, a number or a boolean.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Field(Vec<u8>);

/// Why there is no field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoField {
    /// It is missing, null, an array or an object, or no JSON at all.
    Other,
    /// It has more than [`MAX_BYTES`].
    TooLong,
}

impl Field {
    /// Reads one JSON value.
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

    /// The field of a key attribute of the DynamoDB API. Binaries go by their bytes, as strings do.
    pub fn of_attribute(value: &Value) -> Result<Self, NoField> {
        match (value, value.bytes()) {
            (Value::Number(number), _) => Field::parse(&number.to_string()),
            (_, None | Some([])) => Err(NoField::Other),
            (_, Some(bytes)) => Ok(Field([&[STRING], bytes].concat())),
        }
    }

    /// What comes right after it: as an end it includes this field, and as a start it leaves it out.
    pub fn next(&self) -> Self {
        Field([&self.0[..], &[0]].concat())
    }

    /// Reads what a JSON pointer (RFC 6901) names in a document; or, in an item of the DynamoDB API, the
    /// attribute that is named like `N:price`, if it has that type. Such a field may be longer than
    /// [`MAX_BYTES`].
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

    /// The bytes, which sort as the values do. Those of a string begin with those of its beginnings.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Whether it is too long to sort by. What is only looked up is hashed.
    pub(super) fn is_too_long(&self) -> bool {
        self.is_string() && self.0.len() > 1 + MAX_BYTES
    }

    /// Whether it is a string.
    pub fn is_string(&self) -> bool {
        self.0.first() == Some(&STRING)
    }
}

/// The member of an object, or the element of an array, that one step of a pointer names.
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

/// The bytes of a JSON number, and how many digits it has: its sign, the place of its first digit, and
/// the digits. None if the exponent is beyond all reason.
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
    // The end is marked, so that a longer negative number comes before its beginning.
    let mut bytes = [&[POSITIVE], &place.to_be_bytes()[..], digits.as_bytes(), &[1]].concat();
    if text.starts_with('-') {
        bytes.iter_mut().for_each(|byte| *byte = !*byte);
        bytes[0] = NEGATIVE;
    }
    Some((bytes, digits.len()))
}
