//! An observed-remove shopping cart: additions are never lost, and removed items do not reappear.
//!
//! Operations are JSON objects:
//!
//! | operation | effect |
//! | --- | --- |
//! | `{"add":"apple","quantity":2}` | adds two; the quantity defaults to one |
//! | `{"set":"apple","quantity":5}` | replaces the observed quantity with five; zero removes the item |
//! | `{"remove":"apple"}` | removes the observed quantity |
//! | `{"clear":true}` | removes all observed quantities |
//!
//! An array of operations is applied atomically, in order. Its additions after a `set` of the same item
//! raise the quantity of that `set`.
//!
//! With a [scope](Request::scope), an operation observes only the quantities in it, and the earlier ones
//! of its array. It is rejected if one of those may have been summed with later additions.
//!
//! The view maps items to quantities, with keys sorted by UTF-8 bytes: `{"apple":5,"pear":1}`.
//!
//! For concurrent operations:
//!
//! - additions are summed;
//! - `remove` and `set` affect only the additions that they observed, so a concurrent addition
//!   survives with its own quantity (the `state` module describes one exception after long
//!   partitions);
//! - the larger of two `set` quantities wins, so a retried `set` counts once.
//!
//! Tombstones are ignored unless all siblings are tombstones. The store discards the versions that
//! a delete observed, and a concurrent version survives in full.
//!
//! Non-canonical states are rejected, so merging a single sibling returns it unchanged.
//! [`OrCart::apply`] describes the expected format in its errors, and [`OrCart::render`] fails only
//! on malformed states.
//!
//! The merge laws hold because states form a join semilattice and operations only move a state
//! upwards in it. The siblings' own timestamps and dots are not used.

use kinfold_reconciler::causal::clear::{Request, Step};
use kinfold_reconciler::json::text;
use kinfold_reconciler::operation::MAX_OPERATIONS;
use kinfold_reconciler::{
    DataType, Deduplicating, Event, Item, MAX_EXACT_JSON_INTEGER, Outcome, SampleRng, Sibling,
    Strict, View, fold_values,
};
use serde::Deserialize;

use crate::state::{Change, Changes, State};

/// The built-in `or-cart` data type.
pub struct OrCart;

impl DataType for OrCart {
    const SUMMARY: &str =
        "A cart: concurrent additions add up, a removal removes what it saw and nothing else";

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        Ok(match fold_values(siblings, State::decode, State::join)? {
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
        apply_operation(state, operation, event, None)
    }

    fn render(state: &[u8]) -> Result<View, String> {
        let state = State::decode(state)?;
        let mut body = vec![b'{'];
        for (item, quantity) in state.quantities() {
            text::put_string(&mut body, item);
            body.push(b':');
            // 128-bit division is slow in WebAssembly.
            match u64::try_from(quantity) {
                Ok(quantity) => text::put_integer(&mut body, quantity),
                Err(_) => body.extend_from_slice(quantity.to_string().as_bytes()),
            }
            body.push(b',');
        }
        body.pop_if(|last| *last == b',');
        body.push(b'}');
        Ok(View { body, content_type: "application/json" })
    }

    /// Generates operations on few distinct items, so that they conflict.
    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        const ITEMS: &[&str] = &[r#""apple""#, r#""pear""#, r#""fig""#, r#""""#, r#""\u00e9\n""#];
        let mut rng = SampleRng::new(seed);
        let mut operation = || {
            let item = rng.pick(ITEMS);
            match rng.below(8) {
                0 | 1 => format!(r#"{{"add":{item}}}"#),
                2 | 3 => format!(r#"{{"add":{item},"quantity":{}}}"#, 1 + rng.below(3)),
                4 => format!(r#"{{"set":{item},"quantity":{}}}"#, rng.below(3)),
                _ => format!(r#"{{"remove":{item}}}"#),
            }
        };
        (0..count).map(|_| operation().into_bytes()).collect()
    }
}

impl Strict for OrCart {}

impl Deduplicating for OrCart {
    fn apply_once(
        _: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
        operation_id: u64,
    ) -> Result<Vec<u8>, String> {
        apply_operation(state, operation, event, Some(operation_id))
    }
}

/// Applies an operation and returns the new state. Retries are deduplicated if `operation_id` is
/// given.
fn apply_operation(
    state: Option<&[u8]>,
    operation: &[u8],
    event: &Event,
    operation_id: Option<u64>,
) -> Result<Vec<u8>, String> {
    let request = Request::parse(operation, parse_step)?;
    let mut changes = Changes::new();
    for (item, next) in &request.changes {
        changes.entry(item).and_modify(|change| *change = change.then(*next)).or_insert(*next);
    }
    let mut state = state.map_or_else(|| Ok(State::default()), State::decode)?;
    if state.record_request(event, operation_id, &changes)? {
        let (actor, counter) = (&event.dot.actor[..], event.dot.counter);
        if let Some(scope) = &request.clear {
            state.clear(scope, actor)?;
        }
        state.apply(&changes, &request.scope.unwrap_or_default(), (actor, counter))?;
    }
    Ok(state.encode())
}

// The sum of an array's quantities must fit the amount of a record.
const _: () = assert!(MAX_EXACT_JSON_INTEGER * MAX_OPERATIONS as u64 <= i64::MAX as u64);

/// Parses one operation. A change comes with its item.
fn parse_step(json: &[u8]) -> Result<Step<(String, Change)>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RawOperation {
        add: Option<String>,
        set: Option<String>,
        remove: Option<String>,
        quantity: Option<u64>,
        clear: Option<bool>,
    }

    let expected = |reason: &str| {
        format!(
            "an operation on a cart is {{\"add\":\"apple\",\"quantity\":2}}, \
             {{\"set\":\"apple\",\"quantity\":5}}, {{\"remove\":\"apple\"}} or \
             {{\"clear\":true}}: {reason}"
        )
    };
    // Reject arrays, which serde would accept as a struct's fields in order.
    if json.trim_ascii_start().first() != Some(&b'{') {
        return Err(expected("expected a JSON object"));
    }
    let fields: RawOperation =
        serde_json::from_slice(json).map_err(|error| expected(&error.to_string()))?;
    match fields.clear {
        // A comma means a second key, even if its value is null.
        Some(_) if json.contains(&b',') => return Err(expected("clear accepts no other key")),
        Some(true) => return Ok(Step::Clear),
        Some(false) => return Err(expected("clear must be true")),
        None => {}
    }
    let quantity = fields.quantity;
    if quantity.is_some_and(|quantity| quantity > MAX_EXACT_JSON_INTEGER) {
        return Err(expected("quantity must be at most 9007199254740991"));
    }
    let change = match (fields.add, fields.set, fields.remove, quantity) {
        (Some(_), None, None, Some(0)) => Err("the quantity to add must be positive"),
        (Some(item), None, None, quantity) => Ok((item, Change::Add(quantity.unwrap_or(1)))),
        (None, Some(item), None, Some(0)) | (None, None, Some(item), None) => {
            Ok((item, Change::RemoveAndAdd(0)))
        }
        (None, Some(item), None, Some(quantity)) => Ok((item, Change::Set(quantity))),
        (None, Some(_), None, None) => Err("set requires a quantity"),
        (None, None, Some(_), Some(_)) => Err("remove does not accept a quantity"),
        _ => Err("expected exactly one of add, set, remove and clear"),
    };
    change.map(Step::Change).map_err(expected)
}

#[cfg(test)]
mod tests;
