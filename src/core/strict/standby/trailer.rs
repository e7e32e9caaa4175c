//! Serde functions for a field that was appended to a postcard message after release 0.4.
//!
//! That release ignores trailing bytes, and sends none. The field must be the last one of the
//! outermost struct. Its default value is encoded as no bytes.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(super) fn serialize<T, S>(value: &T, out: S) -> Result<S::Ok, S::Error>
where
    T: Serialize + Default + PartialEq,
    S: Serializer,
{
    if *value == T::default() { out.serialize_unit() } else { (1_u8, value).serialize(out) }
}

pub(super) fn deserialize<'de, T, D>(input: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + Default,
    D: Deserializer<'de>,
{
    input.deserialize_tuple(2, Trailer(PhantomData))
}

struct Trailer<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de> + Default> Visitor<'de> for Trailer<T> {
    type Value = T;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a trailing field, or the end of the message")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<T, A::Error> {
        // Reading one byte fails only at the end of the message.
        match fields.next_element::<u8>() {
            Ok(_) => Ok(fields.next_element()?.unwrap_or_default()),
            Err(_) => Ok(T::default()),
        }
    }
}
