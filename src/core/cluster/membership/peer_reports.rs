//! Membership queries for the admission check: the facts that this node reports to starting peers,
//! and the exclusion of this node itself.

use kinfold_causality::id::NodeId;

use super::admission::MemberReport;
use super::{Member, Membership, MembershipFault};

impl Member {
    /// Builds a report from this record alone, without liveness information.
    pub fn report(&self) -> MemberReport {
        MemberReport {
            address: self.address.clone(),
            status: self.status,
            is_up: false,
            born: self.join_incarnation,
            incarnation: self.incarnation,
            heartbeat: self.heartbeat,
            before: None,
        }
    }
}

impl Membership {
    /// Returns this node's record of `node`, or `None` if it was never a member.
    pub fn member_report(&self, node: NodeId) -> Option<MemberReport> {
        let member = self.members.get(&node)?;
        Some(MemberReport {
            is_up: self.is_up(node),
            before: self.previous_incarnations.get(&node).copied(),
            ..member.report()
        })
    }

    /// Returns the interval between gossip rounds, and so between heartbeats.
    pub fn gossip_interval_ms(&self) -> u64 {
        self.timing.gossip_interval_ms
    }

    /// Returns whether `node` is up and reports having all data that the read layout assigns to it.
    pub fn is_up_and_synced(&self, node: NodeId) -> bool {
        let is_synced =
            |member: &Member| member.layout_synced >= self.layout_history.read_version();
        self.is_up(node) && self.members.get(&node).is_some_and(is_synced)
    }

    /// Returns whether this node just raised its incarnation because its data directory was rolled
    /// back, and not because of a wipe or a duplicate name.
    pub fn was_data_dir_rolled_back(&self) -> bool {
        self.identity_conflicts == 0
            && self.local_member().join_incarnation < self.local_member().incarnation
    }

    /// Excludes this node from the cluster with a fatal fault. Call before the node starts
    /// participating.
    pub fn deny_admission(&mut self, fault: MembershipFault) {
        self.fatal_fault = Some(fault);
    }

    /// Saves a member's last heartbeat from before its restart. The startup admission check uses
    /// that heartbeat to detect a stale copy of the member's data directory.
    pub(super) fn record_previous_incarnation(&mut self, node: NodeId, new_incarnation: u64) {
        if let Some(previous_entry) = self.members.get(&node)
            && previous_entry.incarnation < new_incarnation
        {
            let last_seen_heartbeat = (previous_entry.incarnation, previous_entry.heartbeat);
            self.previous_incarnations.insert(node, last_seen_heartbeat);
        }
    }
}
