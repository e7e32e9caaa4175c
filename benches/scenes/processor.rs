//! A Criterion measurement of process CPU time, which is unaffected by other load on the machine.

use std::time::Duration;

use criterion::measurement::{Measurement, ValueFormatter, WallTime};

/// Returns the user and system CPU time of all threads in this process, in nanoseconds.
fn spent_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `clock_gettime` only writes to `time`, which outlives the call.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    assert_eq!(failed, 0, "every system that kinfold runs on has this clock");
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Measures CPU time for Criterion, and formats it like wall time.
pub struct Processor(WallTime);

impl Processor {
    /// Creates the CPU time measurement.
    pub fn new() -> Processor {
        Processor(WallTime)
    }
}

impl Measurement for Processor {
    type Intermediate = u64;
    type Value = Duration;

    fn start(&self) -> u64 {
        spent_ns()
    }

    fn end(&self, begun_ns: u64) -> Duration {
        Duration::from_nanos(spent_ns() - begun_ns)
    }

    fn add(&self, one: &Duration, other: &Duration) -> Duration {
        *one + *other
    }

    fn zero(&self) -> Duration {
        Duration::ZERO
    }

    fn to_f64(&self, value: &Duration) -> f64 {
        value.as_nanos() as f64
    }

    fn formatter(&self) -> &dyn ValueFormatter {
        self.0.formatter()
    }
}
