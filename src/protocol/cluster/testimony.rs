//! Builds the report that a node sends to a starting peer: its record of the peer's name, and
//! whether the cluster could rebuild the data missing from the peer's data directory.

use super::super::id::{NodeId, Partition};
use super::super::membership::admission::Testimony;
use super::{Cluster, owners};

impl Cluster {
    /// Builds the report about the node called `name`. The runtime adds this node's identity and
    /// whether it is serving.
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

    /// Returns whether every partition assigned to `node` has another primary that is up and fully
    /// synced, so that its data can be rebuilt.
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
