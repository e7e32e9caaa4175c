//! Thread-local timeout and cancellation for long-running module checks.
//!
//! Fuel bounds the instructions that a module executes, but not the elapsed time: the compiler may
//! have bugs and the host may be busy. A law check makes thousands of calls per upload, so it also
//! has a wall-clock timeout and is cancelled when the uploading client disconnects.
//!
//! Guarantees: inside [`run_cancellable`], no module call starts after cancellation, and a running
//! call is interrupted within half a second. Compilation cannot be interrupted.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use kinfold_base::clock::Stopwatch;

/// Timeout for property-testing an uploaded module's merge function. This is three times as long as
/// an idle host needs to use up the test's WebAssembly fuel budget.
pub const LAW_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

struct CancellationScope {
    stopwatch: Stopwatch,
    timeout: Duration,
    should_continue: Rc<dyn Fn() -> bool>,
}

impl CancellationScope {
    fn is_cancelled(&self) -> bool {
        let elapsed = Duration::from_nanos(self.stopwatch.elapsed_ns());
        elapsed >= self.timeout || !(self.should_continue)()
    }
}

thread_local! {
    static CURRENT_SCOPE: RefCell<Option<CancellationScope>> = const { RefCell::new(None) };
}

/// Runs `work` in a scope in which [`is_cancelled`] becomes true once `timeout` elapses or
/// `should_continue` returns false.
pub fn run_cancellable<T>(
    timeout: Duration,
    should_continue: impl Fn() -> bool + 'static,
    work: impl FnOnce() -> T,
) -> T {
    // Clear the scope even if `work` panics, because the thread is reused.
    scopeguard::defer!(CURRENT_SCOPE.set(None));
    CURRENT_SCOPE.set(Some(CancellationScope {
        stopwatch: Stopwatch::start(),
        timeout,
        should_continue: Rc::new(should_continue),
    }));
    work()
}

/// Returns true if this thread's current work has timed out or been cancelled. Always false outside
/// [`run_cancellable`].
pub fn is_cancelled() -> bool {
    CURRENT_SCOPE.with_borrow(|scope| scope.as_ref().is_some_and(|scope| scope.is_cancelled()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

    #[test]
    fn work_is_cancelled_on_timeout_or_disconnect() {
        assert!(!is_cancelled());
        let connected = Rc::new(Cell::new(true));
        let connected_flag = connected.clone();
        run_cancellable(
            LONG_TIMEOUT,
            move || connected_flag.get(),
            || {
                assert!(!is_cancelled());
                connected.set(false);
                assert!(is_cancelled());
            },
        );
        assert!(!is_cancelled(), "cancellation must not outlive its scope");
        assert!(run_cancellable(Duration::ZERO, || true, is_cancelled));
    }
}
