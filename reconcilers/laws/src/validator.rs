//! The law check for validators, which must accept or reject each write.

use crate::check::{Progress, Report, Settings, Verdict};
use crate::dice::SampleRng;
use crate::finding::{Law, Side};
use crate::mutate::mutate;
use crate::samples::{GENERIC_SAMPLES, Samples};
use crate::subject::{Failure, Outcome};
use crate::tell::Counterexample;
use crate::text::display_value;

/// A validator under test. It receives the old and the new value.
pub type ValidateFn<'a> = &'a dyn Fn(Option<&[u8]>, Option<&[u8]>) -> Result<(), Failure>;

/// Calls a validator with inserts, updates and deletes of samples and their mutations.
///
/// Exceeding a limit is a violation, and so is a trap on given samples. A trap on other values is
/// only a note, because the table's schema may exclude them. Calls `progress` after every case.
pub fn check_validator(
    validate: ValidateFn<'_>,
    samples: &Samples,
    settings: Settings,
    progress: Progress<'_>,
) -> Report {
    let (pool, are_given) = match samples {
        Samples::Given(samples) if !samples.is_empty() => (samples.clone(), true),
        _ => (GENERIC_SAMPLES.iter().map(|sample| sample.to_vec()).collect(), false),
    };
    let mut rng = SampleRng::new(settings.seed);
    let mut report = Report {
        verdict: Verdict::Unchecked {
            reason: "the validator failed on every write; provide values in its format".to_owned(),
        },
        seed: settings.seed,
        tried: 0,
        is_cut_short: false,
        calls: 0,
        unresolved: 0,
        refused: 0,
        usage: None,
        largest_output_bytes: 0,
        notes: Vec::new(),
    };
    let (mut accepted, mut has_accepted_value) = (0, false);
    for case in 0..settings.cases {
        let [old, mut new] = [(); 2].map(|()| (!rng.once_in(4)).then(|| rng.pick(&pool).clone()));
        let is_mutated = rng.once_in(2);
        if is_mutated {
            new = new.map(|value| mutate(&mut rng, &value, &pool));
        }
        let (old, new) = (old.as_deref(), new.as_deref());
        report.calls += 1;
        match validate(old, new) {
            Ok(()) => {
                accepted += 1;
                has_accepted_value |= new.is_some();
            }
            Err(Failure::Refused(_)) => report.refused += 1,
            Err(Failure::Unavailable(_)) => {}
            Err(Failure::Trapped(text)) if is_mutated || !are_given => {
                if report.notes.is_empty() {
                    let write = describe_write(old, new);
                    report.notes.push(format!("the validator fails if {write}: {text}"));
                }
            }
            Err(failure) => {
                let counterexample = counterexample(old, new, failure, settings.seed, case);
                return Report { verdict: Verdict::Violated(Box::new(counterexample)), ..report };
            }
        }
        report.tried += 1;
        if progress(report.tried).is_break() {
            report.is_cut_short = report.tried < settings.cases;
            break;
        }
    }
    if accepted + report.refused > 0 {
        report.verdict = Verdict::NoCounterexample { cases: accepted + report.refused };
        // Random cases can miss the valid samples. The count is bounded because calls can be slow.
        let mut candidates = pool.iter().take(GENERIC_SAMPLES.len());
        if !has_accepted_value && !candidates.any(|value| validate(None, Some(value)).is_ok()) {
            let note = "the validator accepted no sample; test it on valid values with `kinfold \
                        reconciler check FILE --samples DIR`";
            report.notes.push(note.to_owned());
        }
    }
    report
}

fn describe_write(old: Option<&[u8]>, new: Option<&[u8]>) -> String {
    match (old.map(display_value), new.map(display_value)) {
        (Some(old), Some(new)) => format!("a client replaces {old} with {new}"),
        (None, Some(new)) => format!("a client writes {new}"),
        (Some(old), None) => format!("a client deletes {old}"),
        (None, None) => "a client deletes an item that does not exist".to_owned(),
    }
}

fn counterexample(
    old: Option<&[u8]>,
    new: Option<&[u8]>,
    failure: Failure,
    seed: u64,
    case: u64,
) -> Counterexample {
    let side = |formula: &str, words: &str, answer| Side {
        formula: formula.to_owned(),
        words: words.to_owned(),
        answer,
        within: Vec::new(),
    };
    let written = new.map_or(Outcome::Deleted, |value| Outcome::Merged(value.to_vec()));
    Counterexample {
        law: Law::Total,
        seed,
        case,
        history: vec![describe_write(old, new)],
        siblings: Vec::new(),
        left: side("new", "the write", Ok(written)),
        right: side("check(old, new)", "its validation", Err(failure)),
        hint: None,
        is_mutated: false,
    }
}
