//! Distinguishes an item from an earlier one with the same key that was deleted or has expired.
//!
//! The write that creates the item again replaces its tombstone. That write therefore records the
//! incarnation in the causal context. Replicas join it like any
//! other entry, and never truncate it.
//!
//! The tombstone of a document records the incarnation that its client read.
//! It has no effect on a later one.
//!
//! Guarantees: writers that create an item concurrently agree on its incarnation. Each deletion or
//! expiry raises it. Only tombstone GC resets it, so compare incarnations by order.

use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::siblings::{SiblingSet, Version};
use crate::tombstone::TombstoneRecord;

/// The timestamp of the last write to the item's predecessor, or 0 if none is known.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct ItemIncarnation(pub u64);

impl ItemIncarnation {
    /// Returns the incarnation to which a write at `now_us` would belong.
    pub fn of(set: &SiblingSet, now_us: u64) -> Self {
        if set.is_absent() || set.is_expired(now_us) {
            return Self::after(set.context());
        }
        // A restore leaves the tombstone as a sibling.
        let recorded = set.context().incarnation();
        let versions = set.siblings().map(|(_, version)| version);
        let tombstones = versions
            .filter(|version| version.is_tombstone() && !recorded.is_newer_than_tombstone(version));
        tombstones.map(|tombstone| Self(tombstone.written_at_us)).fold(recorded, Self::max)
    }

    /// Returns whether `version` is the tombstone of an earlier incarnation.
    pub fn is_newer_than_tombstone(self, version: &Version) -> bool {
        matches!(version.tombstone_record(), Some(TombstoneRecord::Incarnation(it)) if it < self)
    }

    /// Returns the incarnation that follows an absent item with this context.
    pub fn after(context: &Context) -> Self {
        Self(context.newest_us())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::ContextLimits;
    use crate::dot::{Actor, Dot, Epoch};
    use crate::expiry::Expiry;
    use crate::id::NodeId;
    use crate::restore::rewrite_for_restore;

    /// Returns the item after a new actor's write with a TTL of 100 µs.
    fn write(set: &SiblingSet, value: Option<&'static str>, now_us: u64) -> SiblingSet {
        let mut set = set.clone();
        set.record_incarnation(ItemIncarnation::of(&set, now_us));
        let mut version = Version::new(value.map(Into::into), "".into(), now_us);
        version.expires = value.map(|_| Expiry::new(Some(now_us + 100), 0));
        let actor = Actor { node: NodeId(now_us), epoch: Epoch(1) };
        set.supersede_all(Dot { actor, counter: 1 }, version);
        set.truncate(ContextLimits::new(2));
        set
    }

    #[test]
    fn only_deletion_and_expiry_start_an_incarnation() {
        let of = |set: &SiblingSet, now_us| ItemIncarnation::of(set, now_us).0;
        let first = write(&SiblingSet::new(), Some("a"), 1);
        let mut deleted = write(&first, None, 2);
        assert_eq!((of(&first, 2), of(&deleted, 2)), (0, 2));

        let mut second = write(&deleted, Some("b"), 3);
        second.sync(&write(&deleted, Some("concurrent"), 4));
        for now_us in 5..10 {
            assert_eq!(of(&second, now_us), 2);
            second = write(&second, Some("b"), now_us);
        }
        for set in [second.without_versions(), write(&second, Some("c"), 200), second] {
            assert_eq!(of(&set, 200), 9);
        }

        deleted.sync(&rewrite_for_restore(&first, "run"));
        assert_eq!(of(&deleted, 3), 2);
    }
}
