//! A map CRDT with last-write-wins per field. Concurrent writes to different fields are all
//! preserved.
//!
//! An operation is a JSON object with one key:
//!
//! | operation | effect |
//! | --- | --- |
//! | `{"set":{"name":"Ada","age":36}}` | atomically sets the fields to any JSON values |
//! | `{"unset":["name"]}` | removes the observed writes to the fields |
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

use kinfold_reconciler::causal::{Causal, Content};
use kinfold_reconciler::json::text;
use kinfold_reconciler::operation::Operation;
use kinfold_reconciler::varint::{self, Fault, Reader};
use kinfold_reconciler::{
    DataType, Deduplicating, Event, Item, Outcome, SampleRng, Sibling, Strict, View, fold_values,
};

/// The prefix of error messages for invalid operations.
const EXPECTED: &str = "an operation on a map is {\"set\":{\"name\":\"Ada\",\"age\":36}} \
                        or {\"unset\":[\"name\"]}";

type State<'a> = Causal<'a, TimestampedValue<'a>>;

/// A field's value and write timestamp, ordered by timestamp first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TimestampedValue<'a> {
    written_at: u64,
    /// Canonical JSON.
    value: &'a str,
}

impl<'a> Content<'a> for TimestampedValue<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        varint::put(out, self.written_at);
        varint::put_bytes(out, self.value.as_bytes());
    }

    fn decode(reader: &mut Reader<'a>) -> Result<Self, Fault> {
        let written_at = reader.number()?;
        let value = str::from_utf8(reader.bytes()?).map_err(|_| "a value is not UTF-8")?;
        if !text::is_canonical(value) {
            return Err("a value is not canonical JSON");
        }
        Ok(TimestampedValue { written_at, value })
    }
}

/// The built-in `lww-map` data type.
pub struct LwwMap;

impl DataType for LwwMap {
    const SUMMARY: &str =
        "A JSON object, last write wins field by field; an unset removes what it saw";

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        Ok(match fold_values(siblings, decode, State::join)? {
            Some(state) => Outcome::Merged(state.encode()),
            None => Outcome::Deleted,
        })
    }

    fn apply(
        _: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let operation = parse(operation)?;
        let mut state = state.map_or_else(|| Ok(State::default()), decode)?;
        let (actor, counter) = (&event.dot.actor, event.dot.counter);
        state.see(actor, counter)?;
        for (field, value) in &operation {
            match value {
                Some(value) => {
                    let written_at = event.written_at;
                    state.write(field, TimestampedValue { written_at, value }, actor, counter);
                }
                None => state.remove(field),
            }
        }
        Ok(state.encode())
    }

    fn render(state: &[u8]) -> Result<View, String> {
        let state = decode(state)?;
        let mut body = vec![b'{'];
        for (field, writes) in state.keys() {
            let winner = writes
                .iter()
                .max_by_key(|write| (write.content.written_at, write.actor, write.counter));
            let latest = winner.expect("every field has a write").content;
            if body.len() > 1 {
                body.push(b',');
            }
            text::put_string(&mut body, field);
            body.push(b':');
            body.extend_from_slice(latest.value.as_bytes());
        }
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

/// Parses an operation into fields and their new values. `None` unsets the field.
fn parse(operation: &[u8]) -> Result<Vec<(String, Option<String>)>, String> {
    let reject = |reason: &str| Err(format!("{EXPECTED}: {reason}"));
    let Operation { name, value } = Operation::parse(operation, EXPECTED)?;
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
        _ => return reject(&format!("unknown key {:?}", text::clipped(&name))),
    };
    if fields.is_empty() {
        return reject(&format!("{name} requires at least one field"));
    }
    Ok(fields)
}

fn decode(bytes: &[u8]) -> Result<State<'_>, String> {
    State::decode(bytes, |_| Ok(())).map_err(|error| format!("invalid lww-map state: {error}"))
}

#[cfg(test)]
mod tests;
