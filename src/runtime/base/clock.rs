//! Clocks and random numbers. No other module reads the system clock or OS entropy.
//!
//! Other code takes a [`Clock`] or draws numbers from a [`SeededRng`], so that simulations and
//! tests are deterministic.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

pub use kinfold_causality::time::Now;

use crate::simulated;

/// A source of wall-clock and monotonic time.
pub trait Clock: Send + Sync {
    /// Returns the current wall-clock and monotonic time.
    fn now(&self) -> Now;
}

/// A [`Clock`] backed by the operating system.
pub struct SystemClock {
    started_at: Instant,
}

impl SystemClock {
    /// Creates a clock whose monotonic time starts at zero.
    #[allow(clippy::disallowed_methods)]
    pub fn new() -> Self {
        SystemClock { started_at: Instant::now() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    #[allow(clippy::disallowed_methods)]
    fn now(&self) -> Now {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now {
            wall_us: u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX),
            monotonic_ms: u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
        }
    }
}

/// Measures elapsed time with nanosecond resolution, finer than the milliseconds of a [`Clock`].
/// Copies share the start time. In a [simulation](simulated), it follows virtual time.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch {
    started_at: Instant,
}

impl Stopwatch {
    /// Starts a new stopwatch.
    pub fn start() -> Self {
        Stopwatch { started_at: Stopwatch::now() }
    }

    #[allow(clippy::disallowed_methods)]
    fn now() -> Instant {
        static VIRTUAL_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        simulated::elapsed().map_or_else(Instant::now, |elapsed| *VIRTUAL_ORIGIN + elapsed)
    }

    /// Returns the elapsed time.
    pub fn elapsed(&self) -> Duration {
        Stopwatch::now().saturating_duration_since(self.started_at)
    }

    /// Returns the elapsed time in milliseconds.
    pub fn elapsed_ms(&self) -> u64 {
        self.elapsed_ns() / 1_000_000
    }

    /// Returns the elapsed time in nanoseconds.
    pub fn elapsed_ns(&self) -> u64 {
        u64::try_from(self.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// A test clock that only advances explicitly.
#[derive(Clone, Default)]
pub struct ManualClock {
    wall_us: Arc<AtomicU64>,
    monotonic_ms: Arc<AtomicU64>,
}

impl ManualClock {
    /// Advances both the wall-clock and the monotonic time.
    pub fn advance_ms(&self, delta_ms: u64) {
        self.wall_us.fetch_add(delta_ms * 1000, Ordering::SeqCst);
        self.monotonic_ms.fetch_add(delta_ms, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Now {
        Now {
            wall_us: self.wall_us.load(Ordering::SeqCst),
            monotonic_ms: self.monotonic_ms.load(Ordering::SeqCst),
        }
    }
}

/// A seedable random number generator. It uses ChaCha12, so random epochs and ids do not collide
/// and seeded runs are reproducible.
pub struct SeededRng(StdRng);

impl SeededRng {
    /// Creates a deterministic generator from `seed`.
    pub fn from_seed(seed: u64) -> Self {
        SeededRng(StdRng::seed_from_u64(seed))
    }

    /// Creates a generator seeded from OS entropy, or from the seed of a [simulation](simulated).
    pub fn from_system() -> Self {
        if let Some(seed) = simulated::next_seed() {
            return SeededRng::from_seed(seed);
        }
        SeededRng(StdRng::try_from_rng(&mut rand::rngs::SysRng).expect("the system has entropy"))
    }

    /// Returns a random `u64`.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Draws a value from `distribution`.
    pub fn sample<T>(&mut self, distribution: impl rand::distr::Distribution<T>) -> T {
        distribution.sample(&mut self.0)
    }

    /// Returns `N` random bytes. They are suitable for secrets if the generator was created by
    /// [`SeededRng::from_system`].
    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.0.fill_bytes(&mut bytes);
        bytes
    }
}
