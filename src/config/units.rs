//! Serde helpers for durations and sizes with units.

use std::fmt;
use std::time::Duration;

use bytesize::ByteSize;
use kinfold_causality::duration;
use serde::de::{Deserializer, Error, Visitor};
use serde::ser::Serializer;

/// Parses the duration in a setting or a flag.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    duration::parse(text).ok_or_else(|| {
        let examples = "like \"500ms\", \"10s\" or \"1h 30m\"";
        format!("{text:?} is not a duration, {examples}; {}", duration::SYNTAX_HINT)
    })
}

/// Deserializes a duration such as `"500ms"` or `"1h 30m"`. Rejects a bare number, because its unit
/// would be ambiguous.
pub fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    struct DurationVisitor;
    impl Visitor<'_> for DurationVisitor {
        type Value = Duration;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a duration with its unit in quotes, like \"500ms\"")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Duration, E> {
            parse_duration(text).map_err(E::custom)
        }
    }
    deserializer.deserialize_any(DurationVisitor)
}

/// Serializes a duration as text with units, such as `"1h 30m"`.
pub fn as_text<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&duration::format(*duration))
}

/// Serializes an optional duration as text with units.
pub fn as_text_or_none<S: Serializer>(
    duration: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match duration {
        Some(duration) => as_text(duration, serializer),
        None => serializer.serialize_none(),
    }
}

/// Serializes a byte count with the largest binary unit that divides it exactly.
pub fn as_size<S: Serializer>(bytes: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];
    let unit = units.iter().find(|(unit, _)| bytes.is_multiple_of(*unit));
    let (unit, name) = unit.unwrap_or(&(1, "B"));
    serializer.collect_str(&format_args!("{}{name}", bytes / unit))
}

/// Deserializes a size from text such as `"64MiB"` or from a number of bytes.
pub fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    struct SizeVisitor;
    impl Visitor<'_> for SizeVisitor {
        type Value = u64;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a size in quotes, like \"64MiB\", or a number of bytes")
        }

        fn visit_u64<E: Error>(self, bytes: u64) -> Result<u64, E> {
            Ok(bytes)
        }

        fn visit_i64<E: Error>(self, bytes: i64) -> Result<u64, E> {
            u64::try_from(bytes)
                .map_err(|_| E::custom(format!("a size cannot be negative: {bytes} bytes")))
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
            text.parse::<ByteSize>().map(|size| size.0).map_err(|error| {
                E::custom(format!("{text:?} is not a size, like \"64MiB\" or \"512KiB\": {error}"))
            })
        }
    }
    deserializer.deserialize_any(SizeVisitor)
}
