//! Throttles log messages about clients that are rejected, or would be in `enforce` mode.
//!
//! Guarantees: a client's first rejection is logged immediately, then once a minute, and in between
//! at each power of ten. Clients are identified by access key id, or by IP address if they have no
//! key. Anonymous clients have a separate budget, so they cannot crowd out clients with keys.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use crate::protocol::access::KeyId;

/// The interval at which the same client and rejection reason are logged again.
const TELL_EVERY_MS: u64 = 60_000;
/// Maximum number of (access key, reason) pairs logged per interval.
const MAX_KEYS_TOLD: usize = 1024;
/// Maximum number of (IP address, reason) pairs logged per interval for anonymous clients, whose
/// number is unbounded.
const MAX_STRANGERS_TOLD: usize = 64;

/// Identifies a rejected client for log throttling.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Party {
    /// A client with an access key, which may be expired or revoked.
    Key(KeyId),
    /// A client without an access key, identified by its IP address if known.
    Stranger(Option<IpAddr>),
}

/// A client and the reason for its rejection.
type Matter = (Party, &'static str);

/// Counts one client's rejections in the current throttling window.
#[derive(Clone, Copy, Debug, Default)]
struct Line {
    since_ms: u64,
    times: u64,
    /// The value of `rejections` when the last message was logged.
    told: u64,
}

impl Line {
    fn is_old(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.since_ms) >= TELL_EVERY_MS
    }

    /// Records a rejection. Returns the number of suppressed messages if this one should be logged,
    /// and `None` otherwise.
    fn count(&mut self, now_ms: u64) -> Option<u64> {
        self.times += 1;
        let kept_out = self.times - self.told - 1;
        if self.is_old(now_ms) {
            *self = Line { since_ms: now_ms, times: 1, told: 1 };
        } else if 10_u64.pow(self.times.ilog10()) == self.times {
            self.told = self.times;
        } else {
            return None;
        }
        Some(kept_out)
    }
}

/// Throttles rejection log messages per client and reason.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    keys: Mutex<BTreeMap<Matter, Line>>,
    strangers: Mutex<BTreeMap<Matter, Line>>,
}

impl RefusalLog {
    /// Records a rejection. Returns `None` if it should not be logged, or else the number of
    /// messages suppressed since the last one.
    pub(super) fn due(&self, party: Party, what: &'static str, now_ms: u64) -> Option<u64> {
        let (lines, room) = match party {
            Party::Key(_) => (&self.keys, MAX_KEYS_TOLD),
            Party::Stranger(_) => (&self.strangers, MAX_STRANGERS_TOLD),
        };
        let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
        if !lines.contains_key(&(party, what)) && lines.len() >= room {
            lines.retain(|_, line| !line.is_old(now_ms));
            if lines.len() >= room {
                return None;
            }
        }
        let new = Line { since_ms: now_ms, ..Line::default() };
        lines.entry((party, what)).or_insert(new).count(now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_has_a_line_a_minute() {
        let told = RefusalLog::default();
        let (shop, till) = (Party::Key(KeyId([1; 10])), Party::Key(KeyId([2; 10])));
        assert_eq!(told.due(shop, "revoked", 5), Some(0));
        assert_eq!(told.due(shop, "forbidden", 5), Some(0));
        assert_eq!(told.due(till, "revoked", 6), Some(0));
        for at_ms in [7, 60_004] {
            assert_eq!(told.due(shop, "revoked", at_ms), None);
        }
        assert_eq!(told.due(shop, "revoked", 60_005), Some(2));
        assert_eq!(told.due(shop, "revoked", 120_005), Some(0));
        // Within one window, the 10th, 100th and 1000th rejections are also logged.
        let lines = (0..1_000).filter_map(|_| told.due(till, "revoked", 7));
        assert_eq!(lines.collect::<Vec<_>>(), [8, 89, 899]);
    }

    #[test]
    fn strangers_do_not_fill_the_log() {
        let told = RefusalLog::default();
        let stranger = |last: usize| Party::Stranger(Some([10, 0, 1, last as u8].into()));
        let lines = |at_ms| {
            let strangers = (0..200).map(stranger);
            let told = strangers.filter_map(|one| told.due(one, "unauthenticated", at_ms));
            told.count()
        };
        assert_eq!(lines(0), MAX_STRANGERS_TOLD);
        assert_eq!(told.due(Party::Key(KeyId([1; 10])), "revoked", 1), Some(0));
        assert_eq!(lines(60_000), MAX_STRANGERS_TOLD);
    }
}
