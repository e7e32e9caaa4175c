//! Rewrites an item from a backup so that it can be restored into a live table.
//!
//! Versions get new dots, in their original order, so that tombstones covering the old dots do not
//! delete them. The old context is kept, because CRDT states refer to its dots and no node may mint
//! them again.
//!
//! Guarantees: within one restore run the result is the same on every node, so retries are
//! idempotent. Different runs use different dots, so a second restore recovers items deleted after
//! the first.

use super::context::Context;
use super::dot::{Actor, Dot, Epoch};
use super::id::NodeId;
use super::siblings::{SiblingSet, Version};

/// Returns the sibling set that the restore with id `run` stores for the backed-up `set`.
pub fn restored(set: &SiblingSet, run: &str) -> SiblingSet {
    // Derive the epoch from the state hash, so that different backups of an item get different
    // dots.
    let actor = Actor {
        node: NodeId::of(&format!("restored by {run}")),
        epoch: Epoch(u64::from_be_bytes(first(&set.hash().0))),
    };
    let mut versions: Vec<(Dot, &Version)> =
        set.siblings().map(|(dot, version)| (version.folds_as(dot), version)).collect();
    versions.sort_by_key(|(dot, _)| *dot);
    let mut restored = set.without_versions();
    for ((_, version), counter) in versions.into_iter().zip(1..) {
        let version = Version { stands_for: None, ..version.clone() };
        restored.put(&Context::new(), Dot { actor, counter }, version);
    }
    restored
}

fn first(bytes: &[u8; 16]) -> [u8; 8] {
    let mut first = [0; 8];
    first.copy_from_slice(&bytes[..8]);
    first
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::samples::rows;

    /// Returns each version's value, timestamp and expiry time, in the order that modules receive
    /// them.
    fn values(set: &SiblingSet) -> Vec<(Option<bytes::Bytes>, u64, u64)> {
        let mut versions: Vec<_> =
            set.siblings().map(|(dot, version)| (version.folds_as(dot), version)).collect();
        versions.sort_by_key(|(dot, _)| *dot);
        let versions = versions.into_iter().map(|(_, version)| version);
        versions.map(|one| (one.value.clone(), one.written_at_us, one.ends_us())).collect()
    }

    proptest! {
        #[test]
        fn a_restored_item_reads_as_the_old_one_did(row in rows()) {
            let made = restored(&row.set, "run");
            prop_assert!(made.is_well_formed());
            prop_assert_eq!(values(&made), values(&row.set));
            prop_assert_eq!(&made, &restored(&row.set, "run"), "to send it twice is safe");
            // The old dots must stay covered, so that no node reuses a dot that a CRDT state refers
            // to.
            let mut seen = made.context().clone();
            prop_assert!(!seen.join(row.set.context()));
        }

        #[test]
        fn what_was_deleted_comes_back(row in rows()) {
            prop_assume!(!row.set.is_absent());
            let first = restored(&row.set, "first");
            // Simulate a delete whose context covers both the original item and the first restore.
            let mut there = row.set.clone();
            there.sync(&first);
            let mut there = there.without_versions();
            there.sync(&first);
            prop_assert!(there.is_absent());
            there.sync(&restored(&row.set, "second"));
            prop_assert_eq!(values(&there), values(&row.set));
        }
    }
}
