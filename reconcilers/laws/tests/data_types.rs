//! Tests that the law check detects subtly broken data types on every seed, and passes correct
//! ones.

mod native;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use kinfold_laws::{Event, Failure, Law, Outcome, Sibling, Verdict, View};
use native::{NativeSubject, assert_violates, counterexamples_by_seed, report, values};
use serde::de::DeserializeOwned;
use serde_json::json;

const COUNTER_OPERATIONS: &[&str] = &["1", "2", "5", "-3"];
/// `+a` adds, `-a` removes.
const SET_OPERATIONS: &[&str] = &["+a", "+b", "+c", "+d", "+e", "-a", "-b", "-c", "-d"];

fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes).map_err(|error| Failure::Refused(error.to_string()))
}

fn to_json(value: impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(&value).expect("JSON")
}

/// Joins states pairwise. The item is deleted only if all siblings are tombstones.
fn join_all<T: DeserializeOwned + serde::Serialize>(
    siblings: &[&Sibling],
    join: impl Fn(T, T) -> T,
) -> Result<Outcome, Failure> {
    let mut joined: Option<T> = None;
    for value in values(siblings) {
        let next = read(value)?;
        joined = Some(match joined {
            Some(joined) => join(joined, next),
            None => next,
        });
    }
    Ok(joined.map_or(Outcome::Deleted, |joined| Outcome::Merged(to_json(joined))))
}

fn state<T: DeserializeOwned + Default>(state: Option<&[u8]>) -> Result<T, Failure> {
    state.map_or(Ok(T::default()), read)
}

fn render_raw(state: &[u8]) -> Result<View, Failure> {
    Ok(View { body: state.to_vec(), content_type: "application/json".to_owned() })
}

fn actor(event: &Event) -> String {
    event.dot.actor.iter().map(|byte| format!("{byte:x}")).collect()
}

/// Maps each actor to its counter and sum.
type Sums = BTreeMap<String, (u64, i64)>;

fn join_sums(mut one: Sums, other: Sums) -> Sums {
    for (actor, theirs) in other {
        let ours = one.entry(actor).or_insert(theirs);
        *ours = theirs.max(*ours);
    }
    one
}

/// A two-phase set: the added and the removed elements.
type TwoPhaseSet = (BTreeSet<String>, BTreeSet<String>);

fn join_sets(mut one: TwoPhaseSet, other: TwoPhaseSet) -> TwoPhaseSet {
    one.0.extend(other.0);
    one.1.extend(other.1);
    one
}

fn apply_set_operation(sets: &mut TwoPhaseSet, operation: &[u8]) -> Result<(), Failure> {
    let text = std::str::from_utf8(operation).unwrap_or_default();
    match text.split_at_checked(1) {
        Some(("+", name)) => sets.0.insert(name.to_owned()),
        Some(("-", name)) => sets.1.insert(name.to_owned()),
        _ => return Err(Failure::Refused("+name or -name".to_owned())),
    };
    Ok(())
}

#[test]
fn correct_data_types_pass() {
    let correct = [
        NativeSubject::fold("a counter by actor", COUNTER_OPERATIONS, |siblings| {
            join_all(siblings, join_sums)
        })
        .data_type(
            |before, step, event| {
                let mut sums: Sums = state(before)?;
                let pair = sums.entry(actor(event)).or_default();
                *pair = (event.dot.counter, pair.1 + read::<i64>(step)? % 1_000);
                Ok(to_json(sums))
            },
            render_raw,
        ),
        NativeSubject::fold("a set with tombstones", SET_OPERATIONS, |siblings| {
            join_all(siblings, join_sets)
        })
        .data_type(
            |before, operation, _| {
                let mut sets: TwoPhaseSet = state(before)?;
                apply_set_operation(&mut sets, operation)?;
                Ok(to_json(sets))
            },
            render_raw,
        ),
    ];
    for subject in &correct {
        for (seed, verdict) in counterexamples_by_seed(subject, 300) {
            assert_eq!(verdict, None, "{}, seed {seed}", subject.name);
        }
    }
    // A state that grows without bound obeys the laws but gets a warning.
    let log = NativeSubject::fold("a log", SET_OPERATIONS, |siblings| {
        join_all::<BTreeSet<String>>(siblings, |mut one, other| {
            one.extend(other);
            one
        })
    })
    .data_type(
        |before, operation, event| {
            let mut log: BTreeSet<String> = state(before)?;
            let text = String::from_utf8_lossy(operation);
            log.insert(format!("{} {} {text}", event.dot.counter, actor(event)));
            Ok(to_json(log))
        },
        render_raw,
    );
    let report = report(&log, 1, 100);
    assert!(matches!(report.verdict, Verdict::NoCounterexample { .. }));
    assert!(report.notes[0].starts_with("a state grows by about "), "{:?}", report.notes);
}

/// Returns a correct set, whose host times out after `max_calls` calls.
fn set_with_timeout(max_calls: u64) -> NativeSubject {
    let calls = Rc::new(Cell::new(0));
    let start_call = move || match calls.replace(calls.get() + 1) >= max_calls {
        true => Err(Failure::Unavailable("timed out".to_owned())),
        false => Ok(()),
    };
    let start_fold = start_call.clone();
    let start_apply = start_call.clone();
    NativeSubject::fold("a set on a slow host", SET_OPERATIONS, move |siblings| {
        start_fold()?;
        join_all(siblings, join_sets)
    })
    .data_type(
        move |before, operation, _| {
            start_apply()?;
            let mut sets: TwoPhaseSet = state(before)?;
            apply_set_operation(&mut sets, operation)?;
            Ok(to_json(sets))
        },
        move |state| start_call().and_then(|()| render_raw(state)),
    )
}

#[test]
fn timeout_at_any_call_is_not_a_violation() {
    let run = |max_calls| report(&set_with_timeout(max_calls), 1, 1);
    let complete = run(u64::MAX);
    assert!(matches!(complete.verdict, Verdict::NoCounterexample { .. }));

    for max_calls in 0..complete.calls {
        if let Verdict::Violated(counterexample) = run(max_calls).verdict {
            panic!("timeout at call {max_calls}: {counterexample}");
        }
    }
}

fn broken_data_types() -> Vec<(NativeSubject, &'static [Law])> {
    use Law::*;
    vec![
        (
            NativeSubject::fold("a number: the greater wins", COUNTER_OPERATIONS, |siblings| {
                join_all(siblings, |one: i64, other: i64| one.max(other))
            })
            .data_type(
                |before, step, _| {
                    let sum = state::<i64>(before)?.wrapping_add(read::<i64>(step)?);
                    Ok(to_json(sum))
                },
                render_raw,
            ),
            &[DataType],
        ),
        (
            NativeSubject::fold(
                "a sum by actor without its counter",
                COUNTER_OPERATIONS,
                |siblings| {
                    join_all(siblings, |mut one: BTreeMap<String, i64>, other| {
                        for (actor, theirs) in other {
                            let ours = one.entry(actor).or_insert(theirs);
                            *ours = theirs.max(*ours);
                        }
                        one
                    })
                },
            )
            .data_type(
                |before, step, event| {
                    let mut sums: BTreeMap<String, i64> = state(before)?;
                    *sums.entry(actor(event)).or_default() += read::<i64>(step)? % 1_000;
                    Ok(to_json(sums))
                },
                render_raw,
            ),
            &[DataType],
        ),
        (
            NativeSubject::fold("sums versioned by the clock", COUNTER_OPERATIONS, |siblings| {
                join_all(siblings, join_sums)
            })
            .data_type(
                |before, step, event| {
                    let mut sums: Sums = state(before)?;
                    let pair = sums.entry(actor(event)).or_default();
                    *pair = (event.written_at_us, pair.1 + read::<i64>(step)? % 1_000);
                    Ok(to_json(sums))
                },
                render_raw,
            ),
            &[DataType],
        ),
        (
            NativeSubject::fold("a set that forgets removals", SET_OPERATIONS, |siblings| {
                join_all(siblings, join_sets)
            })
            .data_type(
                |before, operation, _| {
                    let mut sets: TwoPhaseSet = state(before)?;
                    apply_set_operation(&mut sets, operation)?;
                    let (added, removed) = sets;
                    let added: BTreeSet<String> = added.difference(&removed).cloned().collect();
                    Ok(to_json((added, BTreeSet::<String>::new())))
                },
                render_raw,
            ),
            &[DataType],
        ),
        (
            NativeSubject::fold("three tombstones at most", SET_OPERATIONS, |siblings| {
                join_all(siblings, |one, other| {
                    let (mut added, removed) = join_sets(one, other);
                    added.retain(|name| !removed.contains(name));
                    let last = removed.into_iter().rev().take(3).collect();
                    (added, last)
                })
            })
            .data_type(
                |before, operation, _| {
                    let mut sets: TwoPhaseSet = state(before)?;
                    apply_set_operation(&mut sets, operation)?;
                    let (mut added, removed) = sets;
                    added.retain(|name| !removed.contains(name));
                    let last: BTreeSet<String> = removed.into_iter().rev().take(3).collect();
                    Ok(to_json((added, last)))
                },
                render_raw,
            ),
            &[DataType, Regroupable, Idempotent, OrderFree],
        ),
        (
            NativeSubject::fold("does not render an empty set", SET_OPERATIONS, |siblings| {
                join_all(siblings, join_sets)
            })
            .data_type(
                |before, operation, _| {
                    let mut sets: TwoPhaseSet = state(before)?;
                    apply_set_operation(&mut sets, operation)?;
                    Ok(to_json(sets))
                },
                |state| {
                    let (added, removed): TwoPhaseSet = read(state)?;
                    match added.is_subset(&removed) && removed.len() > 1 {
                        true => Err(Failure::Refused("nothing to show".to_owned())),
                        false => render_raw(state),
                    }
                },
            ),
            &[DataType],
        ),
        (
            NativeSubject::fold(
                "the newest value, ties to the first",
                SET_OPERATIONS,
                |siblings| {
                    join_all(
                        siblings,
                        |one: (u64, String), other| {
                            if other.0 > one.0 { other } else { one }
                        },
                    )
                },
            )
            .data_type(
                |_, operation, event| {
                    let text = String::from_utf8_lossy(operation);
                    Ok(to_json((event.written_at_us, text)))
                },
                render_raw,
            ),
            &[DataType, OrderFree, Regroupable],
        ),
        (
            NativeSubject::fold("traps on a state of two actors", COUNTER_OPERATIONS, |siblings| {
                join_all(siblings, join_sums)
            })
            .data_type(
                |before, step, event| {
                    let mut sums: Sums = state(before)?;
                    if sums.len() > 2 {
                        return Err(Failure::Trapped("index out of bounds".to_owned()));
                    }
                    let pair = sums.entry(actor(event)).or_default();
                    *pair = (event.dot.counter, pair.1 + read::<i64>(step)? % 1_000);
                    Ok(to_json(sums))
                },
                render_raw,
            ),
            &[Closed],
        ),
        (
            NativeSubject::fold("refuses states of three actors", COUNTER_OPERATIONS, |siblings| {
                match join_all(siblings, join_sums)? {
                    Outcome::Merged(state) if read::<Sums>(&state)?.len() > 2 => {
                        Err(Failure::Refused("too many".to_owned()))
                    }
                    outcome => Ok(outcome),
                }
            })
            .data_type(
                |before, step, event| {
                    let mut sums: Sums = state(before)?;
                    let pair = sums.entry(actor(event)).or_default();
                    *pair = (event.dot.counter, pair.1 + read::<i64>(step)? % 1_000);
                    Ok(to_json(sums))
                },
                render_raw,
            ),
            &[Closed, DataType],
        ),
    ]
}

#[test]
fn broken_data_types_fail_on_every_seed() {
    for (subject, laws) in broken_data_types() {
        assert_violates(&subject, laws, 2_000);
    }
}

#[test]
fn rejecting_every_operation_is_reported_as_unchecked() {
    let subject = NativeSubject::fold("refuses all", &["x"], |_| Ok(Outcome::Deleted))
        .data_type(|_, _, _| Err(Failure::Refused("no such operation".to_owned())), render_raw);
    let report = report(&subject, 1, 50);
    let Verdict::Unchecked { reason } = &report.verdict else {
        panic!("{report:?}");
    };
    assert!(reason.contains("no such operation"), "{reason}");
    assert_eq!(json!(report.tried), 50);
}
