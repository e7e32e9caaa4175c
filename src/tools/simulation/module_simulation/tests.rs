//! Tests of the module simulation: correct merge modules converge, and typical merge bugs are
//! detected and reduced to a counterexample of a few writes.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_cluster::catalog::{Digest, ModuleKind};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling, RenderedView};
use kinfold_reconcile::laws::check_conflict;
use kinfold_reconcile::native::{COUNTER_DIGEST, NativeModuleRunner};
use kinfold_reconcile::registry::built_ins;
use kinfold_reconcile::wasm::{Sandbox, SandboxLimits, run_blocking};

use super::derivation::TestableModule;
use super::module::load_module_under_test;
use super::report::{FailureReport, build_report};
use super::{ClusterPlan, FaultSet, ModuleUnderTest, RoundFailure, RoundResult, run_round, shrink};

/// Simulated duration of a round in these tests, long enough to expose a module that violates the
/// merge laws.
const ROUND_DURATION_MS: u64 = 1_500;
/// A merge bug must be detected within this many seeds.
const MAX_SEEDS: u64 = 6;

struct NativeModule<F>(F);

impl<F: Fn(&ModuleRequest) -> ModuleResponse> TestableModule for NativeModule<F> {
    fn call(&self, request: &ModuleRequest) -> ModuleResponse {
        (self.0)(request)
    }
    fn fuel_used(&self) -> u64 {
        0
    }
}

fn native_module(
    kind: ModuleKind,
    digest: Digest,
    samples: &[&str],
    handler: impl Fn(&ModuleRequest) -> ModuleResponse + 'static,
) -> ModuleUnderTest {
    ModuleUnderTest {
        module: Rc::new(NativeModule(handler)),
        digest,
        kind,
        merges_eagerly: false,
        samples: samples.iter().map(|text| Bytes::copy_from_slice(text.as_bytes())).collect(),
        may_reject_samples: false,
    }
}

/// Builds a reconciler that merges two or more siblings with the given function.
fn reconciler_from_fn(
    merge: impl Fn(&[ModuleSibling]) -> Option<Vec<u8>> + 'static,
) -> ModuleUnderTest {
    native_module(
        ModuleKind::Reconciler,
        Digest::of(b"mistake"),
        &["1", "2", "3", "10"],
        move |request| ModuleResponse::Done {
            value: match &request.siblings[..] {
                [only_sibling] => only_sibling.version.value.clone(),
                siblings => merge(siblings).map(Bytes::from),
            },
            view: None,
            report: None,
        },
    )
}

fn parse_numbers(siblings: &[ModuleSibling]) -> Vec<i64> {
    let values = siblings.iter().filter_map(|sibling| sibling.version.value.as_ref());
    values.map(|value| String::from_utf8_lossy(value).parse().expect("a number")).collect()
}

/// Runs rounds until one fails, and returns the shrunk counterexample. Panics if none fails.
fn find_counterexample(
    module_under_test: &ModuleUnderTest,
) -> (ClusterPlan, RoundResult, FailureReport) {
    for seed in 0..MAX_SEEDS {
        let plan = ClusterPlan::from_seed(seed, 3, ROUND_DURATION_MS);
        let result = run_round(module_under_test, plan);
        if result.failure.is_some() {
            let control_result = run_round(&line_union_reconciler(), plan);
            assert!(control_result.failure.is_none(), "seed {seed} fails with a lawful module too");
            let (plan, result) = shrink(module_under_test, plan, result);
            let report = build_report(module_under_test, &result, plan.node_count)
                .expect("the round failed");
            println!("{}\n{}\n", report.headline, report.lines().join("\n"));
            return (plan, result, report);
        }
    }
    panic!("no counterexample in {MAX_SEEDS} rounds");
}

fn assert_diverges(module_under_test: &ModuleUnderTest, expected_laws: &[&str], max_writes: usize) {
    let (plan, result, report) = find_counterexample(module_under_test);
    assert!(matches!(result.failure, Some(RoundFailure::Module(_))));
    let law = report.violated_law.expect("a law");
    assert!(expected_laws.contains(&law), "{law} instead of {expected_laws:?}");
    assert!(
        report.write_steps.len() <= max_writes,
        "{} writes: {report:?}",
        report.write_steps.len()
    );
    let [first_path, second_path] = &report.merge_paths[..] else {
        panic!("two paths: {report:?}");
    };
    assert_ne!(first_path.result, second_path.result);
    // Replaying the plan must produce an identical report.
    let replayed_report = super::report::build_report(
        module_under_test,
        &run_round(module_under_test, plan),
        plan.node_count,
    );
    assert_eq!(replayed_report, Some(report));
}

fn assert_converges(
    module_under_test: &ModuleUnderTest,
    seeds: std::ops::Range<u64>,
    duration_ms: u64,
) {
    for seed in seeds {
        let plan = ClusterPlan::from_seed(seed, 3 + (seed % 2) as usize, duration_ms);
        let result = run_round(module_under_test, plan);
        if result.failure.is_some() {
            let report = build_report(module_under_test, &result, plan.node_count)
                .expect("the round failed");
            panic!("seed {seed}: {}\n{}", report.headline, report.lines().join("\n"));
        }
        assert!(result.writes_acknowledged > 20, "seed {seed} acknowledged too few writes");
        assert!(result.stats.merge_count > 3, "{:?}", result.stats);
        assert!(result.stats.pairs_compared > 3, "{:?}", result.stats);
    }
}

/// Returns a correct (commutative, associative and idempotent) merge module that computes the union
/// of the values' lines.
fn line_union_reconciler() -> ModuleUnderTest {
    native_module(
        ModuleKind::Reconciler,
        Digest::of(b"lines"),
        &["a\n", "b\n", "a\nb\n", "c\n"],
        NativeModuleRunner::execute,
    )
}

#[test]
fn lawful_reconciler_and_data_type_converge() {
    assert_converges(&line_union_reconciler(), 0..4, ROUND_DURATION_MS);
    let counter = native_module(
        ModuleKind::DataType,
        COUNTER_DIGEST,
        &["1", "-2", "10"],
        NativeModuleRunner::execute,
    );
    assert_converges(&counter, 4..8, ROUND_DURATION_MS);
}

#[test]
fn concatenating_merge_diverges() {
    let concatenation = reconciler_from_fn(|siblings| {
        let values = siblings.iter().filter_map(|s| s.version.value.as_deref());
        Some(values.collect::<Vec<_>>().concat())
    });
    assert_diverges(&concatenation, &["idempotent", "regroupable"], 3);
}

#[test]
fn sum_and_mean_merges_diverge() {
    let sum = reconciler_from_fn(|siblings| {
        let sum: i64 = parse_numbers(siblings).iter().sum();
        Some(sum.to_string().into_bytes())
    });
    assert_diverges(&sum, &["idempotent", "regroupable"], 3);
    let mean = reconciler_from_fn(|siblings| {
        let numbers = parse_numbers(siblings);
        let sum: i64 = numbers.iter().sum();
        Some((sum / numbers.len().max(1) as i64).to_string().into_bytes())
    });
    assert_diverges(&mean, &["idempotent", "regroupable"], 3);
}

#[test]
fn last_write_wins_without_tie_break_diverges() {
    let lww_without_tie_break = reconciler_from_fn(|siblings| {
        let newest = siblings.iter().max_by_key(|sibling| sibling.version.written_at_us);
        newest.and_then(|sibling| sibling.version.value.as_ref().map(|value| value.to_vec()))
    });
    assert_diverges(&lww_without_tie_break, &["order-free", "regroupable"], 3);
}

#[test]
fn merge_that_ignores_tombstones_diverges() {
    let tombstone_ignoring_module = reconciler_from_fn(|siblings| {
        let live_siblings = siblings.iter().filter(|sibling| sibling.version.value.is_some());
        let newest =
            live_siblings.max_by_key(|sibling| (sibling.version.written_at_us, sibling.dot));
        newest.and_then(|sibling| sibling.version.value.as_ref().map(|value| value.to_vec()))
    });
    assert_diverges(&tombstone_ignoring_module, &["regroupable", "idempotent"], 3);
}

#[test]
fn double_counting_counter_diverges() {
    let double_counting_module =
        native_module(ModuleKind::DataType, Digest::of(b"twice"), &["1", "2"], |request| {
            let mut sum: i64 = parse_numbers(&request.siblings).iter().sum();
            if let Some(operation) = &request.operation {
                sum += parse_numbers(&[ModuleSibling {
                    dot: operation.dot,
                    version: kinfold_causality::siblings::Version::new(
                        Some(operation.body.clone()),
                        "".into(),
                        0,
                    ),
                }])[0];
            }
            let state = Bytes::from(sum.to_string());
            ModuleResponse::Done {
                view: Some(RenderedView {
                    body: state.clone(),
                    content_type: "text/plain".into(),
                    conflicts: 0,
                }),
                value: Some(state),
                report: None,
            }
        });
    assert_diverges(&double_counting_module, &["order-free", "data-type"], 3);
}

#[test]
fn merge_that_rejects_own_output_is_detected() {
    let mut module_under_test = reconciler_from_fn(|_| None);
    module_under_test.module = Rc::new(NativeModule(|request: &ModuleRequest| {
        let values = || {
            let siblings = request.siblings.iter();
            siblings.filter_map(|s| s.version.value.as_deref())
        };
        if request.siblings.len() > 1 && values().any(|value| value.starts_with(b"max")) {
            return ModuleResponse::Failed("not a number".to_owned(), None);
        }
        let max_value = values().max().map(|value| [b"max ", value].concat());
        ModuleResponse::Done {
            value: match &request.siblings[..] {
                [only_sibling] => only_sibling.version.value.clone(),
                _ => max_value.map(Bytes::from),
            },
            view: None,
            report: None,
        }
    }));
    let (_, _, report) = find_counterexample(&module_under_test);
    assert_eq!(report.violated_law, Some("closed"));
    assert!(report.merge_paths[0].result.contains("not a number"), "{report:?}");
    assert!(report.write_steps.len() <= 3, "{report:?}");
}

#[test]
fn built_in_modules_converge_in_sandbox() {
    let sandbox = Arc::new(Sandbox::new(SandboxLimits::default(), None).unwrap());
    for (seed, bytes) in [
        &include_bytes!("../../../../reconcilers/prebuilt/lww.wasm")[..],
        include_bytes!("../../../../reconcilers/prebuilt/cart-union.wasm"),
        include_bytes!("../../../../reconcilers/prebuilt/or-cart.wasm"),
        include_bytes!("../../../../reconcilers/prebuilt/pn-counter.wasm"),
    ]
    .into_iter()
    .enumerate()
    {
        let module_under_test = load_module_under_test(&sandbox, bytes, None, None, 0).unwrap();
        let seed = seed as u64;
        assert_converges(&module_under_test, seed..seed + 1, ROUND_DURATION_MS / 2);
    }
}

/// Audits every merge of each built-in module. Its version and options change every few calls, as if
/// the nodes disagreed about them, so replicas need not converge.
#[test]
#[ignore = "full tier"]
fn audit_reports_no_built_in_module() {
    let cache = kinfold_reconcile::user_cache::open();
    let sandbox = Arc::new(Sandbox::new(SandboxLimits::default(), cache).unwrap());
    let json_options = [
        "null",
        r#"{"fields":{"/a":"sum","/b":"set","/c":"text"}}"#,
        r#"{"on_delete":"delete-wins","fields":{"/a":"max","/b":"whole"}}"#,
    ];
    for (name, released) in built_ins().iter().filter(|(name, _)| *name != "counter") {
        // With a custom section, a released binary runs itself, and not its latest build.
        let versions = [released.to_vec(), [released, &b"\0\x02\x01v"[..]].concat()];
        let versions = versions.map(|bytes| sandbox.load(&bytes).unwrap());
        let options = if *name == "json" { &json_options[..] } else { &json_options[..1] };
        let options = Vec::from_iter(options.iter().map(|it| serde_json::from_str(it).unwrap()));
        let module_under_test = load_module_under_test(&sandbox, released, None, None, 0).unwrap();
        let (sandbox, calls, audits) = (sandbox.clone(), Cell::new(0), Rc::new(Cell::new(0)));
        let audit_count = audits.clone();
        let call = move |request: &ModuleRequest| {
            let period = calls.replace(calls.get() + 1) / 25;
            let module = &versions[period % versions.len()];
            let options = Option::clone(&options[period % options.len()]);
            let request = ModuleRequest { digest: module.digest(), options, ..request.clone() };
            if let Err(violation) = check_conflict(&sandbox, module, &(&request).into()) {
                panic!("{name}, period {period}: {violation}");
            }
            audits.set(audits.get() + usize::from(request.siblings.len() > 1));
            run_blocking(&sandbox, &request)
        };
        let audited = ModuleUnderTest { module: Rc::new(NativeModule(call)), ..module_under_test };
        // A round ends at its first divergence.
        for seed in (0..20).take_while(|seed| *seed < 2 || audit_count.get() < 50) {
            run_round(&audited, ClusterPlan::from_seed(seed, 3, ROUND_DURATION_MS));
        }
        assert!(audit_count.get() >= 50, "{name} had {} conflicts", audit_count.get());
    }
}

/// The `misbehave` test module concatenates its inputs by default, which is not idempotent.
#[test]
fn unlawful_module_diverges_in_sandbox() {
    let sandbox = Arc::new(Sandbox::new(SandboxLimits::default(), None).unwrap());
    let misbehave_wasm = include_bytes!("../../../../reconcilers/prebuilt/test/misbehave.wasm");
    let module_under_test =
        load_module_under_test(&sandbox, misbehave_wasm, None, None, 0).unwrap();
    assert_diverges(&module_under_test, &["idempotent", "regroupable"], 3);
}

#[test]
fn same_seed_gives_same_results() {
    let max_reconciler = reconciler_from_fn(|siblings| {
        let max_value = parse_numbers(siblings).into_iter().max();
        max_value.map(|number| number.to_string().into_bytes())
    });
    let stats_for_seed = |seed| {
        let result = run_round(&max_reconciler, ClusterPlan::from_seed(seed, 3, 800));
        (result.stats, result.writes_acknowledged, result.fault_counts)
    };
    assert_eq!(stats_for_seed(3), stats_for_seed(3));
    assert_ne!(stats_for_seed(3), stats_for_seed(4));
}

#[test]
fn long_simulation_is_split_into_rounds_with_distinct_seeds() {
    let plans = ClusterPlan::rounds(7, 3, 2 * super::ROUND_MS + 1);
    let seeds: Vec<(u64, u64)> = plans.iter().map(|plan| (plan.seed, plan.duration_ms)).collect();
    assert_eq!(seeds, [(7, super::ROUND_MS), (8, super::ROUND_MS), (9, 1)]);
    let faults: Vec<FaultSet> = plans.iter().map(|plan| plan.faults).collect();
    assert_ne!(faults[0], faults[1]);
}
