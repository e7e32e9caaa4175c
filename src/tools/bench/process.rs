//! Reads the CPU time of local processes from Linux's `/proc`, at a resolution of 10 ms.
//!
//! On other systems the functions fail rather than report zero.

use std::io;

use procfs_core::FromRead as _;
use procfs_core::process::Stat;

/// `USER_HZ`, the unit of CPU times in `/proc`. It is 100 on all supported platforms.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns this process's user plus system CPU time, or `None` if it is unavailable.
pub fn own_cpu_seconds() -> Option<f64> {
    cpu_seconds(std::process::id()).ok()
}

/// Returns the user plus system CPU time of a local process.
pub fn cpu_seconds(pid: u32) -> io::Result<f64> {
    let stat = Stat::from_file(format!("/proc/{pid}/stat")).map_err(io::Error::other)?;
    Ok((stat.utime + stat.stime) as f64 / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_increases_with_work() {
        let cpu_before_s = own_cpu_seconds().expect("read own CPU time");
        let mut sum = 0_u64;
        while own_cpu_seconds().is_some_and(|cpu_now_s| cpu_now_s < cpu_before_s + 0.05) {
            sum = (0..100_000).fold(sum, |sum, n| std::hint::black_box(sum ^ n));
        }
        let cpu_after_s = cpu_seconds(std::process::id()).expect("read own CPU time");
        assert!(cpu_after_s >= cpu_before_s + 0.05 - 1e-9, "{cpu_before_s} {cpu_after_s}");
        assert!(cpu_seconds(u32::MAX).is_err(), "there is no such process");
    }
}
