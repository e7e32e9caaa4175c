//! Throttles log messages about clients that are rejected, or would be in `enforce` mode.
//!
//! Guarantees: a client's first rejection is logged immediately, then once a minute, and in between
//! at each power of ten. Clients are identified by access key id, or by IP address if they have no
//! key. Anonymous clients have a separate budget, so they cannot crowd out clients with keys.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use kinfold_cluster::access::KeyId;

/// The interval at which the same client and rejection reason are logged again.
const LOG_INTERVAL_MS: u64 = 60_000;
/// Maximum number of (access key, reason) pairs logged per interval.
const MAX_TRACKED_KEYS: usize = 1024;
/// Maximum number of (IP address, reason) pairs logged per interval for anonymous clients, whose
/// number is unbounded.
const MAX_TRACKED_ADDRESSES: usize = 64;

/// Identifies a rejected client for log throttling.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum ClientId {
    /// A client with an access key, which may be expired or revoked.
    Key(KeyId),
    /// A client without an access key, identified by its IP address if known.
    Anonymous(Option<IpAddr>),
}

/// A client and the reason for its rejection.
type ThrottleKey = (ClientId, &'static str);

/// Counts one client's rejections in the current throttling window.
#[derive(Clone, Copy, Debug, Default)]
struct RejectionCounter {
    window_start_ms: u64,
    rejections: u64,
    /// The value of `rejections` when the last message was logged.
    logged_rejections: u64,
}

impl RejectionCounter {
    fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.window_start_ms) >= LOG_INTERVAL_MS
    }

    /// Records a rejection. If the rejection should be logged, returns the number of log messages
    /// suppressed since the previous one; otherwise returns `None`.
    fn record(&mut self, now_ms: u64) -> Option<u64> {
        self.rejections += 1;
        let suppressed_count = self.rejections - self.logged_rejections - 1;
        if self.is_expired(now_ms) {
            *self =
                RejectionCounter { window_start_ms: now_ms, rejections: 1, logged_rejections: 1 };
        } else if 10_u64.pow(self.rejections.ilog10()) == self.rejections {
            self.logged_rejections = self.rejections;
        } else {
            return None;
        }
        Some(suppressed_count)
    }
}

/// Throttles rejection log messages per client and reason.
#[derive(Debug, Default)]
pub(super) struct RejectionLog {
    keys: Mutex<BTreeMap<ThrottleKey, RejectionCounter>>,
    anonymous: Mutex<BTreeMap<ThrottleKey, RejectionCounter>>,
}

impl RejectionLog {
    /// Records a rejection. Returns `None` if it should not be logged, or else the number of
    /// messages suppressed since the last one.
    pub(super) fn should_log(
        &self,
        client: ClientId,
        reason: &'static str,
        now_ms: u64,
    ) -> Option<u64> {
        let (counters, capacity) = match client {
            ClientId::Key(_) => (&self.keys, MAX_TRACKED_KEYS),
            ClientId::Anonymous(_) => (&self.anonymous, MAX_TRACKED_ADDRESSES),
        };
        let mut counters = counters.lock().unwrap_or_else(PoisonError::into_inner);
        if !counters.contains_key(&(client, reason)) && counters.len() >= capacity {
            counters.retain(|_, counter| !counter.is_expired(now_ms));
            if counters.len() >= capacity {
                return None;
            }
        }
        let new_counter =
            RejectionCounter { window_start_ms: now_ms, ..RejectionCounter::default() };
        counters.entry((client, reason)).or_insert(new_counter).record(now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_are_logged_once_a_minute_per_client() {
        let log = RejectionLog::default();
        let (client_a, client_b) = (ClientId::Key(KeyId([1; 10])), ClientId::Key(KeyId([2; 10])));
        assert_eq!(log.should_log(client_a, "revoked", 5), Some(0));
        assert_eq!(log.should_log(client_a, "forbidden", 5), Some(0));
        assert_eq!(log.should_log(client_b, "revoked", 6), Some(0));
        for at_ms in [7, 60_004] {
            assert_eq!(log.should_log(client_a, "revoked", at_ms), None);
        }
        assert_eq!(log.should_log(client_a, "revoked", 60_005), Some(2));
        assert_eq!(log.should_log(client_a, "revoked", 120_005), Some(0));
        // Within one window, the 10th, 100th and 1000th rejections are also logged.
        let lines = (0..1_000).filter_map(|_| log.should_log(client_b, "revoked", 7));
        assert_eq!(lines.collect::<Vec<_>>(), [8, 89, 899]);
    }

    #[test]
    fn anonymous_clients_cannot_flood_log() {
        let log = RejectionLog::default();
        let anonymous_client =
            |last: usize| ClientId::Anonymous(Some([10, 0, 1, last as u8].into()));
        let lines = |at_ms| {
            let anonymous = (0..200).map(anonymous_client);
            let log =
                anonymous.filter_map(|client| log.should_log(client, "unauthenticated", at_ms));
            log.count()
        };
        assert_eq!(lines(0), MAX_TRACKED_ADDRESSES);
        assert_eq!(log.should_log(ClientId::Key(KeyId([1; 10])), "revoked", 1), Some(0));
        assert_eq!(lines(60_000), MAX_TRACKED_ADDRESSES);
    }
}
