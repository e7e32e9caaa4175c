//! A Criterion measurement of process CPU time, which is unaffected by other load on the machine.

use std::time::Duration;

use criterion::measurement::{Measurement, ValueFormatter, WallTime};

/// Returns the user and system CPU time of all threads in this process, in nanoseconds.
#[allow(unsafe_code)]
fn process_cpu_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `clock_gettime` only writes to `time`, which outlives the call.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    assert_eq!(result, 0, "every system that kinfold runs on has this clock");
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Measures CPU time for Criterion, and formats it like wall time.
pub struct CpuTime(WallTime);

impl CpuTime {
    /// Creates the CPU time measurement.
    pub fn new() -> CpuTime {
        CpuTime(WallTime)
    }
}

impl Measurement for CpuTime {
    type Intermediate = u64;
    type Value = Duration;

    fn start(&self) -> u64 {
        process_cpu_ns()
    }

    fn end(&self, start_ns: u64) -> Duration {
        Duration::from_nanos(process_cpu_ns() - start_ns)
    }

    fn add(&self, left: &Duration, right: &Duration) -> Duration {
        *left + *right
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
