//! Counts the epochs by which calls are interrupted.
//!
//! Promises: while a call runs, the engine's epoch advances every [`EPOCH_MS`]. After
//! [`REST_AFTER_EPOCHS`] without a call the thread stops counting, so that a node that folds
//! nothing does not wake its machine a hundred times a second. Frequent calls do not wake the
//! thread: they only change two counters.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

use wasmtime::{Engine, EngineWeak};

/// How often the engine counts an epoch, in milliseconds.
pub const EPOCH_MS: u64 = 10;
/// After how many epochs without a call the counting stops: waking the thread costs as much as a
/// fold, so this happens once a second at most.
const REST_AFTER_EPOCHS: u32 = 100;

/// Counts epochs, on a thread that ends when this is dropped.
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

/// A call that runs, until this is dropped.
pub struct InHand<'e> {
    calls: &'e Calls,
    /// How many run, with this one.
    pub running: u64,
}

impl Drop for InHand<'_> {
    fn drop(&mut self) {
        self.calls.in_hand.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Epochs {
    /// Starts the thread.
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

    /// Has epochs counted until the returned value is dropped.
    pub fn begin(&self) -> InHand<'_> {
        self.calls.begun.fetch_add(1, Ordering::Relaxed);
        // Either this sees that the thread is about to rest, or the thread sees the call: each
        // writes its own variable before it reads the other's, in one order for all.
        let running = self.calls.in_hand.fetch_add(1, Ordering::SeqCst) + 1;
        if self.calls.is_resting.load(Ordering::SeqCst) {
            self.thread.unpark();
        }
        InHand { calls: &self.calls, running }
    }

    /// Whether the counting has stopped, since there was no call for a while.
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
            // A long call keeps the thread from resting, but not from trying to.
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
