//! Tests merges in steps, and the limits of calls with large inputs.

use std::collections::BTreeMap;

use super::*;

fn run(limits: SandboxLimits, module: &[u8], request: &ModuleRequest) -> ModuleResponse {
    let sandbox = Sandbox::new(limits, crate::user_cache::open()).expect("a sandbox");
    sandbox.load(module).expect("a module");
    run_blocking(&sandbox, request)
}

fn fixed_limits() -> SandboxLimits {
    let scaled = ScaledLimits { fuel: false, memory: false, deadline: false };
    SandboxLimits { scaled, ..test_limits() }
}

/// Returns a cart of about 100 kB with one product that only this writer has.
fn cart(writer: u64) -> String {
    let products = (0..1_000).chain([1_000 + writer]).map(|id| (format!("{id:0100}"), writer));
    serde_json::to_string(&products.collect::<BTreeMap<_, _>>()).expect("JSON")
}

#[test]
fn steps_fit_a_limit_that_one_call_exceeds() {
    let module = built_in_module("cart-union");
    let siblings = (1..=45).map(|writer| sibling(Some(&cart(writer)), 1, writer, 1));
    let one_call = request(module, siblings.collect());
    let expected = run(test_limits(), module, &one_call);
    assert!(matches!(expected, ModuleResponse::Done { value: Some(_), .. }), "{expected:?}");

    let limits = SandboxLimits { memory_bytes: 4 << 20, ..fixed_limits() };
    let failure = failure_response("ran out of memory (limit 4194304 bytes)");
    assert!(run(limits.clone(), module, &one_call) == failure);
    assert!(run(limits, module, &ModuleRequest { is_associative: true, ..one_call }) == expected);
}

#[test]
fn steps_keep_the_last_write_at_any_position() {
    let module = built_in_module("lww");
    let workers = start_worker_pool(&[module]);
    for newest in 0..21 {
        let sibling = |writer: u64| {
            let value = (writer % 4 != 1).then(|| writer.to_string().repeat(100_000));
            sibling(value.as_deref(), if writer == newest { 9 } else { writer % 7 }, writer, 1)
        };
        let request = request(module, (0..21).map(sibling).collect());
        let response = submit_and_wait(&workers, ModuleRequest { is_associative: true, ..request });
        let value = sibling(newest).version.value;
        assert!(response == ModuleResponse::Done { value, view: None, report: None }, "{newest}");
    }
}

#[test]
fn step_without_a_result_falls_back_to_one_call() {
    let large = "x".repeat(200_000);
    for command in ["unresolved", "error"] {
        let values = [&*large, &large, command, &large];
        let siblings = values.iter().zip(1..).map(|(value, id)| sibling(Some(value), 1, id, 1));
        let request = request(MISBEHAVING_MODULE, siblings.collect());
        let request = ModuleRequest { is_associative: true, ..request };
        let response = run(test_limits(), MISBEHAVING_MODULE, &request);
        assert!(response == success_response(&values.concat()), "{command}");
    }
}

#[test]
fn default_limits_grow_with_the_input_and_explicit_ones_do_not() {
    for (limits, command, input_bytes, reason) in [
        (test_limits(), "spin", 64 << 10, "ran out of fuel (limit 50000000)"),
        (test_limits(), "spin", 128 << 10, "ran out of fuel (limit 100000000)"),
        (fixed_limits(), "spin", 128 << 10, "ran out of fuel (limit 50000000)"),
        (test_limits(), "hog", 128 << 10, "ran out of memory (limit 33554432 bytes)"),
        (fixed_limits(), "hog", 128 << 10, "ran out of memory (limit 16777216 bytes)"),
    ] {
        let padding = "x".repeat(input_bytes - command.len());
        let siblings = vec![sibling(Some(command), 1, 1, 1), sibling(Some(&padding), 1, 2, 1)];
        let response = run(limits, MISBEHAVING_MODULE, &request(MISBEHAVING_MODULE, siblings));
        assert_eq!(response, failure_response(reason));
    }
}

#[test]
fn memory_grows_past_the_base_limit_with_either_strategy() {
    let (module, value) = (built_in_module("lww"), "x".repeat(16 << 20));
    let siblings = vec![sibling(Some(&value), 1, 1, 1), sibling(Some(&value), 2, 2, 1)];
    let request = ModuleRequest { max_output_bytes: 16 << 20, ..request(module, siblings) };
    for strategy in [MemoryStrategy::Pooled, MemoryStrategy::OnDemand] {
        let engine = engine_with_strategy(&test_limits(), strategy).expect("an engine");
        let sandbox = Sandbox::with_engine(engine, test_limits(), None).expect("a sandbox");
        sandbox.load(module).expect("a module");
        assert!(run_blocking(&sandbox, &request) == success_response(&value), "{strategy:?}");
    }
}

#[test]
fn slow_large_items_do_not_delay_small_items_of_the_same_module() {
    let limits = SandboxLimits { fuel: u64::MAX / 2, workers: 1, ..test_limits() };
    let sandbox = Arc::new(Sandbox::new(limits, crate::user_cache::open()).expect("a sandbox"));
    sandbox.load(MISBEHAVING_MODULE).expect("a module");
    let workers = WorkerPool::start(sandbox).expect("threads");
    let siblings = vec![sibling(Some("spin"), 1, 1, 1), sibling(Some(&cart(1)), 1, 2, 1)];
    for id in 0..8 {
        let key = ItemKey::new(TableId(1), &[id], None);
        let request = ModuleRequest { key, ..request(MISBEHAVING_MODULE, siblings.clone()) };
        workers.submit(request, Box::new(|_, _| {}));
    }
    assert_eq!(merge_with_misbehaving_module(&workers, "fine"), success_response("finex"));
}
