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
use crate::layout::Layout;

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
        if self.cancel_leave_after_revision.is_some() {
            return Err(LeaveError::CancellationPending);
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

    /// Stops decommissioning this node, once the membership record is durable. Idempotent.
    pub fn cancel_leave(&mut self) -> (Result<(), LeaveError>, Vec<MembershipEffect>) {
        let status = self.local_member().status;
        if status == MemberStatus::Leaving {
            // Peers must not see an incarnation that the disk lacks, or it would count as outdated.
            self.revision += 1;
            self.cancel_leave_after_revision.get_or_insert(self.revision);
        }
        let result =
            if status == MemberStatus::Removed { Err(LeaveError::HasLeft) } else { Ok(()) };
        (result, self.take_effects())
    }

    pub(super) fn finish_cancelled_leave(&mut self, durable_revision: u64) {
        let is_durable = |revision: &mut u64| durable_revision >= *revision;
        if self.cancel_leave_after_revision.take_if(is_durable).is_some()
            && self.local_member().status == MemberStatus::Leaving
        {
            self.local_member_mut().cancel_leave();
            self.on_members_changed();
        }
    }

    /// Handles a `Persist` effect for which the disk had no space. A leaving node continues without
    /// it: after a restart, it serves nothing until gossip has brought it the current layouts.
    pub fn on_persist_rejected(&mut self, revision: u64) -> Vec<MembershipEffect> {
        if self.local_member().status == MemberStatus::Leaving {
            self.announce_read_layout(revision);
            self.advance_layouts();
        }
        self.take_effects()
    }

    /// Returns the members that would receive this node's data if it left, each with its share.
    pub fn shares_after_leaving(&self) -> Vec<(&Member, f64)> {
        let (Some(current), Some(newest)) = (self.read_layout(), self.layout()) else {
            return Vec::new();
        };
        let me = self.identity.node;
        let mut candidates = self.placement_candidates();
        candidates.retain(|candidate| candidate.node != me);
        let next = newest.next(&candidates);
        let replica_counts = self.catalog.tables().map(|(_, table)| table.n as usize);
        let n = replica_counts.max().unwrap_or_default();
        let holds = |layout: &Layout, node, partition| {
            layout.replica_nodes(partition).take(n).any(|other| other == node)
        };
        let own = Vec::from_iter(current.partitions_of(me).filter(|p| holds(current, me, *p)));
        let share = |node| {
            let gained =
                own.iter().filter(|p| holds(&next, node, **p) && !holds(current, node, **p));
            gained.count() as f64 / own.len().max(1) as f64
        };
        self.peers()
            .map(|peer| (peer, share(peer.node)))
            .filter(|(_, share)| *share > 0.0)
            .collect()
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
            && self.cancel_leave_after_revision.is_none()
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
