//! Read-modify-write of a single item, with retries.

use std::time::Duration;

use kinfold_net::headers::media_type;
use mediatype::names::CHARSET;
use mediatype::{MediaType, ReadParams as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::sleep;

use crate::item_json::not_json;
use crate::json::{not_written, to_text};
use crate::retry::random;
use crate::stored_fields::{UnclearOwner, apply_changes, has_unknown_fields};
use crate::stored_numbers::{self, Ambiguous, Version};
use crate::{ClientError, Item, Key, Problem, Table};

/// Maximum attempts of an update in an eventual table. A retry is needed only if concurrent writers
/// reach `max_siblings` or the item expires.
const MAX_UPDATE_ATTEMPTS: usize = 10;
/// Maximum compare-and-swap attempts in a strict table, enough for dozens of competing clients.
const MAX_CAS_ATTEMPTS: usize = 100;
/// Upper bound of the random delay before a retry. In total, the delays outlast the one second for
/// which an expired item may remain visible.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(400);
/// The default content type of `curl -d`.
const FORM: &str = "application/x-www-form-urlencoded";
/// The prefixes of the charsets, other than UTF-8, in which ASCII text has the same bytes.
const ASCII_SUPERSETS: [&str; 3] = ["us-ascii", "iso-8859-", "windows-125"];

/// Returns the attempt limit for an update that failed with `problem`, or 0 if it is not retryable.
fn max_attempts_for(problem: &Problem) -> usize {
    match &*problem.code {
        // Another client has changed the item of a strict table since the read.
        "precondition_failed" => MAX_CAS_ATTEMPTS,
        // Another read could return this change, which would then be applied twice.
        _ if problem.may_be_stored() => 0,
        // The next attempt reads and merges the siblings, or reads a version that is still available.
        "too_many_siblings" | "version_too_old" => MAX_UPDATE_ATTEMPTS,
        _ => 0,
    }
}

/// Returns the JSON of an item's new value, in which everything unchanged is as it was stored. `seen`
/// has the JSON of each version that the caller received.
fn encode<T>(value: &T, item: &Item, seen: &[String]) -> Result<String, ClientError>
where
    T: Serialize + DeserializeOwned,
{
    let new = to_text(value)?;
    let mut versions = Vec::new();
    for (stored, seen) in item.values().zip(seen) {
        let stored = str::from_utf8(&stored.bytes).map_err(not_json)?.trim();
        versions.push(Version { stored, seen });
    }
    let exact = restore_numbers(&new, &versions)?;
    let has_more_than_seen = match *versions {
        [version] => version.stored != version.seen,
        _ => versions.iter().copied().any(has_unknown_fields),
    };
    if !has_more_than_seen {
        return Ok(exact);
    }
    let mut merged = Vec::new();
    for version in versions {
        // Both sides of the comparison need the same digits.
        let restored = (exact != new).then(|| restore_numbers(version.seen, &[version]));
        let restored = restored.transpose()?;
        let seen = restored.as_deref().unwrap_or(version.seen);
        merged.push(apply_changes(Version { seen, ..version }, &exact).map_err(unclear_owner)?);
    }
    let json = merged.remove(0);
    let parse = |json: &str| serde_json::from_str::<Value>(json).map_err(not_json);
    for other in merged {
        if parse(&other)? != parse(&json)? {
            return Err(unclear_owner(UnclearOwner));
        }
    }
    if json == exact || is_read_as::<T>(&json, &new) {
        return Ok(json);
    }
    Err(not_written(
        "the stored value with your changes would not be read as your result",
        "check your type for a serde alias or a default that varies, or use put() with the context \
         of a read",
    ))
}

fn restore_numbers(json: &str, versions: &[Version<'_>]) -> Result<String, ClientError> {
    stored_numbers::restore(json, versions).map_err(|Ambiguous(first, second)| {
        let reason = format!("the stored numbers {first} and {second} are the same float");
        not_written(&reason, "read them into an exact type, or use patch()")
    })
}

fn unclear_owner(_: UnclearOwner) -> ClientError {
    not_written(
        "the item has fields that your type lacks, and it is unclear which object or sibling keeps \
         them",
        "collect them with #[serde(flatten)], or use patch()",
    )
}

/// Returns whether `T` reads `json` as the value for which it has written `new`. The order of members
/// and elements is ignored, because a hash table's varies.
fn is_read_as<T: Serialize + DeserializeOwned>(json: &str, new: &str) -> bool {
    let reread = |json| serde_json::to_string(&serde_json::from_str::<T>(json).ok()?).ok();
    let Some(actual) = reread(json) else { return false };
    let unordered = |json: &str| serde_json::from_str(json).ok().map(sort_arrays);
    let is_alike = |expected: &str| actual == expected || unordered(&actual) == unordered(expected);
    // A type need not read all that it writes.
    is_alike(new) || reread(new).is_some_and(|expected| is_alike(&expected))
}

/// Sorts the arrays of a value, at any depth.
fn sort_arrays(value: Value) -> Value {
    match value {
        Value::Array(elements) => {
            let mut elements = Vec::from_iter(elements.into_iter().map(sort_arrays));
            elements.sort_by_cached_key(Value::to_string);
            Value::Array(elements)
        }
        Value::Object(mut members) => {
            members.sort_keys();
            members.into_iter().map(|(name, member)| (name, sort_arrays(member))).collect()
        }
        scalar => scalar,
    }
}

/// Returns the content type for an item's new JSON: the one that all its siblings have, if any. Fails
/// if a sibling names a charset that `json` does not have.
fn content_type<'a>(item: &'a Item, json: &str) -> Result<&'a str, ClientError> {
    let mut types = Vec::from_iter(item.values().map(|value| &*value.content_type));
    types.dedup();
    if let Some(other) = types.iter().find(|stored| !describes(stored, json)) {
        let reason = format!("JSON is written as UTF-8, which {other:?} does not describe");
        return Err(not_written(&reason, "put() the value with charset=utf-8"));
    }
    Ok(match *types {
        [stored] if !media_type(stored).eq_ignore_ascii_case(FORM) => stored,
        _ => "application/json",
    })
}

/// Returns whether a content type names no charset, or one that `text` has.
fn describes(content_type: &str, text: &str) -> bool {
    let parsed = MediaType::parse(content_type).ok();
    let charset = parsed.as_ref().and_then(|parsed| parsed.get_param(CHARSET));
    match charset.map(|charset| charset.unquoted_str().to_ascii_lowercase()).as_deref() {
        None | Some("utf-8" | "utf8") => true,
        Some(other) => ASCII_SUPERSETS.iter().any(|it| other.starts_with(it)) && text.is_ascii(),
    }
}

impl Table {
    /// Reads a JSON item, computes a new value with `change` and writes it in place of the versions
    /// read. Returns the written value. `change` receives no versions if the item does not exist
    /// and several if it has siblings, and is called again on each retry.
    ///
    /// Concurrent updates are not lost: they become siblings, which the next update merges. In an
    /// `lww` table only one of them survives, so use `json`, which merges them by field.
    ///
    /// Only what `change` has changed is written. The item keeps its expiry time, its content type,
    /// the digits of its other numbers, and the fields that `T` lacks.
    ///
    /// Fails without writing if it is unclear which object such fields belong to, as after an edit
    /// of an array element that has some. To collect them in `T`, use `#[serde(flatten)]`.
    pub async fn update<T>(
        &self,
        key: impl Into<Key>,
        mut change: impl FnMut(Vec<T>) -> T,
    ) -> Result<T, ClientError>
    where
        T: Serialize + DeserializeOwned,
    {
        let key = key.into();
        for attempt in 1.. {
            let item = self.get(key.clone()).await?;
            let versions = item.values().map(|value| value.json());
            let versions: Vec<T> = versions.collect::<Result<_, _>>()?;
            let seen: Vec<String> = versions.iter().map(to_text).collect::<Result<_, _>>()?;
            let value = change(versions);
            let json = encode(&value, &item, &seen)?;
            let content_type = content_type(&item, &json)?;
            let put = self.put(key.clone(), json).context(item.context());
            match put.content_type(content_type).expires("keep").await {
                // The edit of a text or list is stored, and the caller needs no new context.
                Err(ClientError::Refused(problem)) if problem.code == "stored_before" => {
                    return Ok(value);
                }
                Err(ClientError::Refused(problem)) if attempt < max_attempts_for(&problem) => {}
                result => return result.map(|_| value),
            }
            sleep(MAX_RETRY_DELAY.mul_f64(random())).await;
        }
        unreachable!("the last attempt always returns")
    }
}
