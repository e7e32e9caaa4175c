//! Tests the law check on strict data types, which never merge.

mod native;

use std::cell::Cell;

use kinfold_laws::{Failure, Law, Outcome, View};
use native::{NativeSubject, assert_violates, counterexamples_by_seed, values};

fn number(bytes: &[u8]) -> Result<i64, Failure> {
    let text = String::from_utf8_lossy(bytes);
    text.parse().map_err(|_| Failure::Refused(format!("{text:?} is no number")))
}

/// Creates a non-negative counter. `transform` can alter each new value or fail.
fn bounded_counter(
    name: &'static str,
    transform: impl Fn(i64) -> Result<i64, Failure> + 'static,
) -> NativeSubject {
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
        Ok(transform(sum)?.to_string().into_bytes())
    };
    let render =
        |state: &[u8]| Ok(View { body: state.to_vec(), content_type: "text/plain".to_owned() });
    NativeSubject::fold(name, &["1", "2", "-3"], one_state)
        .data_type(apply, render)
        .for_strict_tables()
}

#[test]
fn rejected_operations_are_not_violations() {
    for (seed, counterexample) in counterexamples_by_seed(&bounded_counter("a stock", Ok), 300) {
        assert_eq!(counterexample, None, "seed {seed}");
    }
}

#[test]
fn detects_panic_in_reachable_state() {
    let panicking = bounded_counter("it breaks at four", |sum| match sum {
        4 => Err(Failure::Trapped("it panicked".to_owned())),
        sum => Ok(sum),
    });
    assert_violates(&panicking, &[Law::Operable], 300);
}

#[test]
fn detects_nondeterministic_operation() {
    let calls = Cell::new(0);
    let nondeterministic = bounded_counter("it counts its calls", move |sum| {
        calls.set(calls.get() + 1);
        Ok(sum + calls.get() % 2)
    });
    assert_violates(&nondeterministic, &[Law::Deterministic], 300);
}

#[test]
fn migration_that_changes_current_state_is_violation() {
    let mut register = NativeSubject::fold("converts to cents twice", &["1", "2"], |siblings| {
        Ok(siblings[0].value.clone().map_or(Outcome::Deleted, Outcome::Merged))
    })
    .data_type(
        |_, operation, _| Ok(operation.to_vec()),
        |state| Ok(View { body: state.to_vec(), content_type: String::new() }),
    )
    .for_strict_tables();
    register.migrate = |state| [state, b"00"].concat();
    assert_violates(&register, &[Law::Stable], 20);
}
