//! A map CRDT with last-write-wins per field. Concurrent writes to different fields are all
//! preserved.
//!
//! An operation is a JSON object with one key:
//!
//! | operation | effect |
//! | --- | --- |
//! | `{"set":{"name":"Ada","age":36}}` | atomically sets the fields to any JSON values |
//! | `{"unset":["name"]}` | removes the observed writes to the fields |
//! | `{"clear":true}` | removes all observed writes |
//!
//! An array of operations is applied atomically, in order. With a [scope](Request::scope), a removal
//! observes only the writes in it, and the earlier ones of its array.
//!
//! `null` is an ordinary value. A field is replaced entirely; nested objects are not merged.
//! Unsetting a missing field is not an error, since another client may have unset it first.
//!
//! The view is a JSON object with keys sorted by UTF-8 bytes: `{"age":36,"name":"Ada"}`.
//! [`kinfold_reconciler::json::text`] defines which values are valid and equal.
//!
//! # Conflict resolution
//!
//! - A write replaces the writes that it observed, regardless of timestamps. Plain last-write-wins
//!   would lose such a write if its node's clock were behind.
//! - Among concurrent writes, the newest `written-at` wins, then the greatest dot.
//! - An unset removes exactly the writes that it observed. Concurrent writes survive regardless of
//!   timestamps.
//!
//! # State
//!
//! Unset fields leave no tombstones. In exchange, a field stores all concurrent writes (at most one
//! per actor), because an unset may observe only the winner, and every replica must then fall back
//! to the others. Most fields have one write. After writes on `k` partitioned nodes, a field has
//! `k` until its next write. The state is thus bounded by fields × actors.
//!
//! Item tombstones are ignored unless all siblings are tombstones, so a version concurrent with a
//! delete survives in full.
//!
//! Non-canonical states are rejected, so merging a single sibling returns it unchanged.
//! [`LwwMap::apply`] describes the expected format in its errors, and [`LwwMap::render`] fails only
//! on malformed states.
//!
//! The merge laws hold because states form a join semilattice ([`kinfold_reconciler::causal`],
//! keyed by field name) and operations only move a state upwards in it. The winner is chosen at
//! render time. The siblings' own timestamps and dots are not used.

use std::ops::ControlFlow;

use kinfold_reconciler::bytes::append;
use kinfold_reconciler::causal::Content;
use kinfold_reconciler::causal::clear::{Request, Step};
use kinfold_reconciler::causal::encoded::{self, Schema};
use kinfold_reconciler::json::text::{self, Canonical};
use kinfold_reconciler::operation::Operation;
use kinfold_reconciler::varint::{self, Fault, Reader};
use kinfold_reconciler::{
    DataType, Deduplicating, Event, Item, Outcome, SampleRng, Sibling, Strict, View,
};

/// The prefix of error messages for invalid operations.
const EXPECTED: &str = "an operation on a map is {\"set\":{\"name\":\"Ada\",\"age\":36}}, \
                        {\"unset\":[\"name\"]} or {\"clear\":true}";

/// The schema of the state: field names with timestamped values.
struct Fields;

enum FieldName<'a> {
    /// ASCII that needs no escapes.
    Plain(&'a [u8]),
    Other(&'a str),
}

impl Schema for Fields {
    const NAME: &str = "lww-map";
    type Key<'a> = FieldName<'a>;
    type Content<'a> = TimestampedValue<'a>;

    #[inline(always)]
    fn decode_key(bytes: &[u8]) -> Result<FieldName<'_>, Fault> {
        if text::is_plain(bytes) {
            return Ok(FieldName::Plain(bytes));
        }
        str::from_utf8(bytes).map(FieldName::Other).map_err(|_| "a key is not UTF-8")
    }
}

/// A field's value and write timestamp, ordered by timestamp first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TimestampedValue<'a> {
    written_at: u64,
    /// Canonical JSON.
    value: &'a [u8],
}

impl<'a> Content<'a> for TimestampedValue<'a> {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        varint::put(out, self.written_at);
        varint::put(out, self.value.len() as u64);
        append(out, self.value);
    }

    #[inline(always)]
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Fault> {
        let written_at = reader.number()?;
        let value = reader.bytes()?;
        Canonical::new(value).ok_or_else(|| match str::from_utf8(value) {
            Ok(_) => "a value is not canonical JSON",
            Err(_) => "a value is not UTF-8",
        })?;
        Ok(TimestampedValue { written_at, value })
    }
}

/// The built-in `lww-map` data type.
pub struct LwwMap;

impl DataType for LwwMap {
    const SUMMARY: &str =
        "A JSON object, last write wins field by field; an unset removes what it saw";

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        encoded::fold::<Fields>(siblings)
    }

    fn apply(
        _: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let request = Request::parse(operation, parse_step)?;
        let written_at = event.written_at;
        let updates = request.changes.iter().flatten().map(|(field, value)| {
            let value = value.as_ref().map(String::as_bytes);
            (&field[..], value.map(|value| TimestampedValue { written_at, value }))
        });
        encoded::apply_request::<Fields, _>(state, &event.dot, &request, updates.collect())
    }

    fn render(state: &[u8]) -> Result<View, String> {
        let mut body = Vec::with_capacity(state.len());
        body.push(b'{');
        let by_time = |one: &TimestampedValue, other: &TimestampedValue| {
            one.written_at.cmp(&other.written_at)
        };
        encoded::for_each::<Fields>(state, by_time, |field, latest| {
            match field {
                FieldName::Plain(name) => {
                    body.push(b'"');
                    append(&mut body, name);
                    body.push(b'"');
                }
                FieldName::Other(name) => text::put_string(&mut body, name),
            }
            body.push(b':');
            append(&mut body, latest.value);
            body.push(b',');
            ControlFlow::Continue(())
        })?;
        body.pop_if(|last| *last == b',');
        body.push(b'}');
        Ok(View { body, content_type: "application/json" })
    }

    /// Generates operations on few distinct fields and values, so that they conflict.
    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        const FIELDS: &[&str] = &[r#""name""#, r#""age""#, r#""""#, r#""\u00e9\n""#];
        const VALUES: &[&str] = &["1", "1.0", r#""Ada""#, "null", r#"{"b":[],"a":0.5}"#];
        let mut rng = SampleRng::new(seed);
        let mut operation = || {
            let first_field = rng.below(FIELDS.len() as u64) as usize;
            let other =
                (first_field + 1 + rng.below(FIELDS.len() as u64 - 1) as usize) % FIELDS.len();
            let (first_field, other) = (FIELDS[first_field], FIELDS[other]);
            let (first_value, second_value) = (rng.pick(VALUES), rng.pick(VALUES));
            match rng.below(8) {
                0..3 => format!(r#"{{"set":{{{first_field}:{first_value}}}}}"#),
                3 => format!(r#"{{"set":{{{first_field}:{first_value},{other}:{second_value}}}}}"#),
                4..7 => format!(r#"{{"unset":[{first_field}]}}"#),
                _ => format!(r#"{{"unset":[{first_field},{other}]}}"#),
            }
        };
        (0..count).map(|_| operation().into_bytes()).collect()
    }
}

impl Strict for LwwMap {}

/// Operations are idempotent, so retries need no deduplication records.
impl Deduplicating for LwwMap {}

/// Fields and their new values. `None` unsets the field.
type Change = Vec<(String, Option<String>)>;

fn parse_step(json: &[u8]) -> Result<Step<Change>, String> {
    let reject = |reason: &str| Err(format!("{EXPECTED}: {reason}"));
    let Operation { name, value } = Operation::parse(json, EXPECTED)?;
    let fields: Vec<_> = match &name[..] {
        "set" if !value.starts_with('{') => {
            return reject("set takes an object of fields and their values");
        }
        "set" => text::members(&value)
            .map(|(field, value)| (text::unquoted(field), Some(value.to_owned())))
            .collect(),
        "unset" if !value.starts_with('[') => {
            return reject("unset takes an array of names of fields");
        }
        "unset" => {
            if let Some(other) = text::items(&value).find(|item| !item.starts_with('"')) {
                return reject(&format!(
                    "field names in unset must be strings, found {}",
                    text::clipped(other)
                ));
            }
            text::items(&value).map(|field| (text::unquoted(field), None)).collect()
        }
        "clear" if value == "true" => return Ok(Step::Clear),
        "clear" => return reject("clear must be true"),
        _ => return reject(&format!("unknown key {:?}", text::clipped(&name))),
    };
    if fields.is_empty() {
        return reject(&format!("{name} requires at least one field"));
    }
    Ok(Step::Change(fields))
}

#[cfg(test)]
mod tests;
