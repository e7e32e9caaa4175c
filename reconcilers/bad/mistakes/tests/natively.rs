//! Checks natively that the law check finds each mistake on every seed. Mistakes that need a
//! resource limit to stop them are covered only by the server's sandbox tests.

use std::collections::BTreeSet;

use kinfold_laws::{Law, Report, Verdict};
use kinfold_reconciler::testing;

#[path = "../examples/concatenation.rs"]
mod concatenation;
#[path = "../examples/first_wins.rs"]
mod first_wins;
#[path = "../examples/float_total.rs"]
mod float_total;
#[path = "../examples/hash_order.rs"]
mod hash_order;
#[path = "../examples/ignores_deletes.rs"]
mod ignores_deletes;
#[path = "../examples/keeps_duplicates.rs"]
mod keeps_duplicates;
#[path = "../examples/mean.rs"]
mod mean;
#[path = "../examples/no_tie_break.rs"]
mod no_tie_break;
#[path = "../examples/sum.rs"]
mod sum;
#[path = "../examples/traps_on_third.rs"]
mod traps_on_third;
#[path = "../examples/truncation.rs"]
mod truncation;
#[path = "../examples/unreadable_output.rs"]
mod unreadable_output;

/// Runs the law check with a seed and a number of cases.
type LawCheck = fn(u64, u64) -> Report;

macro_rules! native {
    ($name:ident) => {
        (stringify!($name), testing::report::<$name::Mistake> as LawCheck)
    };
}

#[test]
fn detects_every_terminating_mistake_on_every_seed() {
    use Law::*;
    // A native `HashMap` is randomly seeded, so `hash_order` can also violate determinism here.
    let mistakes: [(_, &[Law], &str); 12] = [
        (native!(concatenation), &[Idempotent, OrderFree], "concatenation"),
        (native!(sum), &[Idempotent, Regroupable], "counted twice"),
        (native!(mean), &[Idempotent, Regroupable], "a mean"),
        (native!(first_wins), &[OrderFree], "comes first"),
        (native!(no_tie_break), &[OrderFree], "tie-break"),
        (native!(keeps_duplicates), &[Idempotent], "duplicates"),
        (native!(float_total), &[OrderFree, Regroupable, Idempotent], "floats"),
        (native!(hash_order), &[Deterministic, OrderFree, Idempotent, Regroupable, Closed], ""),
        (native!(truncation), &[Idempotent, Regroupable], ""),
        (native!(ignores_deletes), &[Regroupable, Idempotent], "deletions"),
        (native!(unreadable_output), &[Closed], "use the same format"),
        (native!(traps_on_third), &[Closed], "a crash"),
    ];
    let mut failures = BTreeSet::new();
    for ((name, law_check), laws, expected_hint) in mistakes {
        for seed in [1, 2, 42] {
            let report = law_check(seed, 400);
            let Verdict::Violated(counterexample) = report.verdict else {
                failures.insert(format!("{name}, seed {seed}: {:?}", report.verdict));
                continue;
            };
            let text = counterexample.to_string();
            let sizes = counterexample.siblings.iter().filter_map(|sibling| sibling.value.as_ref());
            let is_small =
                counterexample.siblings.len() <= 3 && sizes.map(Vec::len).max() <= Some(48);
            if !laws.contains(&counterexample.law) || !text.contains(expected_hint) || !is_small {
                failures.insert(format!("{name}, seed {seed}: {text}"));
            }
            if seed == 1 {
                println!("{name}, case {}: {text}\n", counterexample.case);
            }
        }
    }
    let failures: Vec<String> = failures.into_iter().collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}
