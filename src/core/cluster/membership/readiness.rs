//! Readiness checks based on cluster membership.

use kinfold_causality::id::{NodeId, Partition};

use super::{MemberStatus, Membership, NotReadyReason};

/// A node is not ready if unreachable nodes hold the majority of more than this share of the
/// partitions. Above half, so that the survivor of two equal zones stays in the load balancer.
const MAX_UNREACHABLE_PERCENT: u32 = 60;

impl Membership {
    /// Returns whether the node was restarted or paused and only needs a gossip response to become
    /// ready, which usually takes milliseconds.
    pub fn is_catching_up(&self, now_ms: u64) -> bool {
        !self.gossip.is_caught_up() && self.is_ready(now_ms) == Err(NotReadyReason::CatchingUp)
    }

    /// Returns whether the node awaits its first gossip response after a restart, a pause or a rollback.
    pub fn may_have_stale_view(&self) -> bool {
        // A record may predate the other members, so it is not the only evidence of them.
        let may_have_peers = self.peers().next().is_some()
            || self.bootstrap.seed_addresses().next().is_some()
            || self.gossip.has_outdated_record();
        may_have_peers && !self.gossip.is_caught_up()
    }

    /// Checks whether the node can serve clients, and returns the reason if not.
    pub fn is_ready(&self, now_ms: u64) -> Result<(), NotReadyReason> {
        if let Some(fault) = self.fatal_fault.as_ref().or(self.join_blocker.as_ref()) {
            return Err(NotReadyReason::Fault(fault.clone()));
        }
        if self.cluster.is_none() {
            return Err(self.bootstrap.not_ready_reason());
        }
        if !self.bootstrap.is_durable() {
            return Err(NotReadyReason::Bootstrapping);
        }
        match self.local_member().status {
            MemberStatus::Removed if self.leave_announcement_round.is_some() => {
                return Err(NotReadyReason::AnnouncingDeparture);
            }
            MemberStatus::Removed => return Err(NotReadyReason::Left),
            MemberStatus::Joining => return Err(NotReadyReason::Joining),
            MemberStatus::Up | MemberStatus::Leaving => {}
        }
        // Report not ready while the cluster is forming, because writes would be stored only on the
        // bootstrap node.
        let is_single_node_layout = self.layout().is_some_and(|layout| layout.nodes().len() == 1);
        let has_joining_peers = self.peers().any(|member| member.status == MemberStatus::Joining);
        if is_single_node_layout && (has_joining_peers || self.bootstrap.expects_joins(now_ms)) {
            return Err(NotReadyReason::AwaitingLayout);
        }
        if self.may_have_stale_view() {
            return Err(NotReadyReason::CatchingUp);
        }
        Ok(())
    }

    /// Checks whether clients should be routed to this node: requests with default settings succeed
    /// here, and a rolling restart can stop the next node without failing reads. A node that fails
    /// this check still serves the requests that it receives.
    pub fn check_traffic_readiness(&self, now_ms: u64) -> Result<(), NotReadyReason> {
        self.is_ready(now_ms)?;
        // Report ready if no peer has been heard from since startup. After a full cluster shutdown,
        // some orchestrators start the second node only once the first is ready.
        if !self.detector.has_any_contact() {
            return Ok(());
        }
        if !self.peers().any(|peer| self.is_up(peer.node)) {
            return Err(NotReadyReason::Isolated);
        }
        // Report not ready during a rebuild, but only if all peers are up or this node started
        // empty. Otherwise starting the nodes one at a time could block forever.
        let all_peers_up = self.peers().all(|peer| self.is_up(peer.node));
        if !self.is_synced_for_reads() && (self.started_with_empty_data_dir || all_peers_up) {
            return Err(NotReadyReason::Rebuilding);
        }
        // Hold up a rolling restart until the node has the tables that it missed while it was down.
        if !self.has_been_ready && all_peers_up && !self.late_tables().is_empty() {
            return Err(NotReadyReason::Rebuilding);
        }
        // On a node's first start, report not ready until all live peers read from a multi-node
        // layout. Until then, all reads in a new cluster go to the bootstrap node.
        let is_first_start = self.started_with_empty_data_dir && !self.has_been_ready;
        if is_first_start && !self.peers_share_read_layout() {
            Err(NotReadyReason::AwaitingLayout)
        } else {
            Ok(())
        }
    }

    /// Checks that this node is not on the minority side of a network partition, such as a zone
    /// whose nodes reach only each other.
    pub fn check_quorums_reachable(&self) -> Result<(), NotReadyReason> {
        let down_nodes: Vec<NodeId> =
            self.peers().map(|peer| peer.node).filter(|node| !self.is_up(*node)).collect();
        if down_nodes.is_empty() || self.is_cluster_restarting() {
            return Ok(());
        }
        let Some(layout) = self.read_layout() else {
            return Ok(());
        };
        let (mut has_any_quorum, mut unreachable_count) = (false, 0);
        for partition in (0..layout.partitions()).map(Partition) {
            let replicas = || layout.replica_nodes(partition);
            let down_count = replicas().filter(|node| down_nodes.contains(node)).count();
            let up_count = replicas().count() - down_count;
            has_any_quorum |= up_count > down_count;
            unreachable_count += u32::from(down_count > up_count);
        }
        if has_any_quorum
            && unreachable_count * 100 <= layout.partitions() * MAX_UNREACHABLE_PERCENT
        {
            Ok(())
        } else {
            Err(NotReadyReason::QuorumUnreachable)
        }
    }

    /// Returns whether the cluster seems to be starting after a full shutdown: every peer that this
    /// process has heard from has restarted too, and is still up. Some orchestrators then start the
    /// next node only once this one is ready.
    fn is_cluster_restarting(&self) -> bool {
        self.peers().filter(|peer| self.detector.has_had_contact(peer.node)).all(|peer| {
            self.is_up(peer.node) && self.previous_incarnations.contains_key(&peer.node)
        })
    }

    /// Returns whether the read layout has several nodes, and every live serving peer reads from it
    /// or from a newer one.
    fn peers_share_read_layout(&self) -> bool {
        let read_version = self.layout_history.read_version();
        let mut serving_peers = self.peers().filter(|peer| {
            let is_serving = matches!(peer.status, MemberStatus::Up | MemberStatus::Leaving);
            is_serving && self.is_up(peer.node)
        });
        let node_count = self.read_layout().map_or(0, |layout| layout.nodes().len());
        node_count > 1 && serving_peers.all(|peer| peer.layout_read >= read_version)
    }

    /// Records whether this node has ever been ready for client traffic.
    pub(super) fn record_readiness(&mut self, now_ms: u64) {
        self.has_been_ready = self.has_been_ready || self.check_traffic_readiness(now_ms).is_ok();
    }
}
