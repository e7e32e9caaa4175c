//! Estimates the cluster's time, independently of the local clock.
//!
//! Timestamps in a backup determine retention and item expiry. A backup can run on any machine, and
//! one wrong clock must not cause data loss, so the median of the local clock and the nodes' clocks
//! is used.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;

use crate::clock::{Clock, SystemClock};
use crate::logging;

/// Clock offsets below this many microseconds are ignored. The `Date` header has one-second
/// resolution, and responses take time to arrive.
const SAME_US: i64 = 5_000_000;

/// The local clock, corrected by its offset from cluster time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClusterClock {
    /// How far the local clock is ahead of cluster time, in microseconds.
    ahead_us: i64,
}

/// Returns the local time in microseconds since the Unix epoch.
fn here_us() -> u64 {
    SystemClock::new().now().wall_us
}

/// Returns how many microseconds the local clock is ahead of a response's `Date` header, or `None`
/// if the date is invalid.
pub fn ahead_of(date: &str) -> Option<i64> {
    let there = OffsetDateTime::parse(date, &Rfc2822).ok()?;
    let there_us = i64::try_from(there.unix_timestamp_nanos() / 1_000).ok()?;
    here_us().checked_signed_diff(there_us.cast_unsigned())
}

impl ClusterClock {
    /// Creates a clock that follows the median of the local and node clocks, given the local
    /// clock's offset from each node.
    pub fn by(mut ahead_of_nodes: Vec<i64>) -> Self {
        ahead_of_nodes.push(0);
        ahead_of_nodes.sort_unstable();
        let ahead_us = ahead_of_nodes[ahead_of_nodes.len() / 2];
        match ahead_us.abs() < SAME_US {
            true => ClusterClock::default(),
            false => ClusterClock { ahead_us },
        }
    }

    /// Prints a warning if the local clock differs from cluster time.
    pub fn tell(&self) {
        let seconds = self.ahead_us / 1_000_000;
        let way = match seconds {
            0 => return,
            1.. => "ahead of",
            _ => "behind",
        };
        let span = std::time::Duration::from_secs(seconds.unsigned_abs());
        let span = humantime::format_duration(span);
        logging::say(&format!(
            "kinfold: this machine's clock is {span} {way} the cluster's, which is gone by; set it"
        ));
    }

    /// Returns the cluster time in microseconds since the Unix epoch.
    pub fn now_us(&self) -> u64 {
        here_us().saturating_add_signed(self.ahead_us.saturating_neg())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_US: i64 = 86_400_000_000;

    #[test]
    fn what_most_clocks_say_counts() {
        for (ahead, expected) in [
            (vec![], 0),
            (vec![900_000, 1_100_000], 0),
            // In the next two cases the local clock is wrong. In the last, one of three nodes is.
            (vec![60 * DAY_US; 2], 60 * DAY_US),
            (vec![-60 * DAY_US; 6], -60 * DAY_US),
            (vec![0, 0, -60 * DAY_US, -60 * DAY_US, 0, 0], 0),
        ] {
            let clock = ClusterClock::by(ahead.clone());
            assert_eq!(clock.ahead_us, expected, "{ahead:?}");
        }
    }

    #[test]
    fn answers_say_when_they_were_made() {
        let ahead_us = ahead_of("Fri, 18 Dec 2020 03:00:00 GMT").expect("a date");
        assert!(ahead_us > 365 * DAY_US, "{ahead_us}");
        assert_eq!(ahead_of("yesterday"), None);
    }
}
