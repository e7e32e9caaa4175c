//! Replaces the operating system's time and entropy on a thread that runs a simulation.
//!
//! Guarantees: while an [`Environment`] is entered, [`Stopwatch`] and [`SeededRng::from_system`] depend
//! only on it. Other threads are not affected. A server never enters one.
//!
//! [`Stopwatch`]: crate::clock::Stopwatch

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use crate::clock::SeededRng;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Environment>>> = const { RefCell::new(None) };
}

/// The virtual time and the entropy of a simulation.
pub struct Environment {
    elapsed: Box<dyn Fn() -> Duration>,
    entropy: RefCell<SeededRng>,
}

impl Environment {
    /// Creates an environment. `elapsed` returns the virtual time, and must not decrease.
    pub fn new(seed: u64, elapsed: impl Fn() -> Duration + 'static) -> Rc<Self> {
        let entropy = RefCell::new(SeededRng::from_seed(seed));
        Rc::new(Environment { elapsed: Box::new(elapsed), entropy })
    }

    /// Applies the environment to this thread until the result is dropped.
    pub fn enter(self: &Rc<Self>) -> Entered {
        Entered { previous: CURRENT.replace(Some(self.clone())) }
    }
}

/// Restores the thread's previous environment when it is dropped.
#[must_use]
pub struct Entered {
    previous: Option<Rc<Environment>>,
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.previous.take());
    }
}

fn current() -> Option<Rc<Environment>> {
    // The destructor of another thread-local value may still read the time.
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}

/// Returns whether this thread runs a simulation, and so must not hand work to other threads.
pub fn is_active() -> bool {
    current().is_some()
}

/// Returns a random number from the simulation's seed, or `None` outside a simulation.
pub fn next_seed() -> Option<u64> {
    current().map(|environment| environment.entropy.borrow_mut().next_u64())
}

/// Returns the virtual time, or `None` outside a simulation.
pub(crate) fn elapsed() -> Option<Duration> {
    current().map(|environment| (environment.elapsed)())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::clock::Stopwatch;

    #[test]
    fn stopwatch_follows_virtual_time() {
        let now = Rc::new(Cell::new(Duration::ZERO));
        let clock = now.clone();
        let _entered = Environment::new(1, move || clock.get()).enter();
        let stopwatch = Stopwatch::start();
        now.set(Duration::from_secs(3));
        assert_eq!(stopwatch.elapsed_ns(), 3_000_000_000);
    }

    #[test]
    fn entropy_follows_the_seed_only_while_entered() {
        let draw = |seed| {
            let _entered = Environment::new(seed, Duration::default).enter();
            SeededRng::from_system().next_u64()
        };
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
        assert_eq!(next_seed(), None);
    }
}
