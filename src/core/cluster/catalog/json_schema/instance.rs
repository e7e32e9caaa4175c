//! Parses the value to validate.
//!
//! Unlike the parser of [`Value`], this one bounds memory, and gives no member name a special
//! meaning. It rejects duplicate names, because a reader might use the member that was not validated.
//! It parses `1.0` as `1`, so that equal numbers compare equal.

use std::cell::Cell;
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

/// Maximum number of JSON elements in a value: as many as fit into the default `max_value_bytes`.
const MAX_ELEMENTS: usize = 1 << 19;

/// Parses a JSON text.
pub(super) fn parse(json: &[u8]) -> serde_json::Result<Value> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let value = ValueParser { elements: &Cell::new(0) }.deserialize(&mut deserializer)?;
    deserializer.end().map(|()| value)
}

#[derive(Clone, Copy)]
struct ValueParser<'a> {
    elements: &'a Cell<usize>,
}

impl<'de> DeserializeSeed<'de> for ValueParser<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        if self.elements.replace(self.elements.get() + 1) >= MAX_ELEMENTS {
            return Err(de::Error::custom(format_args!("more than {MAX_ELEMENTS} elements")));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueParser<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        let integer = Number::from_i128(value as i128).filter(|_| value.fract() == 0.0);
        Ok(integer.map_or_else(|| value.into(), Value::Number))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| sequence.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut members = Map::new();
        while let Some(name) = map.next_key()? {
            if members.insert(name, map.next_value_seed(self)?).is_some() {
                return Err(de::Error::custom("duplicate member name"));
            }
        }
        Ok(members.into())
    }
}
