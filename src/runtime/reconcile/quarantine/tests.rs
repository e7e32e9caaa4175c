//! Tests of per-item backoff, module quarantine and recovery from quarantine.

use bytes::Bytes;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{NodeId, TableId};
use kinfold_causality::siblings::Version;
use kinfold_protocol::effect::ModuleSibling;

use super::*;
use crate::samples;

/// A quarantine tracker with a manual clock and a count of admitted requests.
#[derive(Default)]
struct Fixture {
    tracker: QuarantineTracker,
    now: Now,
    admitted_count: u64,
}

const OUT_OF_FUEL: CallOutcome<'static> = CallOutcome::Failed("ran out of fuel");

fn test_dot(counter: u64) -> Dot {
    let actor = Actor { node: NodeId(1), epoch: Epoch(1) };
    Dot { actor, counter }
}

fn merge_request(module: &str, key: &str, dots: &[u64]) -> ModuleRequest {
    let make_sibling = |dot: &u64| ModuleSibling {
        dot: test_dot(*dot),
        version: Version::new(Some(Bytes::from_static(b"v")), "".into(), 1),
    };
    ModuleRequest {
        key: ItemKey::new(TableId(1), key.as_bytes(), None),
        ..samples::merge(Digest::of(module.as_bytes()), dots.iter().map(make_sibling).collect())
    }
}

impl Fixture {
    /// Submits a request to the quarantine tracker and, if the request is admitted, reports
    /// `outcome` as its result.
    fn submit(&mut self, request: &ModuleRequest, outcome: CallOutcome<'_>) -> Admission {
        let summary = RequestSummary::from_request(request);
        let admission = self.tracker.admit(&summary, self.now);
        if let Admission::Run { is_probe } = admission {
            self.admitted_count += 1;
            self.tracker.report_outcome(&summary, is_probe, outcome, self.now);
        }
        admission
    }

    fn advance_ms(&mut self, ms: u64) {
        self.now.monotonic_ms += ms;
        self.now.wall_us += ms * 1_000;
    }

    fn is_quarantined(&self, module: &str) -> bool {
        let health_by_module = self.tracker.module_health(&|_, _| true);
        let health = health_by_module.get(&Digest::of(module.as_bytes()));
        health.is_some_and(|health| health.quarantined_since_us.is_some())
    }

    /// Reports failures for enough items to quarantine `module`.
    fn trigger_quarantine(&mut self, module: &str) {
        for key in 0..QUARANTINE_THRESHOLD_ITEMS {
            self.submit(&merge_request(module, &key.to_string(), &[1, 2]), OUT_OF_FUEL);
        }
        assert!(self.is_quarantined(module));
    }
}

fn is_short_circuited(admission: &Admission) -> bool {
    matches!(admission, Admission::ShortCircuit(_))
}

#[test]
fn poison_item_backs_off_without_affecting_others() {
    let mut fixture = Fixture::default();
    let poison_request = merge_request("m", "poison", &[1, 2]);
    for round in 0..1_000u32 {
        fixture.submit(&poison_request, OUT_OF_FUEL);
        let healthy_request = merge_request("m", &round.to_string(), &[1, 2]);
        assert_eq!(
            fixture.submit(&healthy_request, CallOutcome::Succeeded),
            Admission::Run { is_probe: false }
        );
        fixture.advance_ms(10);
    }
    assert!(!fixture.is_quarantined("m"));
    let admitted_count = fixture.admitted_count - 1_000;
    assert!(
        (SAME_INPUT_FAILURE_LIMIT as u64..8).contains(&admitted_count),
        "{admitted_count} runs in ten seconds"
    );
    let admission = fixture.submit(&poison_request, OUT_OF_FUEL);
    let Admission::ShortCircuit(ModuleResponse::Failed(text, _)) = admission else {
        panic!("{admission:?}");
    };
    assert!(text.contains("ran out of fuel"), "{text}");
}

#[test]
fn single_failing_item_never_quarantines_module() {
    let mut fixture = Fixture::default();
    for dot in 0..3_000 {
        fixture.submit(&merge_request("m", "poison", &[dot, dot + 1]), OUT_OF_FUEL);
        assert!(!fixture.is_quarantined("m"), "one item counts once");
        fixture.advance_ms(100);
    }
    let admitted_count = fixture.admitted_count;
    assert!(
        admitted_count > QUARANTINE_THRESHOLD_ITEMS as u64,
        "{admitted_count} are too few to show it"
    );
    assert!(admitted_count < 24, "{admitted_count} runs of ever new siblings in five minutes");
    // The item's backoff does not apply to a request with fewer siblings than all of its failed
    // merges, because a client may have repaired the item.
    let repaired_admission =
        fixture.submit(&merge_request("m", "poison", &[5_000]), CallOutcome::Succeeded);
    assert_eq!(repaired_admission, Admission::Run { is_probe: false });
    let next_admission =
        fixture.submit(&merge_request("m", "poison", &[5_000, 5_001]), CallOutcome::Succeeded);
    assert_eq!(next_admission, Admission::Run { is_probe: false }, "a success clears the backoff");
}

#[test]
fn new_siblings_of_failing_item_bypass_backoff() {
    let mut fixture = Fixture::default();
    for _ in 0..3 {
        fixture.submit(&merge_request("m", "k", &[1, 2]), OUT_OF_FUEL);
    }
    assert!(is_short_circuited(&fixture.submit(&merge_request("m", "k", &[1, 2]), OUT_OF_FUEL)));
    let new_siblings_admission =
        fixture.submit(&merge_request("m", "k", &[2, 3]), CallOutcome::Succeeded);
    assert!(!is_short_circuited(&new_siblings_admission));
}

#[test]
fn module_failing_on_many_items_is_quarantined_and_probed() {
    let mut fixture = Fixture::default();
    fixture.trigger_quarantine("m");
    let runs_before = fixture.admitted_count;
    for key in 0..1_000 {
        let admission =
            fixture.submit(&merge_request("m", &format!("x{key}"), &[1, 2]), OUT_OF_FUEL);
        let Admission::ShortCircuit(ModuleResponse::Quarantined(text)) = admission else {
            panic!("{admission:?}");
        };
        assert!(text.contains("ran out of fuel"), "{text}");
    }
    assert_eq!(fixture.admitted_count, runs_before);
    assert!(
        fixture.tracker.module_health(&|_, _| true)[&Digest::of(b"m")].short_circuit_count >= 1_000
    );
    // While probes keep failing, the backoff settles at about one probe per minute.
    for tick in 0..36_000u32 {
        fixture.submit(&merge_request("m", &format!("y{tick}"), &[1, 2]), OUT_OF_FUEL);
        fixture.advance_ms(100);
    }
    let probe_count = fixture.admitted_count - runs_before;
    assert!((50..80).contains(&probe_count), "{probe_count} probes in an hour");
    // Once the module works again, three back-to-back probes lift the quarantine.
    fixture.advance_ms(MAX_PROBE_BACKOFF_MS);
    for key in 0..REQUIRED_PROBE_SUCCESSES {
        assert!(fixture.is_quarantined("m"));
        let probe_admission = fixture
            .submit(&merge_request("m", &format!("z{key}"), &[1, 2]), CallOutcome::Succeeded);
        assert_eq!(probe_admission, Admission::Run { is_probe: true });
    }
    assert!(!fixture.is_quarantined("m"));
    let admission = fixture.submit(&merge_request("m", "z", &[1, 2]), CallOutcome::Succeeded);
    assert_eq!(admission, Admission::Run { is_probe: false });
    // The module's health status still shows the last failure after the quarantine is lifted.
    let health = &fixture.tracker.module_health(&|_, _| true)[&Digest::of(b"m")];
    assert_eq!(health.last_failure.as_ref().unwrap().error, "ran out of fuel");
}

#[test]
fn only_one_probe_runs_until_it_times_out() {
    let mut fixture = Fixture::default();
    fixture.trigger_quarantine("m");
    fixture.advance_ms(PROBE_BACKOFF_MS);
    let summary_for_key =
        |key: &str| RequestSummary::from_request(&merge_request("m", key, &[1, 2]));
    let probe_admission = Admission::Run { is_probe: true };
    assert_eq!(fixture.tracker.admit(&summary_for_key("a"), fixture.now), probe_admission);
    assert!(is_short_circuited(&fixture.tracker.admit(&summary_for_key("b"), fixture.now)));
    // The probe did not run because the queue was full, so the next request becomes the probe.
    fixture.tracker.report_outcome(&summary_for_key("a"), true, CallOutcome::NotRun, fixture.now);
    assert_eq!(fixture.tracker.admit(&summary_for_key("b"), fixture.now), probe_admission);
    assert!(is_short_circuited(&fixture.tracker.admit(&summary_for_key("c"), fixture.now)));
    fixture.advance_ms(PROBE_TIMEOUT_MS);
    assert_eq!(fixture.tracker.admit(&summary_for_key("c"), fixture.now), probe_admission);
}

#[test]
fn quarantine_is_per_digest_and_call_kind() {
    let mut fixture = Fixture::default();
    fixture.trigger_quarantine("m");
    let other_module_admission =
        fixture.submit(&merge_request("better", "0", &[1, 2]), CallOutcome::Succeeded);
    assert_eq!(other_module_admission, Admission::Run { is_probe: false });
    let mut operation_request = merge_request("m", "0", &[1, 2]);
    operation_request.operation = Some(samples::operation("{}", test_dot(9)));
    let admission = fixture.submit(&operation_request, CallOutcome::Succeeded);
    assert_eq!(admission, Admission::Run { is_probe: false });
}

#[test]
fn failure_rate_below_half_does_not_quarantine() {
    let mut fixture = Fixture::default();
    for round in 0..10_000u64 {
        let outcome = if round % 3 == 0 { OUT_OF_FUEL } else { CallOutcome::Succeeded };
        fixture.submit(&merge_request("m", &round.to_string(), &[1, 2]), outcome);
        assert!(!fixture.is_quarantined("m"), "after {round}");
    }
    let health = &fixture.tracker.module_health(&|_, _| true)[&Digest::of(b"m")];
    assert!(health.failing_item_count <= MAX_FAILING_ITEMS as u64);
}

#[test]
fn unexecuted_requests_are_not_failures() {
    for reply in [ModuleResponse::Missing, ModuleResponse::Overloaded] {
        let mut fixture = Fixture::default();
        for key in 0..100 {
            let module_request = merge_request("m", &key.to_string(), &[1, 2]);
            fixture.submit(&module_request, CallOutcome::from_response(&reply));
        }
        assert!(fixture.tracker.module_health(&|_, _| true).is_empty());
    }
    let bad_operation_response = ModuleResponse::BadOperation {
        reason: "no".into(),
        fault: kinfold_protocol::effect::OperationFault::Other,
    };
    assert_eq!(CallOutcome::from_response(&bad_operation_response), CallOutcome::Succeeded);
    assert_eq!(CallOutcome::from_response(&ModuleResponse::Unresolved), CallOutcome::Succeeded);
}

#[test]
fn rejected_values_back_off_item_without_quarantine() {
    let rejection = ModuleResponse::Rejected("refused: no cart".into());
    let rejection = CallOutcome::from_response(&rejection);
    let mut fixture = Fixture::default();
    for key in 0..100 {
        let module_request = merge_request("m", &key.to_string(), &[1, 2]);
        for _ in 0..2 * SAME_INPUT_FAILURE_LIMIT {
            fixture.submit(&module_request, rejection);
        }
        assert!(
            is_short_circuited(&fixture.submit(&module_request, rejection)),
            "they are refused again"
        );
        assert!(!fixture.is_quarantined("m"));
    }
    let healthy_request = merge_request("m", "healthy", &[1, 2]);
    let normal_admission = Admission::Run { is_probe: false };
    assert_eq!(fixture.submit(&healthy_request, CallOutcome::Succeeded), normal_admission);
    // A probe call in which the module rejects its input counts as a success, so such calls can
    // lift a quarantine.
    fixture.trigger_quarantine("other");
    for probe in 0..REQUIRED_PROBE_SUCCESSES {
        fixture.advance_ms(MAX_PROBE_BACKOFF_MS);
        let module_request = merge_request("other", &format!("probe {probe}"), &[1, 2]);
        assert_eq!(fixture.submit(&module_request, rejection), Admission::Run { is_probe: true });
    }
    assert!(!fixture.is_quarantined("other"));
}

#[test]
fn rejected_writes_do_not_block_later_validation() {
    let mut fixture = Fixture::default();
    let rejection = CallOutcome::Rejected("refused: no cart");
    let normal_admission = Admission::Run { is_probe: false };
    for dot in 1..=u64::from(4 * ITEM_FAILURE_LIMIT) {
        let validation_request =
            ModuleRequest { task: ModuleTask::CheckValue, ..merge_request("m", "k", &[dot]) };
        assert_eq!(fixture.submit(&validation_request, rejection), normal_admission);
    }
    // Rejected writes do not affect merges of the item's stored siblings.
    assert_eq!(
        fixture.submit(&merge_request("m", "k", &[1, 2]), CallOutcome::Succeeded),
        normal_admission
    );
    assert!(fixture.tracker.module_health(&|_, _| true).is_empty());
}

#[test]
fn validator_is_quarantined_only_by_failures_on_many_items() {
    let write = |key: usize, value: u32| ModuleRequest {
        task: ModuleTask::Validate(kinfold_protocol::effect::ValidatedWrite {
            new: Some(value.to_string().into()),
            ..Default::default()
        }),
        ..merge_request("m", &key.to_string(), &[])
    };
    let mut fixture = Fixture::default();
    for value in 0..2 * ITEM_FAILURE_LIMIT {
        assert!(!is_short_circuited(&fixture.submit(&write(0, value), OUT_OF_FUEL)));
    }
    for outcome in [CallOutcome::Rejected("no"), OUT_OF_FUEL] {
        assert!(!fixture.is_quarantined("m"));
        for key in 1..=QUARANTINE_THRESHOLD_ITEMS {
            fixture.submit(&write(key, 0), outcome);
        }
    }
    assert!(fixture.is_quarantined("m"));
}

#[test]
fn quarantine_is_per_table() {
    let mut fixture = Fixture::default();
    fixture.trigger_quarantine("m");
    let other_table_request =
        ModuleRequest { table: "other".into(), ..merge_request("m", "healthy", &[1, 2]) };
    let normal_admission = Admission::Run { is_probe: false };
    assert_eq!(fixture.submit(&other_table_request, CallOutcome::Succeeded), normal_admission);
    assert!(is_short_circuited(
        &fixture.submit(&merge_request("m", "healthy", &[1, 2]), OUT_OF_FUEL)
    ));
    assert!(fixture.is_quarantined("m"), "the quarantine is still reported");
}

#[test]
fn circuit_breaker_count_is_bounded() {
    let mut fixture = Fixture::default();
    for module in 0..MAX_TRACKED_MODULES + 10 {
        fixture.submit(&merge_request(&module.to_string(), "k", &[1, 2]), OUT_OF_FUEL);
        fixture.advance_ms(1);
    }
    assert_eq!(fixture.tracker.breakers.len(), MAX_TRACKED_MODULES);
    assert!(!fixture.tracker.module_health(&|_, _| true).contains_key(&Digest::of(b"0")));
}

#[test]
fn large_items_back_off_without_quarantining_the_module() {
    let mut fixture = Fixture::default();
    for key in 0..WINDOW_ITEMS {
        let mut request = merge_request("m", &key.to_string(), &[1, 2]);
        request.siblings[0].version.value = Some(vec![0; SMALL_INPUT_BYTES].into());
        for _ in 0..SAME_INPUT_FAILURE_LIMIT {
            assert!(!is_short_circuited(&fixture.submit(&request, OUT_OF_FUEL)));
        }
        assert!(is_short_circuited(&fixture.submit(&request, OUT_OF_FUEL)));
    }
    assert!(!fixture.is_quarantined("m"));
}

#[test]
fn built_in_module_is_never_quarantined() {
    let mut fixture = Fixture::default();
    let digest = Digest::of(crate::registry::built_ins()[0].1);
    for key in 0..WINDOW_ITEMS {
        let request = ModuleRequest { digest, ..merge_request("m", &key.to_string(), &[1, 2]) };
        assert!(!is_short_circuited(&fixture.submit(&request, OUT_OF_FUEL)));
    }
}

#[test]
fn oversized_merges_of_writes_do_not_block_reads() {
    let mut fixture = Fixture::default();
    let read = merge_request("m", "k", &[1, 2]);
    let write = ModuleRequest { max_output_bytes: 1, ..read.clone() };
    while !is_short_circuited(&fixture.submit(&write, CallOutcome::Rejected("too large"))) {}
    assert!(!is_short_circuited(&fixture.submit(&read, CallOutcome::Succeeded)));
}
