//! Tests that the property test of merge laws rejects incorrect merge functions and accepts correct
//! ones.

mod mistakes;
mod real_data;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::registry::built_ins;
use crate::wasm::LoadedModule;
use crate::wasm::SandboxLimits;

const MISBEHAVING_MODULE: &[u8] =
    include_bytes!("../../../../reconcilers/prebuilt/test/misbehave.wasm");

fn run_check(module: &[u8], seed: u64, cases: u64) -> Report {
    LawCheckFixture::new(module, SandboxLimits::default().fuel).run_check(seed, cases)
}

/// A compiled module and its sandbox, ready for property testing of the merge function.
pub(super) struct LawCheckFixture {
    sandbox: Sandbox,
    loaded_module: Arc<LoadedModule>,
}

impl LawCheckFixture {
    /// Compiles `module` with the given fuel limit per call.
    pub(super) fn new(module: &[u8], fuel: u64) -> Self {
        let limits = SandboxLimits { fuel, ..SandboxLimits::default() };
        let sandbox = Sandbox::new(limits, crate::user_cache::open()).expect("a sandbox");
        let loaded_module = sandbox.prepare(module).expect("a module");
        LawCheckFixture { sandbox, loaded_module }
    }

    pub(super) fn run_check(&self, seed: u64, cases: u64) -> Report {
        check(
            &self.sandbox,
            &self.loaded_module,
            &Samples::Module,
            Settings::new(seed, cases),
            &mut |_| ControlFlow::Continue(()),
        )
    }
}

#[test]
#[ignore = "full tier"]
fn built_in_modules_satisfy_merge_laws() {
    for (name, bytes) in built_ins() {
        for seed in [1, 2] {
            let report = run_check(bytes, seed, 100);
            match &report.verdict {
                Verdict::NoCounterexample { cases } => {
                    assert!(*cases > 60, "{name}: only {cases} were decided");
                }
                Verdict::Unchecked { reason } => panic!("{name}: {reason}"),
                Verdict::Violated(counterexample) => panic!("{name}: {counterexample}"),
            }
            // Sequence CRDTs grow with every insertion, and a document until its history is full.
            let grows = ["json", "list", "text", "yjs"].contains(name);
            let is_expected_note = |note: &String| grows && note.starts_with("a state grows");
            let notes = &report.notes;
            assert!(notes.iter().all(is_expected_note), "{name}: {notes:?}");
            let usage = report.usage.expect("the sandbox reports resource usage");
            assert!(usage.fuel_peak > 0 && usage.memory_peak_bytes > 0);
        }
    }
}

#[test]
fn concatenating_merge_fails_law_check_with_hint() {
    let Verdict::Violated(counterexample) = run_check(MISBEHAVING_MODULE, 42, 250).verdict else {
        panic!("not caught");
    };
    let json = counterexample.to_json();
    assert_eq!(json["seed"], 42);
    assert!(json["hint"].as_str().expect("a hint").contains("concatenation"));
    // The same seed reproduces the counterexample.
    let replayed_verdict = run_check(MISBEHAVING_MODULE, 42, counterexample.case + 1).verdict;
    assert_eq!(replayed_verdict, Verdict::Violated(counterexample));
}

/// A property test of the merge laws must not report a violation when cancelled. On a busy host it
/// can time out at any point, including between a merge and the comparison of its result.
#[test]
fn cancelled_law_check_reports_no_false_violation() {
    let unsorted_module = include_bytes!("../../../../reconcilers/prebuilt/test/unsorted.wasm");
    let fixture = LawCheckFixture::new(unsorted_module, SandboxLimits::default().fuel);
    for polls_before_cancel in (1..600).step_by(7) {
        let poll_count = Cell::new(0);
        let should_continue =
            move || poll_count.replace(poll_count.get() + 1) < polls_before_cancel;
        let report = cancellation::run_cancellable(Duration::MAX, should_continue, || {
            fixture.run_check(1, 100)
        });
        match report.verdict {
            Verdict::Violated(counterexample) => {
                panic!("after {polls_before_cancel} calls: {counterexample}")
            }
            Verdict::Unchecked { reason } => assert!(!reason.contains("treats all"), "{reason}"),
            Verdict::NoCounterexample { .. } => {}
        }
    }
}

fn prebuilt_fixture(bytes: &[u8]) -> LawCheckFixture {
    LawCheckFixture::new(bytes, SandboxLimits::default().fuel)
}

#[test]
fn check_uses_real_items_and_is_not_repeated() {
    let LawCheckFixture { sandbox, loaded_module } = prebuilt_fixture(include_bytes!(
        "../../../../reconcilers/prebuilt/test/accounts/by_key.wasm"
    ));
    assert_eq!(sandbox.memory_limit_bytes(&loaded_module), 32 << 20);
    let check = |table: &str, key: &str, seed| {
        let item = ItemSamples {
            table: table.to_owned(),
            partition_key: key.into(),
            sort_key: None,
            options: None,
            values: Vec::new(),
        };
        let fuel_before = thread_fuel_consumed();
        let tables = TableSamples { items: vec![item], stored: Vec::new() };
        let findings = check_items(&sandbox, &loaded_module, &tables, seed);
        (findings.violation, thread_fuel_consumed() - fuel_before)
    };
    assert!(matches!(check("stats", "peak:1", 1), (None, 1..)));
    assert!(matches!(check("stats", "peak:1", 2), (None, 0)));
    assert!(check("totals", "peak:1", 1).0.is_some());
    let violation = check("stats", "total:1", 1).0.expect("a sum is not idempotent");
    assert!(violation.describe(true).0.contains("total:1"));
    assert!(!violation.describe(false).0.contains("total:1"));
}

#[test]
fn slow_module_completes_with_fewer_cases() {
    let LawCheckFixture { sandbox, loaded_module } =
        prebuilt_fixture(include_bytes!("../../../../reconcilers/prebuilt/test/c-bitmap.wasm"));
    let (settings, mut on_progress) =
        (Settings::new(1, DEFAULT_CASES), |_| ControlFlow::Continue(()));
    let module = (&loaded_module).into();
    let report = check_until(&sandbox, module, &Samples::Module, settings, 1, &mut on_progress);
    assert_eq!((report.tried, report.is_cut_short), (MIN_DEFAULT_CASES, false));
}
