//! Merges gossiped state into the local membership state.
//!
//! Guarantees: the entry with higher precedence wins regardless of arrival order, and an entry
//! never changes its name. This node never adopts a gossiped entry about itself, except for its
//! removal by an operator; it refutes newer entries by raising its incarnation.

use kinfold_causality::id::{ClusterId, NodeId};

use super::{
    Address, GossipDelta, HeartbeatState, MAX_MEMBERS, Member, MemberStatus, Membership,
    MembershipEffect, MembershipFault,
};
use crate::layout::Layout;

/// Number of conflicting entries from another address that are tolerated before a duplicate name is
/// reported. A restored or moved node sees its own old entry once or twice.
const TOLERATED_IDENTITY_CONFLICTS: u32 = 2;
impl Membership {
    /// Joins the cluster of a peer that responded to this node's poll. Returns false if a fault
    /// prevents it.
    pub(super) fn join_cluster(&mut self, cluster: ClusterId, delta: &GossipDelta) -> bool {
        let old_entry = delta.members.iter().find(|member| member.node == self.identity.node);
        if let Some(old_entry) = old_entry {
            if old_entry.name != self.identity.name {
                self.set_fatal_fault(MembershipFault::NodeIdCollision {
                    existing: old_entry.name.clone(),
                    rejected: self.identity.name.clone(),
                });
                return false;
            }
            // The cluster has an entry for this node, but the node has no state, so it was wiped.
            let Some(incarnation) = old_entry.incarnation.max(self.me().incarnation).checked_add(1)
            else {
                self.report_fault(MembershipFault::InvalidIncarnation {
                    address: delta.address.clone(),
                });
                return false;
            };
            self.rejoin_as_new(incarnation);
        }
        self.cluster = Some(cluster);
        self.gossip.contact_all_seeds();
        self.members_changed();
        if let Some(layout) = delta.layouts.last() {
            let (partitions, replicas) = (layout.partitions(), layout.replicas());
            if (partitions, replicas) != (self.identity.partitions, self.identity.replicas) {
                self.report_fault(MembershipFault::RingConfigMismatch { partitions, replicas });
            }
        }
        true
    }

    /// Rejoins as a node with an empty data directory, superseding all earlier entries for its
    /// name.
    fn rejoin_as_new(&mut self, incarnation: u64) {
        let me = self.me_mut();
        me.incarnation = incarnation;
        me.join_incarnation = incarnation;
        self.effects.push(MembershipEffect::RenewIncarnation);
    }

    pub(super) fn merge_layout(&mut self, layout: Layout, from: &Address) {
        let ring_config = |layout: &Layout| (layout.partitions(), layout.replicas());
        if self.layout().is_some_and(|existing| ring_config(existing) != ring_config(&layout)) {
            self.report_fault(MembershipFault::IncompatibleLayout { address: from.clone() });
        } else {
            self.add_layout(layout);
        }
    }

    pub(super) fn merge_member(&mut self, remote: Member, now_ms: u64) {
        if remote.node == self.identity.node {
            self.on_own_entry(&remote);
            return;
        }
        let (is_significant, conflicting_name) = match self.members.get(&remote.node) {
            None if self.members.len() >= MAX_MEMBERS => {
                self.report_fault(MembershipFault::TooManyMembers { name: remote.name });
                return;
            }
            None => (true, None),
            Some(local) if local.name != remote.name => (false, Some(local.name.clone())),
            Some(local) if local.precedence() >= remote.precedence() => return,
            Some(local) => {
                if local.layout_progress() != remote.layout_progress() {
                    // A layout change waits for every member's progress, so forward the update
                    // immediately.
                    self.history.mark_dirty();
                    self.gossip.expedite();
                }
                let same_incarnation = local.heartbeat_state().incarnation_id()
                    == remote.heartbeat_state().incarnation_id();
                (!same_incarnation || local.status != remote.status, None)
            }
        };
        if let Some(existing) = conflicting_name {
            self.report_fault(MembershipFault::NodeIdCollision { existing, rejected: remote.name });
            return;
        }
        let (node, status) = (remote.node, remote.status);
        self.record_previous_incarnation(node, remote.incarnation);
        self.members.insert(node, remote);
        self.update_liveness(node, status, now_ms);
        if is_significant {
            self.members_changed();
        }
    }

    /// Applies newer heartbeat states to known members. Returns the nodes whose full entries must
    /// be requested.
    pub(super) fn merge_heartbeats(
        &mut self,
        heartbeats: &[HeartbeatState],
        now_ms: u64,
    ) -> Vec<NodeId> {
        let mut entries_to_fetch = Vec::new();
        for heartbeat in heartbeats.iter().take(MAX_MEMBERS) {
            match self.members.get_mut(&heartbeat.node) {
                None => entries_to_fetch.push(heartbeat.node),
                Some(local) if local.precedence() >= heartbeat.precedence() => {}
                // A new incarnation requires the full entry, which also reveals any process that
                // claims this node's identity.
                Some(local)
                    if local.heartbeat_state().incarnation_id() != heartbeat.incarnation_id() =>
                {
                    entries_to_fetch.push(heartbeat.node)
                }
                Some(local) => {
                    let mut remote = local.clone();
                    remote.apply_heartbeat(heartbeat);
                    self.merge_member(remote, now_ms);
                }
            }
        }
        entries_to_fetch
    }

    fn update_liveness(&mut self, node: NodeId, status: MemberStatus, now_ms: u64) {
        if status == MemberStatus::Removed {
            self.detector.remove_peer(node);
            self.clocks.remove(&node);
        } else {
            self.detector.on_heartbeat(node, now_ms);
        }
    }

    /// Handles a gossiped entry about this node. A newer one means that an operator removed the
    /// node, or that its disk was wiped or restored. In the second case the node takes a higher
    /// incarnation, like a suspected member in SWIM (Das, Gupta, Motivala, DSN 2002).
    fn on_own_entry(&mut self, remote: &Member) {
        let me = self.me();
        if remote.name != me.name {
            self.report_fault(MembershipFault::NodeIdCollision {
                existing: self.identity.name.clone(),
                rejected: remote.name.clone(),
            });
            return;
        }
        // Ignore stale entries. A removed node also no longer defends its name.
        if remote.precedence() <= me.precedence() || me.status == MemberStatus::Removed {
            return;
        }
        if remote.status == MemberStatus::Removed {
            self.on_own_removal(remote);
            return;
        }
        let address = remote.address.clone();
        let Some(incarnation) = remote.incarnation.checked_add(1) else {
            self.report_fault(MembershipFault::InvalidIncarnation { address });
            return;
        };
        if address != self.identity.address {
            self.identity_conflicts += 1;
            if self.identity_conflicts > TOLERATED_IDENTITY_CONFLICTS {
                self.report_fault(MembershipFault::DuplicateName { address });
            }
        }
        let me = self.me_mut();
        me.incarnation = incarnation;
        // The entry may come from a newer data directory, so adopt its join incarnation.
        me.join_incarnation = me.join_incarnation.max(remote.join_incarnation);
        // The local data is older than that entry, so the node must be rebuilt.
        me.layout_synced = 0;
        me.synced_fingerprint = 0;
        self.effects.push(MembershipEffect::RenewIncarnation);
        self.members_changed();
    }

    /// Handles gossip that this node was removed. The node stops serving, because its rows could
    /// resurrect items whose tombstones were purged since. A node that started empty has no such
    /// rows, and rejoins as new.
    fn on_own_removal(&mut self, remote: &Member) {
        let me = self.me();
        let is_current_incarnation =
            remote.heartbeat_state().incarnation_id() == me.heartbeat_state().incarnation_id();
        if self.started_empty && me.status == MemberStatus::Joining && !is_current_incarnation {
            let max_incarnation = remote.incarnation.max(me.incarnation);
            if let Some(incarnation) = max_incarnation.checked_add(1) {
                self.rejoin_as_new(incarnation);
                self.members_changed();
                return;
            }
        }
        let me = self.me_mut();
        me.join_incarnation = remote.join_incarnation;
        me.incarnation = me.incarnation.max(remote.incarnation);
        me.status = MemberStatus::Removed;
        self.members_changed();
        self.set_fatal_fault(MembershipFault::Removed);
    }
}
