//! Rewrites an item from a backup so that it can be restored into a live table.
//!
//! Versions get new dots, in their original order, so that tombstones covering the old dots do not
//! delete them. The old context is kept, because CRDT states refer to its dots and no node may mint
//! them again.
//!
//! Guarantees: within one restore run the result is the same on every node, so retries are
//! idempotent. Different runs use different dots, so a second restore recovers items deleted after
//! the first.

use crate::context::Context;
use crate::dot::{Actor, Dot, Epoch};
use crate::id::NodeId;
use crate::siblings::{SiblingSet, Version};

/// The upper half of the node id in the dots of restored versions: "rest" in ASCII.
const RESTORED_NODE_PREFIX: u64 = 0x7265_7374;

/// Returns the node id in the dots that a restore mints.
pub fn restoring_node(run_id: &str) -> NodeId {
    NodeId(RESTORED_NODE_PREFIX << 32 | NodeId::from_name(run_id).0 >> 32)
}

/// Returns whether a restore has minted this actor's dots.
pub fn is_restored(actor: Actor) -> bool {
    actor.node.0 >> 32 == RESTORED_NODE_PREFIX
}

/// Returns a copy of the backed-up `set` whose siblings have new dots (write ids), derived from the
/// restore's `run_id`.
pub fn rewrite_for_restore(set: &SiblingSet, run_id: &str) -> SiblingSet {
    // Derive the epoch from the state hash, so that different backups of an item get different
    // dots.
    let actor = Actor {
        node: restoring_node(run_id),
        epoch: Epoch(u64::from_be_bytes(hash_prefix(&set.hash().0))),
    };
    let mut versions: Vec<(Dot, &Version)> =
        set.siblings().map(|(dot, version)| (version.effective_dot(dot), version)).collect();
    versions.sort_by_key(|(dot, _)| *dot);
    let mut restored = set.without_versions();
    for ((_, version), counter) in versions.into_iter().zip(1..) {
        let version = Version { origin_dot: None, lineage: None, ..version.clone() };
        restored.put(&Context::new(), Dot { actor, counter }, version);
    }
    restored
}

fn hash_prefix(bytes: &[u8; 16]) -> [u8; 8] {
    let mut hash_prefix = [0; 8];
    hash_prefix.copy_from_slice(&bytes[..8]);
    hash_prefix
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::samples::arbitrary_rows;

    /// Returns each sibling's value, timestamp and expiry time, in the order in which merge modules
    /// receive the siblings.
    fn values(set: &SiblingSet) -> Vec<(Option<bytes::Bytes>, u64, u64)> {
        let mut versions: Vec<_> =
            set.siblings().map(|(dot, version)| (version.effective_dot(dot), version)).collect();
        versions.sort_by_key(|(dot, _)| *dot);
        let versions = versions.into_iter().map(|(_, version)| version);
        versions
            .map(|version| (version.value.clone(), version.written_at_us, version.expires_at_us()))
            .collect()
    }

    proptest! {
        #[test]
        fn restore_preserves_values_and_order(row in arbitrary_rows()) {
            let restored_set = rewrite_for_restore(&row.set, "run");
            prop_assert!(restored_set.is_well_formed());
            prop_assert_eq!(values(&restored_set), values(&row.set));
            prop_assert_eq!(&restored_set, &rewrite_for_restore(&row.set, "run"), "a restore must be deterministic");
            // The old dots must stay covered, so that no node reuses a dot that a CRDT state refers
            // to.
            let mut context = restored_set.context().clone();
            prop_assert!(!context.join(row.set.context()));
        }

        #[test]
        fn second_restore_recovers_deleted_item(row in arbitrary_rows()) {
            prop_assume!(!row.set.is_absent());
            let first = rewrite_for_restore(&row.set, "first");
            // Simulate a delete whose context covers both the original item and the first restore.
            let mut stored = row.set.clone();
            stored.sync(&first);
            let mut stored = stored.without_versions();
            stored.sync(&first);
            prop_assert!(stored.is_absent());
            stored.sync(&rewrite_for_restore(&row.set, "second"));
            prop_assert_eq!(values(&stored), values(&row.set));
        }
    }
}
