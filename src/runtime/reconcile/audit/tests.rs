//! Tests the bounds of the sampler and of the violation log. `laws::tests::real_data` tests what the
//! audit finds.

use std::iter;

use kinfold_causality::id::{ItemKey, TableId};

use super::sampler::{CPU_SHARE_DIVISOR, INITIAL_AUDITS, INITIAL_CPU_TIME, MAX_QUEUED_BYTES};
use super::*;
use crate::samples;
use crate::wasm::SandboxLimits;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Returns a conflict of the item with this number.
fn conflict(number: u32, values: &[&str]) -> ModuleRequest {
    let key = ItemKey::new(TableId(1), &number.to_be_bytes(), None);
    ModuleRequest { key, ..samples::merge(Digest([1; 32]), samples::siblings(values)) }
}

/// Offers a request, and audits it at this cost if it is taken.
fn is_audited(sampler: &mut Sampler, request: &ModuleRequest, cost: Duration) -> bool {
    sampler.offer(request);
    sampler.pop().map(|sample| sampler.charge(sample.payer, cost)).is_some()
}

#[test]
fn new_deployment_is_audited_in_full_and_then_within_its_share() {
    let mut sampler = Sampler::default();
    let mut conflicts = (0..).map(|number| conflict(number, &["1", "2"]));
    let mut initial = conflicts.by_ref().take(INITIAL_AUDITS as usize);
    assert!(initial.all(|request| is_audited(&mut sampler, &request, MILLISECOND)));

    // A day without conflicts must not pay for a long burst.
    let mut node_time = Duration::from_secs(86_400);
    let mut audits = 0;
    for request in conflicts.by_ref().take(100_000) {
        node_time += MILLISECOND;
        sampler.add_credit(node_time);
        audits += u32::from(is_audited(&mut sampler, &request, 10 * MILLISECOND));
    }
    let share = 10_000 / CPU_SHARE_DIVISOR;
    assert!((share..100).contains(&audits), "{audits} audits of 10 ms in 100 s");

    let request = conflicts.next().expect("a conflict");
    sampler.charge(sampler::Payer::Share, INITIAL_CPU_TIME);
    assert!(!is_audited(&mut sampler, &request, MILLISECOND));
    let options = serde_json::from_str(r#"{"top":3}"#).expect("options");
    for changed in [
        ModuleRequest { digest: Digest([2; 32]), ..request.clone() },
        ModuleRequest { options, ..request.clone() },
        ModuleRequest { key: ItemKey::new(TableId(2), b"k", None), ..request },
    ] {
        assert!(is_audited(&mut sampler, &changed, MILLISECOND));
    }
}

#[test]
fn slow_module_uses_up_its_initial_audits_early() {
    let mut sampler = Sampler::default();
    assert!((0..10).all(|number| sampler.offer(&conflict(number, &["1", "2"]))));
    let audits = iter::from_fn(|| {
        sampler.pop().map(|sample| sampler.charge(sample.payer, INITIAL_CPU_TIME / 2))
    });
    assert_eq!(audits.count(), 2);
}

#[test]
fn reads_of_one_conflict_are_audited_once() {
    let mut sampler = Sampler::default();
    assert!(sampler.offer(&conflict(0, &["1", "2"])));
    assert!(!sampler.offer(&conflict(0, &["1", "2"])));
    assert!(sampler.offer(&conflict(0, &["1", "2", "3"])));
}

#[test]
fn full_queue_rejects_conflicts_until_one_is_audited() {
    let (mut sampler, value) = (Sampler::default(), "x".repeat(MAX_QUEUED_BYTES / 4));
    let taken = [0, 1, 2].map(|number| sampler.offer(&conflict(number, &[&value, &value])));
    assert_eq!(taken, [true, true, false]);
    assert!(sampler.pop().is_some());
    assert!(sampler.offer(&conflict(2, &[&value, &value])));
}

#[test]
fn log_keeps_one_bounded_counterexample_for_each_deployment() {
    let sandbox = Sandbox::new(SandboxLimits::default(), crate::user_cache::open());
    let sandbox = sandbox.expect("a sandbox");
    let module = sandbox.prepare(include_bytes!("../prebuilt/test/mistakes/sum.wasm"));
    let small = StoredItem::from(&conflict(0, &["1", "2"]));
    let found = laws::check_conflict(&sandbox, &module.expect("a module"), &small);
    let (found, log) = (found.expect_err("a sum is not idempotent"), ViolationLog::default());

    for version in 0..=MAX_VIOLATIONS as u8 {
        log.record(1, Digest([version; 32]), small.clone(), &found);
        log.record(2, Digest([version; 32]), (&conflict(1, &["3", "4"])).into(), &found);
    }
    let entries = log.entries();
    assert_eq!((entries.len(), entries[0].digest), (MAX_VIOLATIONS, Digest([1; 32])));
    assert!(entries.iter().all(|entry| (entry.count, &entry.key) == (2, &small.key)));

    let large = conflict(0, &["1", &" ".repeat(MAX_COUNTEREXAMPLE_BYTES)]);
    log.record(3, Digest([99; 32]), (&large).into(), &found);
    assert!(
        log.entries().last().is_some_and(|entry| entry.at_us == 3 && entry.siblings.is_empty())
    );
}
