//! Order-preserving byte encoding of the JSON values that secondary indexes use as keys.
//!
//! Sort order: `false` < `true` < numbers < strings. Numbers compare by value at full precision, so
//! `1`, `1.0` and `10e-1` are equal. Strings compare bytewise. A multi-attribute key is a tuple,
//! which compares by its components from left to right.

use std::collections::BTreeMap;

use kinfold_attributes::schema::KeyAttribute;
use kinfold_attributes::{Attributes, Value, index_keys, json};
use serde_json::value::RawValue;

/// The maximum length of an indexed value, in bytes for a string and in digits for a number. The
/// limit exists because the value becomes part of the index entry's key.
pub const MAX_FIELD_BYTES: usize = 1_024;

/// The maximum length of an encoded tuple in an index entry's key. Four components with a total of
/// [`MAX_FIELD_BYTES`] always fit.
const MAX_TUPLE_BYTES: usize = 1_536;
/// The size of the blocks into which a tuple component is split.
const BLOCK_BYTES: usize = 8;

/// Type tags. The tag is the first byte of an encoded value.
const TAG_BOOLEAN: u8 = 1;
const TAG_NEGATIVE: u8 = 2;
const TAG_ZERO: u8 = 3;
const TAG_POSITIVE: u8 = 4;
const TAG_STRING: u8 = 5;
const TAG_TUPLE: u8 = 6;

/// A string, number, boolean or tuple, encoded so that byte order matches value order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct IndexedValue(Vec<u8>);

/// The reason why a field cannot be indexed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FieldError {
    /// The field is missing, null, an array or an object, or the input is not JSON.
    NotIndexable,
    /// The value is longer than [`MAX_FIELD_BYTES`].
    TooLong,
}

impl IndexedValue {
    /// Parses and encodes one JSON value.
    pub fn parse(json: &str) -> Result<Self, FieldError> {
        let value: &RawValue = serde_json::from_str(json).map_err(|_| FieldError::NotIndexable)?;
        let text = value.get();
        let (bytes, length) = match text.as_bytes().first() {
            Some(b'f') => (vec![TAG_BOOLEAN, 0], 0),
            Some(b't') => (vec![TAG_BOOLEAN, 1], 0),
            Some(b'"') => {
                let string: String =
                    serde_json::from_str(text).map_err(|_| FieldError::NotIndexable)?;
                ([&[TAG_STRING], string.as_bytes()].concat(), string.len())
            }
            Some(b'-' | b'0'..=b'9') => encode_number(text).ok_or(FieldError::TooLong)?,
            _ => return Err(FieldError::NotIndexable),
        };
        if length <= MAX_FIELD_BYTES { Ok(IndexedValue(bytes)) } else { Err(FieldError::TooLong) }
    }

    /// Encodes a DynamoDB key attribute. Binary values sort bytewise, like strings.
    pub fn from_attribute(value: &Value) -> Result<Self, FieldError> {
        match (value, value.bytes()) {
            (Value::Number(number), _) => IndexedValue::parse(&number.to_string()),
            (_, None | Some([])) => Err(FieldError::NotIndexable),
            (_, Some(bytes)) => Ok(IndexedValue([&[TAG_STRING], bytes].concat())),
        }
    }

    /// Encodes a tuple. Its encoding starts with the encoding of any tuple of its leading
    /// components.
    ///
    /// Each component is split into zero-padded blocks. A block is followed by its unpadded length,
    /// or by a greater value if the component continues. Escaping zero bytes instead could double
    /// the length, which would exceed the size limit of an entry's key.
    pub fn tuple<'c>(components: impl IntoIterator<Item = &'c IndexedValue>) -> Self {
        let mut bytes = vec![TAG_TUPLE];
        for IndexedValue(component) in components {
            let mut blocks = component.chunks(BLOCK_BYTES).peekable();
            while let Some(block) = blocks.next() {
                bytes.extend_from_slice(block);
                bytes.resize(bytes.len() + BLOCK_BYTES - block.len(), 0);
                bytes.push(block.len() as u8 + u8::from(blocks.peek().is_some()));
            }
        }
        IndexedValue(bytes)
    }

    /// Encodes a complete index key: the value itself for one attribute, and otherwise a tuple.
    pub fn from_components(mut components: Vec<IndexedValue>) -> Self {
        if components.len() == 1 { components.remove(0) } else { IndexedValue::tuple(&components) }
    }

    /// Returns the number of attributes in an index field, which is 1 for a JSON pointer.
    pub fn component_count(field: &str) -> usize {
        index_keys::parse_field_name(field).map_or(1, |attributes| attributes.len())
    }

    /// Parses an operand of a query on `field`. For DynamoDB attributes, also accepts DynamoDB JSON
    /// such as `{"B":"/w=="}`, because a JSON string cannot hold arbitrary bytes.
    pub fn parse_operand(text: &str, field: &str) -> Result<Self, FieldError> {
        match index_keys::parse_field_name(field)
            .and_then(|_| json::parse_value(text.as_bytes()).ok())
        {
            Some(value) => IndexedValue::from_attribute(&value),
            None => IndexedValue::parse(text),
        }
    }

    /// Returns the exclusive upper bound of the strings that start with `self`.
    pub fn prefix_end(&self) -> Self {
        let last = self.0.iter().rposition(|byte| *byte != u8::MAX).expect("no tag is 0xff");
        IndexedValue([&self.0[..last], &[self.0[last] + 1]].concat())
    }

    /// Returns the smallest encoded value greater than `self`. A range that ends at the result
    /// includes `self`, and a range that starts at the result excludes `self`.
    pub fn successor(&self) -> Self {
        IndexedValue([&self.0[..], &[0]].concat())
    }

    /// Extracts the value at a JSON pointer (RFC 6901) from a document. A pointer such as `N:price`
    /// instead selects [DynamoDB attributes](index_keys::field_name) by type and name; such a value
    /// may exceed [`MAX_FIELD_BYTES`].
    pub fn extract(document: &str, pointer: &str) -> Result<Self, FieldError> {
        if let Some(attributes) = index_keys::parse_field_name(pointer) {
            return IndexedValue::extract_key(document, &attributes)
                .ok_or(FieldError::NotIndexable);
        }
        let mut segments = pointer.split('/').skip(1);
        let field_json = segments.try_fold(document, select_json_child);
        IndexedValue::parse(field_json.ok_or(FieldError::NotIndexable)?)
    }

    /// Extracts an index key from a DynamoDB item. Returns `None` if an attribute is missing, is
    /// empty or has the wrong type.
    fn extract_key(document: &str, attributes: &[KeyAttribute]) -> Option<Self> {
        let members: BTreeMap<String, &RawValue> = serde_json::from_str(document).ok()?;
        let component = |key: &KeyAttribute| {
            let value = json::parse_value(members.get(&key.name)?.get().as_bytes()).ok();
            IndexedValue::from_attribute(&value.filter(|value| value.type_name() == key.type_name)?)
                .ok()
        };
        attributes.iter().map(component).collect::<Option<_>>().map(IndexedValue::from_components)
    }

    /// Returns the order-preserving encoding. The encoding of a string starts with the encoding of
    /// each of its prefixes.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns true if the value is too long to be an index's sort key. The limit does not apply to
    /// an index's lookup key, which is hashed.
    pub fn is_too_long(&self) -> bool {
        match self.0.first() {
            Some(&TAG_STRING) => self.0.len() > 1 + MAX_FIELD_BYTES,
            Some(&TAG_TUPLE) => self.0.len() > MAX_TUPLE_BYTES,
            _ => false,
        }
    }

    /// Returns true if the value is a string.
    pub fn is_string(&self) -> bool {
        self.0.first() == Some(&TAG_STRING)
    }
}

/// Decodes an index key of these DynamoDB attributes. Returns `None` if it has other types.
pub(super) fn decode_attributes(bytes: &[u8], keys: &[KeyAttribute]) -> Option<Attributes> {
    let mut components = vec![Vec::new()];
    match bytes.split_first()? {
        (&TAG_TUPLE, blocks) => {
            for block in blocks.chunks(BLOCK_BYTES + 1) {
                let length = usize::from(*block.get(BLOCK_BYTES)?);
                components.last_mut()?.extend(&block[..length.min(BLOCK_BYTES)]);
                components.extend((length <= BLOCK_BYTES).then(Vec::new));
            }
            components.pop();
        }
        _ => components[0].extend(bytes),
    }
    let decode = |(key, component): (&KeyAttribute, &Vec<u8>)| {
        let value = match (&*key.type_name, component.split_first()?) {
            ("S", (&TAG_STRING, text)) => Value::String(String::from_utf8(text.to_vec()).ok()?),
            ("B", (&TAG_STRING, bytes)) => Value::Binary(bytes.to_vec()),
            ("N", _) => Value::Number(decode_number(component)?.parse().ok()?),
            _ => return None,
        };
        Some((key.name.clone(), value))
    };
    (keys.len() == components.len()).then(|| keys.iter().zip(&components).map(decode).collect())?
}

/// Inverts [`encode_number`].
fn decode_number(encoded: &[u8]) -> Option<String> {
    let (sign, bytes) = match encoded.split_first()? {
        (&TAG_ZERO, _) => return Some("0".to_owned()),
        (&TAG_POSITIVE, bytes) => ("", bytes.to_vec()),
        (&TAG_NEGATIVE, bytes) => ("-", bytes.iter().map(|byte| !byte).collect()),
        _ => return None,
    };
    let (scale, digits) = bytes.split_first_chunk()?;
    let scale = (u64::from_be_bytes(*scale) ^ (1 << 63)).cast_signed();
    let digits = str::from_utf8(digits.strip_suffix(&[1])?).ok()?;
    Some(format!("{sign}0.{digits}e{scale}"))
}

/// Returns the object member or array element that one JSON pointer segment selects, or `None` if
/// there is none.
fn select_json_child<'j>(json: &'j str, segment: &str) -> Option<&'j str> {
    if json.trim_start().starts_with('[') {
        let position = segment.parse::<usize>().ok();
        let position = position.filter(|position| position.to_string() == segment)?;
        let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        return elements.get(position).map(|element| element.get());
    }
    object_member(json, &segment.replace("~1", "/").replace("~0", "~"))
}

fn object_member<'j>(json: &'j str, name: &str) -> Option<&'j str> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    members.get(name).map(|member| member.get())
}

/// Encodes a JSON number as sign, decimal exponent and digits, and also returns the digit count.
/// Returns `None` if the exponent does not fit an `i32`.
fn encode_number(text: &str) -> Option<(Vec<u8>, usize)> {
    let magnitude = text.trim_start_matches('-');
    let (mantissa, exponent) = magnitude.split_once(['e', 'E']).unwrap_or((magnitude, "0"));
    let (integer_part, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all_digits = [integer_part, fraction].concat();
    let digits = all_digits.trim_start_matches('0');
    if digits.is_empty() {
        return Some((vec![TAG_ZERO], 0));
    }
    let scale = i64::from(exponent.parse::<i32>().ok()?) + digits.len() as i64;
    let scale = (scale - fraction.len() as i64).cast_unsigned() ^ (1 << 63);
    let digits = digits.trim_end_matches('0');
    // Append a terminator byte, so that a negative number with extra trailing digits sorts first
    // (for example, -1.25 < -1.2).
    let mut bytes = [&[TAG_POSITIVE], &scale.to_be_bytes()[..], digits.as_bytes(), &[1]].concat();
    if text.starts_with('-') {
        bytes.iter_mut().for_each(|byte| *byte = !*byte);
        bytes[0] = TAG_NEGATIVE;
    }
    Some((bytes, digits.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_keys_decode_to_their_attributes() {
        let numbers = ["0", "-12.5", "1e-130", "9e125", "12345678901234567890123456789012345678"];
        let mut values = numbers.map(|text| Value::Number(text.parse().expect(text))).to_vec();
        values.extend(
            ["a", "8 bytes!", "seven b", "é\0 and more"].map(|text| Value::String(text.into())),
        );
        values.push(Value::Binary(vec![0, 255, 0]));
        for tuple in (1..=4).flat_map(|length| values.windows(length)) {
            let keys = Vec::from_iter(tuple.iter().zip(0..).map(|(value, number)| KeyAttribute {
                name: format!("k{number}"),
                type_name: value.type_name().to_owned(),
            }));
            let components =
                tuple.iter().map(|value| IndexedValue::from_attribute(value).expect("a key"));
            let encoded = IndexedValue::from_components(components.collect());
            let decoded = decode_attributes(encoded.bytes(), &keys).expect("the types match");
            assert_eq!(Vec::from_iter(decoded.into_values()), tuple);
            assert_eq!(decode_attributes(encoded.bytes(), &keys[1..]), None);
        }
    }
}
