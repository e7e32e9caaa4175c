//! Builds the report that a node sends to a starting peer. The report has the membership entry for
//! the peer's name, and says whether other replicas could rebuild the peer's data.

use kinfold_causality::id::{NodeId, Partition};
use kinfold_cluster::membership::admission::PeerReport;

use super::{ClusterView, primaries};

impl ClusterView {
    /// Builds the report about the node called `name`. The runtime adds this node's identity and
    /// whether it is serving.
    pub fn peer_report(&self, name: &str) -> PeerReport {
        let node = NodeId::from_name(name);
        let membership = &self.membership;
        let member_record = membership.member_report(node);
        PeerReport {
            name: membership.local_member().name.clone(),
            life: None,
            serves: membership.can_participate(),
            cluster: membership.cluster(),
            would_join: membership.joinable_seeds(),
            oldest: membership.catalog().min_format_version(),
            could_refill: member_record.is_some() && self.can_rebuild(node),
            known: member_record,
            origin: membership.cluster().and(membership.origin().cloned()),
            abandoned: membership.abandoned_clusters().to_vec(),
        }
    }

    /// Returns whether every partition assigned to `node` has another primary that is up and fully
    /// synced, so that its data can be rebuilt.
    fn can_rebuild(&self, node: NodeId) -> bool {
        let Some(ring) = self.read_ring() else {
            return false;
        };
        let is_healthy_source = |other_node: &NodeId| {
            *other_node != node && self.membership.is_up_and_synced(*other_node)
        };
        (0..ring.layout().partitions()).map(Partition).all(|partition| {
            self.replication_factors.iter().all(|&replication_factor| {
                let primaries = primaries(ring, partition, replication_factor);
                let mut sources =
                    primaries.iter().take(self.filled_primary_count(replication_factor));
                !primaries.contains(&node) || sources.any(is_healthy_source)
            })
        })
    }
}
