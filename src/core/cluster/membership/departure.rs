//! Graceful decommissioning of this node, and forced removal of a dead node by an operator.
//!
//! Guarantees: a node leaves only after handing off all of its data. A node that the local failure
//! detector sees as up cannot be removed. A removal spreads by gossip, and overrides any later
//! restart from the removed node's data directory. The caller must persist the membership record
//! before it responds to the operator.
//!
//! The operator is responsible for the removed node really being dead. If it returns, it learns
//! that it was removed and serves no clients.

use kinfold_causality::id::NodeId;

use super::{LeaveError, Member, MemberStatus, Membership, MembershipEffect, RemoveError};

impl Membership {
    /// Starts decommissioning this node. Idempotent.
    pub fn leave(&mut self) -> (Result<(), LeaveError>, Vec<MembershipEffect>) {
        let result = self.start_leaving();
        self.advance_layouts();
        (result, self.take_effects())
    }

    fn start_leaving(&mut self) -> Result<(), LeaveError> {
        if self.cluster().is_none() || !self.can_participate() {
            return Err(LeaveError::NoCluster);
        }
        if self.local_member().status >= MemberStatus::Leaving {
            return Ok(());
        }
        let can_take_over =
            |member: &Member| member.status == MemberStatus::Up && self.is_up(member.node);
        if !self.peers().any(can_take_over) {
            return Err(LeaveError::LastMember);
        }
        let local_member = self.local_member_mut();
        local_member.status = MemberStatus::Leaving;
        local_member.heartbeat += 1;
        self.on_members_changed();
        Ok(())
    }

    /// Immediately marks a dead member as removed.
    pub fn remove(&mut self, node: NodeId) -> (Result<(), RemoveError>, Vec<MembershipEffect>) {
        let result = self.mark_removed(node);
        self.advance_layouts();
        (result, self.take_effects())
    }

    fn mark_removed(&mut self, node: NodeId) -> Result<(), RemoveError> {
        if self.cluster().is_none() || !self.can_participate() {
            return Err(RemoveError::NoCluster);
        }
        let is_up = self.is_up(node);
        let member = self.members.get_mut(&node).ok_or(RemoveError::UnknownNode)?;
        if member.status == MemberStatus::Removed {
            return Ok(());
        }
        if is_up {
            let name = member.name.clone();
            return Err(RemoveError::NodeIsUp { name });
        }
        member.status = MemberStatus::Removed;
        self.detector.remove_peer(node);
        self.peer_clocks.remove(&node);
        self.on_members_changed();
        Ok(())
    }

    /// Completes decommissioning once all of these hold. Call periodically.
    ///
    /// - This node is not in the newest layout.
    /// - Every live member that layout changes wait for has synced the newest layout and uses it
    ///   for reads.
    /// - No data is left to hand off (`is_drained`).
    pub fn try_finish_leaving(&mut self, is_drained: bool) -> Vec<MembershipEffect> {
        if self.local_member().status == MemberStatus::Leaving
            && is_drained
            && self.is_handoff_complete()
        {
            let local_member = self.local_member_mut();
            local_member.status = MemberStatus::Removed;
            local_member.heartbeat += 1;
            self.leave_announcement_round = Some(self.gossip.peek_next_round());
            self.on_members_changed();
        }
        self.take_effects()
    }

    fn is_handoff_complete(&self) -> bool {
        let Some(newest_layout) = self.layout_history.newest() else {
            return false;
        };
        let is_in_layout = newest_layout.layout.nodes().contains(&self.identity.node);
        // Check only live peers: this node reads from the newest layout only after all members,
        // including those now down, have synced that layout.
        let mut live_peers = self
            .peers()
            .filter(|member| self.is_required_member(member) && self.is_up(member.node));
        !is_in_layout
            && self.can_participate()
            && self.local_member().layout_read == newest_layout.id.0
            && live_peers.all(|member| {
                member.has_synced(newest_layout.id) && member.layout_read == newest_layout.id.0
            })
    }
}
