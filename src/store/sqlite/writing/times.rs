//! Commit latency histogram, for monitoring disk performance.

use std::sync::atomic::{AtomicU64, Ordering};

use super::super::super::{COMMIT_MS, Figures};

/// Histogram of commit latencies.
#[derive(Default)]
pub(crate) struct CommitTimes {
    by_ms: [AtomicU64; COMMIT_MS.len() + 1],
    total_us: AtomicU64,
}

impl CommitTimes {
    /// Records the latency of one commit.
    pub fn count(&self, took_ns: u64) {
        let place =
            COMMIT_MS.partition_point(|bound_ms| u64::from(*bound_ms) * 1_000_000 < took_ns);
        self.by_ms[place].fetch_add(1, Ordering::Relaxed);
        self.total_us.fetch_add(took_ns / 1_000, Ordering::Relaxed);
    }

    /// Copies the histogram into the store's statistics.
    pub fn tell(&self, figures: &mut Figures) {
        for (figure, count) in figures.commits_by_ms.iter_mut().zip(&self.by_ms) {
            *figure = count.load(Ordering::Relaxed);
        }
        figures.commits_us = self.total_us.load(Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_counted_up_to_their_bounds() {
        let times = CommitTimes::default();
        for took_ns in [1_000_000, 1_000_001, 3_000_000_000] {
            times.count(took_ns);
        }
        let mut figures = Figures::default();
        times.tell(&mut figures);
        assert_eq!(figures.commits_by_ms, [1, 1, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!(figures.commits_us, 3_002_000);
    }
}
