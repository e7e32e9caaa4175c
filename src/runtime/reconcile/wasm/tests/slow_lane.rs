//! Tests that modules stuck in infinite loops do not block other modules.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use super::*;
use crate::wasm::scheduler::MAX_SLOW_CALLS;

/// Starts one worker with effectively unlimited fuel and time, so that an infinite loop runs until
/// shutdown.
fn single_worker_pool() -> WorkerPool {
    let limits = SandboxLimits { fuel: u64::MAX / 2, workers: 1, ..test_limits() };
    let sandbox = Arc::new(Sandbox::new(limits, crate::user_cache::open()).expect("a sandbox"));
    sandbox.load(built_in_module("lww")).expect("a module");
    WorkerPool::start(sandbox).expect("a thread")
}

/// Returns the misbehaving test module with an extra custom section, which gives it a distinct
/// digest.
fn misbehaving_module_copy(copy_index: u8) -> Vec<u8> {
    let mut module = MISBEHAVING_MODULE.to_vec();
    module.extend([0, 2, 1, b'a' + copy_index]);
    module
}

fn submit_infinite_loop(workers: &WorkerPool, module: &[u8]) -> mpsc::Receiver<ModuleResponse> {
    let (tx, rx) = mpsc::channel();
    let siblings = vec![sibling(Some("spin"), 1, 1, 1), sibling(Some("x"), 1, 2, 1)];
    workers.submit(
        request(module, siblings),
        Box::new(move |reply, _| tx.send(reply).expect("the test waits")),
    );
    rx
}

/// Merges two values with a new dot, so that the result is not cached.
fn merge_on_worker(workers: &WorkerPool, module: &[u8], [old, new]: [&str; 2]) -> ModuleResponse {
    static COUNTER: AtomicU64 = AtomicU64::new(1);
    let counter = COUNTER.fetch_add(1, Ordering::Relaxed);
    let siblings = vec![sibling(Some(old), 1, 1, counter), sibling(Some(new), 2, 2, 1)];
    submit_and_wait(workers, request(module, siblings))
}

fn run_lww_merge(workers: &WorkerPool) -> ModuleResponse {
    merge_on_worker(workers, built_in_module("lww"), ["a", "b"])
}

#[test]
fn infinite_loop_does_not_block_other_modules() {
    let workers = single_worker_pool();
    workers.sandbox().load(MISBEHAVING_MODULE).expect("a module");
    let first_response_rx = submit_infinite_loop(&workers, MISBEHAVING_MODULE);
    let second_response_rx = submit_infinite_loop(&workers, MISBEHAVING_MODULE);
    // These merges complete although the pool is configured with one worker and the first module
    // call loops forever.
    assert_eq!(run_lww_merge(&workers), success_response("b"));
    assert_eq!(run_lww_merge(&workers), success_response("b"));
    assert_eq!((workers.slow_call_count(), workers.queue_depth()), (1, 1));
    assert!(first_response_rx.try_recv().is_err() && second_response_rx.try_recv().is_err());
    // Shutdown aborts the infinite loop instead of waiting for it.
    workers.close();
    assert_eq!(first_response_rx.recv(), Ok(ModuleResponse::Overloaded));
    assert_eq!(second_response_rx.recv(), Ok(ModuleResponse::Overloaded));
}

#[test]
fn full_slow_lane_does_not_block_fast_lane() {
    let workers = single_worker_pool();
    let modules: Vec<Vec<u8>> = (0..=MAX_SLOW_CALLS as u8).map(misbehaving_module_copy).collect();
    let mut looping_call_receivers = Vec::new();
    for module in &modules {
        workers.sandbox().load(module).expect("a module");
        looping_call_receivers.push(submit_infinite_loop(&workers, module));
    }
    // The last call is aborted, because the slow lane (the threads for long-running calls) is full.
    let last_response_rx = looping_call_receivers.pop().expect("five");
    assert_eq!(last_response_rx.recv(), Ok(ModuleResponse::Overloaded));
    assert_eq!(workers.slow_call_count(), MAX_SLOW_CALLS as u64);
    assert_eq!(run_lww_merge(&workers), success_response("b"));
    assert!(looping_call_receivers.iter().all(|rx| rx.try_recv().is_err()));
    workers.close();
    for rx in looping_call_receivers {
        assert_eq!(rx.recv(), Ok(ModuleResponse::Overloaded));
    }
}

#[test]
fn recovered_module_returns_to_fast_lane() {
    let limits = SandboxLimits {
        // Enough fuel to run for a few hundred milliseconds, so that the scheduler demotes the call
        // to low priority.
        fuel: 300_000_000,
        workers: 1,
        ..test_limits()
    };
    let sandbox = Arc::new(Sandbox::new(limits, crate::user_cache::open()).expect("a sandbox"));
    sandbox.load(MISBEHAVING_MODULE).expect("a module");
    let workers = WorkerPool::start(sandbox).expect("a thread");
    let looping_call_rx = submit_infinite_loop(&workers, MISBEHAVING_MODULE);
    // These requests queue behind the slow call. On a very busy host they may time out with
    // `Overloaded`.
    let merge = || merge_on_worker(&workers, MISBEHAVING_MODULE, ["fine", "x"]);
    let responses = [(); 3].map(|()| merge());
    let allowed_responses = [success_response("finex"), ModuleResponse::Overloaded];
    assert!(responses.iter().all(|reply| allowed_responses.contains(reply)), "{responses:?}");
    assert_eq!(
        looping_call_rx.try_recv(),
        Ok(failure_response("ran out of fuel (limit 300000000)"))
    );
    // Wait for the low-priority worker thread to exit, which happens shortly after its last
    // response.
    while workers.slow_call_count() > 0 {
        thread::yield_now();
    }
    assert_eq!(merge(), success_response("finex"));
    assert_eq!(workers.queue_depth(), 0);
}
