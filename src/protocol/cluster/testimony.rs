//! What a node tells a starting node: what it knows of that node's name, and whether the cluster
//! could replace the data that the starting node's directory lacks.

use super::super::id::{NodeId, Partition};
use super::super::membership::admission::Testimony;
use super::{Cluster, owners};

impl Cluster {
    /// What this node knows about a name. The shell adds who this node is, and whether it takes
    /// part.
    pub fn testify(&self, name: &str) -> Testimony {
        let node = NodeId::of(name);
        let membership = &self.membership;
        let known = membership.known(node);
        Testimony {
            name: membership.me().name.clone(),
            life: None,
            serves: membership.is_fit(),
            cluster: membership.cluster(),
            would_join: membership.would_join(),
            oldest: membership.catalog().oldest(),
            could_refill: known.is_some() && self.could_refill(node),
            known,
        }
    }

    /// Whether every partition that the node should hold has another owner that is up and filled.
    /// Without one, the data could not be replaced.
    fn could_refill(&self, node: NodeId) -> bool {
        let Some(ring) = self.reading_ring() else {
            return false;
        };
        let holds = |other: &NodeId| *other != node && self.membership.holds_its_share(*other);
        (0..ring.layout().partitions()).map(Partition).all(|partition| {
            self.classes.iter().all(|&class| {
                let owners = owners(ring, partition, class);
                !owners.contains(&node) || owners.iter().any(holds)
            })
        })
    }
}
