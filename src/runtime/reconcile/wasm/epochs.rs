//! Drives wasmtime's epoch-based interruption of module calls.
//!
//! Guarantees: while a call is running, the engine's epoch advances every [`EPOCH_MS`]. After
//! [`PARK_AFTER_IDLE_EPOCHS`] without a call, the ticker thread parks, so an idle node does not
//! wake a hundred times a second. Under load, a call only updates two atomic counters and does not
//! wake the thread.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

use kinfold_base::simulated;
use rustix::time::{ClockId, clock_gettime};
use wasmtime::{Engine, EngineWeak};

/// The interval between wasmtime epoch ticks.
pub const EPOCH_MS: u64 = 10;
/// The number of idle epochs after which the ticker thread parks. Waking the thread costs as much
/// as a merge, so this value limits wakeups to one per second.
const PARK_AFTER_IDLE_EPOCHS: u32 = 100;
/// The CPU time that a call may use after its first epoch tick, before it is demoted to low priority:
/// hundreds of times a typical merge.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// Measures a call's time slice in CPU time. Epochs also pass while its thread waits for a core, so
/// counting them would demote short calls on a busy machine, where a low priority delays them most.
#[derive(Default)]
pub struct TimeSlice {
    start: Option<Duration>,
}

impl TimeSlice {
    /// Returns whether this thread has used [`TIME_SLICE`] since the first check. Module calls that end
    /// before an epoch tick make no check, and so no system call.
    pub fn is_used_up(&mut self) -> bool {
        let now = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime))
            .expect("CPU time is not negative");
        now - *self.start.get_or_insert(now) >= TIME_SLICE
    }
}

/// Advances the engine's epoch on a background thread, which exits when this value is dropped.
pub struct EpochTicker {
    state: Arc<TickerState>,
    /// `None` in a simulation, where no epoch passes.
    thread: Option<Thread>,
}

#[derive(Default)]
struct TickerState {
    started_calls: AtomicU64,
    active_calls: AtomicU64,
    is_parked: AtomicBool,
    is_shut_down: AtomicBool,
}

/// Marks a module call as running until dropped.
pub struct ActiveCallGuard<'e> {
    state: &'e TickerState,
    /// The number of module calls that were running when this call started, including this call.
    pub concurrent_calls: u64,
}

impl Drop for ActiveCallGuard<'_> {
    fn drop(&mut self) {
        self.state.active_calls.fetch_sub(1, Ordering::SeqCst);
    }
}

impl EpochTicker {
    /// Starts the ticker thread for `engine`.
    pub fn start(engine: &Engine) -> io::Result<Self> {
        let state = Arc::new(TickerState::default());
        if simulated::is_active() {
            return Ok(EpochTicker { state, thread: None });
        }
        let engine = engine.weak();
        let thread_state = state.clone();
        let join_handle = thread::Builder::new()
            .name("guest-epochs".to_owned())
            .spawn(move || thread_state.run_ticker(&engine))?;
        let thread = Some(join_handle.thread().clone());
        Ok(EpochTicker { state, thread })
    }

    /// Registers a call. The ticker keeps running until the returned guard is dropped.
    pub fn begin_call(&self) -> ActiveCallGuard<'_> {
        self.state.started_calls.fetch_add(1, Ordering::Relaxed);
        // `SeqCst` prevents a lost wakeup: this call writes `active_calls` before reading
        // `is_parked`, and the ticker thread does the reverse, so at least one sees the other's
        // write.
        let concurrent_calls = self.state.active_calls.fetch_add(1, Ordering::SeqCst) + 1;
        if self.state.is_parked.load(Ordering::SeqCst) {
            self.unpark();
        }
        ActiveCallGuard { state: &self.state, concurrent_calls }
    }

    fn unpark(&self) {
        if let Some(thread) = &self.thread {
            thread.unpark();
        }
    }

    /// Returns true if the ticker thread has parked because it was idle.
    #[cfg(test)]
    pub fn is_parked(&self) -> bool {
        self.state.is_parked.load(Ordering::SeqCst)
    }
}

impl Drop for EpochTicker {
    fn drop(&mut self) {
        self.state.is_shut_down.store(true, Ordering::SeqCst);
        self.unpark();
    }
}

impl TickerState {
    fn run_ticker(&self, engine: &EngineWeak) {
        let (mut previous_started_calls, mut idle_epochs) = (0, 0);
        while !self.is_shut_down.load(Ordering::SeqCst) {
            thread::park_timeout(Duration::from_millis(EPOCH_MS));
            match engine.upgrade() {
                Some(engine) => engine.increment_epoch(),
                None => return,
            }
            let started_calls = self.started_calls.load(Ordering::Relaxed);
            // Count the epochs in which no call started. If a long call is still running,
            // `park_while_idle` returns without parking.
            idle_epochs = if started_calls == previous_started_calls { idle_epochs + 1 } else { 0 };
            previous_started_calls = started_calls;
            if idle_epochs >= PARK_AFTER_IDLE_EPOCHS {
                self.park_while_idle();
                idle_epochs = 0;
            }
        }
    }

    fn park_while_idle(&self) {
        self.is_parked.store(true, Ordering::SeqCst);
        while self.active_calls.load(Ordering::SeqCst) == 0
            && !self.is_shut_down.load(Ordering::SeqCst)
        {
            thread::park();
        }
        self.is_parked.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_does_not_use_up_the_time_slice() {
        let mut time_slice = TimeSlice::default();
        assert!(!time_slice.is_used_up());
        thread::sleep(5 * TIME_SLICE);
        assert!(!time_slice.is_used_up());
    }
}
