//! Serde helpers for durations and sizes with units.

use std::fmt;
use std::time::Duration;

use bytesize::ByteSize;
use serde::de::{Deserializer, Error, Visitor};
use serde::ser::Serializer;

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
            humantime::parse_duration(text).map_err(|error| {
                E::custom(format!(
                    "{text:?} is not a duration, like \"500ms\", \"10s\" or \"1h\": {error}"
                ))
            })
        }
    }
    deserializer.deserialize_any(DurationVisitor)
}

/// Serializes a duration as text with units, such as `"1h 30m"`.
pub fn as_text<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_duration(*duration))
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

/// The config sections that contain duration settings.
const SECTIONS_WITH_DURATIONS: [&str; 4] = ["access", "cluster", "sandbox", "serving"];

/// Returns a warning for each duration with the unit `M`, which means months but is usually
/// intended as minutes.
pub fn month_unit_warnings(document: &toml::Table) -> Vec<String> {
    let mut warnings = Vec::new();
    for section in SECTIONS_WITH_DURATIONS {
        let keys = document.get(section).and_then(toml::Value::as_table);
        for (key, value) in keys.into_iter().flatten() {
            let text = value.as_str().filter(|text| text.contains('M'));
            if let Some(text) = text
                && let Ok(duration) = humantime::parse_duration(text)
            {
                warnings.push(format!(
                    "{section}.{key} = {text:?} is {}, because M stands for months; minutes are m",
                    humantime::format_duration(duration)
                ));
            }
        }
    }
    warnings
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
