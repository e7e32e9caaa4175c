//! What a restore stores for an item of a backup.
//!
//! The versions get new dots, in the order of the old ones, so that a tombstone that had seen the
//! old ones does not delete them again. The context of the item is kept: states of data types name
//! dots, and no node may mint one of those again.
//!
//! Promises: the same item of the same run always becomes the same state, on any node, so that a
//! restore may send everything twice; two runs use different dots, so that the second brings back
//! what was deleted after the first.

use super::context::Context;
use super::dot::{Actor, Dot, Epoch};
use super::id::NodeId;
use super::siblings::{SiblingSet, Version};

/// The state that this run of a restore stores for an item whose backup holds `set`.
pub fn restored(set: &SiblingSet, run: &str) -> SiblingSet {
    // The dots depend on the state: the same item in another backup gets other dots.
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

    /// The values for a reader, in the order in which a module gets them.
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
            // No node mints a dot again that was seen: states of data types name dots.
            let mut seen = made.context().clone();
            prop_assert!(!seen.join(row.set.context()));
        }

        #[test]
        fn what_was_deleted_comes_back(row in rows()) {
            prop_assume!(!row.set.is_absent());
            let first = restored(&row.set, "first");
            // A client has seen everything, including the first restore, and deleted it.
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
