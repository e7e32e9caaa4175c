//! Rewrites JSON with sorted keys and without whitespace, so that equal documents hash equally.
//!
//! Guarantees: the output is what `serde_json::Value` prints, which is what release 0.3 hashes for
//! an idempotency token. No tree is built, because it can be 100 times as large as the text.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserializer, Serialize};

use crate::error;

/// Returns the canonical form of a JSON value.
pub fn canonicalize(json: &str) -> error::Result<Vec<u8>> {
    let mut output = Vec::with_capacity(json.len());
    let mut deserializer = serde_json::Deserializer::from_str(json);
    CanonicalWriter(&mut output).deserialize(&mut deserializer).map_err(error::malformed)?;
    Ok(output)
}

/// Appends the value that it visits to a buffer.
struct CanonicalWriter<'o>(&'o mut Vec<u8>);

impl CanonicalWriter<'_> {
    fn write<E: de::Error>(self, scalar: impl Serialize) -> Result<(), E> {
        serde_json::to_writer(self.0, &scalar).map_err(E::custom)
    }

    /// Closes a list or object, removing the comma after its last entry.
    fn close(self, bracket: u8) {
        self.0.pop_if(|byte| *byte == b',');
        self.0.push(bracket);
    }
}

impl<'j> DeserializeSeed<'j> for CanonicalWriter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'j>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'j> Visitor<'j> for CanonicalWriter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.write(())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        self.write(value)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.write(value)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.write(value)
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.write(value)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<(), E> {
        self.write(value)
    }

    fn visit_seq<A: SeqAccess<'j>>(self, mut list: A) -> Result<(), A::Error> {
        self.0.push(b'[');
        while list.next_element_seed(CanonicalWriter(self.0))?.is_some() {
            self.0.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'j>>(self, mut map: A) -> Result<(), A::Error> {
        // Write the values in input order, then rearrange them. Offsets fit into 32 bits because
        // of the request size limit.
        let (start, mut ranges) = (self.0.len(), BTreeMap::new());
        while let Some(key) = map.next_key::<Box<str>>()? {
            let offset = self.0.len() - start;
            map.next_value_seed(CanonicalWriter(self.0))?;
            ranges.insert(key, offset as u32..(self.0.len() - start) as u32);
        }
        let values = self.0.split_off(start);
        self.0.push(b'{');
        for (key, range) in ranges {
            CanonicalWriter(self.0).write::<A::Error>(key)?;
            self.0.push(b':');
            self.0.extend_from_slice(&values[range.start as usize..range.end as usize]);
            self.0.push(b',');
        }
        self.close(b'}');
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_matches_serde_json_value() {
        for json in [
            "null",
            r#"[ {}, [], [[], ","], -1, 1.50, 1e3, 18446744073709551616, true ]"#,
            r#"{"b": {"z": 1, "\u0061": [{"y": null, "x": "\n\/"}]}, "é": 1, "\"": 2, "é": 3}"#,
        ] {
            let expected = serde_json::from_str::<serde_json::Value>(json).unwrap().to_string();
            assert_eq!(canonicalize(json).unwrap(), expected.as_bytes());
        }
    }
}
