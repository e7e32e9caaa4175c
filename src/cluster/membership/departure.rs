//! Departure: a node leaves, or an operator removes one that is dead.
//!
//! Promises: no node leaves before it has handed over everything; a node that this one believes to
//! be up is not removed; the decision spreads like any other change, and outranks whatever a node
//! does later with the removed disk. The caller stores `persisted()` before it answers the
//! operator.
//!
//! Does not promise that the removed node is dead: that is the operator's word. If the node comes
//! back, it finds itself removed and serves no clients.

use super::{Gossip, LeaveRefused, Member, Membership, RemoveRefused, Status};
use crate::id::NodeId;

impl Membership {
    /// This node begins to leave. A repeated request changes nothing.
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

    /// Marks a dead member removed, at once.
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

    /// Ends the departure of a leaving node, if its data is where it belongs: the latest layout
    /// does without the node, every other counted member that is alive holds what that layout gives
    /// it and reads from it, and the caller says that this node `holds_nothing` that others lack.
    /// Call it regularly.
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
        // This node reads from the layout itself, which shows that the members that are down hold
        // what they should, too.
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
