//! Tests which failures of a validator are violations.

use std::ops::ControlFlow;

use kinfold_laws::{Failure, Limit, Report, Samples, Settings, Verdict, check_validator};

/// Checks a validator that fails when an existing item is deleted.
fn check_failing_delete(failure: Failure, samples: &Samples) -> Report {
    check_validator(
        &|old, new| if old.is_some() && new.is_none() { Err(failure.clone()) } else { Ok(()) },
        samples,
        Settings::new(1, 100),
        &mut |_| ControlFlow::Continue(()),
    )
}

#[test]
fn trap_is_violation_only_on_given_samples() {
    let trap = Failure::Trapped("unwrap".into());
    let report = check_failing_delete(trap.clone(), &Samples::Module);
    assert!(matches!(report.verdict, Verdict::NoCounterexample { .. }), "{report:?}");
    assert!(report.notes[0].ends_with("unwrap"), "{report:?}");
    let report = check_failing_delete(trap, &Samples::Given(vec![b"{}".to_vec()]));
    let Verdict::Violated(counterexample) = report.verdict else { panic!("{report:?}") };
    assert_eq!(counterexample.history, ["a client deletes {}"]);
}

#[test]
fn exceeded_limit_is_violation_but_rejection_is_not() {
    let report = check_failing_delete(Failure::Limit(Limit::Fuel, "fuel".into()), &Samples::Module);
    assert!(matches!(report.verdict, Verdict::Violated(_)), "{report:?}");
    let report = check_failing_delete(Failure::Refused("no".into()), &Samples::Module);
    assert_eq!(report.verdict, Verdict::NoCounterexample { cases: 100 });
}

/// Returns the notes of a short check, as of a slow module, of a validator that accepts only `valid`.
fn notes_of_short_check(valid: &[u8], seed: u64) -> Vec<String> {
    let validate = |_: Option<&[u8]>, new: Option<&[u8]>| match new {
        Some(value) if value != valid => Err(Failure::Refused("no".into())),
        _ => Ok(()),
    };
    let settings = Settings::new(seed, 20);
    check_validator(&validate, &Samples::Module, settings, &mut |_| ControlFlow::Continue(())).notes
}

#[test]
fn warning_that_no_sample_is_accepted_does_not_depend_on_the_seed() {
    for seed in 0..100 {
        assert_eq!(notes_of_short_check(b"{}", seed), [""; 0], "seed {seed}");
        let notes = notes_of_short_check(br#"{"owner":"ann"}"#, seed);
        assert!(notes[0].contains("accepted no sample"), "seed {seed}: {notes:?}");
    }
}
