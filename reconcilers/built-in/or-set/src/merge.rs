//! An observed-remove (add-wins) set of JSON values.
//!
//! An operation is a JSON object with one key:
//!
//! | operation | effect |
//! | --- | --- |
//! | `{"add":"apple"}` | adds any JSON value |
//! | `{"remove":"apple"}` | removes the observed additions of the value |
//! | `{"add_all":["apple","pear"]}` | adds several values atomically |
//! | `{"remove_all":["apple","pear"]}` | removes the observed additions of several values |
//!
//! `{"add":["apple","pear"]}` adds a single value, the array. Removing a missing value is not an
//! error, since another client may have removed it first.
//!
//! The view is a sorted JSON array: `null`, `false`, `true`, numbers, strings, arrays, objects.
//! [`kinfold_reconciler::json::text`] defines order and equality: `1` equals `1.0` but not `"1"`,
//! and the order of object keys is irrelevant.
//!
//! An addition wins over a concurrent removal. Removed values leave no tombstones, so the state
//! size depends on the current elements and one counter per actor, not on the history.
//!
//! Item tombstones are ignored unless all siblings are tombstones, so a version concurrent with a
//! delete survives in full.
//!
//! Non-canonical states are rejected, so merging a single sibling returns it unchanged.
//! [`OrSet::apply`] describes the expected format in its errors, and [`OrSet::render`] fails only
//! on malformed states.
//!
//! The merge laws hold because states form a join semilattice ([`kinfold_reconciler::causal`],
//! keyed by canonical JSON) and operations only move a state upwards in it. The siblings' own
//! timestamps and dots are not used.

use std::collections::BTreeSet;

use kinfold_reconciler::causal::Causal;
use kinfold_reconciler::json::text::{self, Ordered};
use kinfold_reconciler::operation::Operation;
use kinfold_reconciler::{
    DataType, Deduplicating, Event, Item, Outcome, SampleRng, Sibling, Strict, View, fold_values,
};

/// The prefix of error messages for invalid operations.
const EXPECTED: &str = "an operation on a set is {\"add\":\"apple\"}, {\"remove\":\"apple\"}, \
                        {\"add_all\":[\"apple\",\"pear\"]} or {\"remove_all\":[…]}, \
                        of any JSON values";

type State<'a> = Causal<'a, ()>;

/// The built-in `or-set` data type.
pub struct OrSet;

impl DataType for OrSet {
    const SUMMARY: &str =
        "A set of JSON values: a removal removes what it saw, an addition made meanwhile stays";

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
        let Operation { name, value } = Operation::parse(operation, EXPECTED)?;
        let mut state = state.map_or_else(|| Ok(State::default()), decode)?;
        let (actor, counter) = (&event.dot.actor, event.dot.counter);
        state.see(actor, counter)?;
        match &name[..] {
            "add" => state.write(&value, (), actor, counter),
            "remove" => state.remove(&value),
            "add_all" => {
                for element in elements(&name, &value)? {
                    state.write(element, (), actor, counter);
                }
            }
            "remove_all" => {
                for element in elements(&name, &value)? {
                    state.remove(element);
                }
            }
            _ => {
                let name = text::clipped(&name);
                return Err(format!("{EXPECTED}: unknown key {name:?}"));
            }
        }
        Ok(state.encode())
    }

    fn render(state: &[u8]) -> Result<View, String> {
        let state = decode(state)?;
        let mut sorted = BTreeSet::new();
        sorted.extend(state.keys().keys().map(|text| Ordered(text)));
        let mut body = vec![b'['];
        for Ordered(text) in sorted {
            if body.len() > 1 {
                body.push(b',');
            }
            body.extend_from_slice(text.as_bytes());
        }
        body.push(b']');
        Ok(View { body, content_type: "application/json" })
    }

    /// Generates operations on few distinct values, some in several representations, so that they
    /// conflict.
    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        const VALUES: &[&str] = &[
            r#""apple""#,
            r#""\u0061pple""#,
            "1",
            "1.0",
            "null",
            r#"{"a":1,"b":[]}"#,
            r#"{"b":[],"a":1e0}"#,
            r#"["pear"]"#,
        ];
        let mut rng = SampleRng::new(seed);
        let mut operation = || {
            let (one, other) = (rng.pick(VALUES), rng.pick(VALUES));
            match rng.below(8) {
                0..3 => format!(r#"{{"add":{one}}}"#),
                3..6 => format!(r#"{{"remove":{one}}}"#),
                6 => format!(r#"{{"add_all":[{one},{other}]}}"#),
                _ => format!(r#"{{"remove_all":[{one},{other}]}}"#),
            }
        };
        (0..count).map(|_| operation().into_bytes()).collect()
    }
}

impl Strict for OrSet {}

/// Operations are idempotent, so retries need no deduplication records.
impl Deduplicating for OrSet {}

/// Parses the non-empty array argument of `add_all` or `remove_all`.
fn elements<'a>(name: &str, value: &'a str) -> Result<impl Iterator<Item = &'a str>, String> {
    if !value.starts_with('[') || value == "[]" {
        return Err(format!("{EXPECTED}: {name} takes an array of at least one value"));
    }
    Ok(text::items(value))
}

fn decode(bytes: &[u8]) -> Result<State<'_>, String> {
    let check = |key: &str| match text::is_canonical(key) {
        true => Ok(()),
        false => Err("an element is not canonical JSON"),
    };
    State::decode(bytes, check).map_err(|error| format!("invalid or-set state: {error}"))
}

#[cfg(test)]
mod tests;
