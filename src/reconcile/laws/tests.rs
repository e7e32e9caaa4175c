//! Tests that the law check rejects incorrect merge functions and accepts correct ones.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::registry::built_ins;
use crate::wasm::SandboxLimits;

const MISBEHAVE: &[u8] = include_bytes!("../../../reconcilers/prebuilt/test/misbehave.wasm");

fn report(module: &[u8], seed: u64, cases: u64) -> Report {
    Ready::new(module, SandboxLimits::default().fuel).report(seed, cases)
}

/// A compiled module and its sandbox, ready for a law check.
pub(super) struct Ready {
    sandbox: Sandbox,
    loaded: Arc<Loaded>,
}

impl Ready {
    /// Compiles `module` with the given fuel limit per call.
    pub(super) fn new(module: &[u8], fuel: u64) -> Self {
        let limits = SandboxLimits { fuel, ..SandboxLimits::default() };
        let sandbox = Sandbox::new(limits, None).expect("a sandbox");
        let loaded = sandbox.prepare(module).expect("a module");
        Ready { sandbox, loaded }
    }

    pub(super) fn report(&self, seed: u64, cases: u64) -> Report {
        check(
            &self.sandbox,
            &self.loaded,
            &Samples::Module,
            Settings::new(seed, cases),
            &mut |_| ControlFlow::Continue(()),
        )
    }
}

#[test]
#[ignore = "full tier"]
fn the_built_ins_are_lawful() {
    for (name, bytes) in built_ins() {
        for seed in [1, 2] {
            let report = report(bytes, seed, 100);
            match &report.verdict {
                Verdict::NoCounterexample { cases } => {
                    assert!(*cases > 60, "{name}: only {cases} were decided");
                }
                Verdict::Unchecked { reason } => panic!("{name}: {reason}"),
                Verdict::Violated(counterexample) => panic!("{name}: {counterexample}"),
            }
            // Sequence CRDTs grow with every insertion, so a note about state growth is expected.
            let grows = ["list", "text"].contains(name);
            let is_expected = |note: &String| grows && note.starts_with("a state grows");
            let notes = &report.notes;
            assert!(notes.iter().all(is_expected), "{name}: {notes:?}");
            let usage = report.usage.expect("a sandbox meters");
            assert!(usage.fuel_peak > 0 && usage.memory_peak_bytes > 0);
        }
    }
}

#[test]
fn a_module_that_strings_values_together_is_caught_and_told_plainly() {
    let Verdict::Violated(found) = report(MISBEHAVE, 42, 250).verdict else {
        panic!("not caught");
    };
    let json = found.to_json();
    assert_eq!(json["seed"], 42);
    assert!(json["hint"].as_str().expect("a hint").contains("one after the other"));
    // The same seed reproduces the counterexample.
    let again = report(MISBEHAVE, 42, found.case + 1).verdict;
    assert_eq!(again, Verdict::Violated(found));
}

/// On a busy host, a law check can time out at any point, including between a merge and the
/// comparison of its result.
#[test]
fn a_check_that_is_cut_short_blames_no_lawful_module() {
    let unsorted = include_bytes!("../../../reconcilers/prebuilt/test/unsorted.wasm");
    let ready = Ready::new(unsorted, SandboxLimits::default().fuel);
    for last_look in (1..600).step_by(7) {
        let looks = Cell::new(0);
        let is_wanted = move || looks.replace(looks.get() + 1) < last_look;
        let report = patience::while_wanted(Duration::MAX, is_wanted, || ready.report(1, 100));
        match report.verdict {
            Verdict::Violated(found) => panic!("after {last_look} calls: {found}"),
            Verdict::Unchecked { reason } => assert!(!reason.contains("calls all"), "{reason}"),
            Verdict::NoCounterexample { .. } => {}
        }
    }
}
