//! Merges gossiped state into the local membership state.
//!
//! Guarantees: the entry with higher precedence wins regardless of arrival order, and an entry
//! never changes its name. This node never adopts a gossiped entry about itself, except for its
//! removal by an operator; it refutes newer entries by raising its incarnation.

use kinfold_causality::id::{ClusterId, NodeId};

use super::{
    Address, GossipDelta, HeartbeatState, MAX_MEMBERS, Member, MemberStatus, Membership,
    MembershipEffect, MembershipFault, upgrade,
};
use crate::layout::Layout;

/// Number of gossiped entries with this node's name but another address that are tolerated before
/// reporting a duplicate name. A restored or moved node sees its own old entry once or twice.
const TOLERATED_IDENTITY_CONFLICTS: u32 = 2;
impl Membership {
    /// Joins the cluster of a peer that responded to this node's poll. Returns false if a fault
    /// prevents it.
    pub(super) fn join_cluster(&mut self, cluster: ClusterId, delta: &GossipDelta) -> bool {
        self.join_blocker = upgrade::check_joinable(delta);
        if let Some(fault) = self.join_blocker.clone() {
            self.report_fault(fault);
            return false;
        }
        let old_entry = delta.members.iter().find(|member| member.node == self.identity.node);
        if let Some(old_entry) = old_entry {
            if old_entry.name != self.identity.name {
                self.set_fatal_fault(MembershipFault::NodeIdCollision {
                    existing: old_entry.name.clone(),
                    rejected: self.identity.name.clone(),
                });
                return false;
            }
            // Rejoin with a higher incarnation: the cluster knows this node but the node has no
            // state, so its disk was wiped.
            let Some(incarnation) =
                old_entry.incarnation.max(self.local_member().incarnation).checked_add(1)
            else {
                self.report_fault(MembershipFault::InvalidIncarnation {
                    address: delta.address.clone(),
                });
                return false;
            };
            self.rejoin_as_new(incarnation);
        }
        if let Some(catalog) = &delta.catalog {
            self.catalog.withdraw_proposals(catalog);
        }
        self.cluster = Some(cluster);
        self.gossip.contact_all_seeds();
        self.on_members_changed();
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
        let local_member = self.local_member_mut();
        local_member.incarnation = incarnation;
        local_member.join_incarnation = incarnation;
        self.effects.push(MembershipEffect::RenewIncarnation);
    }

    pub(super) fn merge_layout(&mut self, layout: Layout, sender_address: &Address) {
        let ring_config = |layout: &Layout| (layout.partitions(), layout.replicas());
        if self
            .layout()
            .is_some_and(|current_layout| ring_config(current_layout) != ring_config(&layout))
        {
            self.report_fault(MembershipFault::IncompatibleLayout {
                address: sender_address.clone(),
            });
        } else {
            self.add_layout(layout);
        }
    }

    pub(super) fn merge_member(&mut self, remote_entry: Member, now_ms: u64) {
        if remote_entry.node == self.identity.node {
            self.on_own_entry(&remote_entry);
            return;
        }
        let (changes_member_list, conflicting_name) = match self.members.get(&remote_entry.node) {
            None if self.members.len() >= MAX_MEMBERS => {
                self.report_fault(MembershipFault::TooManyMembers { name: remote_entry.name });
                return;
            }
            None => (true, None),
            Some(local_entry) if local_entry.name != remote_entry.name => {
                (false, Some(local_entry.name.clone()))
            }
            Some(local_entry) if local_entry.precedence() >= remote_entry.precedence() => return,
            Some(local_entry) => {
                if local_entry.layout_progress() != remote_entry.layout_progress() {
                    // Gossip this member's progress immediately, because a layout change cannot
                    // finish until every member's progress is known.
                    self.layout_history.mark_dirty();
                    self.gossip.schedule_urgent_round();
                }
                let same_incarnation = local_entry.heartbeat_state().incarnation_id()
                    == remote_entry.heartbeat_state().incarnation_id();
                if !same_incarnation {
                    // The member may have restarted with an empty or older catalog.
                    self.data_sync.unconfirm(remote_entry.node);
                }
                (!same_incarnation || local_entry.status != remote_entry.status, None)
            }
        };
        if let Some(existing) = conflicting_name {
            self.report_fault(MembershipFault::NodeIdCollision {
                existing,
                rejected: remote_entry.name,
            });
            return;
        }
        let (node, status) = (remote_entry.node, remote_entry.status);
        self.record_previous_incarnation(node, remote_entry.incarnation);
        self.members.insert(node, remote_entry);
        self.update_liveness(node, status, now_ms);
        if changes_member_list {
            self.on_members_changed();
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
                Some(local_entry) if local_entry.precedence() >= heartbeat.precedence() => {}
                // Request the member's full entry for a new incarnation. The full entry also
                // reveals any process that claims this node's identity.
                Some(local_entry)
                    if local_entry.heartbeat_state().incarnation_id()
                        != heartbeat.incarnation_id() =>
                {
                    entries_to_fetch.push(heartbeat.node)
                }
                Some(local_entry) => {
                    let mut remote_entry = local_entry.clone();
                    remote_entry.apply_heartbeat(heartbeat);
                    self.merge_member(remote_entry, now_ms);
                }
            }
        }
        entries_to_fetch
    }

    fn update_liveness(&mut self, node: NodeId, status: MemberStatus, now_ms: u64) {
        if status == MemberStatus::Removed {
            self.detector.remove_peer(node);
            self.peer_clocks.remove(&node);
        } else {
            self.detector.on_heartbeat(node, now_ms);
        }
    }

    /// Handles a gossiped member entry about this node. An entry newer than the local one means
    /// that an operator removed the node, or that its disk was wiped or restored. After a wipe or
    /// restore the node takes a higher incarnation, like a suspected member in SWIM (Das, Gupta,
    /// Motivala, DSN 2002).
    fn on_own_entry(&mut self, remote_entry: &Member) {
        let local_member = self.local_member();
        if remote_entry.name != local_member.name {
            self.report_fault(MembershipFault::NodeIdCollision {
                existing: self.identity.name.clone(),
                rejected: remote_entry.name.clone(),
            });
            return;
        }
        // Ignore the entry if it is no newer than the local entry, or if this node has already been
        // removed.
        if remote_entry.precedence() <= local_member.precedence()
            || local_member.status == MemberStatus::Removed
        {
            return;
        }
        if remote_entry.status == MemberStatus::Removed {
            self.on_own_removal(remote_entry);
            return;
        }
        let address = remote_entry.address.clone();
        let Some(incarnation) = remote_entry.incarnation.checked_add(1) else {
            self.report_fault(MembershipFault::InvalidIncarnation { address });
            return;
        };
        if address != self.identity.address {
            self.identity_conflicts += 1;
            if self.identity_conflicts > TOLERATED_IDENTITY_CONFLICTS {
                self.report_fault(MembershipFault::DuplicateName { address });
            }
        }
        let local_member = self.local_member_mut();
        local_member.incarnation = incarnation;
        // Keep the higher `join_incarnation`: the node may have rejoined with an empty data
        // directory before this older directory was restored.
        local_member.join_incarnation =
            local_member.join_incarnation.max(remote_entry.join_incarnation);
        // Mark this node as unsynced to force a rebuild: the local data predates the gossiped
        // entry.
        local_member.layout_synced = 0;
        self.require_resync();
        self.gossip.mark_record_outdated();
        self.effects.push(MembershipEffect::RenewIncarnation);
        self.on_members_changed();
    }

    /// Handles gossip that this node was removed. The node stops serving, because its rows could
    /// resurrect items whose tombstones were purged since. A node that started empty has no such
    /// rows, and rejoins as new.
    fn on_own_removal(&mut self, remote_entry: &Member) {
        let local_member = self.local_member();
        let is_current_incarnation = remote_entry.heartbeat_state().incarnation_id()
            == local_member.heartbeat_state().incarnation_id();
        if self.started_with_empty_data_dir
            && local_member.status == MemberStatus::Joining
            && !is_current_incarnation
        {
            let max_incarnation = remote_entry.incarnation.max(local_member.incarnation);
            if let Some(incarnation) = max_incarnation.checked_add(1) {
                self.rejoin_as_new(incarnation);
                self.on_members_changed();
                return;
            }
        }
        let local_member = self.local_member_mut();
        local_member.join_incarnation = remote_entry.join_incarnation;
        local_member.incarnation = local_member.incarnation.max(remote_entry.incarnation);
        local_member.status = MemberStatus::Removed;
        self.on_members_changed();
        self.set_fatal_fault(MembershipFault::Removed);
    }
}
