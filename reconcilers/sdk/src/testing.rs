//! Runs the law check as a unit test, and provides helpers for testing a merge.
//!
//! [`check`] and its variants run the engine that nodes use on every upload, but natively, which is
//! faster. A counterexample is shrunk and reported as a test failure with the seed that reproduces
//! it. A panic in the merge is reported as a violation.
//!
//! The fuel, memory and output limits apply only in the sandbox; test them with `kinfold reconciler
//! check`. Finding no counterexample is not a proof.
//!
//! | variable | meaning |
//! | --- | --- |
//! | `KINFOLD_SEED` | the seed for test cases; random by default, since a correct merge passes with any seed |
//! | `KINFOLD_CASES` | the number of cases; [`DEFAULT_CASES`] by default |

mod replica;
mod subject;

use std::collections::hash_map::RandomState;
use std::env;
use std::hash::BuildHasher;
use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::time::Duration;

pub use kinfold_laws::Report;
use kinfold_laws::{self as laws, Kind, Samples, Settings, Subject, Verdict};

use crate::strict::Only;
use crate::{
    DataType, Dot, Editable, Event, Item, JsonStrictType, Outcome, Reconciler, SemanticEq, Sibling,
    Validator,
};

pub use replica::{Replica, join, meet, view};
pub use subject::Fold;
use subject::{DataTypeSubject, FoldSubject, ReconcilerSubject, catch_panic, from_laws, to_laws};

/// The default number of cases per test, twice as many as for an upload. Each takes about forty
/// merges.
pub const DEFAULT_CASES: u64 = 2_000;

/// The length of a real actor id. [`event`] and [`Replica`] use it so that test states have
/// realistic sizes.
pub const ACTOR_BYTES: usize = 16;

/// Runs the law check. Panics if it finds a counterexample or cannot check any case.
#[track_caller]
pub fn check<M: Reconciler>() {
    conclude(&report::<M>(seed(), cases()));
}

/// Like [`check`], for a data type.
#[track_caller]
pub fn check_data_type<D: DataType>() {
    conclude(&report_data_type::<D>(seed(), cases()));
}

/// Like [`check`], for a strict data type. Checks that operations are deterministic and leave a
/// usable state.
#[track_caller]
pub fn check_strict_type<S: JsonStrictType>() {
    conclude(&report_strict_type::<S>(seed(), cases()));
}

/// Like [`check`], but compares merge results with [`SemanticEq`].
#[track_caller]
pub fn check_by_meaning<M: Reconciler + SemanticEq>() {
    let subject = ReconcilerSubject::<M>(Some(M::equal), PhantomData);
    conclude(&run_law_check(&subject, seed(), cases()));
}

/// Like [`check_by_meaning`], for a data type. Equivalent states must render the same view.
#[track_caller]
pub fn check_data_type_by_meaning<D: DataType + SemanticEq>() {
    let subject = DataTypeSubject::<D>(Kind::DataType, Some(D::equal), None, PhantomData);
    conclude(&run_law_check(&subject, seed(), cases()));
}

/// Like [`check_data_type`], and also saves documents with [`Editable::edit`].
#[track_caller]
pub fn check_editable<D: Editable>() {
    let subject = DataTypeSubject::<D>(Kind::DataType, None, Some(D::edit), PhantomData);
    conclude(&run_law_check(&subject, seed(), cases()));
}

/// Like [`check_editable`], but compares states with [`SemanticEq`].
#[track_caller]
pub fn check_editable_by_meaning<D: Editable + SemanticEq>() {
    let subject = DataTypeSubject::<D>(Kind::DataType, Some(D::equal), Some(D::edit), PhantomData);
    conclude(&run_law_check(&subject, seed(), cases()));
}

/// Like [`check`], for a validator. Checks that no write of the `samples` makes it panic.
#[track_caller]
pub fn check_validator<V: Validator>(samples: &[&str]) {
    let samples = Samples::Given(samples.iter().map(|text| text.as_bytes().to_vec()).collect());
    conclude(&laws::check_validator(
        &|old, new| catch_panic(|| V::validate(&item(), old, new)),
        &samples,
        Settings::new(seed(), cases()),
        &mut |_| ControlFlow::Continue(()),
    ));
}

/// Validates a write that replaces `old` with `new`, and returns the message of a rejection.
pub fn validate<V: Validator>(old: Option<&str>, new: Option<&str>) -> Result<(), String> {
    V::validate(&item(), old.map(str::as_bytes), new.map(str::as_bytes))
}

/// Validates the insertion of a value that expires after `ttl`.
pub fn validate_ttl<V: Validator>(new: &str, ttl: Duration) -> Result<(), String> {
    validate::<V>(None, Some(new))?;
    V::validate_ttl(&item(), new.as_bytes(), ttl)
}

/// Runs the law check and returns its report instead of panicking.
pub fn report<M: Reconciler>(seed: u64, cases: u64) -> Report {
    run_law_check(&ReconcilerSubject::<M>(None, PhantomData), seed, cases)
}

/// Like [`report`], for a data type.
pub fn report_data_type<D: DataType>(seed: u64, cases: u64) -> Report {
    run_law_check(&DataTypeSubject::<D>(Kind::DataType, None, None, PhantomData), seed, cases)
}

/// Like [`report`], for a strict data type.
pub fn report_strict_type<S: JsonStrictType>(seed: u64, cases: u64) -> Report {
    run_law_check(&DataTypeSubject::<Only<S>>(Kind::Strict, None, None, PhantomData), seed, cases)
}

/// Checks the merge laws on the given siblings (at least one), and returns any violation as an
/// error. If the merge rejects the siblings, it must do so in every order.
///
/// ```
/// # use kinfold_reconciler::{Item, Outcome, Reconciler, Sibling, testing};
/// # struct Last;
/// # impl Reconciler for Last {
/// #     const SUMMARY: &str = "The last";
/// #     fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
/// #         let last = siblings.iter().max_by_key(|one| (one.written_at, &one.dot));
/// #         Ok(last.and_then(|one| one.value.clone()).map_or(Outcome::Deleted, Outcome::Merged))
/// #     }
/// # }
/// let (put, gone) = (testing::sibling(Some(b"a"), 1, 1, 1), testing::sibling(None, 1, 2, 1));
/// assert_eq!(testing::check_siblings(Last::fold, &[put, gone]), Ok(()));
/// ```
pub fn check_siblings(fold: Fold, siblings: &[Sibling]) -> Result<(), String> {
    let siblings = siblings.iter().map(to_laws).collect();
    laws::check_siblings(&FoldSubject(fold), siblings)
        .map_err(|counterexample| counterexample.to_string())
}

/// Merges `values`, written in this order by distinct actors. Panics unless the result is a UTF-8
/// value.
#[track_caller]
pub fn fold<M: Reconciler>(values: &[&str]) -> String {
    let numbered = values.iter().zip(1..);
    let siblings: Vec<Sibling> =
        numbered.map(|(value, n)| sibling(Some(value.as_bytes()), n, n as u8, 1)).collect();
    match M::fold(&item(), &siblings) {
        Ok(Outcome::Merged(value)) => String::from_utf8(value).expect("the fold is text"),
        Ok(outcome) => panic!("merging {values:?} returned {outcome:?} instead of a value"),
        Err(error) => panic!("merging {values:?} failed: {error}"),
    }
}

/// Creates a sibling. A `value` of `None` is a tombstone.
pub fn sibling(value: Option<&[u8]>, written_at: u64, actor: u8, counter: u64) -> Sibling {
    Sibling {
        value: value.map(<[u8]>::to_vec),
        content_type: value.map_or(String::new(), |_| "application/json".to_owned()),
        written_at,
        dot: Dot { actor: vec![actor], counter },
    }
}

/// Returns a fixed item for tests.
pub fn item() -> Item {
    Item { table: "things".to_owned(), partition_key: b"one".to_vec(), sort_key: None }
}

/// Creates an event with the given dot and a timestamp of zero.
pub fn event(actor: u8, counter: u64) -> Event {
    Event { dot: Dot { actor: vec![actor; ACTOR_BYTES], counter }, written_at: 0 }
}

/// Converts the result of merging `inputs` (at least one) to a sibling for later merges. It gets
/// the greatest `(written_at, dot)` pair of the inputs.
pub fn stand_in(inputs: &[Sibling], outcome: Outcome) -> Sibling {
    let inputs: Vec<laws::Sibling> = inputs.iter().map(to_laws).collect();
    let inputs: Vec<&laws::Sibling> = inputs.iter().collect();
    from_laws(&laws::stand_in(&inputs, outcome.into_value()))
}

fn env_u64(name: &str) -> Option<u64> {
    let value = env::var(name).ok()?;
    let number = value.parse();
    Some(number.unwrap_or_else(|error| panic!("{name} must be a number, got {value:?}: {error}")))
}

fn seed() -> u64 {
    env_u64("KINFOLD_SEED").unwrap_or_else(|| RandomState::new().hash_one("seed"))
}

fn cases() -> u64 {
    env_u64("KINFOLD_CASES").unwrap_or(DEFAULT_CASES)
}

fn run_law_check(subject: &dyn Subject, seed: u64, cases: u64) -> Report {
    let settings = Settings::new(seed, cases);
    laws::check(subject, &Samples::Module, settings, &mut |_| ControlFlow::Continue(()))
}

/// Returns the number of resolved cases. Panics if the report has a counterexample or no case was
/// checked.
#[track_caller]
pub fn conclude(report: &Report) -> u64 {
    match &report.verdict {
        Verdict::NoCounterexample { cases } => {
            println!("no counterexample in {cases} cases (seed {})", report.seed);
            for note in &report.notes {
                println!("note: {note}");
            }
            *cases
        }
        Verdict::Unchecked { reason } => {
            panic!("nothing was checked: {reason}; provide samples that the module accepts")
        }
        Verdict::Violated(counterexample) => panic!(
            "{}\n  or natively:  KINFOLD_SEED={} KINFOLD_CASES={} cargo test\n",
            counterexample.report("kinfold reconciler check FILE"),
            counterexample.seed,
            counterexample.case + 1,
        ),
    }
}
