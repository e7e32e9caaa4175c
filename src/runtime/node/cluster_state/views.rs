//! Read-only views of the node and the cluster for the status endpoints. They reflect local
//! knowledge, which may be one gossip round old.

use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition, RingPosition};
use kinfold_cluster::access::SecurityStatus;
use kinfold_cluster::membership::DiskHealth;
use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::format::release_name;

use crate::ClusterState;

/// Cluster status, as returned by `GET /v1/cluster`.
#[derive(Clone, Debug)]
pub struct ClusterView {
    pub node: Arc<str>,
    pub cluster: Option<String>,
    pub layout_version: u64,
    /// Version of the partition layout used for reads, which lags the latest layout during
    /// rebalancing.
    pub read_layout_version: u64,
    pub members: Vec<MemberView>,
    /// Number of partitions with fewer live and fully synced replicas than the target: the highest
    /// replication factor, capped at the cluster size.
    pub under_replicated_partitions: u64,
    /// Number of items that this node stores although it is not a primary replica of their
    /// partitions. Includes items stored on behalf of unavailable nodes.
    pub misplaced_items: u64,
    /// The partition transfers to this node that are in progress.
    pub transfers: Vec<TransferView>,
}

/// The progress of a data transfer from another node to this one.
#[derive(Clone, Debug)]
pub struct TransferView {
    pub from: Arc<str>,
    pub to: Arc<str>,
    pub partitions_done: u64,
    pub partition_count: u64,
}

/// The status of one cluster member, as seen by this node.
#[derive(Clone, Debug)]
pub struct MemberView {
    pub node: Arc<str>,
    pub address: Arc<str>,
    /// The member's release, such as `0.2`.
    pub release: &'static str,
    /// The membership status: `joining`, `up`, `leaving` or `removed`.
    pub status: &'static str,
    pub is_up: bool,
    pub disk: DiskHealth,
    pub zone: Arc<str>,
    pub weight: f64,
    pub partition_count: u64,
    /// Number of hints that this node stores for handoff to the member.
    pub hint_count: u64,
    /// The member's clock minus this node's clock, estimated from gossip. `None` before the first
    /// gossip round.
    pub clock_offset_us: Option<i64>,
    /// The authentication settings that the member reports.
    pub security_status: SecurityStatus,
}

/// The ring position and replicas of a key, as returned by `GET
/// /v1/cluster/ring/{table}/{partition_key}`.
#[derive(Clone, Debug)]
pub struct KeyPlacementView {
    pub position: RingPosition,
    pub partition: Partition,
    /// The key's preference list. The first `n` nodes are primaries.
    pub preference_list: Vec<PreferenceListEntry>,
}

/// The assignment of partitions to nodes, as returned by `GET /v1/cluster/ring`.
#[derive(Clone, Debug)]
pub struct PartitionMapView {
    /// Name of the node that produced this view.
    pub node: Arc<str>,
    pub cluster: Option<String>,
    /// Version of the layout used for reads.
    pub layout_version: u64,
    /// The name and address of each node in the layout.
    pub nodes: Vec<(Arc<str>, Arc<str>)>,
    /// The primaries of each partition in preference order, as indexes into `nodes`.
    pub primaries: Vec<Vec<u32>>,
}

/// One node in a key's preference list.
#[derive(Clone, Debug)]
pub struct PreferenceListEntry {
    pub node: Arc<str>,
    pub address: Arc<str>,
    pub is_up: bool,
    pub is_primary: bool,
}

impl ClusterState {
    /// Returns the number of members that have left or were removed.
    pub fn removed_member_count(&self) -> usize {
        let machine = self.machine();
        let members = machine.membership().members();
        members.filter(|member| member.status == MemberStatus::Removed).count()
    }

    /// Returns the name of each member on which repairs keep failing, and the number of partitions.
    pub fn failing_repairs(&self) -> Vec<(Arc<str>, u32)> {
        let machine = self.machine();
        let members = machine.membership().members();
        members
            .filter(|member| member.status != MemberStatus::Removed && member.failing_repairs > 0)
            .map(|member| (member.name.clone(), member.failing_repairs))
            .collect()
    }

    /// Returns this node's view of the cluster.
    pub fn view(&self) -> ClusterView {
        let machine = self.machine();
        let membership = machine.membership();
        let local_id = membership.local_member().node;
        let layout = membership.layout();
        let mut members: Vec<MemberView> = membership
            .members()
            .filter(|member| member.status != MemberStatus::Removed)
            .map(|member| MemberView {
                node: member.name.clone(),
                address: member.address.clone(),
                release: release_name(member.wire_version),
                status: member.status.as_str(),
                is_up: machine.is_up(member.node),
                disk: member.disk,
                zone: member.zone.clone(),
                weight: f64::from(member.weight_milli) / 1000.0,
                partition_count: layout
                    .map_or(0, |layout| layout.partitions_of(member.node).count() as u64),
                hint_count: machine.hint_count(member.node),
                clock_offset_us: if member.node == local_id {
                    Some(0)
                } else {
                    membership.clock_offset_us(member.node, machine.now())
                },
                security_status: member.security_status,
            })
            .collect();
        members.sort_by(|left, right| left.node.cmp(&right.node));
        let name_of = |node| {
            let member = membership.member(node);
            member.map_or_else(|| Arc::from(node.to_string()), |member| member.name.clone())
        };
        let transfers = machine
            .transfers()
            .into_iter()
            .map(|transfer| TransferView {
                from: name_of(transfer.from),
                to: self.name.clone(),
                partitions_done: transfer.done,
                partition_count: transfer.total,
            })
            .collect();
        ClusterView {
            node: self.name.clone(),
            cluster: membership.cluster().map(|cluster| cluster.to_string()),
            layout_version: layout.map_or(0, |layout| layout.version()),
            read_layout_version: membership.read_layout().map_or(0, |layout| layout.version()),
            members,
            under_replicated_partitions: machine.under_replicated_partition_count(),
            misplaced_items: machine.misplaced_item_count(),
            transfers,
        }
    }

    /// Returns the partition count and replication factor, both fixed at bootstrap. Returns `None`
    /// until a layout is known.
    pub fn partition_and_replica_counts(&self) -> Option<(u32, u32)> {
        let machine = self.machine();
        let layout = machine.membership().layout()?;
        Some((layout.partitions(), layout.replicas()))
    }

    /// Returns a key's partition and preference list, or `None` if the table does not exist or no
    /// layout is known.
    pub fn ring_view(&self, table: &str, partition_key: &[u8]) -> Option<KeyPlacementView> {
        let machine = self.machine();
        let definition = machine.tables().get(table)?.definition.clone();
        let ring = machine.read_ring()?;
        let position = RingPosition::from_key(table, partition_key);
        let partition = ring.partition(position);
        let membership = machine.membership();
        let preference_list = ring
            .preference_list(partition)
            .iter()
            .enumerate()
            .map(|(rank, &node)| {
                let member = membership.member(node);
                PreferenceListEntry {
                    node: member.map_or_else(|| node.to_string().into(), |m| m.name.clone()),
                    address: member.map_or_else(|| "".into(), |m| m.address.clone()),
                    is_up: machine.is_up(node),
                    is_primary: rank < definition.n as usize,
                }
            })
            .collect();
        Some(KeyPlacementView { position, partition, preference_list })
    }

    /// Returns the primaries of every partition, or `None` until a layout is known.
    pub fn partition_map_view(&self) -> Option<PartitionMapView> {
        let (cluster, layout, nodes) = {
            let machine = self.machine();
            let layout = machine.read_ring()?.layout().clone();
            let membership = machine.membership();
            let name_and_address = |node: &NodeId| match membership.member(*node) {
                Some(member) => (member.name.clone(), member.address.clone()),
                None => (Arc::from(node.to_string()), Arc::from("")),
            };
            let nodes = layout.nodes().iter().map(name_and_address).collect();
            let cluster = membership.cluster().map(|cluster| cluster.to_string());
            (cluster, layout, nodes)
        };
        let primaries = |partition| layout.replica_indices(Partition(partition));
        Some(PartitionMapView {
            node: self.name.clone(),
            cluster,
            layout_version: layout.version(),
            nodes,
            primaries: (0..layout.partitions())
                .map(|partition| primaries(partition).iter().map(|&index| index.into()).collect())
                .collect(),
        })
    }
}
