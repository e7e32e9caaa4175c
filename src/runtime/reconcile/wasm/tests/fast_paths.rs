//! Tests that inline calls, cached results and skipped views do not change responses.

use std::thread;

use super::*;
use crate::wasm::inline::{ALLOWANCE, Allowance, BACKOFF_REQUESTS, MAX_FUEL, MAX_INPUT_BYTES};

fn sandbox_with(module: &[u8]) -> Arc<Sandbox> {
    let sandbox = Sandbox::new(test_limits(), crate::user_cache::open()).expect("a sandbox");
    sandbox.load(module).expect("a module");
    Arc::new(sandbox)
}

fn merge_request(first_value: &str) -> ModuleRequest {
    let siblings = vec![sibling(Some(first_value), 1, 1, 1), sibling(Some("x"), 1, 2, 1)];
    request(MISBEHAVING_MODULE, siblings)
}

#[derive(PartialEq, Debug)]
struct Outcome {
    reply: ModuleResponse,
    fuel: u64,
    used_worker: bool,
}

fn run(workers: &WorkerPool, request: ModuleRequest) -> Outcome {
    let (tx, rx) = mpsc::channel();
    let caller = thread::current().id();
    let callback = move |reply, fuel| {
        let used_worker = thread::current().id() != caller;
        tx.send(Outcome { reply, fuel, used_worker }).expect("the test waits");
    };
    workers.submit(request, Box::new(callback));
    rx.recv().expect("a response")
}

/// Merges in a new pool, which has an empty cache and a full time budget.
fn merge_in_new_pool(sandbox: &Arc<Sandbox>, value: &str, allows_inline: bool) -> Outcome {
    let workers = WorkerPool::start(sandbox.clone()).expect("threads");
    let request = merge_request(value);
    let caller = thread::spawn(move || {
        if allows_inline {
            allow_inline_calls();
        }
        run(&workers, request)
    });
    caller.join().expect("no panic")
}

#[test]
fn inline_attempt_changes_no_response_count_or_log() {
    let large_value = "a".repeat(MAX_INPUT_BYTES);
    let small = ["fine", "remember", "trap", "error", "unresolved"].map(|value| (value, false));
    let large = ["spin", "hog", "huge", &large_value].map(|value| (value, true));
    for (value, used_worker) in small.into_iter().chain(large) {
        let sandbox = sandbox_with(MISBEHAVING_MODULE);
        let module = sandbox.get_module(Digest::of(MISBEHAVING_MODULE)).expect("loaded");
        let counts =
            || [module.stats().calls, module.stats().failures, module.log.entries().len() as u64];
        let expected = merge_in_new_pool(&sandbox, value, false);
        assert!(expected.used_worker);
        let expected_counts = counts().map(|count| 2 * count);
        assert_eq!(merge_in_new_pool(&sandbox, value, true), Outcome { used_worker, ..expected });
        assert_eq!(counts(), expected_counts, "{value}");
    }
}

#[test]
fn module_backs_off_after_aborted_inline_attempt() {
    let sandbox = sandbox_with(MISBEHAVING_MODULE);
    let total_fuel = || sandbox.stats()[&Digest::of(MISBEHAVING_MODULE)].fuel;
    let fuel_before = total_fuel();
    let worker_fuel = merge_in_new_pool(&sandbox, "spin", true).fuel;
    assert_eq!(total_fuel() - fuel_before, MAX_FUEL + worker_fuel);
    for _ in 0..BACKOFF_REQUESTS {
        assert!(merge_in_new_pool(&sandbox, "fine", true).used_worker);
    }
    assert!(!merge_in_new_pool(&sandbox, "fine", true).used_worker);
}

#[test]
fn inline_allowance_limits_memory_and_total_fuel() {
    let sandbox = sandbox_with(MISBEHAVING_MODULE);
    let merge = |value| run_blocking(&sandbox, &merge_request(value));
    let fuel = merge_in_new_pool(&sandbox, "fine", false).fuel;
    scopeguard::defer!(ALLOWANCE.set(None));
    ALLOWANCE.set(Some(Allowance { fuel: 2 * fuel - 1, memory_bytes: usize::MAX }));
    assert_eq!(merge("fine"), success_response("finex"));
    assert_eq!(merge("fine"), ModuleResponse::Overloaded);
    for memory_bytes in [0, 4 << 20] {
        ALLOWANCE.set(Some(Allowance { fuel: u64::MAX, memory_bytes }));
        assert_eq!(merge("huge"), ModuleResponse::Overloaded);
    }
}

#[test]
fn only_equal_successful_merges_are_served_from_cache() {
    let workers = WorkerPool::start(sandbox_with(MISBEHAVING_MODULE)).expect("threads");
    let merge = |value| run(&workers, merge_request(value));
    // The requests differ only in a value, not in its dot or length.
    for (value, merged) in [("a", "ax"), ("b", "bx")] {
        let first = merge(value);
        assert_eq!(first.reply, success_response(merged));
        assert_eq!(merge(value), Outcome { used_worker: false, ..first });
    }
    assert!(merge("error").used_worker && merge("error").used_worker);
    let digest = Digest::of(MISBEHAVING_MODULE);
    assert_eq!(workers.sandbox().stats()[&digest].calls, 4);

    workers.sandbox().unload(digest);
    assert_eq!(merge("b").reply, ModuleResponse::Missing);
    workers.sandbox().load(MISBEHAVING_MODULE).expect("a module");
    workers.close();
    assert_eq!(merge("b").reply, ModuleResponse::Overloaded);
}

#[test]
fn view_of_a_medium_item_is_served_from_cache() {
    let set = built_in_module("or-set");
    let workers = WorkerPool::start(sandbox_with(set)).expect("threads");
    let members = Vec::from_iter((0..2_000).map(|number| format!("member-{number:040}")));
    let addition = operation(&serde_json::json!({"add_all": members}).to_string(), 1);
    let created =
        run(&workers, ModuleRequest { operation: Some(addition), ..request(set, vec![]) });
    let ModuleResponse::Done { value, .. } = created.reply else { panic!("{created:?}") };
    let mut state = sibling(None, 1, 1, 1);
    state.version.value = value;
    let read =
        || run(&workers, ModuleRequest { render: true, ..request(set, vec![state.clone()]) });
    let first = read();
    assert!(first.used_worker);
    assert_eq!(read(), Outcome { used_worker: false, ..first });
}

#[test]
fn operation_without_view_skips_rendering_only_for_built_in_modules() {
    let built_in = built_in_module("pn-counter");
    let custom_section = [0, 2, 1, b'x'];
    let uploaded = [built_in, &custom_section].concat();
    for (counter, skips_rendering) in [(built_in, true), (&uploaded, false)] {
        let workers = WorkerPool::start(sandbox_with(counter)).expect("threads");
        let [rendered, minimal] = [true, false].map(|render| {
            let operation = Some(operation(r#"{"add":5}"#, 1));
            run(&workers, ModuleRequest { operation, render, ..request(counter, vec![]) })
        });
        let ModuleResponse::Done { value, view: Some(_), .. } = rendered.reply else {
            panic!("{rendered:?}");
        };
        assert_eq!(minimal.reply, ModuleResponse::Done { value, view: None, report: None });
        assert_eq!(minimal.fuel < rendered.fuel, skips_rendering);
    }
}
