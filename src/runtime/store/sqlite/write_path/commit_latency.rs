//! Commit latency histogram, for monitoring disk performance.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::{COMMIT_LATENCY_BUCKETS_MS, StoreStats};

/// Histogram of commit latencies.
#[derive(Default)]
pub(crate) struct CommitLatencyHistogram {
    buckets: [AtomicU64; COMMIT_LATENCY_BUCKETS_MS.len() + 1],
    total_us: AtomicU64,
}

impl CommitLatencyHistogram {
    /// Records the latency of one commit.
    pub fn record(&self, latency_ns: u64) {
        let bucket = COMMIT_LATENCY_BUCKETS_MS
            .partition_point(|bound_ms| u64::from(*bound_ms) * 1_000_000 < latency_ns);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.total_us.fetch_add(latency_ns / 1_000, Ordering::Relaxed);
    }

    /// Copies the histogram into the store's statistics.
    pub fn export(&self, stats: &mut StoreStats) {
        for (exported_count, count) in stats.commit_latency_histogram.iter_mut().zip(&self.buckets)
        {
            *exported_count = count.load(Ordering::Relaxed);
        }
        stats.total_commit_us = self.total_us.load(Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        let histogram = CommitLatencyHistogram::default();
        for latency_ns in [1_000_000, 1_000_001, 3_000_000_000] {
            histogram.record(latency_ns);
        }
        let mut stats = StoreStats::default();
        histogram.export(&mut stats);
        assert_eq!(stats.commit_latency_histogram, [1, 1, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!(stats.total_commit_us, 3_002_000);
    }
}
