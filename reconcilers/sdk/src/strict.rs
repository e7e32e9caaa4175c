//! Data types for strict tables, with JSON states and operations.
//!
//! An item in a strict table has a single state. Operations are applied serially and exactly once,
//! and a rejected operation has no effect. A check in `apply` therefore enforces an invariant, and
//! no merge is needed.
//!
//! ```
//! use kinfold_reconciler::{Event, JsonStrictType, SampleRng};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Seats(u32);
//!
//! #[derive(Serialize, Deserialize)]
//! #[serde(rename_all = "snake_case")]
//! enum Change { Free(u32), Book(u32) }
//!
//! impl JsonStrictType for Seats {
//!     type Operation = Change;
//!     type View = u32;
//!     const SUMMARY: &str = "Seats that cannot be overbooked";
//!     const EXPECTED: &str = r#"an operation is {"book":2} or {"free":2}"#;
//!
//!     fn apply(&mut self, change: Change, _: &Event) -> Result<(), String> {
//!         let left = match change {
//!             Change::Free(seats) => self.0.checked_add(seats),
//!             Change::Book(seats) => self.0.checked_sub(seats),
//!         };
//!         self.0 = left.ok_or_else(|| format!("there are {} seats", self.0))?;
//!         Ok(())
//!     }
//!
//!     fn view(&self) -> u32 {
//!         self.0
//!     }
//!
//!     fn sample(rng: &mut SampleRng) -> Change {
//!         match rng.below(2) {
//!             0 => Change::Free(rng.below(3) as u32),
//!             _ => Change::Book(rng.below(3) as u32),
//!         }
//!     }
//! }
//!
//! kinfold_reconciler::export_strict_type!(Seats);
//! ```

use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::json::{canonical, parse, parse_state, samples};
use crate::{DataType, Event, Item, Outcome, SampleRng, Sibling, Strict, View, operation};

/// A data type for strict tables only, whose state and operations are JSON.
pub trait JsonStrictType: Serialize + DeserializeOwned + Default {
    /// The operation that clients send. `Serialize` is needed only for samples.
    type Operation: Serialize + DeserializeOwned;
    /// The representation returned to clients.
    type View: Serialize;

    /// A one-line description of the data type.
    const SUMMARY: &'static str;
    /// Describes a valid operation, with an example. Used as the prefix of parse errors.
    const EXPECTED: &'static str;
    /// Whether clients may also send an [array of operations](crate::operation::for_each). They are
    /// applied in order with the same [`Event`], and if one fails, none has an effect.
    const ACCEPTS_ARRAYS: bool = false;

    /// Validates an operation. Returns an error if no state would allow it.
    fn check(operation: &Self::Operation) -> Result<(), String> {
        let _ = operation;
        Ok(())
    }

    /// Applies an operation. An error is returned to the client and leaves the item unchanged.
    fn apply(&mut self, operation: Self::Operation, event: &Event) -> Result<(), String>;

    /// Returns the client-visible representation of the state.
    fn view(&self) -> Self::View;

    /// Generates an operation for the law check. Good samples are rejected in some states.
    fn sample(rng: &mut SampleRng) -> Self::Operation;
}

/// Adapts a [`JsonStrictType`] to [`DataType`].
pub struct Only<S>(PhantomData<S>);

/// Parses each operation of a request, and passes it to `visit`.
fn for_each_operation<S: JsonStrictType>(
    body: &[u8],
    mut visit: impl FnMut(S::Operation) -> Result<(), String>,
) -> Result<(), String> {
    let mut visit = |json| visit(parse_operation::<S>(json)?);
    if S::ACCEPTS_ARRAYS { operation::for_each(body, visit) } else { visit(body) }
}

fn parse_operation<S: JsonStrictType>(json: &[u8]) -> Result<S::Operation, String> {
    // Reject arrays, which serde would accept as a struct's fields in order.
    if json.trim_ascii_start().first() == Some(&b'[') {
        return Err(format!("{}: unexpected array", S::EXPECTED));
    }
    let operation = parse(json, S::EXPECTED)?;
    S::check(&operation)?;
    Ok(operation)
}

impl<S: JsonStrictType> DataType for Only<S> {
    const SUMMARY: &'static str = S::SUMMARY;
    const EAGER: bool = false;

    /// Returns the single state in canonical form.
    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        match siblings {
            [Sibling { value: None, .. }] => Ok(Outcome::Deleted),
            [Sibling { value: Some(value), .. }] => {
                canonical(&parse_state::<S>(value)?).map(Outcome::Merged)
            }
            _ => {
                Err("this data type is for strict tables only and cannot merge siblings".to_owned())
            }
        }
    }

    fn apply(
        _: &Item,
        before: Option<&[u8]>,
        json: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let mut after = before.map_or_else(|| Ok(S::default()), parse_state::<S>)?;
        for_each_operation::<S>(json, |operation| after.apply(operation, event))?;
        canonical(&after)
    }

    fn render(bytes: &[u8]) -> Result<View, String> {
        Ok(View {
            body: canonical(&parse_state::<S>(bytes)?.view())?,
            content_type: "application/json",
        })
    }

    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        samples(seed, count, S::sample)
    }
}

impl<S: JsonStrictType> Strict for Only<S> {
    const IS_ONLY: bool = true;

    fn check(json: &[u8]) -> Result<(), String> {
        for_each_operation::<S>(json, |_| Ok(()))
    }
}
