//! Read-only access to what this node knows about its cluster: tables, members, layout and time.

pub mod shards;
pub(crate) mod views;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use kinfold_base::clock::Clock;
use kinfold_causality::id::{ClusterId, NodeId, Partition, RingPosition, TableId};
use kinfold_cluster::catalog::{Catalog, CatalogChangeError, Table};
use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::machine::Machine;
use kinfold_strict::standby::timeline::Timeline;

use crate::machine_lock::MachineLock;
use crate::{AdminError, Tables, cluster_events, lock};

/// Maximum number of peers with which a node compares catalogs before it treats a table name as
/// free. Gossip reaches one peer per round, so a majority of a large cluster would take minutes.
const MAX_CATALOG_COMPARISONS: usize = 3;

/// A read-only view of the state machine. Only the [`Driver`](crate::Driver) can change it.
pub struct ClusterState {
    pub(crate) name: Arc<str>,
    pub(crate) clock: Arc<dyn Clock>,
    machine: Arc<MachineLock>,
    /// The partition count, cached because every request needs it and it never changes within a
    /// cluster.
    cached_partition_count: OnceLock<u32>,
    tables: RwLock<Arc<Tables>>,
    catalog: RwLock<Arc<Catalog>>,
    /// The membership as last logged, used to log only the differences.
    logged_members: Mutex<cluster_events::MemberDescriptions>,
}

impl ClusterState {
    pub(crate) fn new(
        name: Arc<str>,
        clock: &Arc<dyn Clock>,
        machine: &Arc<MachineLock>,
    ) -> Arc<Self> {
        let state = machine.lock();
        Arc::new(ClusterState {
            name,
            clock: clock.clone(),
            machine: machine.clone(),
            cached_partition_count: OnceLock::new(),
            tables: RwLock::new(state.tables().clone()),
            catalog: RwLock::new(Arc::new(state.catalog().clone())),
            logged_members: Mutex::new(cluster_events::describe_members(&state)),
        })
    }

    /// Locks the state machine for reading.
    pub(crate) fn machine(&self) -> impl Deref<Target = Machine> {
        self.machine.lock()
    }

    /// Updates the copies of the catalog that requests read without the state machine's lock.
    pub(crate) fn refresh_catalog(&self, machine: &Machine) {
        let catalog = Arc::new(machine.catalog().clone());
        cluster_events::log_catalog_changes(&self.catalog(), &catalog);
        *self.tables.write().unwrap_or_else(PoisonError::into_inner) = machine.tables().clone();
        *self.catalog.write().unwrap_or_else(PoisonError::into_inner) = catalog;
    }

    /// Logs how the membership has changed since the previous call.
    pub(crate) fn log_members(&self, machine: &Machine) {
        let members = cluster_events::describe_members(machine);
        let mut logged_members = lock(&self.logged_members);
        cluster_events::log_member_changes(&logged_members, &members);
        *logged_members = members;
    }

    /// Returns the node's configured name.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.now().monotonic_ms
    }

    /// Returns the current tables without locking the state machine.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the current catalog without locking the state machine.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalog.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the table with this id, or `None` if it does not exist or is not strict.
    pub(crate) fn strict_table(&self, id: TableId) -> Option<Arc<Table>> {
        let tables = self.tables();
        let mut strict_tables = tables.values().filter(|table| table.definition.is_strict());
        strict_tables.find(|table| table.id == id).cloned()
    }

    /// Returns the partition for a partition key of `table`. Until a layout is known, returns a
    /// placeholder; the request is then rejected as not ready.
    pub fn partition(&self, table: &str, partition_key: &[u8]) -> Partition {
        let cached_count = self.cached_partition_count.get().copied();
        let partition_count = cached_count.or_else(|| {
            let machine = self.machine();
            let partition_count = machine.ring()?.layout().partitions();
            // Cache the partition count only once the node is ready. Until then, the node may still
            // join a different cluster.
            if machine.readiness().is_ok() {
                self.cached_partition_count.get_or_init(|| partition_count);
            }
            Some(partition_count)
        });
        partition_count.map_or_else(Partition::default, |partition_count| {
            RingPosition::from_key(table, partition_key).partition(partition_count)
        })
    }

    /// Returns the number of partitions, or 0 if no layout is known yet.
    pub fn partition_count(&self) -> u32 {
        let machine = self.machine();
        let ring = machine.read_ring();
        ring.map_or(0, |ring| ring.layout().partitions())
    }

    /// Returns the cluster time derived from all members' clocks, in microseconds since the Unix
    /// epoch. Uses local time until peers have been heard from.
    pub fn cluster_time_us(&self) -> u64 {
        let now = self.clock.now();
        self.machine().cluster_time_us(now)
    }

    /// Like [`Self::cluster_time_us`], but returns 0 in place of the local time, so that no item expires by that.
    pub fn agreed_time_us(&self) -> u64 {
        let now = self.clock.now();
        self.machine().agreed_time_us(now)
    }

    /// Returns the cluster's id, or `None` if this node has not joined one.
    pub fn id(&self) -> Option<ClusterId> {
        self.machine().membership().cluster()
    }

    /// Returns whether this node has bootstrapped its cluster since the process started.
    pub fn has_bootstrapped(&self) -> bool {
        self.machine().membership().has_bootstrapped()
    }

    /// Returns whether the node is in a cluster and has all its data. False while it is being
    /// rebuilt from peers.
    pub fn is_rebuilt(&self) -> bool {
        let machine = self.machine();
        machine.membership().cluster().is_some() && machine.membership().is_synced_for_reads()
    }

    /// Returns whether the failure detector considers a peer alive.
    pub fn is_up(&self, peer: NodeId) -> bool {
        self.machine().is_up(peer)
    }

    /// Returns the number of members that have not been removed.
    pub fn member_count(&self) -> u32 {
        let machine = self.machine();
        let members = machine.membership().members();
        members.filter(|member| member.status != MemberStatus::Removed).count() as u32
    }

    /// Returns the names of the members that are up and are neither joining nor leaving.
    pub fn serving_members(&self) -> BTreeMap<NodeId, Arc<str>> {
        let machine = self.machine();
        let members = machine.membership().members();
        members
            .filter(|member| member.status == MemberStatus::Up && machine.is_up(member.node))
            .map(|member| (member.node, member.name.clone()))
            .collect()
    }

    /// Returns the time since any peer was last heard from, or `None` in a single-node cluster.
    pub fn time_since_peer_contact(&self) -> Option<Duration> {
        let now_ms = self.now_ms();
        let silent_ms = self.machine().membership().isolated_for_ms(now_ms)?;
        Some(Duration::from_millis(silent_ms))
    }

    /// Returns whether the node has not yet heard from any peer after a period of downtime. While
    /// that is so, the node's access keys may be stale.
    pub fn is_catching_up(&self) -> bool {
        let now_ms = self.now_ms();
        self.machine().membership().is_catching_up(now_ms)
    }

    /// Fails unless enough nodes, including this one, are known to have the same catalog.
    pub(crate) fn check_catalog_compared(&self) -> Result<(), AdminError> {
        let machine = self.machine();
        let membership = machine.membership();
        let nodes = membership.layout().map_or(&[][..], |layout| layout.nodes());
        let peers = nodes.iter().filter(|node| membership.is_catalog_confirmed_by(**node));
        let got = 1 + peers.count() as u32;
        // Half of the nodes overlap every majority that has stored a table.
        let needed = nodes.len().div_ceil(2).min(1 + MAX_CATALOG_COMPARISONS) as u32;
        if got < needed {
            return Err(AdminError::QuorumUnmet { needed, got, may_be_applied: false });
        }
        Ok(())
    }

    /// Fails until the cluster's upgrade is complete. `feature` names what the previous release lacks.
    pub fn require_upgrade(&self, feature: &str) -> Result<(), CatalogChangeError> {
        self.machine().membership().require_upgrade(feature)
    }

    /// Returns the members that the cluster's upgrade waits for, or `None` if it is complete.
    pub fn pending_upgrade(&self) -> Option<Vec<Arc<str>>> {
        self.machine().membership().pending_upgrade()
    }

    /// Returns whether the cluster has strict tables or has bootstrapped its Raft groups. The
    /// groups can exist without any strict table.
    pub fn has_strict_groups(&self) -> bool {
        self.catalog().has_strict_tables() || self.machine().has_strict_groups()
    }

    /// Returns the effective and the configured replication factor of strict tables. The effective
    /// factor is capped at the node count.
    pub fn strict_replica_counts(&self) -> (u32, u32) {
        let machine = self.machine();
        let Some(layout) = machine.membership().layout() else {
            return (1, 1);
        };
        let node_count = u32::try_from(layout.nodes().len()).unwrap_or(u32::MAX);
        (layout.replicas().min(node_count), layout.replicas())
    }

    /// Returns the partition's Raft leader, or `None` if this node does not know it.
    pub fn strict_leader(&self, partition: Partition) -> Option<NodeId> {
        self.machine().strict_leader(partition)
    }

    /// Returns the timeline of the Raft groups. It is current after a successful request to them.
    pub fn timeline(&self) -> Timeline {
        self.machine().timeline().unwrap_or_default()
    }
}
