//! Membership queries for the admission check: the facts that this node reports to starting peers,
//! and the exclusion of this node itself.

use super::admission::Known;
use super::{Address, Fault, Member, Membership};
use crate::id::NodeId;

impl Membership {
    /// Returns this node's record of `node`, or `None` if it was never a member.
    pub fn known(&self, node: NodeId) -> Option<Known> {
        let member = self.members.get(&node)?;
        Some(Known {
            address: member.address.clone(),
            status: member.status,
            is_up: self.is_up(node),
            born: member.born,
            incarnation: member.incarnation,
            heartbeat: member.heartbeat,
            before: self.lives_before.get(&node).copied(),
        })
    }

    /// Returns the interval between gossip rounds, and so between heartbeats.
    pub fn gossip_interval_ms(&self) -> u64 {
        self.pace.gossip_interval_ms
    }

    /// Returns the seeds whose cluster this node would join. Empty unless it is the only member of
    /// a cluster without strict tables.
    pub fn would_join(&self) -> Vec<Address> {
        let is_alone = self.cluster.is_some() && self.others().next().is_none();
        let would_join = is_alone && !self.catalog.has_strict();
        let seeds = self.birth.addresses().filter(|_| would_join);
        seeds.cloned().collect()
    }

    /// Returns whether `node` is up and reports having all data that the read layout assigns to it.
    pub fn holds_its_share(&self, node: NodeId) -> bool {
        let holds = |member: &Member| member.layout_synced >= self.history.read();
        self.is_up(node) && self.members.get(&node).is_some_and(holds)
    }

    /// Returns whether this node just raised its incarnation because its data directory was rolled
    /// back, and not because of a wipe or a duplicate name.
    pub fn has_met_own_deeds(&self) -> bool {
        self.impostures == 0 && self.me().born < self.me().incarnation
    }

    /// Excludes this node from the cluster with a fatal fault. Call before the node starts
    /// participating.
    pub fn keep_out(&mut self, fault: Fault) {
        self.fatal = Some(fault);
    }

    /// Saves the last heartbeat of a member's previous incarnation when it restarts. The admission
    /// check uses it to detect a stale copy of that member's data directory.
    pub(super) fn note_last_life(&mut self, of: NodeId, next: u64) {
        if let Some(last) = self.members.get(&of)
            && last.incarnation < next
        {
            let heard = (last.incarnation, last.heartbeat);
            self.lives_before.insert(of, heard);
        }
    }
}
