//! Estimates the cluster's time, independently of the local clock.
//!
//! Timestamps in a backup determine retention and item expiry. A backup can run on any machine, and
//! one wrong clock must not cause data loss, so the median of the local clock and the nodes' clocks
//! is used.

use kinfold_base::logging;
use kinfold_causality::{duration, timestamp};

use crate::host::local_now_us;

/// Clock offsets below this many microseconds are ignored. The `Date` header has one-second
/// resolution, and responses take time to arrive.
const SKEW_TOLERANCE_US: i64 = 5_000_000;

/// The local clock, corrected by its offset from cluster time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClusterClock {
    /// How far the local clock is ahead of cluster time, in microseconds.
    local_offset_us: i64,
}

/// Returns how many microseconds the local clock is ahead of a response's `Date` header, or `None`
/// if the date is invalid.
pub fn offset_from_date_header(date: &str) -> Option<i64> {
    local_now_us().checked_signed_diff(timestamp::parse_http_date(date)?)
}

impl ClusterClock {
    /// Creates a clock that follows the median of the local and node clocks, given the local
    /// clock's offset from each node.
    pub fn from_offsets(mut offsets_us: Vec<i64>) -> Self {
        offsets_us.push(0);
        offsets_us.sort_unstable();
        let local_offset_us = offsets_us[offsets_us.len() / 2];
        if local_offset_us.abs() < SKEW_TOLERANCE_US {
            ClusterClock::default()
        } else {
            ClusterClock { local_offset_us }
        }
    }

    /// Prints a warning if the local clock differs from cluster time.
    pub fn warn_if_skewed(&self) {
        let seconds = self.local_offset_us / 1_000_000;
        let direction = match seconds {
            0 => return,
            1.. => "ahead of",
            _ => "behind",
        };
        let skew = std::time::Duration::from_secs(seconds.unsigned_abs());
        let skew = duration::format(skew);
        logging::print_to_stderr(&format!(
            "kinfold: this machine's clock is {skew} {direction} the cluster's; using the \
             cluster's time. Correct the local clock"
        ));
    }

    /// Returns the cluster time in microseconds since the Unix epoch.
    pub fn now_us(&self) -> u64 {
        local_now_us().saturating_add_signed(self.local_offset_us.saturating_neg())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_US: i64 = 86_400_000_000;

    #[test]
    fn cluster_clock_follows_median() {
        for (offsets_us, expected) in [
            (vec![], 0),
            (vec![900_000, 1_100_000], 0),
            // In the next two cases the local clock is wrong. In the last case, the clock of one of
            // three nodes is wrong.
            (vec![60 * DAY_US; 2], 60 * DAY_US),
            (vec![-60 * DAY_US; 6], -60 * DAY_US),
            (vec![0, 0, -60 * DAY_US, -60 * DAY_US, 0, 0], 0),
        ] {
            let clock = ClusterClock::from_offsets(offsets_us.clone());
            assert_eq!(clock.local_offset_us, expected, "{offsets_us:?}");
        }
    }

    #[test]
    fn offset_is_computed_from_date_header() {
        let local_offset_us =
            offset_from_date_header("Fri, 18 Dec 2020 03:00:00 GMT").expect("a date");
        assert!(local_offset_us > 365 * DAY_US, "{local_offset_us}");
        assert_eq!(offset_from_date_header("yesterday"), None);
    }
}
