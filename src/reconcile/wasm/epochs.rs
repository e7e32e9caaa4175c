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

use wasmtime::{Engine, EngineWeak};

/// The interval between wasmtime epoch ticks.
pub const EPOCH_MS: u64 = 10;
/// The number of idle epochs after which the ticker parks. Waking it costs as much as a merge, so
/// that happens at most once a second.
const REST_AFTER_EPOCHS: u32 = 100;

/// Advances the engine's epoch on a background thread, which exits when this value is dropped.
pub struct Epochs {
    calls: Arc<Calls>,
    thread: Thread,
}

#[derive(Default)]
struct Calls {
    begun: AtomicU64,
    in_hand: AtomicU64,
    is_resting: AtomicBool,
    has_ended: AtomicBool,
}

/// Marks a module call as running until dropped.
pub struct InHand<'e> {
    calls: &'e Calls,
    /// The number of running calls when this one started, including itself.
    pub running: u64,
}

impl Drop for InHand<'_> {
    fn drop(&mut self) {
        self.calls.in_hand.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Epochs {
    /// Starts the ticker thread for `engine`.
    pub fn of(engine: &Engine) -> io::Result<Self> {
        let calls = Arc::new(Calls::default());
        let engine = engine.weak();
        let theirs = calls.clone();
        let spawned = thread::Builder::new()
            .name("guest-epochs".to_owned())
            .spawn(move || theirs.count(&engine))?;
        let thread = spawned.thread().clone();
        Ok(Epochs { calls, thread })
    }

    /// Registers a call. The ticker keeps running until the returned guard is dropped.
    pub fn begin(&self) -> InHand<'_> {
        self.calls.begun.fetch_add(1, Ordering::Relaxed);
        // No wakeup is lost: each side writes its own variable before reading the other's, with
        // `SeqCst`. Either this call sees `is_parked`, or the ticker sees the call.
        let running = self.calls.in_hand.fetch_add(1, Ordering::SeqCst) + 1;
        if self.calls.is_resting.load(Ordering::SeqCst) {
            self.thread.unpark();
        }
        InHand { calls: &self.calls, running }
    }

    /// Returns true if the ticker thread has parked because it was idle.
    #[cfg(test)]
    pub fn are_resting(&self) -> bool {
        self.calls.is_resting.load(Ordering::SeqCst)
    }
}

impl Drop for Epochs {
    fn drop(&mut self) {
        self.calls.has_ended.store(true, Ordering::SeqCst);
        self.thread.unpark();
    }
}

impl Calls {
    fn count(&self, engine: &EngineWeak) {
        let (mut begun_before, mut idle_epochs) = (0, 0);
        while !self.has_ended.load(Ordering::SeqCst) {
            thread::park_timeout(Duration::from_millis(EPOCH_MS));
            match engine.upgrade() {
                Some(engine) => engine.increment_epoch(),
                None => return,
            }
            let begun = self.begun.load(Ordering::Relaxed);
            // A single long call also counts as idle here, but `park_while_idle` then returns
            // immediately.
            idle_epochs = if begun == begun_before { idle_epochs + 1 } else { 0 };
            begun_before = begun;
            if idle_epochs >= REST_AFTER_EPOCHS {
                self.rest();
                idle_epochs = 0;
            }
        }
    }

    fn rest(&self) {
        self.is_resting.store(true, Ordering::SeqCst);
        while self.in_hand.load(Ordering::SeqCst) == 0 && !self.has_ended.load(Ordering::SeqCst) {
            thread::park();
        }
        self.is_resting.store(false, Ordering::SeqCst);
    }
}
