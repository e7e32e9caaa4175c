//! Graceful decommissioning of this node, and forced removal of a dead node by an operator.
//!
//! Guarantees: a node leaves only after handing off all of its data. A node that the local failure
//! detector sees as up cannot be removed. A removal spreads by gossip, and overrides any later
//! restart from the removed node's data directory. The caller must persist the membership record
//! before it responds to the operator.
//!
//! The operator is responsible for the removed node really being dead. If it returns, it learns
//! that it was removed and serves no clients.

use super::{Gossip, LeaveRefused, Member, Membership, RemoveRefused, Status};
use crate::id::NodeId;

impl Membership {
    /// Starts decommissioning this node. Idempotent.
    pub fn leave(&mut self) -> (Result<(), LeaveRefused>, Vec<Gossip>) {
        let result = self.begin_to_leave();
        self.settle_layouts();
        (result, self.take())
    }

    fn begin_to_leave(&mut self) -> Result<(), LeaveRefused> {
        if self.cluster().is_none() || !self.is_fit() {
            return Err(LeaveRefused::NoCluster);
        }
        if self.me().status >= Status::Leaving {
            return Ok(());
        }
        let stays = |member: &Member| member.status == Status::Up && self.is_up(member.node);
        if !self.others().any(stays) {
            return Err(LeaveRefused::LastMember);
        }
        let me = self.me_mut();
        me.status = Status::Leaving;
        me.heartbeat += 1;
        self.members_changed();
        Ok(())
    }

    /// Immediately marks a dead member as removed.
    pub fn remove(&mut self, node: NodeId) -> (Result<(), RemoveRefused>, Vec<Gossip>) {
        let result = self.mark_removed(node);
        self.settle_layouts();
        (result, self.take())
    }

    fn mark_removed(&mut self, node: NodeId) -> Result<(), RemoveRefused> {
        if self.cluster().is_none() || !self.is_fit() {
            return Err(RemoveRefused::NoCluster);
        }
        let is_up = self.is_up(node);
        let member = self.members.get_mut(&node).ok_or(RemoveRefused::Unknown)?;
        if member.status == Status::Removed {
            return Ok(());
        }
        if is_up {
            let name = member.name.clone();
            return Err(RemoveRefused::IsUp { name });
        }
        member.status = Status::Removed;
        self.detector.forget(node);
        self.clocks.remove(&node);
        self.members_changed();
        Ok(())
    }

    /// Completes decommissioning once this node is not in the newest layout, every live member that
    /// counts toward layout changes has synced that layout and reads from it, and the caller
    /// reports that no data is left to hand off (`is_drained`). Call periodically.
    pub fn try_depart(&mut self, holds_nothing: bool) -> Vec<Gossip> {
        if self.me().status == Status::Leaving && holds_nothing && self.is_done_without() {
            let me = self.me_mut();
            me.status = Status::Removed;
            me.heartbeat += 1;
            self.farewell = Some(self.gossip.upcoming());
            self.members_changed();
        }
        self.take()
    }

    fn is_done_without(&self) -> bool {
        let Some(newest) = self.history.newest() else {
            return false;
        };
        let named = newest.layout.nodes().contains(&self.identity.node);
        // If this node already reads from the newest layout, the members that are down must have
        // synced it too.
        let mut others =
            self.others().filter(|member| self.counts(member) && self.is_up(member.node));
        !named
            && self.is_fit()
            && self.me().layout_read == newest.stamp.0
            && others.all(|member| {
                member.has_synced(newest.stamp) && member.layout_read == newest.stamp.0
            })
    }
}
