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

use crate::clock::Stopwatch;

/// Timeout for checking one upload: three times as long as an idle host needs to exhaust a check's
/// fuel budget.
pub const MAX_CHECK_TIME: Duration = Duration::from_secs(60);

struct Patience {
    begun: Stopwatch,
    limit: Duration,
    is_wanted: Rc<dyn Fn() -> bool>,
}

impl Patience {
    fn is_over(&self) -> bool {
        let worked = Duration::from_nanos(self.begun.elapsed_ns());
        worked >= self.limit || !(self.is_wanted)()
    }
}

thread_local! {
    static PATIENCE: RefCell<Option<Patience>> = const { RefCell::new(None) };
}

/// Runs `work` in a scope in which [`is_cancelled`] becomes true once `timeout` elapses or
/// `should_continue` returns false.
pub fn while_wanted<T>(
    limit: Duration,
    is_wanted: impl Fn() -> bool + 'static,
    work: impl FnOnce() -> T,
) -> T {
    // Clear the scope even if `work` panics, because the thread is reused.
    scopeguard::defer!(PATIENCE.set(None));
    PATIENCE.set(Some(Patience {
        begun: Stopwatch::start(),
        limit,
        is_wanted: Rc::new(is_wanted),
    }));
    work()
}

/// Returns true if this thread's current work has timed out or been cancelled. Always false outside
/// [`run_cancellable`].
pub fn is_over() -> bool {
    PATIENCE.with_borrow(|patience| patience.as_ref().is_some_and(|patience| patience.is_over()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    #[test]
    fn work_is_over_when_its_time_is_or_when_nobody_wants_it() {
        assert!(!is_over());
        let wanted = Rc::new(Cell::new(true));
        let asked = wanted.clone();
        while_wanted(
            LONG,
            move || asked.get(),
            || {
                assert!(!is_over());
                wanted.set(false);
                assert!(is_over());
            },
        );
        assert!(!is_over(), "the next work on this thread is another's");
        assert!(while_wanted(Duration::ZERO, || true, is_over));
    }
}
