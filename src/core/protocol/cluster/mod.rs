//! The node's view of the cluster: members, partition placement and tables.
//!
//! Components read this view. Only the [state machine](crate::machine) updates it, in response to
//! gossip or operator commands. Invariant: the rings and tables always match the membership's
//! layouts and catalog.

pub(super) mod lease;
pub(super) mod modules;
mod peer_report;
pub(super) mod publisher;
pub(super) mod record;
pub(super) mod turns;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::lifecycle::{Lifecycle, LifecycleRules};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{DEFAULT_MAX_ACTORS, Digest, Table};
use kinfold_cluster::layout::Layout;
use kinfold_cluster::membership::{DiskHealth, MemberStatus, Membership, SyncGoal};
use kinfold_cluster::ring::Ring;

use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::{ReplicationFactor, UNKNOWN_REPLICATION_FACTOR};

/// The cluster's tables, by name.
pub type Tables = BTreeMap<Arc<str>, Arc<Table>>;

/// Returns a partition's primaries for tables with the given replication factor.
pub(super) fn primaries(
    ring: &Ring,
    partition: Partition,
    replication_factor: ReplicationFactor,
) -> &[NodeId] {
    ring.primaries(partition, replication_factor as usize)
}

/// Returns the number of replicas that acknowledge a table's writes by default.
pub(super) fn write_quorum(Table { definition, .. }: &Table) -> usize {
    definition.w.resolve(definition.n).unwrap_or(definition.n) as usize
}

/// The reason why the cluster state does not allow this node to serve clients.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadinessError {
    #[error("no layout is known yet")]
    NoLayout,
    #[error(
        "this node's replicas of strict tables are catching up; wait before stopping another node, \
         and see `kinfold cluster status` for progress"
    )]
    StrictReplicasBehind,
    #[error(transparent)]
    Membership(#[from] kinfold_cluster::membership::NotReadyReason),
}

/// This node's view of cluster membership, rings and tables.
pub(super) struct ClusterView {
    pub membership: Membership,
    /// The ring that reads use, in which every primary has finished receiving its partitions.
    read_ring: Option<Arc<Ring>>,
    /// The rings that writes must reach, newest layout first; at most `MAX_LAYOUTS`.
    write_rings: Vec<Arc<Ring>>,
    tables: Arc<Tables>,
    tables_by_id: BTreeMap<TableId, Arc<Table>>,
    dropped_tables: BTreeSet<TableId>,
    /// The distinct replication factors of eventual tables.
    replication_factors: BTreeSet<ReplicationFactor>,
    /// The goal of the latest rebuild, and the partitions for which it is still missing data.
    incomplete_partitions: Option<(SyncGoal, BTreeSet<Partition>)>,
    /// Modules that deduplicate retried operations themselves.
    deduplicating_modules: BTreeSet<Digest>,
}

impl ClusterView {
    /// Builds the view from the membership's layouts and catalog.
    pub fn new(membership: Membership) -> Self {
        let mut cluster = ClusterView {
            membership,
            read_ring: None,
            write_rings: Vec::new(),
            tables: Arc::default(),
            tables_by_id: BTreeMap::new(),
            dropped_tables: BTreeSet::new(),
            replication_factors: BTreeSet::new(),
            incomplete_partitions: None,
            deduplicating_modules: BTreeSet::new(),
        };
        cluster.on_layout_changed();
        cluster.on_catalog_changed();
        cluster
    }

    /// Returns the ring of the newest layout, or `None` if no layout is known.
    pub fn ring(&self) -> Option<&Arc<Ring>> {
        self.write_rings.first()
    }

    /// Returns false if the partition index is out of range for the current layout, since a ring
    /// lookup would panic. Returns true while no layout is known.
    pub fn has_partition(&self, partition: Partition) -> bool {
        self.ring().is_none_or(|ring| partition.0 < ring.layout().partitions())
    }

    /// Returns the ring that reads use, or `None` if no layout is known.
    pub fn read_ring(&self) -> Option<&Arc<Ring>> {
        self.read_ring.as_ref()
    }

    /// Returns the rings that writes must reach, newest layout first.
    pub fn write_rings(&self) -> &[Arc<Ring>] {
        &self.write_rings
    }

    /// Returns the ring, or `None` if no layout is known or a layout change is in progress.
    pub fn stable_ring(&self) -> Option<&Arc<Ring>> {
        match &self.write_rings[..] {
            [ring] => Some(ring),
            _ => None,
        }
    }

    /// Returns all tables, with their modules resolved.
    pub fn tables(&self) -> &Arc<Tables> {
        &self.tables
    }

    /// Returns the table with this id, or `None` if it is unknown or dropped.
    pub fn table(&self, id: TableId) -> Option<&Arc<Table>> {
        self.tables_by_id.get(&id)
    }

    /// Returns the id and replication factor of each eventual table.
    pub fn eventual_tables(&self) -> impl Iterator<Item = (TableId, ReplicationFactor)> {
        let tables = self.tables_by_id.values().filter(|table| !table.definition.is_strict());
        tables.map(|table| (table.id, table_replication_factor(table)))
    }

    /// Returns the ids of all tables that were ever dropped.
    pub fn dropped_tables(&self) -> &BTreeSet<TableId> {
        &self.dropped_tables
    }

    /// Returns whether the table was dropped. False for a table that this node does not know yet.
    pub fn is_dropped(&self, id: TableId) -> bool {
        self.dropped_tables.contains(&id)
    }

    /// Returns the rules of an item's table, or the default ones if that is unknown.
    pub fn lifecycle_rules(&self, key: &ItemKey) -> LifecycleRules {
        self.table(key.table()).map(|table| table.lifecycle_rules()).unwrap_or_default()
    }

    /// Returns what removes an item's values if it is deleted or has expired at `now_us`, and has any.
    pub fn removal(&self, key: &ItemKey, set: &SiblingSet, now_us: u64) -> Option<SiblingSet> {
        Lifecycle::new(self.lifecycle_rules(key), set, now_us).removal()
    }

    /// Registers modules that deduplicate retried operations themselves.
    pub fn add_deduplicating_modules(&mut self, modules: Vec<Digest>) {
        self.deduplicating_modules.extend(modules);
    }

    /// Returns whether the table's WASM module deduplicates a retried operation, even when the
    /// attempts reach different nodes.
    pub fn deduplicates_operations(&self, table: &Table) -> bool {
        let module = table.module.as_ref();
        module.is_some_and(|module| self.deduplicating_modules.contains(&module.digest))
    }

    /// Returns the limits of the item's causal context, or the default if its table is unknown.
    pub fn context_limits(&self, key: &ItemKey) -> ContextLimits {
        let table = self.table(key.table());
        let max_actors = table.map_or(DEFAULT_MAX_ACTORS, |table| table.definition.max_actors);
        ContextLimits::new(max_actors as usize)
    }

    /// Returns the distinct replication factors of eventual tables.
    pub fn replication_factors(&self) -> &BTreeSet<ReplicationFactor> {
        &self.replication_factors
    }

    /// Returns the table's replication factor, or `UNKNOWN_REPLICATION_FACTOR` if the table is
    /// unknown.
    pub fn replication_factor_of(&self, table: TableId) -> ReplicationFactor {
        self.table(table)
            .map_or(UNKNOWN_REPLICATION_FACTOR, |table| table_replication_factor(table))
    }

    /// Returns whether the local failure detector considers the peer up.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.membership.is_up(node)
    }

    /// Returns how many nodes of `preference_list` are the primaries of a table's reads, and the quorum
    /// among them that corresponds to `r`.
    ///
    /// A full primary misses writes for as long as it is full. It therefore counts only in a quorum
    /// that intersects every write quorum, or if no other primary is up.
    pub fn read_quorum(&self, table: &Table, preference_list: &[NodeId], r: u32) -> (usize, usize) {
        let count = table.replicas.read();
        let n = (count as usize).min(preference_list.len());
        let r = table.replicas.quorum_among(count, r) as usize;
        // The old `n` may have been too high for this cluster.
        let r = if table.replicas.is_copying() { r.min(n) } else { r };
        let intersecting = (n + 1).saturating_sub(write_quorum(table));
        if r >= intersecting {
            return (n, r);
        }
        let live_nodes = || preference_list[..n].iter().filter(|node| self.is_up(**node));
        let is_full = |node: &&NodeId| self.membership.disk_health(**node) == DiskHealth::Full;
        let raised = r + live_nodes().filter(is_full).count();
        (n, raised.min(intersecting).min(live_nodes().count()).max(r))
    }

    /// Reorders the `n` primaries of a preference list so that those in this node's zone come
    /// first. Returns the list unchanged if this node is a primary, since it uses its own replica.
    pub fn local_zone_first<'a>(
        &self,
        preference_list: &'a [NodeId],
        n: usize,
    ) -> Cow<'a, [NodeId]> {
        let is_remote = |node: &NodeId| !self.membership.is_in_local_zone(*node);
        let mut nodes = Cow::Borrowed(preference_list);
        let is_primary = nodes[..n].contains(&self.membership.local_member().node);
        if !is_primary && !nodes[..n].is_sorted_by_key(is_remote) {
            nodes.to_mut()[..n].sort_by_key(is_remote);
        }
        nodes
    }

    /// Returns the time to add to a hedge delay for the network latency to the farthest of the
    /// first `n` live nodes in a partition's preference list.
    pub fn latency_allowance_ms(&self, partition: Partition, n: usize) -> u64 {
        let nodes = self.read_ring.iter().flat_map(|ring| ring.preference_list(partition));
        let live_nodes = nodes.filter(|node| self.is_up(**node)).take(n);
        live_nodes.map(|node| self.membership.latency_allowance_ms(*node)).max().unwrap_or(0)
    }

    /// Returns whether the peer has unanswered probes or is considered down.
    pub fn is_unresponsive(&self, node: NodeId, now_ms: u64) -> bool {
        self.membership.is_unresponsive(node, now_ms)
    }

    /// Returns whether the partition's rows belong on other nodes, because this node is not among
    /// the partition's `replication_factor` primaries in any active layout.
    pub fn is_misplaced(
        &self,
        partition: Partition,
        replication_factor: ReplicationFactor,
    ) -> bool {
        let local_node = self.membership.local_member().node;
        let is_primary =
            |ring: &Arc<Ring>| primaries(ring, partition, replication_factor).contains(&local_node);
        replication_factor != UNKNOWN_REPLICATION_FACTOR && !self.write_rings.iter().any(is_primary)
    }

    /// Returns whether the local replica of the table's partition may count towards read quorums.
    /// False while it is being fetched, since a missing row may not have been transferred yet.
    pub fn has_complete_replica(&self, table: TableId, partition: Partition) -> bool {
        let Some(ring) = self.read_ring().filter(|_| self.has_partition(partition)) else {
            return false;
        };
        let membership = &self.membership;
        let Some(table) = self.table(table) else {
            // The table is new, unless a member has known it for longer.
            return membership.unconfirmed_peers().next().is_none();
        };
        let complete_count = match membership.late_tables().get(&table.id) {
            _ if is_planted(PlantedBug::RebuildingReplicaCounts) => return true,
            _ if !membership.is_synced_for_reads() => 0,
            Some(&complete_count) => complete_count as usize,
            None => return true,
        };
        let local_node = membership.local_member().node;
        let primaries = primaries(ring, partition, table_replication_factor(table));
        let is_rebuilt = |(goal, incomplete_partitions): &(SyncGoal, BTreeSet<Partition>)| {
            membership.sync_goal() == Some(*goal) && !incomplete_partitions.contains(&partition)
        };
        !primaries.iter().skip(complete_count).any(|node| *node == local_node)
            || self.incomplete_partitions.as_ref().is_some_and(is_rebuilt)
    }

    /// Returns the number of partitions with a replica that is down, removed, full, or has data left
    /// to fetch, or with fewer replicas than the members could hold. While a table's `n` changes, that
    /// is every partition. It is at least the number whose repair keeps failing on any one member.
    pub fn under_replicated_partition_count(&self) -> u64 {
        let Some((ring, newest_ring)) = self.read_ring().zip(self.ring()) else {
            return 0;
        };
        let membership = &self.membership;
        let members =
            || membership.members().filter(|member| member.status != MemberStatus::Removed);
        let layout = ring.layout();
        let node_count = layout.nodes().len().max(newest_ring.layout().nodes().len());
        let max_table_replicas = self.replication_factors.last().map_or(0, |n| usize::from(*n));
        let replica_count = (layout.replicas() as usize).max(max_table_replicas.min(node_count));
        let possible_count = replica_count.min(members().count());
        let is_under_replicated = |partition: &Partition| {
            let replicas = ring.primaries(*partition, replica_count);
            let is_healthy = |node: &&NodeId| {
                membership.is_up_and_fully_synced(**node)
                    && membership.disk_health(**node) != DiskHealth::Full
            };
            let healthy_count = replicas.iter().filter(is_healthy).count();
            membership.is_n_changing()
                || healthy_count < possible_count
                || healthy_count < replicas.len() && !is_planted(PlantedBug::RemovedReplicaIgnored)
        };
        let count = (0..layout.partitions()).map(Partition).filter(is_under_replicated).count();
        members().map(|member| u64::from(member.failing_repairs)).fold(count as u64, u64::max)
    }

    /// Returns how many leading primaries hold all items of the tables with this replication factor.
    /// That is fewer than the factor while a table's `n` is being raised to it.
    pub fn filled_primary_count(&self, replication_factor: ReplicationFactor) -> usize {
        let tables = self.membership.is_n_changing().then(|| self.tables.values());
        let tables = tables
            .into_iter()
            .flatten()
            .filter(|table| table_replication_factor(table) == replication_factor);
        tables
            .map(|table| table.replicas.read() as usize)
            .fold(replication_factor.into(), usize::min)
    }

    /// Returns `Ok` if this node can serve clients, and otherwise the reason.
    pub fn readiness(&self, now_ms: u64) -> Result<(), ReadinessError> {
        self.membership.is_ready(now_ms)?;
        if self.write_rings.is_empty() { Err(ReadinessError::NoLayout) } else { Ok(()) }
    }

    /// Returns `Ok` if the cluster state allows routing new client traffic to this node.
    pub fn traffic_readiness(&self, now_ms: u64) -> Result<(), ReadinessError> {
        self.readiness(now_ms)?;
        Ok(self.membership.check_traffic_readiness(now_ms)?)
    }

    /// Records which partitions the rebuild for `goal` has not fetched yet.
    pub fn set_incomplete_partitions(&mut self, goal: SyncGoal, partitions: BTreeSet<Partition>) {
        self.incomplete_partitions = Some((goal, partitions));
    }

    /// Recomputes the read and write rings from the membership's layouts.
    pub fn on_layout_changed(&mut self) {
        let old_rings = std::mem::take(&mut self.write_rings);
        // Reuse existing rings, since building one is expensive.
        let ring_of = |layout: &Layout| {
            let has_layout = |ring: &&Arc<Ring>| **ring.layout() == *layout;
            match old_rings.iter().find(has_layout) {
                Some(ring) => ring.clone(),
                None => Arc::new(Ring::new(Arc::new(layout.clone()))),
            }
        };
        self.write_rings = self.membership.write_layouts().map(ring_of).collect();
        let read_version = self.membership.read_layout().map(Layout::version);
        let mut rings = self.write_rings.iter();
        self.read_ring = rings.find(|ring| Some(ring.layout().version()) == read_version).cloned();
    }

    /// Reloads the tables from the catalog.
    pub fn on_catalog_changed(&mut self) {
        let tables = self.membership.catalog().resolve();
        self.tables_by_id = tables.values().map(|table| (table.id, table.clone())).collect();
        // Strict tables are replicated by Raft and take no part in anti-entropy.
        self.replication_factors = self.eventual_tables().map(|(_, factor)| factor).collect();
        self.dropped_tables = self.membership.catalog().dropped_table_ids().collect();
        self.tables = Arc::new(tables);
    }
}

/// Returns the number of primaries that store the table, which selects its Merkle trees.
fn table_replication_factor(table: &Table) -> ReplicationFactor {
    table.replicas.stored().min(u32::from(ReplicationFactor::MAX)) as ReplicationFactor
}
