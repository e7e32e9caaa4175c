//! Tests of the sandbox with real WebAssembly modules.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use kinfold_base::simulated::Environment;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{ItemKey, NodeId, TableId};
use kinfold_causality::siblings::Version;
use kinfold_cluster::catalog::{Digest, ModuleKind};
use kinfold_protocol::effect::{
    ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask, Operation, RenderedView,
    ResourceLimit,
};

use super::engine::{MemoryStrategy, engine_with_strategy};
use super::*;
use crate::{ModuleRunner, cancellation, samples};

mod accounts;
mod fast_paths;
mod large_items;
mod sequences;
mod slow_lane;
mod strict;

const MISBEHAVING_MODULE: &[u8] =
    include_bytes!("../../../../reconcilers/prebuilt/test/misbehave.wasm");
const MISBEHAVING_CORE_MODULE: &[u8] =
    include_bytes!("../../../../reconcilers/prebuilt/test/misbehave.core.wasm");
const MODULE_WITH_IMPORTS: &[u8] =
    include_bytes!("../../../../reconcilers/prebuilt/test/imports.wasm");

fn test_limits() -> SandboxLimits {
    SandboxLimits {
        // Enough fuel for the tests' merges, but quickly exhausted by an infinite loop.
        fuel: 50_000_000,
        // Only fuel may end a call. Long calls run at low priority, so on a busy host they can reach
        // the default wall-clock deadline first.
        deadline_ms: 3_600_000,
        workers: 2,
        ..SandboxLimits::default()
    }
}

fn new_sandbox() -> Sandbox {
    Sandbox::new(test_limits(), None).expect("a sandbox")
}

fn built_in_module(name: &str) -> &'static [u8] {
    let built_ins = crate::registry::built_ins();
    let matching_entry = built_ins.iter().find(|(candidate, _)| *candidate == name);
    matching_entry.expect("a built-in").1
}

fn sibling(value: Option<&str>, written_at_us: u64, actor: u64, counter: u64) -> ModuleSibling {
    ModuleSibling {
        dot: Dot { actor: Actor { node: NodeId(actor), epoch: Epoch(9) }, counter },
        version: Version::new(
            value.map(|value| Bytes::copy_from_slice(value.as_bytes())),
            "text/plain".into(),
            written_at_us,
        ),
    }
}

fn request(module: &[u8], siblings: Vec<ModuleSibling>) -> ModuleRequest {
    ModuleRequest {
        table: "carts".into(),
        key: ItemKey::new(TableId(1), b"alice", Some(b"2026")),
        ..samples::merge(Digest::of(module), siblings)
    }
}

fn operation(body: &str, counter: u64) -> Operation {
    let dot = sibling(None, 0, 1, counter).dot;
    Operation { written_at_us: counter, ..samples::operation(body, dot) }
}

fn submit_and_wait(workers: &WorkerPool, request: ModuleRequest) -> ModuleResponse {
    let (tx, rx) = mpsc::channel();
    workers.submit(request, Box::new(move |reply, _| tx.send(reply).expect("the test waits")));
    rx.recv().expect("a response")
}

#[test]
fn response_reports_fuel_consumed() {
    let workers = start_worker_pool(&[MISBEHAVING_MODULE]);
    let fuel_consumed = |text: &'static str| {
        let siblings = vec![sibling(Some(text), 1, 1, 1), sibling(Some("x"), 1, 2, 1)];
        let (tx, rx) = mpsc::channel();
        let callback = move |_, fuel_consumed: u64| tx.send(fuel_consumed).expect("the test waits");
        workers.submit(request(MISBEHAVING_MODULE, siblings), Box::new(callback));
        rx.recv().expect("a response")
    };
    let short_value_fuel = fuel_consumed("a");
    assert!(short_value_fuel > 0);
    assert_eq!(fuel_consumed("b"), short_value_fuel, "fuel does not depend on what ran before");
    assert!(
        fuel_consumed("a longer value burns more, since its bytes are copied") > short_value_fuel
    );
    assert!(
        fuel_consumed("spin") >= workers.sandbox().limits().fuel,
        "an infinite loop consumes all fuel"
    );
}

fn start_worker_pool(modules: &[&[u8]]) -> WorkerPool {
    let sandbox = Arc::new(new_sandbox());
    for module in modules {
        sandbox.load(module).expect("a module");
    }
    WorkerPool::start(sandbox).expect("threads")
}

/// Runs a merge with the misbehaving test module. The first sibling's value selects the behaviour.
fn merge_with_misbehaving_module(workers: &WorkerPool, first_value: &str) -> ModuleResponse {
    let siblings = vec![sibling(Some(first_value), 1, 1, 1), sibling(Some("x"), 1, 2, 1)];
    submit_and_wait(workers, request(MISBEHAVING_MODULE, siblings))
}

fn success_response(value: &str) -> ModuleResponse {
    ModuleResponse::Done {
        value: Some(Bytes::copy_from_slice(value.as_bytes())),
        view: None,
        report: None,
    }
}

/// Returns the response for `reason`, with the advice for its limit.
fn failure_response(reason: &str) -> ModuleResponse {
    let limit = ResourceLimit::from_wire_reason(reason);
    let advice = match limit {
        Some(ResourceLimit::Fuel) => "; raise sandbox.fuel",
        Some(ResourceLimit::Time) => "; raise sandbox.deadline",
        Some(ResourceLimit::Memory) => {
            "; raise sandbox.memory, or leave it unset and declare more in the module"
        }
        _ => "",
    };
    ModuleResponse::Failed(format!("{reason}{advice}"), limit)
}

/// Tests both pooled and on-demand WASM memory allocation, which must behave identically for
/// modules and callers.
#[test]
fn module_failure_affects_only_its_own_request() {
    for strategy in [MemoryStrategy::Pooled, MemoryStrategy::OnDemand] {
        let engine = engine_with_strategy(&test_limits(), strategy).expect("an engine");
        let sandbox = Sandbox::with_engine(engine, test_limits(), None).expect("a sandbox");
        sandbox.load(MISBEHAVING_MODULE).expect("a module");
        assert_all_failure_modes(&WorkerPool::start(Arc::new(sandbox)).expect("threads"));
    }
}

fn assert_all_failure_modes(workers: &WorkerPool) {
    let merge = |value| merge_with_misbehaving_module(workers, value);
    assert_eq!(merge("spin"), failure_response("ran out of fuel (limit 50000000)"));
    assert_eq!(merge("hog"), failure_response("ran out of memory (limit 16777216 bytes)"));
    assert_eq!(merge("huge"), failure_response("gave more than 1048576 bytes of output"));
    assert_eq!(merge("trap"), failure_response("trapped: unreachable"));
    assert_eq!(merge("error"), ModuleResponse::Rejected("refused: asked to fail".to_owned()));
    assert_eq!(merge("unresolved"), ModuleResponse::Unresolved);
    let deleted_response = ModuleResponse::Done { value: None, view: None, report: None };
    assert_eq!(merge("delete"), deleted_response);
    assert_eq!(merge("fine"), success_response("finex"));

    let stats = workers.sandbox().stats()[&Digest::of(MISBEHAVING_MODULE)];
    assert_eq!((stats.calls, stats.failures, stats.rejections), (8, 5, 1));
    assert!(stats.fuel > 50_000_000, "the spin alone burns as much");
}

#[test]
fn output_just_over_limit_is_rejection_not_failure() {
    let workers = start_worker_pool(&[MISBEHAVING_MODULE]);
    let siblings = vec![sibling(Some("abc"), 1, 1, 1), sibling(Some("de"), 1, 2, 1)];
    let mut module_request = request(MISBEHAVING_MODULE, siblings);
    module_request.max_output_bytes = 5;
    assert_eq!(submit_and_wait(&workers, module_request.clone()), success_response("abcde"));
    module_request.max_output_bytes = 4;
    let rejection = submit_and_wait(&workers, module_request);
    let ModuleResponse::Rejected(reason) = &rejection else {
        panic!("{rejection:?}");
    };
    assert!(reason.contains("more than 4 bytes"), "{reason}");
}

#[test]
fn wall_clock_timeout_stops_call_with_unlimited_fuel() {
    let limits = SandboxLimits { fuel: u64::MAX / 2, deadline_ms: 1, ..test_limits() };
    let sandbox = Arc::new(Sandbox::new(limits, None).expect("a sandbox"));
    sandbox.load(MISBEHAVING_MODULE).expect("a module");
    let workers = WorkerPool::start(sandbox).expect("threads");
    assert_eq!(
        merge_with_misbehaving_module(&workers, "spin"),
        failure_response("ran out of time (limit 1 ms)")
    );
}

#[test]
fn simulated_call_stays_on_the_thread_and_is_limited_only_by_fuel() {
    let _entered = Environment::new(0, Duration::default).enter();
    let limits = SandboxLimits { fuel: 500_000_000, deadline_ms: 1, ..test_limits() };
    let sandbox = Arc::new(Sandbox::new(limits, None).expect("a sandbox"));
    sandbox.load(MISBEHAVING_MODULE).expect("a module");
    let workers = WorkerPool::start(sandbox).expect("a pool");
    let response = merge_with_misbehaving_module(&workers, "spin");
    assert_eq!(response, failure_response("ran out of fuel (limit 500000000)"));
    assert!(thread_fuel_consumed() >= 500_000_000);
}

#[test]
fn epoch_ticker_parks_when_idle_and_resumes_on_call() {
    let limits = SandboxLimits {
        // Fuel for a few seconds, so that the test terminates even if the epoch ticker stays
        // parked.
        fuel: 4_000_000_000,
        deadline_ms: 30,
        ..test_limits()
    };
    let sandbox = Arc::new(Sandbox::new(limits, None).expect("a sandbox"));
    sandbox.load(MISBEHAVING_MODULE).expect("a module");
    let workers = WorkerPool::start(sandbox.clone()).expect("threads");
    for _ in 0..2 {
        let timeout_ms = 60_000;
        let is_parked = (0..timeout_ms).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            sandbox.epoch_ticker.is_parked()
        });
        assert!(is_parked);
        assert_eq!(
            merge_with_misbehaving_module(&workers, "spin"),
            failure_response("ran out of time (limit 30 ms)")
        );
    }
}

#[test]
fn module_state_does_not_persist_between_calls() {
    let workers = start_worker_pool(&[MISBEHAVING_MODULE]);
    // Bypass the result cache. `hog` dirties more memory than is reset in place.
    let merge = |value| {
        let siblings = vec![sibling(Some(value), 1, 1, 1), sibling(Some("x"), 1, 2, 1)];
        run_blocking(workers.sandbox(), &request(MISBEHAVING_MODULE, siblings))
    };
    for previous_value in ["remember", "trap", "hog", "fine"].repeat(5) {
        merge(previous_value);
        assert_eq!(merge("remember"), success_response("0"));
    }
}

#[test]
fn merge_is_skipped_for_zero_or_one_sibling() {
    let workers = start_worker_pool(&[MISBEHAVING_MODULE]);
    let single_sibling = vec![sibling(Some("trap"), 1, 1, 1)];
    assert_eq!(
        submit_and_wait(&workers, request(MISBEHAVING_MODULE, single_sibling)),
        success_response("trap")
    );
    let empty_response = ModuleResponse::Done { value: None, view: None, report: None };
    assert_eq!(submit_and_wait(&workers, request(MISBEHAVING_MODULE, vec![])), empty_response);
    let tombstone = vec![sibling(None, 1, 1, 1)];
    assert_eq!(submit_and_wait(&workers, request(MISBEHAVING_MODULE, tombstone)), empty_response);
}

#[test]
fn core_module_is_wrapped_in_component_on_load() {
    let workers = start_worker_pool(&[MISBEHAVING_CORE_MODULE]);
    let siblings = vec![sibling(Some("a"), 1, 1, 1), sibling(Some("b"), 1, 2, 1)];
    assert_eq!(
        submit_and_wait(&workers, request(MISBEHAVING_CORE_MODULE, siblings)),
        success_response("ab")
    );
}

#[test]
fn forbidden_import_is_named_in_error() {
    let error = new_sandbox().load(MODULE_WITH_IMPORTS).err().expect("refused");
    assert_eq!(
        error.to_string(),
        "the module imports bad:clock/wall@0.1.0 (now); a module may import only WASI, which is linked to stubs"
    );
}

#[test]
fn invalid_binary_is_rejected_with_reason() {
    let sandbox = new_sandbox();
    let load_error = |bytes: &[u8]| sandbox.load(bytes).err().expect("refused");
    assert_eq!(load_error(b""), InvalidModule::NotWasm);
    assert_eq!(load_error(b"not wasm at all"), InvalidModule::NotWasm);
    let truncated_module = &MISBEHAVING_MODULE[..MISBEHAVING_MODULE.len() / 2];
    assert!(matches!(load_error(truncated_module), InvalidModule::NotCompilable(_)));
    let empty_component = b"\0asm\x0d\0\x01\0";
    let missing_export_error = InvalidModule::MissingExport("kinfold:reconciler/reconcile@1.0.0");
    assert_eq!(load_error(empty_component), missing_export_error);
    // An empty core module, which has no type metadata either.
    let empty_core_error = load_error(b"\0asm\x01\0\0\0");
    assert!(
        matches!(
            empty_core_error,
            InvalidModule::MissingExport(_) | InvalidModule::NotEncodable(_)
        ),
        "{empty_core_error}"
    );
    let oversized_module = vec![0; MAX_MODULE_BYTES as usize + 1];
    assert!(matches!(load_error(&oversized_module), InvalidModule::TooLarge { .. }));
}

#[test]
fn request_for_unloaded_module_returns_missing() {
    let workers = start_worker_pool(&[]);
    assert_eq!(merge_with_misbehaving_module(&workers, "fine"), ModuleResponse::Missing);
}

#[test]
fn full_queue_rejects_immediately_and_close_completes_pending() {
    let limits = SandboxLimits { workers: 1, queue: 2, ..test_limits() };
    let sandbox = Arc::new(Sandbox::new(limits, None).expect("a sandbox"));
    sandbox.load(MISBEHAVING_MODULE).expect("a module");
    let workers = WorkerPool::start(sandbox).expect("threads");
    let mut counter = 0;
    let mut submit = |callback: crate::ModuleCallback| {
        // Vary the dot, so that no result is cached.
        counter += 1;
        let siblings = vec![sibling(Some("a"), 1, 1, counter), sibling(Some("b"), 1, 2, 1)];
        workers.submit(request(MISBEHAVING_MODULE, siblings), callback);
    };
    // Block the only worker thread inside the first request's callback.
    let (entered_tx, entered_rx) = mpsc::channel();
    let (unblock_tx, unblock_rx) = mpsc::channel::<()>();
    submit(Box::new(move |_, _| {
        entered_tx.send(()).expect("the test waits");
        unblock_rx.recv().expect("the test releases");
    }));
    entered_rx.recv().expect("the thread came");
    let (tx, rx) = mpsc::channel();
    for _ in 0..3 {
        let tx = tx.clone();
        submit(Box::new(move |reply, _| tx.send(reply).expect("the test waits")));
    }
    assert_eq!(rx.recv().expect("at once"), ModuleResponse::Overloaded);
    assert_eq!((workers.queue_depth(), workers.rejected_count()), (2, 1));
    unblock_tx.send(()).expect("the thread waits");
    workers.close();
    // Each queued request got exactly one response: a result, or a rejection due to shutdown.
    let remaining_responses: Vec<ModuleResponse> = rx.try_iter().collect();
    assert_eq!(remaining_responses.len(), 2);
    let allowed_responses = [ModuleResponse::Overloaded, success_response("ab")];
    assert!(
        remaining_responses.iter().all(|reply| allowed_responses.contains(reply)),
        "{remaining_responses:?}"
    );
    let response_after_close =
        super::tests::submit_and_wait(&workers, request(MISBEHAVING_MODULE, vec![]));
    assert_eq!(response_after_close, ModuleResponse::Overloaded);
}

#[test]
fn code_cache_is_reused_and_recompiled_when_corrupt() {
    let dir = tempfile::tempdir().expect("a folder");
    let cache_dir = dir.path().join("code");
    let open_sandbox = || Sandbox::new(test_limits(), Some(cache_dir.clone())).expect("a sandbox");
    let list_cache_files = || -> Vec<std::path::PathBuf> {
        let entries = std::fs::read_dir(&cache_dir).expect("the cache");
        entries.map(|entry| entry.expect("an entry").path()).collect()
    };
    open_sandbox().load(MISBEHAVING_MODULE).expect("compiled");
    let [file] = &list_cache_files()[..] else {
        panic!("one file: {:?}", list_cache_files());
    };
    let valid_code = std::fs::read(file).expect("compiled code");

    // A recompilation would rewrite the file and change its modification time.
    let mtime_before = std::fs::metadata(file).expect("a file").modified().expect("a time");
    open_sandbox().load(MISBEHAVING_MODULE).expect("from the cache");
    let mtime_after = std::fs::metadata(file).expect("a file").modified().expect("a time");
    assert_eq!(mtime_before, mtime_after, "a hit writes nothing");

    for offset in [0, 20, 41, valid_code.len() / 2, valid_code.len() - 1] {
        let mut corrupt_code = valid_code.clone();
        corrupt_code[offset] ^= 1;
        std::fs::write(file, &corrupt_code).expect("damaged");
        open_sandbox().load(MISBEHAVING_MODULE).expect("compiled again");
        assert_eq!(std::fs::read(file).expect("compiled code"), valid_code, "byte {offset}");
    }
    std::fs::write(file, &valid_code[..valid_code.len() / 2]).expect("cut short");
    open_sandbox().load(MISBEHAVING_MODULE).expect("compiled again");
    assert_eq!(std::fs::read(file).expect("compiled code"), valid_code);

    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        let permission_bits = |path: &std::path::Path| {
            let metadata = std::fs::metadata(path).expect("a file");
            metadata.permissions().mode() & 0o777
        };
        assert_eq!((permission_bits(&cache_dir), permission_bits(file)), (0o700, 0o600));
        // A world-writable cache file is not trusted, even if its contents are valid.
        let world_writable = std::fs::Permissions::from_mode(0o666);
        std::fs::set_permissions(file, world_writable).expect("a mode");
        open_sandbox().load(MISBEHAVING_MODULE).expect("compiled again");
        assert_eq!(permission_bits(file), 0o600);
    }
}

#[test]
fn lww_picks_latest_timestamp_then_greatest_dot() {
    let lww = built_in_module("lww");
    let workers = start_worker_pool(&[lww]);
    let merge = |siblings: Vec<ModuleSibling>| submit_and_wait(&workers, request(lww, siblings));
    let old_sibling = sibling(Some("old"), 1, 9, 9);
    let new_sibling = sibling(Some("new"), 2, 1, 1);
    assert_eq!(merge(vec![new_sibling.clone(), old_sibling.clone()]), success_response("new"));
    let tied_sibling = sibling(Some("greater dot"), 2, 1, 2);
    assert_eq!(
        merge(vec![new_sibling.clone(), tied_sibling, old_sibling]),
        success_response("greater dot")
    );
    let tombstone = sibling(None, 3, 2, 1);
    let deleted_response = ModuleResponse::Done { value: None, view: None, report: None };
    assert_eq!(merge(vec![new_sibling, tombstone]), deleted_response);
}

#[test]
fn cart_union_keeps_max_quantity_per_product() {
    let cart = built_in_module("cart-union");
    let workers = start_worker_pool(&[cart]);
    let siblings = vec![
        sibling(Some(r#"{"pear":1,"apple":2}"#), 1, 1, 1),
        sibling(Some(r#"{"apple":5}"#), 1, 2, 1),
    ];
    assert_eq!(
        submit_and_wait(&workers, request(cart, siblings)),
        success_response(r#"{"apple":5,"pear":1}"#)
    );
    let siblings = vec![sibling(Some("no cart"), 1, 1, 1), sibling(Some("{}"), 1, 2, 1)];
    let reply = submit_and_wait(&workers, request(cart, siblings));
    assert!(
        matches!(&reply, ModuleResponse::Rejected(reason) if reason.starts_with("refused: ")),
        "{reply:?}"
    );
}

/// Applies an operation to a data type's state. Returns the new state and the value that clients
/// would read.
fn apply_operation(
    workers: &WorkerPool,
    module: &[u8],
    siblings: Vec<ModuleSibling>,
    operation: Operation,
) -> (Bytes, RenderedView) {
    let mut module_request = request(module, siblings);
    module_request.operation = Some(operation);
    module_request.render = true;
    match submit_and_wait(workers, module_request) {
        ModuleResponse::Done { value: Some(value), view: Some(view), .. } => (value, view),
        other => panic!("{other:?}"),
    }
}

fn state_sibling(bytes: &Bytes, counter: u64, actor: u64) -> ModuleSibling {
    let mut state = sibling(None, counter, actor, counter);
    state.version.value = Some(bytes.clone());
    state
}

#[test]
fn or_cart_merges_applies_and_renders_in_one_request() {
    let cart = built_in_module("or-cart");
    let workers = start_worker_pool(&[cart]);
    let (state_a, view) =
        apply_operation(&workers, cart, vec![], operation(r#"{"add":"apple","quantity":2}"#, 1));
    assert_eq!(&view.body[..], br#"{"apple":2}"#);
    assert_eq!(&*view.content_type, "application/json");
    // Another node concurrently adds a pear. A client that has seen both states then removes the
    // apple.
    let mut concurrent_op = operation(r#"{"add":"pear"}"#, 1);
    concurrent_op.dot.actor.node = NodeId(2);
    let (state_b, _) = apply_operation(&workers, cart, vec![], concurrent_op);
    let (_, view) = apply_operation(
        &workers,
        cart,
        vec![state_sibling(&state_a, 1, 1), state_sibling(&state_b, 1, 2)],
        operation(r#"{"remove":"apple"}"#, 2),
    );
    assert_eq!(&view.body[..], br#"{"pear":1}"#);

    let mut invalid_request = request(cart, vec![]);
    invalid_request.operation = Some(operation("nonsense", 1));
    let reply = submit_and_wait(&workers, invalid_request);
    assert!(matches!(reply, ModuleResponse::BadOperation { .. }), "{reply:?}");
}

#[test]
fn pn_counter_merges_concurrent_updates() {
    let counter = built_in_module("pn-counter");
    let workers = start_worker_pool(&[counter]);
    let (state_a, view) = apply_operation(&workers, counter, vec![], operation(r#"{"add":5}"#, 1));
    assert_eq!(&view.body[..], b"5");
    let mut concurrent_op = operation(r#"{"add":-7}"#, 1);
    concurrent_op.dot.actor.node = NodeId(2);
    let (state_b, _) = apply_operation(&workers, counter, vec![], concurrent_op);
    let mut module_request =
        request(counter, vec![state_sibling(&state_a, 1, 1), state_sibling(&state_b, 1, 2)]);
    module_request.render = true;
    let ModuleResponse::Done { view, .. } = submit_and_wait(&workers, module_request) else {
        panic!("no view");
    };
    assert_eq!(&view.expect("a view").body[..], b"-2");
}

#[test]
fn plain_reconciler_has_no_operations_or_view() {
    let workers = start_worker_pool(&[MISBEHAVING_MODULE]);
    let mut module_request = request(MISBEHAVING_MODULE, vec![sibling(Some("a"), 1, 1, 1)]);
    module_request.render = true;
    assert_eq!(submit_and_wait(&workers, module_request.clone()), success_response("a"));
    module_request.operation = Some(operation("x", 1));
    let reply = submit_and_wait(&workers, module_request);
    assert!(
        matches!(&reply, ModuleResponse::Failed(reason, _) if reason.contains("takes no operations")),
        "{reply:?}"
    );
}

#[test]
fn loaded_module_reports_kind_and_description() {
    let sandbox = new_sandbox();
    let module_kind = |name| sandbox.load(built_in_module(name)).expect("a module").kind();
    assert_eq!(module_kind("lww"), ModuleKind::Reconciler);
    assert_eq!(module_kind("or-cart"), ModuleKind::DataType);
    let lww = sandbox.get_module(Digest::of(built_in_module("lww"))).expect("loaded");
    assert!(lww.description().eager && lww.has_samples());
    assert!(!lww.description().summary.is_empty());
    sandbox.unload(lww.digest());
    assert!(sandbox.get_module(lww.digest()).is_none());
}

#[test]
fn cancellation_interrupts_running_call() {
    let limits =
        SandboxLimits { fuel: u64::MAX / 2, deadline_ms: 3_600_000, ..SandboxLimits::default() };
    let sandbox = Sandbox::new(limits, None).expect("a sandbox");
    let loaded_module = sandbox.load(MISBEHAVING_MODULE).expect("a module");
    let key = ItemKey::new(TableId(1), b"k", None);
    let siblings = [sibling(Some("spin"), 1, 1, 1), sibling(Some("spin"), 1, 2, 1)];
    let observed_poll_count = Rc::new(Cell::new(0));
    let poll_count = observed_poll_count.clone();
    // Cancel the module call on the third poll, as a client disconnect would. The fuel limit and
    // timeout are too high to stop the call.
    let should_continue = move || {
        poll_count.set(poll_count.get() + 1);
        poll_count.get() < 3
    };
    let result = cancellation::run_cancellable(Duration::from_secs(3_600), should_continue, || {
        sandbox.fold(&loaded_module, &CallContext::new("t", &key, 1), &siblings)
    });
    assert!(matches!(result, Err(CallError::Busy)), "{result:?}");
    assert_eq!(observed_poll_count.get(), 3);
}
