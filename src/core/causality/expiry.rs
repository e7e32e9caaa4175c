//! The expiry times (TTL) of versions, and those of an item that result from them.
//!
//! The expiry time is part of each version, so replicas agree on it, and none deletes a row based
//! on its local clock. (Riak's replicas did, and anti-entropy restored the row.) The
//! [life cycle](crate::lifecycle) has the rules.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::dot::Dot;
use crate::incarnation::ItemIncarnation;
use crate::lineage::{Lineage, TtlChange};
use crate::siblings::{SiblingSet, Version};
use crate::sorted_map::SortedMap;

/// Sentinel expiry time of a value that never expires.
pub const NEVER_EXPIRES_US: u64 = u64::MAX;

/// Minimum TTL that a table can set, in milliseconds.
pub const MIN_TTL_MS: u64 = 1_000;
/// Maximum TTL, in milliseconds: 100 years. A larger value is most likely in the wrong unit.
pub const MAX_TTL_MS: u64 = 36_525 * 24 * 3_600 * 1_000;

/// The format version that introduced [`ExpiryChange`].
pub const EXPIRY_CHANGE_FORMAT_VERSION: u32 = 9;

/// What a write says about the item's expiry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum RequestedExpiry {
    /// Nothing, so the table's TTL applies.
    #[default]
    Default,
    /// An existing item keeps its expiry, and a new one gets the table's TTL.
    Keep,
    /// This time in microseconds since the Unix epoch, or [`NEVER_EXPIRES_US`].
    At(u64),
    /// What a put has kept, according to a read before it.
    Kept(Arc<Lineage>),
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
    /// The operation that set `at_us`, in a version of a data type that has no [`Lineage`].
    #[serde(
        skip_serializing_if = "crate::format::before::<EXPIRY_CHANGE_FORMAT_VERSION, _>",
        deserialize_with = "crate::format::since::<EXPIRY_CHANGE_FORMAT_VERSION, _, _>"
    )]
    pub change: Option<ExpiryChange>,
}

/// Identifies the operation that set an item's expiry time, in formats 9 and 10.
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

    /// Returns the record of a version that merges or keeps the expiry of `set`.
    pub(crate) fn of_merge(set: &SiblingSet) -> Option<Self> {
        Self::join_all(set.siblings().map(|(_, version)| version))
    }

    /// Returns the record of an operation at `written_at_us` during an upgrade, for the previous release.
    /// In a table with a default TTL, that release needs one only if the item has one already.
    pub fn of_operation(
        set: &SiblingSet,
        (written_at_us, is_change): (u64, bool),
        has_default_ttl: bool,
    ) -> Option<Self> {
        let seen = Self::of_merge(set);
        if !is_change {
            return seen.filter(|_| !set.is_absent());
        }
        let replaces_us = seen.map_or(0, |seen| seen.set_at_us);
        let set_at_us = written_at_us.max(replaces_us.saturating_add(1));
        (seen.is_some() || !has_default_ttl).then_some(ExpiryChange { set_at_us, replaces_us })
    }

    /// Returns a test of whether a value without a lineage still counts towards the item's expiry.
    fn is_current<V, T>(
        siblings: &SortedMap<Dot, Version<V, T>>,
    ) -> impl Fn(&Version<V, T>) -> bool {
        let versions = || siblings.values().filter(|version| version.lineage.is_none());
        let changes = Self::join_all(versions());
        let is_unreplaced = move |version: &Version<V, T>| {
            let set_at_us = version.expiry_change().map_or(0, |change| change.set_at_us);
            changes.is_none_or(|changes| set_at_us > changes.replaces_us)
        };
        let unreplaced =
            versions().filter(|version| !version.is_tombstone() && is_unreplaced(version));
        let expiry_us = unreplaced.map(Version::expires_at_us).max();
        // In these formats, a write that has missed the change but follows its time keeps the item.
        move |version| {
            is_unreplaced(version) || expiry_us.is_some_and(|at_us| version.written_at_us >= at_us)
        }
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

/// The times at which an item may end, in microseconds since the Unix epoch. Its table's
/// [rules](crate::lifecycle::LifecycleRules) select one. All are `None` if the item has no value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ItemExpiry {
    /// The latest expiry among the changes of the TTL that were not replaced; `None` for never.
    pub latest_expiry_us: Option<u64>,
    /// The expiry of the most recent change; `None` for never, or if a delete is more recent.
    pub last_write_expiry_us: Option<u64>,
    /// The timestamp of the newest delete that is concurrent with the values.
    pub concurrent_delete_us: Option<u64>,
    /// Whether that delete is the item's most recent write.
    pub is_delete_last: bool,
}

/// Returns the changes of the TTL among the siblings that no other change has replaced.
pub(crate) fn current_changes<V, T>(
    siblings: &SortedMap<Dot, Version<V, T>>,
) -> impl Iterator<Item = TtlChange> {
    let is_current = ExpiryChange::is_current(siblings);
    let incarnation = |version: &Version<V, T>| Some(version.lineage.as_ref()?.incarnation);
    let newest = siblings.values().filter_map(incarnation).max();
    let values = siblings.iter().filter(move |(_, version)| {
        !version.is_tombstone()
            && incarnation(version).map_or_else(|| is_current(version), |it| Some(it) == newest)
    });
    values.flat_map(|(dot, value)| value.ttl_changes(*dot)).filter(|change| {
        let mut lineages = siblings.values().filter_map(|version| version.lineage.as_ref());
        !lineages.any(|lineage| lineage.replaced.covers(change.dot))
    })
}

/// Returns the most recent change of the TTL among the values that are newer than every tombstone.
pub(crate) fn last_change<V, T>(siblings: &SortedMap<Dot, Version<V, T>>) -> Option<TtlChange> {
    let order = |(dot, version): (&Dot, &Version<V, T>)| {
        (version.written_at_us, version.effective_dot(*dot))
    };
    let last_delete =
        siblings.iter().filter(|(_, version)| version.is_tombstone()).map(order).max();
    let values = siblings.iter().filter(|sibling| Some(order(*sibling)) > last_delete);
    values.flat_map(|(dot, value)| value.ttl_changes(*dot)).max()
}

impl ItemExpiry {
    /// Computes the times from the siblings of an item whose context has this incarnation.
    #[inline]
    pub(crate) fn from_siblings<V, T: AsRef<str>>(
        siblings: &SortedMap<Dot, Version<V, T>>,
        incarnation: impl Fn() -> ItemIncarnation,
    ) -> Self {
        let if_finite = |at_us: u64| (at_us != NEVER_EXPIRES_US).then_some(at_us);
        let Some(value) = siblings.values().find(|version| !version.is_tombstone()) else {
            return ItemExpiry::default();
        };
        if siblings.len() == 1 {
            let at_us = if_finite(value.expires_at_us());
            return ItemExpiry {
                latest_expiry_us: at_us,
                last_write_expiry_us: at_us,
                ..Self::default()
            };
        }
        let latest_us = current_changes(siblings).filter_map(|change| change.expires_at_us).max();
        let last_change = last_change(siblings);
        let deletes =
            siblings.values().filter(|it| it.is_tombstone() && !it.predates(incarnation()));
        ItemExpiry {
            latest_expiry_us: latest_us.and_then(if_finite),
            last_write_expiry_us: last_change.and_then(|change| if_finite(change.expires_at_us?)),
            concurrent_delete_us: deletes.map(|tombstone| tombstone.written_at_us).max(),
            is_delete_last: last_change.is_none(),
        }
    }

    /// Returns each of the times once, in the same place for every item.
    pub fn distinct_times_us(&self) -> [Option<u64>; 3] {
        let (latest, last) = (self.latest_expiry_us, self.last_write_expiry_us);
        let deleted =
            self.concurrent_delete_us.filter(|at_us| ![latest, last].contains(&Some(*at_us)));
        [latest, last.filter(|_| last != latest), deleted]
    }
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
    use crate::lifecycle::{ConflictRule, Lifecycle, LifecycleRules};

    #[test]
    fn stored_write_of_format_10_that_has_missed_a_ttl_outlives_it_only_if_it_is_later() {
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
            let conflict_rule =
                if last_write_wins { ConflictRule::LastWriteWins } else { ConflictRule::EditWins };
            let rules = LifecycleRules { conflict_rule, ..LifecycleRules::default() };
            Lifecycle::new(rules, &set, 0).metadata_of_merge().0.map(|expiry| expiry.at_us)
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
        assert_eq!(expiry_of(&[long_ttl_write, tombstone], false), Some(90));
        assert_eq!(expiry_of(&[long_ttl_write, tombstone], true), None, "the delete has won");
        assert_eq!(expiry_of(&[tombstone], true), None);
    }
}
