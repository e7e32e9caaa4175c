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
//! | `{"clear":true}` | removes all observed additions |
//!
//! An array of operations is applied atomically, in order. With a [scope](Request::scope), a removal
//! observes only the additions in it, and the earlier ones of its array.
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

use std::cmp::Ordering;
use std::ops::ControlFlow;

use kinfold_reconciler::bytes::append;
use kinfold_reconciler::causal::clear::{Request, Step};
use kinfold_reconciler::causal::encoded::{self, Schema};
use kinfold_reconciler::json::text::{self, Canonical, Sorter};
use kinfold_reconciler::operation::Operation;
use kinfold_reconciler::varint::Fault;
use kinfold_reconciler::{
    DataType, Deduplicating, Event, Item, Outcome, SampleRng, Sibling, Strict, View,
};

/// The prefix of error messages for invalid operations.
const EXPECTED: &str = "an operation on a set is {\"add\":\"apple\"}, {\"remove\":\"apple\"}, \
                        {\"add_all\":[\"apple\",\"pear\"]} or {\"remove_all\":[…]}, \
                        of any JSON values, or {\"clear\":true}";

/// The built-in `or-set` data type.
pub struct OrSet;

impl DataType for OrSet {
    const SUMMARY: &str =
        "A set of JSON values: a removal removes what it saw, an addition made meanwhile stays";

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        encoded::fold::<Self>(siblings)
    }

    fn apply(
        _: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let request = Request::parse(operation, Change::parse)?;
        let mut updates = Vec::new();
        for Change { is_addition, is_list, value } in &request.changes {
            let content = is_addition.then_some(());
            if *is_list {
                updates.extend(text::items(value).map(|element| (element, content)));
            } else {
                updates.push((&value[..], content));
            }
        }
        encoded::apply_request::<Self, _>(state, &event.dot, &request, updates)
    }

    fn render(state: &[u8]) -> Result<View, String> {
        let mut body = Vec::with_capacity(state.len());
        body.push(b'[');
        // The state is in bytewise order, which for strings is usually the order of the view.
        let (mut previous, mut sorted_count, mut is_sorted) = (None::<Canonical>, 0, true);
        let mut sorter = Sorter::default();
        encoded::for_each::<Self>(
            state,
            |(), ()| Ordering::Equal,
            |element, ()| {
                is_sorted = is_sorted
                    && previous.replace(element).is_none_or(|previous| previous.precedes(&element));
                if is_sorted {
                    put_element(&mut body, element.as_bytes());
                    sorted_count += 1;
                } else {
                    sorter.push(element);
                }
                ControlFlow::Continue(())
            },
        )?;
        if !is_sorted {
            // Start over with the elements that are already in the body.
            encoded::for_each::<Self>(
                state,
                |(), ()| Ordering::Equal,
                |element, ()| {
                    sorter.push(element);
                    sorted_count -= 1;
                    if sorted_count == 0 {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                },
            )?;
            body.truncate(1);
            sorter.sorted().for_each(|element| put_element(&mut body, element));
        }
        body.pop_if(|last| *last == b',');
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

/// An addition or a removal.
struct Change {
    is_addition: bool,
    /// Whether `value` is a non-empty array of elements, instead of one element.
    is_list: bool,
    /// Canonical JSON.
    value: String,
}

impl Change {
    fn parse(json: &[u8]) -> Result<Step<Change>, String> {
        let Operation { name, value } = Operation::parse(json, EXPECTED)?;
        let (is_addition, is_list) = match &name[..] {
            "add" => (true, false),
            "remove" => (false, false),
            "add_all" => (true, true),
            "remove_all" => (false, true),
            "clear" if value == "true" => return Ok(Step::Clear),
            "clear" => return Err(format!("{EXPECTED}: clear must be true")),
            _ => return Err(format!("{EXPECTED}: unknown key {:?}", text::clipped(&name))),
        };
        if is_list && (!value.starts_with('[') || value == "[]") {
            return Err(format!("{EXPECTED}: {name} takes an array of at least one value"));
        }
        Ok(Step::Change(Change { is_addition, is_list, value }))
    }
}

#[inline(always)]
fn put_element(body: &mut Vec<u8>, element: &[u8]) {
    append(body, element);
    body.push(b',');
}

impl Schema for OrSet {
    const NAME: &str = "or-set";
    const OVERWRITES: bool = false;
    type Key<'a> = Canonical<'a>;
    type Content<'a> = ();

    #[inline(always)]
    fn decode_key(bytes: &[u8]) -> Result<Canonical<'_>, Fault> {
        Canonical::new(bytes).ok_or_else(|| match str::from_utf8(bytes) {
            Ok(_) => "an element is not canonical JSON",
            Err(_) => "a key is not UTF-8",
        })
    }
}

#[cfg(test)]
mod tests;
