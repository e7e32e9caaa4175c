//! Item expiry (TTL).
//!
//! The expiry time is part of each version, so replicas agree on it, and none deletes a row based
//! on its local clock. (Riak's replicas did, and anti-entropy restored the row.) An item becomes
//! invisible once all its values have expired according to the [`ClusterClock`]. A background task
//! removes the rows later.
//!
//! Guarantees: an expired value is never resurrected. A write to an expired item supersedes the
//! existing versions and records when the item was re-created. A replica that receives the write
//! drops all values that had expired by then, even those that the write did not see.

use serde::{Deserialize, Serialize};

use super::dot::Dot;
use super::siblings::SiblingSet;
use super::time::Now;

/// Sentinel expiry time of a value that never expires.
pub const NEVER_US: u64 = u64::MAX;
/// Minimum TTL that a table can set, in milliseconds.
pub const MIN_EXPIRE_AFTER_MS: u64 = 1_000;
/// Maximum TTL, in milliseconds: 100 years. A larger value is most likely in the wrong unit.
pub const MAX_EXPIRE_AFTER_MS: u64 = 36_525 * 24 * 3_600 * 1_000;

/// Expiry metadata stored with a version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Expiry {
    /// Expiry time in microseconds since the Unix epoch, or [`NEVER_EXPIRES_US`].
    pub at_us: u64,
    /// When the item was created or re-created, in microseconds since the Unix epoch; 0 if the
    /// coordinator did not know the time. The write supersedes all values that had expired by then.
    pub since_us: u64,
}

/// An item's two candidate expiry times, in microseconds since the Unix epoch. The table's conflict
/// resolution decides which one applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ends {
    /// Latest expiry time among the item's values; `None` if it has no value or one that never
    /// expires.
    pub last_us: Option<u64>,
    /// Expiry time of the most recent write; `None` if that write is a tombstone or has no TTL.
    pub written_last_us: Option<u64>,
}

/// The fields of one version that determine the item's expiry time.
#[derive(Clone, Copy, Debug)]
pub struct Ending {
    /// The version's timestamp and effective dot. The greatest pair wins under last-write-wins.
    pub written: (u64, Dot),
    /// Expiry time of the value, or [`NEVER_EXPIRES_US`]; `None` for a tombstone.
    pub at_us: Option<u64>,
}

impl Ends {
    /// Computes an item's expiry times from its versions.
    pub fn of(versions: impl Iterator<Item = Ending>) -> Self {
        let (mut last_us, mut last_write) = (None, None::<Ending>);
        for version in versions {
            last_us = last_us.max(version.at_us);
            if last_write.is_none_or(|last| last.written < version.written) {
                last_write = Some(version);
            }
        }
        let ends = |at_us: &u64| *at_us != NEVER_US;
        Ends {
            last_us: last_us.filter(ends),
            written_last_us: last_write.and_then(|last| last.at_us).filter(ends),
        }
    }

    /// Returns when the item becomes invisible to readers, or `None` if it never expires.
    pub fn at_us(&self, last_write_wins: bool) -> Option<u64> {
        let last_write_us = self.written_last_us.filter(|_| last_write_wins);
        last_write_us.or(self.last_us)
    }
}

/// Returns the expiry for the result of merging an item's siblings: the latest among them, or the
/// winner's under last-write-wins. Returns `None` if the item is absent or no sibling has expiry
/// metadata.
pub fn folded(set: &SiblingSet, last_write_wins: bool) -> Option<Expiry> {
    let mut versions = set.siblings().map(|(_, version)| version);
    let has_expiry = versions.any(|version| version.expires.is_some());
    let at_us = set.ends().at_us(last_write_wins).unwrap_or(NEVER_US);
    let since_us = set.since_us();
    (has_expiry && !set.is_absent()).then_some(Expiry { at_us, since_us })
}

/// The median of the members' wall clocks, so that a single wrong clock cannot expire items.
/// Between updates it advances with the local monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SharedClock {
    /// Offset from the monotonic clock, in microseconds; `None` until another member has reported
    /// its time.
    base_us: Option<i64>,
}

impl SharedClock {
    /// Updates the offset. `None` keeps the previous one.
    pub fn set(&mut self, base_us: Option<i64>) {
        self.base_us = base_us.or(self.base_us);
    }

    /// Returns the cluster time in microseconds since the Unix epoch. Returns 0 while it is
    /// unknown, so that nothing expires.
    pub fn at(&self, now: Now) -> u64 {
        self.base_us.map_or(0, |base_us| monotonic_us(now).saturating_add(base_us).max(0) as u64)
    }
}

/// Returns the wall clock's offset from the monotonic clock, in microseconds.
pub fn base_us(now: Now) -> i64 {
    (now.wall_us as i64).saturating_sub(monotonic_us(now))
}

fn monotonic_us(now: Now) -> i64 {
    (now.monotonic_ms as i64).saturating_mul(1_000)
}

/// Parses a duration such as `30d`, `12h` or `1h 30m` into milliseconds. Units are case-insensitive
/// and may be spelled out. Returns `None` for invalid input, including a bare `M`, which could mean
/// minutes or months.
pub fn span_ms(text: &str) -> Option<u64> {
    let mut units = text.split(|char: char| !char.is_ascii_alphabetic());
    if units.any(|unit| unit == "M") {
        return None;
    }
    let span = humantime::parse_duration(&text.trim().to_lowercase()).ok()?;
    Some(u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
}

/// Formats a duration in the largest unit that divides it evenly. The inverse of
/// [`parse_duration_ms`].
pub fn span_text(ms: u64) -> String {
    const UNITS: [(u64, &str); 4] =
        [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let unit = UNITS.iter().find(|(unit_ms, _)| ms.is_multiple_of(*unit_ms));
    match unit {
        Some((unit_ms, name)) => format!("{}{name}", ms / unit_ms),
        None => format!("{ms}ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::Context;
    use crate::dot::{Actor, Epoch};
    use crate::id::NodeId;
    use crate::siblings::Version;

    #[test]
    fn the_shared_clock_goes_on_while_nobody_is_heard() {
        let mut clock = SharedClock::default();
        let mut now = Now { wall_us: 5_000_000, monotonic_ms: 1_000 };
        assert_eq!(clock.at(now), 0, "nothing has ended while the time is not known");
        clock.set(Some(base_us(now)));
        assert_eq!(clock.at(now), 5_000_000);
        now.monotonic_ms += 2_000;
        now.wall_us = 99_000_000_000;
        clock.set(None);
        assert_eq!(clock.at(now), 7_000_000, "a step of the own clock is none of this one");
    }

    #[test]
    fn spans_are_read_as_people_write_them() {
        let day = 86_400_000;
        for text in ["1d", "1 day", "24h", "1D", " 1 Days ", "23h 60m", "86400s"] {
            assert_eq!(span_ms(text), Some(day), "{text}");
        }
        for text in ["", "30", "d", "1x", "-1d", "5M", "1h 5 M"] {
            assert_eq!(span_ms(text), None, "{text}");
        }
        for ms in [1_000, 90_000, 3_600_000, 86_400_000 * 30, 1_500, 1_001] {
            let text = span_text(ms);
            assert_eq!(span_ms(&text), Some(ms), "{text}");
        }
        assert_eq!(span_text(86_400_000 * 30), "30d");
    }

    #[test]
    fn a_fold_ends_with_the_latest_of_its_inputs_unless_the_last_write_wins() {
        let node = |number| Actor { node: NodeId(number), epoch: Epoch(1) };
        let ends = |versions: &[(u64, bool, Option<u64>)], last_write_wins| {
            let mut set = SiblingSet::new();
            for ((written_at_us, is_there, ends_us), number) in versions.iter().zip(1..) {
                let value = is_there.then(bytes::Bytes::new);
                let version = Version {
                    expires: ends_us.map(|at_us| Expiry { at_us, since_us: 0 }),
                    ..Version::new(value, "".into(), *written_at_us)
                };
                let actor = node(number);
                set.put(&Context::new(), Dot { actor, counter: 1 }, version);
            }
            folded(&set, last_write_wins).map(|expiry| expiry.at_us)
        };
        let (long, short) = ((1, true, Some(90)), (2, true, Some(10)));
        assert_eq!(ends(&[long, short], false), Some(90));
        assert_eq!(ends(&[long, short], true), Some(10));
        let (never, deleted) = ((2, true, None), (3, false, None));
        assert_eq!(ends(&[long, never], false), Some(NEVER_US));
        assert_eq!(ends(&[(1, true, None), never], false), None);
        // The older write expires later, but last-write-wins uses the newer write's expiry.
        assert_eq!(ends(&[(1, true, None), short], true), Some(10));
        assert_eq!(ends(&[(1, true, None), short], false), Some(NEVER_US));
        // On equal timestamps, the write with the greater dot wins.
        assert_eq!(ends(&[(2, true, Some(90)), short], true), Some(10));
        assert_eq!(ends(&[short, (2, true, Some(90))], true), Some(90));
        // A tombstone has no expiry time, but the values that it hides still expire.
        assert_eq!(ends(&[long, deleted], true), Some(90));
        assert_eq!(ends(&[deleted], true), None);
    }
}
