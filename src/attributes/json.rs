//! Parses and serializes DynamoDB JSON, such as `{"N":"1"}`.
//!
//! Items are also stored in this format, so reads return the stored bytes, and backups, change
//! feeds and the console treat items as plain JSON.
//!
//! Guarantees: equal items serialize to identical bytes. Every parsed value is valid and nested at
//! most 32 levels deep.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::value::MAX_LEVELS;
use crate::{Attributes, Fault, Value};

/// The content type of stored items.
pub const CONTENT_TYPE: &str = "application/json";
/// Maximum size of an item as JSON. A 400 KB item of empty lists takes 2.9 MB.
pub const MAX_BYTES: u64 = 4 << 20;
/// Maximum size of an attribute name.
const MAX_NAME_BYTES: usize = 65_535;

/// Parses an item, or any other JSON object of attribute values.
pub fn read_item(json: &[u8]) -> Result<Attributes, Fault> {
    let fault = Cell::new(None);
    let item = read(json, Members(Reader::new(&fault)), &fault)?;
    let is_name = |name: &String| (1..=MAX_NAME_BYTES).contains(&name.len());
    match item.keys().all(is_name) {
        true => Ok(item),
        false => Err(Fault::BadName),
    }
}

/// Parses a single attribute value.
pub fn read_value(json: &[u8]) -> Result<Value, Fault> {
    let fault = Cell::new(None);
    read(json, Reader::new(&fault), &fault)
}

fn read<'j, S: DeserializeSeed<'j>>(
    json: &'j [u8],
    seed: S,
    fault: &Cell<Option<Fault>>,
) -> Result<S::Value, Fault> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let read = seed.deserialize(&mut reader);
    let read = read.and_then(|read| reader.end().map(|()| read));
    read.map_err(|error| fault.take().unwrap_or(Fault::Malformed(error.to_string())))
}

/// Deserializes an attribute value at a given nesting depth. serde errors are only strings, so the
/// typed error is passed through a `Cell`.
#[derive(Clone, Copy)]
struct Reader<'f> {
    level: usize,
    fault: &'f Cell<Option<Fault>>,
}

/// Deserializes the entries of a map or item.
struct Members<'f>(Reader<'f>);
struct Elements<'f>(Reader<'f>);

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "UPPERCASE")]
enum Type {
    S,
    N,
    B,
    Bool,
    Null,
    Ss,
    Ns,
    Bs,
    L,
    M,
    #[serde(other)]
    Unknown,
}

/// Accepts `null` in place of a value. Some clients send every type descriptor and set the unused
/// ones to `null`.
struct Nullable<S>(S);

impl<'f> Reader<'f> {
    fn new(fault: &'f Cell<Option<Fault>>) -> Self {
        Reader { level: 1, fault }
    }

    fn refuse<E: de::Error>(self, fault: Fault) -> E {
        self.fault.set(Some(fault));
        E::custom("refused")
    }

    /// Parses the value after a type descriptor. Returns `None` for `null` or an unknown
    /// descriptor.
    fn typed<'j, A: MapAccess<'j>>(self, of: Type, map: &mut A) -> Result<Option<Value>, A::Error> {
        let below = Reader { level: self.level + 1, ..self };
        let value = match of {
            Type::S => (map.next_value::<Option<String>>()?).map(|text| Ok(Value::String(text))),
            Type::N => {
                (map.next_value::<Option<String>>()?).map(|it| it.parse().map(Value::Number))
            }
            Type::B => {
                (map.next_value::<Option<String>>()?).map(|it| binary(&it).map(Value::Binary))
            }
            Type::Bool => (map.next_value::<Option<bool>>()?).map(|it| Ok(Value::Boolean(it))),
            Type::Null => (map.next_value::<Option<bool>>()?)
                .map(|it| it.then_some(Value::Null).ok_or(Fault::NullIsFalse)),
            Type::Ss => (map.next_value::<Option<Vec<String>>>()?)
                .map(|all| set("SS", &all, |it| Ok(it.to_owned())).map(Value::Strings)),
            Type::Ns => (map.next_value::<Option<Vec<String>>>()?)
                .map(|all| set("NS", &all, str::parse).map(Value::Numbers)),
            Type::Bs => (map.next_value::<Option<Vec<String>>>()?)
                .map(|all| set("BS", &all, binary).map(Value::Binaries)),
            Type::L => {
                (map.next_value_seed(Nullable(Elements(below)))?).map(|it| Ok(Value::List(it)))
            }
            Type::M => {
                (map.next_value_seed(Nullable(Members(below)))?).map(|it| Ok(Value::Map(it)))
            }
            Type::Unknown => map.next_value::<IgnoredAny>().map(|_| None)?,
        };
        value.transpose().map_err(|fault| self.refuse(fault))
    }
}

/// Decodes the base64 text of a binary attribute.
pub fn binary(text: &str) -> Result<Vec<u8>, Fault> {
    let bytes = STANDARD.decode(text);
    bytes.map_err(|error| Fault::Malformed(format!("a binary value is no base64: {error}")))
}

fn set<T: Ord>(
    of: &str,
    members: &[String],
    read: impl Fn(&str) -> Result<T, Fault>,
) -> Result<BTreeSet<T>, Fault> {
    let set = members.iter().map(|member| read(member));
    let set = set.collect::<Result<BTreeSet<T>, Fault>>()?;
    match set.len() {
        0 => Err(Fault::EmptySet(of.to_owned())),
        count if count < members.len() => Err(Fault::Duplicates(of.to_owned(), members.join(", "))),
        _ => Ok(set),
    }
}

impl<'j> DeserializeSeed<'j> for Reader<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'j>>(self, json: D) -> Result<Value, D::Error> {
        match self.level {
            0..=MAX_LEVELS => json.deserialize_map(self),
            _ => Err(self.refuse(Fault::TooDeep)),
        }
    }
}

impl<'j> Visitor<'j> for Reader<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"a value with its type, like {"S":"text"}"#)
    }

    fn visit_map<A: MapAccess<'j>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut found = None;
        while let Some(of) = map.next_key()? {
            if let Some(value) = self.typed(of, &mut map)?
                && found.replace(value).is_some()
            {
                return Err(self.refuse(Fault::SeveralTypes));
            }
        }
        found.ok_or_else(|| self.refuse(Fault::NoType))
    }
}

impl<'j> DeserializeSeed<'j> for Members<'_> {
    type Value = Attributes;

    fn deserialize<D: Deserializer<'j>>(self, json: D) -> Result<Attributes, D::Error> {
        json.deserialize_map(self)
    }
}

impl<'j> Visitor<'j> for Members<'_> {
    type Value = Attributes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of attributes")
    }

    fn visit_map<A: MapAccess<'j>>(self, mut map: A) -> Result<Attributes, A::Error> {
        let mut members = Attributes::new();
        while let Some(name) = map.next_key()? {
            members.insert(name, map.next_value_seed(self.0)?);
        }
        Ok(members)
    }
}

impl<'j> DeserializeSeed<'j> for Elements<'_> {
    type Value = Vec<Value>;

    fn deserialize<D: Deserializer<'j>>(self, json: D) -> Result<Vec<Value>, D::Error> {
        json.deserialize_seq(self)
    }
}

impl<'j> Visitor<'j> for Elements<'_> {
    type Value = Vec<Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of values")
    }

    fn visit_seq<A: SeqAccess<'j>>(self, mut list: A) -> Result<Vec<Value>, A::Error> {
        std::iter::from_fn(|| list.next_element_seed(self.0).transpose()).collect()
    }
}

impl<'j, S: DeserializeSeed<'j>> DeserializeSeed<'j> for Nullable<S> {
    type Value = Option<S::Value>;

    fn deserialize<D: Deserializer<'j>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_option(self)
    }
}

impl<'j, S: DeserializeSeed<'j>> Visitor<'j> for Nullable<S> {
    type Value = Option<S::Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("null or a value")
    }

    fn visit_none<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'j>>(self, json: D) -> Result<Self::Value, D::Error> {
        self.0.deserialize(json).map(Some)
    }
}

/// Serializes an item as DynamoDB JSON.
pub fn write_item(item: &Attributes) -> String {
    let mut json = String::with_capacity(crate::size_of_item(item) + 16 * item.len());
    members(&mut json, item);
    json
}

fn members(json: &mut String, map: &Attributes) {
    each(json, ['{', '}'], map, |json, (name, member)| {
        string(json, name);
        json.push(':');
        value(json, member);
    });
}

fn value(json: &mut String, value: &Value) {
    let number = |json: &mut String, it: &crate::Number| string(json, &it.to_string());
    let bytes = |json: &mut String, it: &Vec<u8>| string(json, &STANDARD.encode(it));
    json.extend(["{\"", value.type_name(), "\":"]);
    match value {
        Value::String(text) => string(json, text),
        Value::Number(it) => number(json, it),
        Value::Binary(it) => bytes(json, it),
        Value::Boolean(false) => json.push_str("false"),
        Value::Boolean(true) | Value::Null => json.push_str("true"),
        Value::Strings(set) => each(json, ['[', ']'], set, |json, it| string(json, it)),
        Value::Numbers(set) => each(json, ['[', ']'], set, number),
        Value::Binaries(set) => each(json, ['[', ']'], set, bytes),
        Value::List(list) => each(json, ['[', ']'], list, self::value),
        Value::Map(map) => members(json, map),
    }
    json.push('}');
}

fn each<T>(
    json: &mut String,
    [open, close]: [char; 2],
    all: impl IntoIterator<Item = T>,
    write: impl Fn(&mut String, T),
) {
    json.push(open);
    for (place, one) in all.into_iter().enumerate() {
        if place > 0 {
            json.push(',');
        }
        write(json, one);
    }
    json.push(close);
}

fn string(json: &mut String, text: &str) {
    // Branch-free, so that the compiler can vectorize the loop.
    let escapes = |so: bool, byte: u8| so | (byte < b' ') | (byte == b'"') | (byte == b'\\');
    match text.bytes().fold(false, escapes) {
        true => json.push_str(&serde_json::Value::from(text).to_string()),
        false => json.extend(["\"", text, "\""]),
    }
}
