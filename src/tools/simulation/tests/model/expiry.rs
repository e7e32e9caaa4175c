//! Models TTL expiry, interleaved with writes and merges.
//!
//! If two of the three primaries hold the same state, they can atomically agree that all its
//! versions have expired. One of them then sends the remaining causal context to all primaries,
//! including itself. The model has no clock, so any version can expire at any step.

use super::node::{HashedSiblingSet, PRIMARIES};
use super::state::{ModelMessage, ModelState, SendReason};
use super::{ModelBug, ReplicationModel};

impl ReplicationModel {
    /// Returns true if a majority of primaries hold the same siblings as this node, and so could
    /// agree that the item has expired.
    pub(super) fn may_expire(&self, state: &ModelState, node_index: usize) -> bool {
        let local_state = &state.nodes[node_index].replica_state;
        let has_same_state =
            |other: &usize| state.nodes[*other].replica_state.hash == local_state.hash;
        state.expirations_left > 0
            && local_state.set.has_versions()
            && (0..PRIMARIES).filter(has_same_state).count() > PRIMARIES / 2
    }

    /// Marks this node's versions as expired and sends their removal to all primaries.
    pub(super) fn expire(&self, state: &mut ModelState, node_index: usize) {
        state.expirations_left -= 1;
        let node = &state.nodes[node_index];
        for (dot, _) in node.set().siblings() {
            for write in &mut state.ghost_history.writes {
                write.expired |= write.dot == dot;
            }
        }
        let mut context_only = node.set().without_versions();
        if self.has_bug(ModelBug::RemovalCoversUnseen) {
            for other in &state.nodes {
                context_only.sync(&other.set().without_versions());
            }
        }
        let (set, covered_writes) = (HashedSiblingSet::new(context_only), node.observed_writes);
        let messages = (0..PRIMARIES).map(|to| ModelMessage::Store {
            from: node_index,
            to,
            set: set.clone(),
            covered_writes,
            hint_for: None,
            reason: SendReason::AntiEntropy,
            delays_gc: false,
        });
        state.network.extend(messages);
    }
}
