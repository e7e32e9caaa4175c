//! Logs that clients are refused, or will be once access is enforced.
//!
//! Promises: the log of the node that refuses a client says so at once, then once a minute, and in
//! between at the tenth time, the hundredth and so on; the line has the key's id, or the address if
//! there is no key; however many clients without a key there are, they take no lines from those
//! with one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use crate::protocol::access::KeyId;

/// How often the log repeats the same about the same client.
const TELL_EVERY_MS: u64 = 60_000;
/// How many keys, each with what it lacks, are logged in that time; further ones are not.
const MAX_KEYS_TOLD: usize = 1024;
/// How many addresses of clients without a key are logged in that time: there may be any number of
/// them.
const MAX_STRANGERS_TOLD: usize = 64;

/// The client that is logged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Party {
    /// The holder of a key. The key may have ended.
    Key(KeyId),
    /// A client without a key, by its address if that is known.
    Stranger(Option<IpAddr>),
}

/// A client, and why its requests are refused.
type Matter = (Party, &'static str);

/// When the log first mentioned a client, and how often it was refused since.
#[derive(Clone, Copy, Debug, Default)]
struct Line {
    since_ms: u64,
    times: u64,
    /// The value of `times` at the last line.
    told: u64,
}

impl Line {
    fn is_old(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.since_ms) >= TELL_EVERY_MS
    }

    /// Counts one more refusal. If it is to be logged, returns how many before it were not.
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

/// The clients that were logged in the last minute.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    keys: Mutex<BTreeMap<Matter, Line>>,
    strangers: Mutex<BTreeMap<Matter, Line>>,
}

impl RefusalLog {
    /// Whether to log a line about this; if so, how many were left out since the last one.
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
        // A client that asks all the time gets lines with growing numbers.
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
