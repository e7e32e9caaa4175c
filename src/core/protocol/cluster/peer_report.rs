//! Builds the report that a node sends to a starting peer. The report has the membership entry for
//! the peer's name, and says whether other replicas could rebuild the peer's data.

use kinfold_causality::id::{NodeId, Partition};
use kinfold_cluster::format::FIRST_VERSION;
use kinfold_cluster::membership::admission::{PeerReport, ProcessInstance, SoleReplicas};

use super::{ClusterView, primaries};

impl ClusterView {
    /// Builds the report about the node called `name`. `process` is the one that responds.
    pub fn peer_report(&self, name: &str, process: ProcessInstance) -> PeerReport {
        let node = NodeId::from_name(name);
        let membership = &self.membership;
        let member_record = membership.member_report(node);
        let sole_replicas = member_record.as_ref().and_then(|_| self.sole_replicas(node));
        let serves = membership.can_participate();
        // A peer stops serving if it lacks the reported version, and a node that is still waiting for
        // admission does not know its cluster's.
        let oldest = if serves { membership.catalog().min_format_version() } else { FIRST_VERSION };
        PeerReport {
            name: membership.local_member().name.clone(),
            life: process,
            serves,
            cluster: membership.cluster(),
            would_join: Vec::new(),
            oldest,
            newest: Some(membership.local_member().wire_version),
            could_refill: sole_replicas == Some(SoleReplicas::default()),
            sole_replicas: sole_replicas.filter(|sole| *sole != SoleReplicas::default()),
            known: member_record,
            origin: membership.cluster().and(membership.origin().cloned()),
            abandoned: Vec::new(),
        }
    }

    /// Returns the data of tables with `n = 1` that is assigned to `node`. Returns `None` unless all
    /// of its other data has another primary that is up and fully synced, so that it can be rebuilt.
    fn sole_replicas(&self, node: NodeId) -> Option<SoleReplicas> {
        let ring = self.read_ring()?;
        let is_healthy_source = |other_node: &NodeId| {
            *other_node != node && self.membership.is_up_and_synced(*other_node)
        };
        let mut sole = SoleReplicas::default();
        for partition in (0..ring.layout().partitions()).map(Partition) {
            for &replication_factor in &self.replication_factors {
                let primaries = primaries(ring, partition, replication_factor);
                let mut sources =
                    primaries.iter().take(self.filled_primary_count(replication_factor));
                if replication_factor == 1 && primaries == [node] {
                    sole.partitions.insert(partition);
                } else if primaries.contains(&node) && !sources.any(is_healthy_source) {
                    return None;
                }
            }
        }
        if !sole.partitions.is_empty() {
            let tables = self.eventual_tables().filter(|(_, factor)| *factor == 1);
            sole.tables = tables.map(|(table, _)| table).collect();
        }
        Some(sole)
    }
}
