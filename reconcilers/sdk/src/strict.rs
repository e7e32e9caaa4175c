//! Data types for strict tables, whose states and operations are JSON.
//!
//! In a strict table an item has one state. Operations are carried out on it one after the other,
//! each once, and what is refused changes nothing. So a rule holds by being written down, and there
//! is nothing to merge.
//!
//! ```
//! use kinfold_reconciler::{Dice, Event, JsonStrictType};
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
//!     const SUMMARY: &str = "Seats, of which no more are booked than there are";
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
//!     fn sample(dice: &mut Dice) -> Change {
//!         match dice.below(2) {
//!             0 => Change::Free(dice.below(3) as u32),
//!             _ => Change::Book(dice.below(3) as u32),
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
use crate::{DataType, Dice, Event, Item, Outcome, Sibling, Strict, View};

/// A state that is JSON, with operations that are JSON, for strict tables only.
pub trait JsonStrictType: Serialize + DeserializeOwned + Default {
    /// What clients send. It is serialised for samples alone.
    type Operation: Serialize + DeserializeOwned;
    /// What clients see.
    type View: Serialize;

    /// One line for people: what operations do.
    const SUMMARY: &'static str;
    /// What an operation is, with an example: the beginning of what clients are told of anything
    /// else.
    const EXPECTED: &'static str;

    /// Whether an operation could ever be carried out. An error is for one that no state allows.
    fn check(operation: &Self::Operation) -> Result<(), String> {
        let _ = operation;
        Ok(())
    }

    /// Carries out one operation. An error refuses it, with this text for the client, and nothing
    /// is changed.
    fn apply(&mut self, operation: Self::Operation, event: &Event) -> Result<(), String>;

    /// What a client sees.
    fn view(&self) -> Self::View;

    /// An operation for the law check. Good ones now and then meet a state that refuses them.
    fn sample(rng: &mut Dice) -> Self::Operation;
}

/// A [`JsonStrictType`] as the [`DataType`] that it is.
pub struct Only<S>(PhantomData<S>);

fn parse_operation<S: JsonStrictType>(json: &[u8]) -> Result<S::Operation, String> {
    // serde would take an array for the fields of a struct, in their order.
    if json.trim_ascii_start().first() == Some(&b'[') {
        return Err(format!("{}: this is an array", S::EXPECTED));
    }
    let operation = parse(json, S::EXPECTED)?;
    S::check(&operation)?;
    Ok(operation)
}

impl<S: JsonStrictType> DataType for Only<S> {
    const SUMMARY: &'static str = S::SUMMARY;
    const EAGER: bool = false;

    /// The one state, in the form in which it is written.
    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        match siblings {
            [Sibling { value: None, .. }] => Ok(Outcome::Deleted),
            [Sibling { value: Some(value), .. }] => {
                canonical(&parse_state::<S>(value)?).map(Outcome::Merged)
            }
            _ => Err("this data type is for strict tables, where nothing is merged".to_owned()),
        }
    }

    fn apply(
        _: &Item,
        before: Option<&[u8]>,
        json: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let operation = parse_operation::<S>(json)?;
        let mut after = before.map_or_else(|| Ok(S::default()), parse_state::<S>)?;
        after.apply(operation, event)?;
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
        parse_operation::<S>(json).map(drop)
    }
}
