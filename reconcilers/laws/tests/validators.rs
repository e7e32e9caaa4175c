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
