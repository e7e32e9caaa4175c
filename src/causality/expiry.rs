//! The expiry of items.
//!
//! The end of a value is part of its version, so replicas agree on it, and none drops a row because
//! of its own clock. (Riak's replicas did, and their trees sent the row back.) Readers do not find
//! an item any more when the last of its values has ended, by the clock that the members share
//! ([`SharedClock`]). The stored rows go later, see `repair/expired_items.rs`.
//!
//! Promises: nothing that ended comes back. A write to an expired item replaces what it finds, and
//! records since when the item exists anew. Replicas may still hold other values that had ended by
//! then and that the write never saw: they drop them when they get the write.

use serde::{Deserialize, Serialize};

use super::dot::Dot;
use super::siblings::SiblingSet;
use super::time::Now;

/// The time of the end of something that does not end.
pub const NEVER_US: u64 = u64::MAX;
/// The shortest time that a table may give its items, in milliseconds.
pub const MIN_EXPIRE_AFTER_MS: u64 = 1_000;
/// The latest possible end, in milliseconds from now: a hundred years. A later one is most likely a
/// time in other units.
pub const MAX_EXPIRE_AFTER_MS: u64 = 36_525 * 24 * 3_600 * 1_000;

/// The end of a version's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Expiry {
    /// When the value ends, in microseconds since the Unix epoch; or [`NEVER_US`].
    pub at_us: u64,
    /// Since when the item exists without a break, in the same unit; 0 if the coordinator did not
    /// know the time. The write replaces what had ended by then.
    pub since_us: u64,
}

/// When an item ends by itself, in microseconds since the Unix epoch; none if it does not. That
/// depends on what its table makes of several versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ends {
    /// When the last of its values ends.
    pub last_us: Option<u64>,
    /// When its last write ends, if that is a value with an end.
    pub written_last_us: Option<u64>,
}

/// What the end of an item depends on in one of its versions.
#[derive(Clone, Copy, Debug)]
pub struct Ending {
    /// When the version was written, and the dot by which reconcilers know it: the greatest pair is
    /// the last write.
    pub written: (u64, Dot),
    /// When its value ends, or [`NEVER_US`]; none if the version has no value.
    pub at_us: Option<u64>,
}

impl Ends {
    /// The ends of an item with these versions.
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

    /// When readers do not find the item any more.
    pub fn at_us(&self, last_write_wins: bool) -> Option<u64> {
        let last_write_us = self.written_last_us.filter(|_| last_write_wins);
        last_write_us.or(self.last_us)
    }
}

/// The end of the value that a module makes of an item: the latest end of its versions, and none if
/// one of them has none. Where the last write wins, that write's end applies.
pub fn folded(set: &SiblingSet, last_write_wins: bool) -> Option<Expiry> {
    let mut versions = set.siblings().map(|(_, version)| version);
    let has_expiry = versions.any(|version| version.expires.is_some());
    let at_us = set.ends().at_us(last_write_wins).unwrap_or(NEVER_US);
    let since_us = set.since_us();
    (has_expiry && !set.is_absent()).then_some(Expiry { at_us, since_us })
}

/// The shared time of the members: the median of their clocks, so that a single wrong clock ends
/// nothing. Between two updates it advances with this node's monotonic time.
#[derive(Clone, Copy, Debug, Default)]
pub struct SharedClock {
    /// What to add to the monotonic time, in microseconds; none before this node has heard from
    /// another member.
    base_us: Option<i64>,
}

impl SharedClock {
    /// Sets the clock, if this node has heard from another member.
    pub fn set(&mut self, base_us: Option<i64>) {
        self.base_us = base_us.or(self.base_us);
    }

    /// The time in microseconds since the Unix epoch. While it is unknown this is 0, so that
    /// nothing counts as expired.
    pub fn at(&self, now: Now) -> u64 {
        self.base_us.map_or(0, |base_us| monotonic_us(now).saturating_add(base_us).max(0) as u64)
    }
}

/// How far the wall clock is ahead of the monotonic time, in microseconds.
pub fn base_us(now: Now) -> i64 {
    (now.wall_us as i64).saturating_sub(monotonic_us(now))
}

fn monotonic_us(now: Now) -> i64 {
    (now.monotonic_ms as i64).saturating_mul(1_000)
}

/// A length of time as people write it, in milliseconds: `30d`, `12h`, `1h 30m`. Units may be
/// spelled out, in upper or lower case; but a single `M` is refused, because it could mean minutes
/// or months.
pub fn span_ms(text: &str) -> Option<u64> {
    let mut units = text.split(|char: char| !char.is_ascii_alphabetic());
    if units.any(|unit| unit == "M") {
        return None;
    }
    let span = humantime::parse_duration(&text.trim().to_lowercase()).ok()?;
    Some(u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
}

/// A length of time as [`span_ms`] reads it, in the largest unit that needs no fraction.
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
        // The older write ends later, but the last write decides.
        assert_eq!(ends(&[(1, true, None), short], true), Some(10));
        assert_eq!(ends(&[(1, true, None), short], false), Some(NEVER_US));
        // Of two writes at the same time, the one with the greater dot is the last.
        assert_eq!(ends(&[(2, true, Some(90)), short], true), Some(10));
        assert_eq!(ends(&[short, (2, true, Some(90))], true), Some(90));
        // Deletions have no end, but the values that they hide still have one.
        assert_eq!(ends(&[long, deleted], true), Some(90));
        assert_eq!(ends(&[deleted], true), None);
    }
}
