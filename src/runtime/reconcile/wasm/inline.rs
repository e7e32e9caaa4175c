//! Runs small module requests on the thread that submits them, because the two thread handoffs to
//! and from a worker cost as much as a small call.
//!
//! An inline attempt has little fuel and memory. If it needs more, it is aborted and a worker runs
//! the request from the start, which is safe because modules have no side effects.
//!
//! Guarantees: a request has the same response and reported fuel wherever it runs. Only threads
//! that have called [`allow_inline_calls`] run modules, one thread at a time, and for at most half
//! of the time. All other requests go to the workers.

use std::cell::Cell;
use std::sync::Mutex;
use std::sync::atomic::Ordering;

use kinfold_base::clock::Stopwatch;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleTask};

use super::engine::MAX_WASM_STACK_BYTES;
use super::module::LoadedModule;
use super::workers::Execution;

/// The stack space that a thread needs for inline calls, in addition to its own: the module's
/// limit, and as much again for the host functions around and below it.
pub const INLINE_STACK_BYTES: usize = 2 * MAX_WASM_STACK_BYTES;
/// Maximum input size of an inline request. It fits a small document with a full history.
pub(super) const MAX_INPUT_BYTES: usize = 32 << 10;
/// Maximum fuel for all calls of an inline request: about 0.2 ms, beyond which the handoffs are a
/// small part of the cost.
pub(super) const MAX_FUEL: u64 = 500_000;
/// Maximum linear memory of an inline call. It bounds page faults, which consume no fuel. A Rust
/// module starts with just over 1 MiB.
const MAX_MEMORY_BYTES: usize = 4 << 20;
/// The number of a module's small requests that go to the workers after an aborted attempt. This
/// limits the wasted fuel to about 3% for a module that never fits.
pub(super) const BACKOFF_REQUESTS: u32 = 32;
/// How long consecutive inline requests may delay a thread's other work. It fits a group commit of
/// small operations.
const MAX_BURST_NS: u64 = 2_000_000;

thread_local! {
    pub(super) static IS_ALLOWED: Cell<bool> = const { Cell::new(false) };
    /// What remains for the inline attempt that this thread is running, if any.
    pub(super) static ALLOWANCE: Cell<Option<Allowance>> = const { Cell::new(None) };
}

/// Lets small requests that this thread submits run on it. The thread must have
/// [`INLINE_STACK_BYTES`] of spare stack whenever it submits one.
pub fn allow_inline_calls() {
    IS_ALLOWED.set(true);
}

/// The limits of an inline attempt, which apply in addition to the sandbox's.
#[derive(Clone, Copy)]
pub(super) struct Allowance {
    pub fuel: u64,
    pub memory_bytes: usize,
}

/// A leaky bucket that limits inline requests to half of the time, in bursts of [`MAX_BURST_NS`].
#[derive(Default)]
struct TimeBudget {
    empty_at_ns: u64,
}

impl TimeBudget {
    fn is_exhausted(&self, now_ns: u64) -> bool {
        self.empty_at_ns >= now_ns + MAX_BURST_NS
    }

    fn charge(&mut self, start_ns: u64, end_ns: u64) {
        self.empty_at_ns = self.empty_at_ns.max(start_ns) + 2 * (end_ns - start_ns);
    }
}

/// Decides which requests run inline, and limits them.
pub(super) struct InlineLane {
    /// Locked during an attempt, so that the lane needs only one slot of the instance pool.
    budget: Mutex<TimeBudget>,
    uptime: Stopwatch,
}

impl InlineLane {
    pub fn new() -> Self {
        InlineLane { budget: Mutex::default(), uptime: Stopwatch::start() }
    }

    /// Calls `execute` under the inline limits. Returns `None` if a worker must run the request.
    pub fn try_run(
        &self,
        module: &LoadedModule,
        request: &ModuleRequest,
        execute: impl FnOnce() -> Execution,
    ) -> Option<Execution> {
        // No client waits for a migration.
        if !IS_ALLOWED.get()
            || request.task == ModuleTask::Migrate
            || request.input_bytes() > MAX_INPUT_BYTES
        {
            return None;
        }
        let mut budget = self.budget.try_lock().ok()?;
        if let Some(remaining) = module.inline_backoff.load(Ordering::Relaxed).checked_sub(1) {
            module.inline_backoff.store(remaining, Ordering::Relaxed);
            return None;
        }
        let start_ns = self.uptime.elapsed_ns();
        if budget.is_exhausted(start_ns) {
            return None;
        }

        ALLOWANCE.set(Some(Allowance { fuel: MAX_FUEL, memory_bytes: MAX_MEMORY_BYTES }));
        scopeguard::defer!(ALLOWANCE.set(None));
        let execution = execute();
        budget.charge(start_ns, self.uptime.elapsed_ns());
        if execution.reply == ModuleResponse::Overloaded {
            module.inline_backoff.store(BACKOFF_REQUESTS, Ordering::Relaxed);
            return None;
        }
        Some(execution)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_budget_allows_one_burst_and_then_half_of_the_time() {
        let mut budget = TimeBudget::default();
        let (idle_ns, call_ns) = (1_000 * MAX_BURST_NS, MAX_BURST_NS / 10);
        let admitted = Vec::from_iter((0..110).map(|step| {
            let now_ns = idle_ns + step * call_ns;
            let is_admitted = !budget.is_exhausted(now_ns);
            if is_admitted {
                budget.charge(now_ns, now_ns + call_ns);
            }
            is_admitted
        }));
        assert_eq!(admitted[..10], [true; 10]);
        assert_eq!(admitted[10..], [false, true].repeat(50));
    }
}
