//! Tests the law check's outcomes, its handling of limits and errors, and its report format.

mod native;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use kinfold_laws::{Failure, Law, Limit, Outcome, Samples, Settings, Verdict, check};
use native::{NativeSubject, SEEDS, assert_violates, counterexamples_by_seed, report, values};

#[test]
fn counterexample_formats_as_text_and_json() {
    let joined = NativeSubject::fold("concatenation", &["x", "y"], |siblings| {
        Ok(Outcome::Merged(values(siblings).flatten().copied().collect()))
    });
    let Verdict::Violated(counterexample) = report(&joined, 42, 100).verdict else {
        panic!("not found");
    };
    let expected = "\
not idempotent: merging a sibling or a result again must not change the result

  a = text \"a\"   written at 1, dot 1:1

  all at once    fold(a)    = text \"a\"
  with a twice   fold(a, a) = text \"aa\"
                                     ^

  likely cause: concatenation, which depends on order and duplicates; use a set union instead
  reproduce: kinfold reconciler check FILE --seed 42 --cases 1";
    assert_eq!(counterexample.to_string(), expected);
    let json = counterexample.to_json();
    assert_eq!(json["law"], "idempotent");
    assert_eq!(json["siblings"][0]["value"]["text"], "a");
    assert_eq!(json["right"]["expression"], "fold(a, a)");
    assert_eq!(json["right"]["value"]["text"], "aa");
    assert_eq!(json["replay"], "kinfold reconciler check FILE --seed 42 --cases 1");
}

#[test]
fn module_with_unique_ids_can_opt_out_of_mutation() {
    // Like a Yjs merge, this keeps whichever content it finds first for an id.
    let samples = [r#"{"id1":"a"}"#, r#"{"id2":"b"}"#, r#"{"id1":"a","id3":"c"}"#];
    let mut log = NativeSubject::fold("operations by id", &samples, |siblings| {
        let mut merged = BTreeMap::new();
        for value in values(siblings) {
            let operations: BTreeMap<String, String> =
                serde_json::from_slice(value).map_err(|_| Failure::Refused("not a log".into()))?;
            for (id, content) in operations {
                merged.entry(id).or_insert(content);
            }
        }
        Ok(Outcome::Merged(serde_json::to_vec(&merged).expect("JSON")))
    });
    for seed in SEEDS {
        let Verdict::Violated(counterexample) = report(&log, seed, 500).verdict else {
            panic!("seed {seed} gave no id two contents");
        };
        assert!(counterexample.to_string().contains("MUTATE_SAMPLES"), "{counterexample}");
    }
    log.allows_mutation = false;
    assert!(counterexamples_by_seed(&log, 500).iter().all(|(_, found)| found.is_none()));
}

#[test]
fn report_says_whether_the_check_was_cut_short() {
    let greatest = NativeSubject::fold("greatest", &["a", "b"], |siblings| {
        Ok(values(siblings).max().map_or(Outcome::Deleted, |value| Outcome::Merged(value.to_vec())))
    });
    assert!(!report(&greatest, 1, 100).is_cut_short);
    let stop = &mut |_| ControlFlow::Break(());
    assert!(check(&greatest, &Samples::Module, Settings::new(1, 100), stop).is_cut_short);
}

#[test]
fn module_that_resolves_nothing_is_unchecked() {
    let undecided = NativeSubject::fold("always unresolved", &["a"], |_| Ok(Outcome::Unresolved));
    let reason = |native: &NativeSubject| match report(native, 1, 100).verdict {
        Verdict::Unchecked { reason } => reason,
        other => panic!("{}: {other:?}", native.name),
    };
    let message = reason(&undecided);
    assert!(message.contains("it left them unresolved"), "{message}");
    let rejecting = NativeSubject::fold("refuses all", &[], |_| Err(Failure::Refused("no".into())));
    let message = reason(&rejecting);
    assert!(message.contains("accepts none of the samples (no)"), "{message}");
    // This merge returns a single sibling unchanged and never resolves two.
    let single = NativeSubject::fold("one only", &["a", "b"], |siblings| match siblings {
        [one] => Ok(Outcome::Merged(one.value.clone().unwrap_or_default())),
        _ => Ok(Outcome::Unresolved),
    });
    // The check still finds a violation, because repeating one sibling makes two.
    assert_violates(&single, &[Law::Idempotent, Law::Closed], 100);
}

#[test]
fn limits_and_traps_on_own_samples_are_violations() {
    let limits = [
        (Limit::Fuel, "ran out of fuel"),
        (Limit::Memory, "ran out of memory"),
        (Limit::Stack, "ran out of stack"),
        (Limit::Output, "gave more than 1 MiB"),
    ];
    for (limit, text) in limits {
        let native = NativeSubject::fold("meets a limit", &["a", "b"], move |siblings| {
            match siblings.len() {
                1 => Ok(Outcome::Merged(b"a".to_vec())),
                _ => Err(Failure::Limit(limit, text.to_owned())),
            }
        });
        assert_violates(&native, &[Law::Closed], 50);
    }
    let traps = NativeSubject::fold("traps on its own sample", &["a", "b"], |siblings| {
        match siblings[0].value.as_deref() {
            Some(b"b") => Err(Failure::Trapped("unwrap".into())),
            _ => Ok(Outcome::Merged(b"a".to_vec())),
        }
    });
    assert_violates(&traps, &[Law::Closed], 50);
    // A host failure is not a violation.
    let busy = NativeSubject::fold("has a busy host", &["a"], |_| {
        Err(Failure::Unavailable("too many instances".into()))
    });
    assert!(matches!(report(&busy, 1, 50).verdict, Verdict::Unchecked { .. }));
}

#[test]
fn progress_callback_can_stop_check() {
    let greatest = NativeSubject::fold("the greatest", &["a", "b"], |siblings| {
        let greatest = values(siblings).max();
        Ok(greatest.map_or(Outcome::Deleted, |value| Outcome::Merged(value.to_vec())))
    });
    let mut last_progress = 0;
    let settings = Settings::new(1, u64::MAX);
    let report = check(&greatest, &Samples::Module, settings, &mut |done| {
        last_progress = done;
        match done < 100 {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    });
    assert_eq!((report.tried, last_progress), (100, 100));
    assert!(matches!(report.verdict, Verdict::NoCounterexample { cases } if cases > 50));
}

#[test]
fn rejecting_most_mutations_is_a_warning_only_without_samples() {
    let notes = |samples: &[&str], seed| {
        let greatest_digit = NativeSubject::fold("the greatest digit", samples, |siblings| {
            if !values(siblings).all(|value| matches!(value[..], [b'1' | b'2'])) {
                return Err(Failure::Refused("not 1 or 2".into()));
            }
            let greatest = values(siblings).max();
            Ok(greatest.map_or(Outcome::Deleted, |value| Outcome::Merged(value.to_vec())))
        });
        report(&greatest_digit, seed, 50).notes
    };
    for seed in SEEDS {
        assert_eq!(notes(&["1", "2"], seed), [""; 0]);
        assert!(notes(&[], seed)[0].contains("coverage is low"));
    }
}

#[test]
fn largest_values_are_tested_only_after_the_cases_that_a_slow_module_runs() {
    let subject = NativeSubject::fold("maximum", &[r#"{"a":1}"#, r#"{"b":2}"#], |siblings| {
        Ok(values(siblings).max().map_or(Outcome::Deleted, |value| Outcome::Merged(value.to_vec())))
    });
    let largest_value_bytes = |seeds: u64, cases| {
        (0..seeds).map(|seed| report(&subject, seed, cases).largest_output_bytes).max().unwrap()
    };
    let (early, late) = (largest_value_bytes(100, 60), largest_value_bytes(5, 1_000));
    // The early cases include collections that grow by up to 8 KiB.
    assert!(early < 9 << 10 && late > 20 << 10, "{early} and {late} bytes");
}
