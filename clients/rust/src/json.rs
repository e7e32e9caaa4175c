//! Writes the caller's values as JSON, and splits JSON text without parsing its numbers.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::ser::{self, Error as _};
use serde_json::value::RawValue;
use serde_json::{Error, Value};

use crate::{ClientError, Problem};

/// Returns the error for a write that the client rejects before sending it.
pub(crate) fn not_written(reason: &str, remedy: &str) -> ClientError {
    let detail = format!("{reason}, so nothing was written; {remedy}");
    ClientError::Refused(Problem::bad_request(&detail).with_nothing_stored())
}

fn not_representable(error: &Error) -> ClientError {
    let reason = format!("JSON cannot represent the value ({error})");
    not_written(&reason, "convert that part to a string, or omit it")
}

/// Serializes a value as JSON text. Fails if JSON cannot represent it.
pub(crate) fn to_text(value: &impl Serialize) -> Result<String, ClientError> {
    let text = value.serialize(FiniteCheck).and_then(|()| serde_json::to_string(value));
    text.map_err(|error| not_representable(&error))
}

/// Serializes a value as a JSON tree. Fails if JSON cannot represent it.
pub(crate) fn to_value(value: &impl Serialize) -> Result<Value, ClientError> {
    let tree = value.serialize(FiniteCheck).and_then(|()| serde_json::to_value(value));
    tree.map_err(|error| not_representable(&error))
}

/// Returns the members of an object, or none for any other value.
pub(crate) fn members(json: &str) -> BTreeMap<String, &str> {
    let parse = || serde_json::from_str::<BTreeMap<String, &RawValue>>(json).ok();
    let members = json.starts_with('{').then(parse).flatten().unwrap_or_default();
    members.into_iter().map(|(name, value)| (name, value.get())).collect()
}

/// Returns the elements of an array, or none for any other value.
pub(crate) fn elements(json: &str) -> Vec<&str> {
    let parse = || serde_json::from_str::<Vec<&RawValue>>(json).ok();
    json.starts_with('[').then(parse).flatten().into_iter().flatten().map(RawValue::get).collect()
}

/// A serializer that writes nothing, and fails on NaN and the infinities. `serde_json` writes them
/// as `null`.
struct FiniteCheck;

/// Implements the methods of `Serializer` that have nothing to check, and return `$result`.
macro_rules! accept {
    ($result:ty = $value:tt: $($method:ident($($argument:ty),*)),* $(,)?) => {$(
        fn $method(self, $(_: $argument),*) -> Result<$result, Error> {
            Ok($value)
        }
    )*};
}

/// Implements a method that checks a nested value.
macro_rules! descend {
    ($method:ident(self $(, $argument:ty)*)) => {
        fn $method<T: Serialize + ?Sized>(self, $(_: $argument,)* value: &T) -> Result<(), Error> {
            value.serialize(self)
        }
    };
}

impl ser::Serializer for FiniteCheck {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f32(self, number: f32) -> Result<(), Error> {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Result<(), Error> {
        if number.is_finite() { Ok(()) } else { Err(Error::custom(format!("it has {number}"))) }
    }

    fn collect_str<T: std::fmt::Display + ?Sized>(self, _: &T) -> Result<(), Error> {
        Ok(())
    }

    accept! { () = ():
        serialize_bool(bool), serialize_char(char), serialize_str(&str), serialize_bytes(&[u8]),
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64),
        serialize_i128(i128), serialize_u128(u128), serialize_none(), serialize_unit(),
        serialize_unit_struct(&'static str), serialize_unit_variant(&'static str, u32, &'static str),
    }
    accept! { Self = Self:
        serialize_seq(Option<usize>), serialize_tuple(usize), serialize_map(Option<usize>),
        serialize_tuple_struct(&'static str, usize), serialize_struct(&'static str, usize),
        serialize_tuple_variant(&'static str, u32, &'static str, usize),
        serialize_struct_variant(&'static str, u32, &'static str, usize),
    }
    descend!(serialize_some(self));
    descend!(serialize_newtype_struct(self, &'static str));
    descend!(serialize_newtype_variant(self, &'static str, u32, &'static str));
}

/// Implements the serializer of a compound value, whose methods check each part.
macro_rules! compound {
    ($name:ident: $($method:ident($($key:ty)?)),+) => {
        impl ser::$name for FiniteCheck {
            type Ok = ();
            type Error = Error;

            $(fn $method<T>(&mut self, $(_: $key,)? part: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                part.serialize(Self)
            })+

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    };
}

compound!(SerializeSeq: serialize_element());
compound!(SerializeTuple: serialize_element());
compound!(SerializeTupleStruct: serialize_field());
compound!(SerializeTupleVariant: serialize_field());
compound!(SerializeMap: serialize_key(), serialize_value());
compound!(SerializeStruct: serialize_field(&'static str));
compound!(SerializeStructVariant: serialize_field(&'static str));
