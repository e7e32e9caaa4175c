//! Serde adapters (`#[serde(with = …)]`) for the user-facing syntax of table settings.
//!
//! Guarantees: every serialized value can be deserialized again.

use std::borrow::Cow;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use bytesize::ByteSize;
use kinfold_causality::duration::{SYNTAX_HINT, parse_ms};
use kinfold_causality::expiry::{self, MAX_TTL_MS, MIN_TTL_MS};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::table_spec::{NAME_RULE, NO_RECONCILER, is_valid_name, parse_quorum_size};
use super::{Digest, QuorumSize};

/// Bounds of the change feed retention. Below a minute, changes expire before a reader can
/// reconnect; beyond a month, scanning the table is faster.
const MIN_RETENTION_MS: u64 = 60_000;
const MAX_CHANGE_FEED_RETENTION_MS: u64 = 30 * 24 * 3_600_000;

/// A serde visitor that accepts either an integer or a string.
struct NumberOrStringVisitor<T> {
    expecting: &'static str,
    from_number: fn(u64) -> Option<T>,
    from_text: fn(&str) -> Option<T>,
}

impl<T> de::Visitor<'_> for NumberOrStringVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expecting)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<T, E> {
        (self.from_number)(value)
            .ok_or_else(|| E::invalid_value(de::Unexpected::Unsigned(value), &self))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<T, E> {
        u64::try_from(value)
            .ok()
            .and_then(self.from_number)
            .ok_or_else(|| E::invalid_value(de::Unexpected::Signed(value), &self))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<T, E> {
        (self.from_text)(value).ok_or_else(|| E::invalid_value(de::Unexpected::Str(value), &self))
    }
}

/// Serde adapter for a quorum size: an integer, `"quorum"` or `"all"`.
pub(super) mod replicas {
    use super::*;

    pub fn serialize<S: Serializer>(size: &QuorumSize, serializer: S) -> Result<S::Ok, S::Error> {
        match size {
            QuorumSize::Count(count) => serializer.serialize_u32(*count),
            QuorumSize::Quorum => serializer.serialize_str("quorum"),
            QuorumSize::All => serializer.serialize_str("all"),
        }
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<QuorumSize, D::Error> {
        deserializer.deserialize_any(NumberOrStringVisitor {
            expecting: "a number of replicas, \"quorum\" or \"all\"",
            from_number: |count| u32::try_from(count).ok().map(QuorumSize::Count),
            from_text: parse_quorum_size,
        })
    }
}

/// Serde adapter for an optional table name. An empty string means `None`, so that a flag can clear
/// the setting.
pub(super) mod table {
    use super::*;

    pub fn serialize<S: Serializer>(
        name: &Option<Arc<str>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        name.as_deref().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Arc<str>>, D::Error> {
        let name = Option::<Arc<str>>::deserialize(deserializer)?;
        match name.filter(|name| !name.is_empty()) {
            Some(name) if !is_valid_name(&name) => Err(de::Error::custom(format_args!(
                "{name:?} is not a valid name; a name has {NAME_RULE}"
            ))),
            name => Ok(name),
        }
    }
}

/// Deserializes a byte count from an integer or a string with a unit. It is serialized as an
/// integer.
pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    deserializer.deserialize_any(NumberOrStringVisitor {
        expecting: "a number of bytes, or text with a unit such as \"1MiB\"",
        from_number: Some,
        from_text: |text| ByteSize::from_str(text).ok().map(|size| size.as_u64()),
    })
}

/// Serde adapter for an optional reconciler name, with `"none"` for `None`.
pub(super) mod reconciler {
    use super::*;

    pub fn serialize<S: Serializer>(
        name: &Option<Arc<str>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(name.as_deref().unwrap_or(NO_RECONCILER))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Arc<str>>, D::Error> {
        let name = Option::<Arc<str>>::deserialize(deserializer)?;
        Ok(name.filter(|name| &**name != NO_RECONCILER))
    }
}

/// Deserializes a validator's name. `"none"` and the empty string mean that there is none.
pub(super) fn validator<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Arc<str>>, D::Error> {
    Ok(table::deserialize(deserializer)?.filter(|name| &**name != NO_RECONCILER))
}

/// Serde adapter for a duration from 1 second to 100 years: a string with a unit, held as
/// milliseconds.
pub(super) mod duration {
    use super::*;

    pub fn serialize<S: Serializer>(
        duration_ms: &Option<u64>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        duration_ms.map(expiry::format_duration).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        let allowed_range_ms = MIN_TTL_MS..=MAX_TTL_MS;
        let advice = "write a duration from 1s to 100 years, like \"30d\", \"12h\" or \"15min\"";
        deserialize_in_range(deserializer, &allowed_range_ms, advice)
    }

    /// Deserializes a duration within `allowed_range_ms`, or `None` for `"never"`. Error messages
    /// end with `advice`.
    pub fn deserialize_in_range<'de, D: Deserializer<'de>>(
        deserializer: D,
        allowed_range_ms: &RangeInclusive<u64>,
        advice: &str,
    ) -> Result<Option<u64>, D::Error> {
        let Some(text) = Option::<Cow<'_, str>>::deserialize(deserializer)? else {
            return Ok(None);
        };
        let invalid_duration_error =
            |reason: &str| de::Error::custom(format_args!("{text:?} {reason}; {advice}"));
        if text.trim().eq_ignore_ascii_case("never") {
            return Ok(None);
        }
        let duration_ms = parse_ms(&text)
            .ok_or_else(|| invalid_duration_error(&format!("is not a duration ({SYNTAX_HINT})")))?;
        if allowed_range_ms.contains(&duration_ms) {
            Ok(Some(duration_ms))
        } else {
            Err(invalid_duration_error("is too short or too long"))
        }
    }
}

/// Serde adapter for the change feed retention: a string with a unit, held as milliseconds.
pub(super) mod change_feed_retention {
    pub use super::duration::serialize;
    use super::*;

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        let advice = "changes are kept from 1m to 30d, like \"7d\", or never";
        duration::deserialize_in_range(
            deserializer,
            &(MIN_RETENTION_MS..=MAX_CHANGE_FEED_RETENTION_MS),
            advice,
        )
    }
}

/// Serde adapter for the history retention: a string with a unit, held as milliseconds.
pub(super) mod history {
    pub use super::duration::serialize;
    use super::*;

    /// Maximum history retention: 35 days, as in DynamoDB.
    const MAX_HISTORY_RETENTION_MS: u64 = 35 * 24 * 3_600_000;

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        let advice = "a history is kept from 1m to 35d, like \"7d\", or never";
        duration::deserialize_in_range(
            deserializer,
            &(MIN_RETENTION_MS..=MAX_HISTORY_RETENTION_MS),
            advice,
        )
    }
}

/// Serde adapter for the lifetime of a stream's shards: a string with a unit, held as milliseconds.
pub(super) mod stream_rollover {
    pub use super::duration::serialize;
    use super::*;
    use crate::catalog::STREAM_RETENTION_MS;

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        let advice = "a shard stays open from 1s to 1d, like \"4h\"";
        duration::deserialize_in_range(deserializer, &(1_000..=STREAM_RETENTION_MS), advice)
    }
}

/// Serde adapter for a module digest as a string.
pub(super) mod digest {
    use super::*;

    pub fn serialize<S: Serializer>(
        digest: &Option<Digest>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        digest.map(|digest| digest.to_string()).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Digest>, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?;
        let digest = text.map(|text| text.parse()).transpose();
        digest.map_err(de::Error::custom)
    }
}

/// Serde adapter for the quorum kind: `"sloppy"` (false) or `"strict"` (true).
pub(super) mod strict {
    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum QuorumKind {
        Sloppy,
        Strict,
    }

    pub fn serialize<S: Serializer>(strict: &bool, serializer: S) -> Result<S::Ok, S::Error> {
        let quorum = if *strict { QuorumKind::Strict } else { QuorumKind::Sloppy };
        quorum.serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
        let quorum = QuorumKind::deserialize(deserializer)?;
        Ok(matches!(quorum, QuorumKind::Strict))
    }
}
