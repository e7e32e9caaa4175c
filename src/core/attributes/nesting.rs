//! Bounds the recursion of deserialization, so that no input from a peer overflows the stack.

use std::cell::Cell;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// Maximum nesting depth of a write's expressions and values. Covers the deepest input that the
/// parser accepts: 300 levels of parentheses with an `OR` and an `AND` each, plus a value nested 32
/// levels deep.
const MAX_EXPRESSION_DEPTH: u32 = 700;

thread_local! {
    /// Current recursion depth of [`bounded`] on this thread.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// Deserializes a recursive field with a depth limit. Does not change the encoding of `T`.
///
/// # Errors
/// If the field is nested inside `max_depth` other such fields.
pub fn bounded<'de, D, T>(max_depth: u32, deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    let depth = DEPTH.get();
    if depth >= max_depth {
        return Err(D::Error::custom("nested too deeply"));
    }
    DEPTH.set(depth + 1);
    let value = T::deserialize(deserializer);
    DEPTH.set(depth);
    value
}

/// Deserializes a recursive field of an expression or value; for `#[serde(deserialize_with)]`.
pub(crate) fn nested<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    bounded(MAX_EXPRESSION_DEPTH, deserializer)
}
