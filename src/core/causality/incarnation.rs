//! Distinguishes an item from an earlier one with the same key that was deleted or has expired.
//!
//! The write that creates the item again replaces its tombstone. That write therefore records the
//! incarnation in the causal context. Replicas join it like any other entry, and never truncate it.
//!
//! A delete records the [absence](ItemIncarnation::absence) that follows the incarnation, and so does the
//! context of a read that finds the item expired. A tombstone also records the incarnation that its client
//! read, and has no effect on a later one.
//!
//! Guarantees: incarnations are counted, so writers that create an item concurrently agree on the next
//! one, whatever else they have seen. Only tombstone GC resets the count, so compare incarnations by order.

use serde::{Deserialize, Serialize};

/// One of the items that have had a key, or the absence after it. The first is 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct ItemIncarnation(pub u64);

impl ItemIncarnation {
    /// Returns the incarnation that follows the end of this one.
    #[must_use]
    pub fn successor(self) -> Self {
        Self(self.absence().0.saturating_add(1))
    }

    /// Returns whether `recorded` is a later item than this one, and not just its absence.
    pub fn has_ended_before(self, recorded: Self) -> bool {
        self < recorded && self.absence() != recorded
    }
}
