//! Data types for strict tables: what nobody has to merge, and what goes wrong all the same.

mod native;

use std::cell::Cell;

use kinfold_laws::{Failure, Law, Outcome, View};
use native::{Native, found, values, verdicts};

fn number(bytes: &[u8]) -> Result<i64, Failure> {
    let text = String::from_utf8_lossy(bytes);
    text.parse().map_err(|_| Failure::Refused(format!("{text:?} is no number")))
}

/// A number that does not go below zero. `changed` says what becomes of it.
fn stock(name: &'static str, changed: impl Fn(i64) -> Result<i64, Failure> + 'static) -> Native {
    let one_state = |siblings: &[&_]| {
        Ok(match values(siblings).next() {
            Some(state) => Outcome::Merged(state.to_vec()),
            None => Outcome::Deleted,
        })
    };
    let apply = move |state: Option<&[u8]>, operation: &[u8], _: &_| {
        let sum = state.map_or(Ok(0), number)? + number(operation)?;
        if sum < 0 {
            return Err(Failure::Refused("that is more than there is".to_owned()));
        }
        Ok(changed(sum)?.to_string().into_bytes())
    };
    let render =
        |state: &[u8]| Ok(View { body: state.to_vec(), content_type: "text/plain".to_owned() });
    Native::fold(name, &["1", "2", "-3"], one_state).data_type(apply, render).for_strict_tables()
}

#[test]
fn refusals_are_no_mistake() {
    for (seed, wrong) in verdicts(&stock("a stock", Ok), 300) {
        assert_eq!(wrong, None, "seed {seed}");
    }
}

#[test]
fn a_panic_on_a_state_of_its_own_is_found() {
    let fragile = stock("it breaks at four", |sum| match sum {
        4 => Err(Failure::Trapped("it panicked".to_owned())),
        sum => Ok(sum),
    });
    found(&fragile, &[Law::Operable], 300);
}

#[test]
fn another_result_the_next_time_is_found() {
    let calls = Cell::new(0);
    let moody = stock("it counts its calls", move |sum| {
        calls.set(calls.get() + 1);
        Ok(sum + calls.get() % 2)
    });
    found(&moody, &[Law::Deterministic], 300);
}
