//! Divides the Raft groups among the nodes, for jobs that read or write all items of a table.
//!
//! Guarantees: shards change only with the layout, so a job's position in a shard stays valid when
//! another node takes it over. Two nodes may briefly both be responsible for a shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};
use kinfold_cluster::membership::MemberStatus;

use crate::ClusterState;

/// The Raft groups that have the same preferred leader. A job can work on them independently.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shard {
    /// The name of the preferred leader.
    pub name: Arc<str>,
    pub groups: Vec<Partition>,
    /// Whether this node is responsible for the shard.
    pub is_local: bool,
}

impl ClusterState {
    /// Returns the shards of all Raft groups, or none if there are no groups. A shard belongs to its
    /// preferred leader, or else to the next member by id that is up.
    pub fn shards(&self) -> Vec<Shard> {
        let machine = self.machine();
        let Some(ring) = machine.ring().filter(|_| machine.has_strict_groups()) else {
            return Vec::new();
        };
        let mut groups_by_leader: BTreeMap<NodeId, Vec<Partition>> = BTreeMap::new();
        for partition in (0..ring.layout().partitions()).map(Partition) {
            if let Some(leader) = ring.primaries(partition, 1).first() {
                groups_by_leader.entry(*leader).or_default().push(partition);
            }
        }

        let membership = machine.membership();
        let workers = membership
            .members()
            .filter(|member| member.status == MemberStatus::Up && machine.is_up(member.node));
        let workers: BTreeSet<NodeId> = workers.map(|member| member.node).collect();
        let to_shard = |(leader, groups): (NodeId, Vec<Partition>)| Shard {
            name: membership
                .member(leader)
                .map_or_else(|| leader.to_string().into(), |member| member.name.clone()),
            groups,
            is_local: workers.range(leader..).chain(&workers).next()
                == Some(&membership.local_member().node),
        };
        groups_by_leader.into_iter().map(to_shard).collect()
    }
}
