//! Item expiry (TTL).
//!
//! The expiry time is part of each version, so replicas agree on it, and none deletes a row based
//! on its local clock. (Riak's replicas did, and anti-entropy restored the row.) An item becomes
//! invisible once all its values have expired according to the [`ClusterClock`]. A background task
//! removes the rows later.
//!
//! Guarantees: an expired value is never resurrected. A write to an expired item supersedes the
//! existing versions and records when the item was re-created. A replica that receives the write
//! drops all values that had expired by then, even those that the write did not see. An operation
//! that keeps the expiry never undoes a concurrent one that [changes](ExpiryChange) it, unless it is
//! written after the new expiry time.

use serde::{Deserialize, Serialize};

use crate::dot::Dot;
use crate::siblings::{SiblingSet, Version};
use crate::sorted_map::SortedMap;
use crate::time::Now;

/// Sentinel expiry time of a value that never expires.
pub const NEVER_EXPIRES_US: u64 = u64::MAX;

/// Minimum TTL that a table can set, in milliseconds.
pub const MIN_TTL_MS: u64 = 1_000;
/// Maximum TTL, in milliseconds: 100 years. A larger value is most likely in the wrong unit.
pub const MAX_TTL_MS: u64 = 36_525 * 24 * 3_600 * 1_000;

/// The format version that introduced [`ExpiryChange`].
pub const EXPIRY_CHANGE_FORMAT_VERSION: u32 = 9;

/// What a write says about the item's expiry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RequestedExpiry {
    /// Nothing, so the table's TTL applies.
    #[default]
    Default,
    /// An existing item keeps its expiry, and a new one gets the table's TTL.
    Keep,
    /// This time in microseconds since the Unix epoch, or [`NEVER_EXPIRES_US`].
    At(u64),
}

impl From<Option<u64>> for RequestedExpiry {
    fn from(at_us: Option<u64>) -> Self {
        at_us.map_or(Self::Default, Self::At)
    }
}

/// Expiry (TTL) metadata stored with each version of an item.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Expiry {
    /// Expiry time in microseconds since the Unix epoch, or [`NEVER_EXPIRES_US`].
    pub at_us: u64,
    /// When the item was created or re-created, in microseconds since the Unix epoch; 0 if the
    /// coordinator did not know the time. The write supersedes all values that had expired by then.
    pub created_at_us: u64,
    /// The operation that set `at_us`, in a data type. Earlier releases can ignore it, and then
    /// expire the item no earlier.
    #[serde(
        skip_serializing_if = "crate::format::before::<EXPIRY_CHANGE_FORMAT_VERSION, _>",
        deserialize_with = "crate::format::since::<EXPIRY_CHANGE_FORMAT_VERSION, _, _>"
    )]
    pub change: Option<ExpiryChange>,
}

/// Identifies the operation that set an item's expiry time.
///
/// An operation without a TTL copies the expiry that it has read, including this record. When its
/// version meets that of a concurrent change, the record shows that the copy is outdated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ExpiryChange {
    /// The operation's timestamp.
    pub set_at_us: u64,
    /// The `set_at_us` of the latest change that the operation had seen, or 0. It replaces all
    /// changes up to that one, and every expiry without a record.
    pub replaces_us: u64,
}

impl ExpiryChange {
    /// Returns a record that stands for those of all versions, or `None` if none has one.
    fn join_all<'a, V: 'a, T: 'a>(
        versions: impl Iterator<Item = &'a Version<V, T>>,
    ) -> Option<Self> {
        versions.filter_map(Version::expiry_change).reduce(|one, other| ExpiryChange {
            set_at_us: one.set_at_us.max(other.set_at_us),
            replaces_us: one.replaces_us.max(other.replaces_us),
        })
    }

    /// Returns the record of an operation at `written_at_us` that sets the expiry of `set`.
    pub fn replacing(set: &SiblingSet, written_at_us: u64) -> Self {
        let seen = Self::join_all(set.siblings().map(|(_, version)| version));
        let replaces_us = seen.map_or(0, |seen| seen.set_at_us);
        ExpiryChange { set_at_us: written_at_us.max(replaces_us.saturating_add(1)), replaces_us }
    }
}

impl Expiry {
    /// Creates the metadata of a new version. Postpones an expiry that precedes the creation time,
    /// which may be from a clock that was ahead: replicas would drop the version at once.
    pub fn new(at_us: Option<u64>, created_at_us: u64) -> Self {
        let at_us = at_us.unwrap_or(NEVER_EXPIRES_US).max(created_at_us.saturating_add(1));
        Expiry { at_us, created_at_us, change: None }
    }
}

/// An item's expiry time computed in two ways: the latest among all siblings, and that of the most
/// recent write (for last-write-wins tables). Both are in microseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ItemExpiry {
    /// Latest expiry time among the item's siblings that was not replaced; `None` if all siblings are tombstones or any
    /// value never expires.
    pub latest_expiry_us: Option<u64>,
    /// Expiry time of the most recent write; `None` if that write is a tombstone or has no TTL.
    pub last_write_expiry_us: Option<u64>,
}

impl ItemExpiry {
    /// Computes an item's expiry times from its siblings.
    pub(crate) fn from_siblings<V, T>(siblings: &SortedMap<Dot, Version<V, T>>) -> Self {
        let expiry_us =
            |version: &Version<V, T>| (!version.is_tombstone()).then(|| version.expires_at_us());
        let changes = ExpiryChange::join_all(siblings.values());
        let is_current = |version: &&Version<V, T>| {
            let set_at_us = version.expiry_change().map_or(0, |change| change.set_at_us);
            changes.is_none_or(|changes| set_at_us > changes.replaces_us)
        };
        let current_expiry_us = siblings.values().filter(is_current).filter_map(expiry_us).max();
        // A write that has missed the change, but follows its time, would otherwise be lost at once.
        let is_later = |version: &&Version<V, T>| {
            current_expiry_us.is_some_and(|at_us| version.written_at_us >= at_us)
        };
        let later_expiry_us = siblings.values().filter(is_later).filter_map(expiry_us).max();
        let latest_expiry_us = current_expiry_us.max(later_expiry_us);
        let last_write = siblings
            .iter()
            .rev()
            .max_by_key(|(dot, version)| (version.written_at_us, version.effective_dot(**dot)));
        let is_finite = |at_us: &u64| *at_us != NEVER_EXPIRES_US;
        ItemExpiry {
            latest_expiry_us: latest_expiry_us.filter(is_finite),
            last_write_expiry_us: last_write
                .and_then(|(_, last)| expiry_us(last))
                .filter(is_finite),
        }
    }

    /// Returns when the item becomes invisible to readers, or `None` if it never expires.
    pub fn expires_at_us(&self, last_write_wins: bool) -> Option<u64> {
        let last_write_us = self.last_write_expiry_us.filter(|_| last_write_wins);
        last_write_us.or(self.latest_expiry_us)
    }
}

/// Returns the expiry for the result of merging an item's siblings: the latest among them, or the
/// winner's under last-write-wins. Returns `None` if the item is absent or no sibling has expiry
/// metadata.
pub fn merged_expiry(set: &SiblingSet, last_write_wins: bool) -> Option<Expiry> {
    let mut versions = set.siblings().map(|(_, version)| version);
    let has_expiry = versions.any(|version| version.expires.is_some());
    let at_us = set.expiry().expires_at_us(last_write_wins).unwrap_or(NEVER_EXPIRES_US);
    let created_at_us = set.created_at_us();
    let change = ExpiryChange::join_all(set.siblings().map(|(_, version)| version));
    (has_expiry && !set.is_absent()).then_some(Expiry { at_us, created_at_us, change })
}

/// The median of the members' wall clocks, so that a single wrong clock cannot expire items.
/// Between updates it advances with the local monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterClock {
    /// Offset from the monotonic clock, in microseconds; `None` until another member has reported
    /// its time.
    offset_us: Option<i64>,
}

impl ClusterClock {
    /// Updates the cluster clock's offset from the local monotonic clock. `None` keeps the previous
    /// offset.
    pub fn set_offset(&mut self, offset_us: Option<i64>) {
        self.offset_us = offset_us.or(self.offset_us);
    }

    /// Returns the cluster time in microseconds since the Unix epoch. Returns 0 until the cluster
    /// time is known, so that no item expires.
    pub fn time_us(&self, now: Now) -> u64 {
        self.offset_us
            .map_or(0, |offset_us| monotonic_us(now).saturating_add(offset_us).max(0) as u64)
    }
}

/// Returns the wall clock's offset from the monotonic clock, in microseconds.
pub fn wall_clock_offset_us(now: Now) -> i64 {
    (now.wall_us as i64).saturating_sub(monotonic_us(now))
}

fn monotonic_us(now: Now) -> i64 {
    (now.monotonic_ms as i64).saturating_mul(1_000)
}

/// Formats a duration in the largest unit that divides it evenly. The inverse of
/// [`duration::parse_ms`](crate::duration::parse_ms).
pub fn format_duration(ms: u64) -> String {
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

    #[test]
    fn cluster_clock_advances_without_peer_updates() {
        let mut clock = ClusterClock::default();
        let mut now = Now { wall_us: 5_000_000, monotonic_ms: 1_000 };
        assert_eq!(clock.time_us(now), 0, "nothing expires while the cluster time is unknown");
        clock.set_offset(Some(wall_clock_offset_us(now)));
        assert_eq!(clock.time_us(now), 5_000_000);
        now.monotonic_ms += 2_000;
        now.wall_us = 99_000_000_000;
        clock.set_offset(None);
        assert_eq!(
            clock.time_us(now),
            7_000_000,
            "a local clock jump must not affect the cluster clock"
        );
    }

    #[test]
    fn write_that_has_missed_a_ttl_outlives_it_only_if_it_is_later() {
        let expiry_with_write_at = |written_at_us| {
            let change = Some(ExpiryChange { set_at_us: 10, replaces_us: 0 });
            let ttl = Some(Expiry { at_us: 50, created_at_us: 10, change });
            let mut set = SiblingSet::new();
            for (node, written_at_us, expires) in [(1, 10, ttl), (2, written_at_us, None)] {
                let value = Version::new(Some(bytes::Bytes::new()), "".into(), written_at_us);
                let actor = Actor { node: NodeId(node), epoch: Epoch(1) };
                set.put(&Context::new(), Dot { actor, counter: 1 }, Version { expires, ..value });
            }
            set.expires_at_us()
        };
        assert_eq!((expiry_with_write_at(49), expiry_with_write_at(50)), (Some(50), None));
    }

    #[test]
    fn durations_round_trip() {
        for ms in [1_000, 90_000, 3_600_000, 86_400_000 * 30, 1_500, 1_001] {
            let text = format_duration(ms);
            assert_eq!(crate::duration::parse_ms(&text), Some(ms), "{text}");
        }
        assert_eq!(format_duration(86_400_000 * 30), "30d");
    }

    #[test]
    fn merge_takes_latest_expiry_unless_last_write_wins() {
        let actor_for_node = |number| Actor { node: NodeId(number), epoch: Epoch(1) };
        let expiry_of = |versions: &[(u64, bool, Option<u64>)], last_write_wins| {
            let mut set = SiblingSet::new();
            for ((written_at_us, has_value, expires_at_us), number) in versions.iter().zip(1..) {
                let value = has_value.then(bytes::Bytes::new);
                let version = Version {
                    expires: expires_at_us.map(|at_us| Expiry {
                        at_us,
                        created_at_us: 0,
                        change: None,
                    }),
                    ..Version::new(value, "".into(), *written_at_us)
                };
                let actor = actor_for_node(number);
                set.put(&Context::new(), Dot { actor, counter: 1 }, version);
            }
            merged_expiry(&set, last_write_wins).map(|expiry| expiry.at_us)
        };
        let (long_ttl_write, short_ttl_write) = ((1, true, Some(90)), (2, true, Some(10)));
        assert_eq!(expiry_of(&[long_ttl_write, short_ttl_write], false), Some(90));
        assert_eq!(expiry_of(&[long_ttl_write, short_ttl_write], true), Some(10));
        let (write_without_ttl, tombstone) = ((2, true, None), (3, false, None));
        assert_eq!(expiry_of(&[long_ttl_write, write_without_ttl], false), Some(NEVER_EXPIRES_US));
        assert_eq!(expiry_of(&[(1, true, None), write_without_ttl], false), None);
        // The older write expires later, but last-write-wins uses the newer write's expiry.
        assert_eq!(expiry_of(&[(1, true, None), short_ttl_write], true), Some(10));
        assert_eq!(expiry_of(&[(1, true, None), short_ttl_write], false), Some(NEVER_EXPIRES_US));
        // On equal timestamps, the write with the greater dot wins.
        assert_eq!(expiry_of(&[(2, true, Some(90)), short_ttl_write], true), Some(10));
        assert_eq!(expiry_of(&[short_ttl_write, (2, true, Some(90))], true), Some(90));
        // A tombstone has no expiry time, so the item expires with its concurrent value, if there
        // is one.
        assert_eq!(expiry_of(&[long_ttl_write, tombstone], true), Some(90));
        assert_eq!(expiry_of(&[tombstone], true), None);
    }
}
