//! Table definitions for the simulated cluster.
//!
//! The tables differ in replication factor, limits and reconciler, so that each protocol rule is
//! exercised by at least one table.

use std::collections::BTreeSet;

use kinfold_causality::id::{NodeId, RingPosition, TableId};
use kinfold_cluster::catalog::{
    Catalog, Digest, LawCheckResult, ModuleInfo, ModuleKind, TableDefinition,
};
use kinfold_protocol::machine::{Machine, Tables};
use kinfold_reconcile::native::COUNTER_DIGEST;

use crate::{Simulation, change_feed};

/// A table without a reconciler: reads return concurrent writes as siblings.
pub const RAW_TABLE: &str = "raw";
/// A table whose siblings are merged into the union of their lines.
pub const UNION_TABLE: &str = "union";
/// A table without a reconciler and with many rarely read keys, so that read repair does not hide
/// missed writes.
const COLD_TABLE: &str = "cold";
/// A table without a reconciler, with five replicas.
const FIVE_REPLICA_TABLE: &str = "wide";
/// A table without a reconciler, with two replicas.
const TWO_REPLICA_TABLE: &str = "pair";
/// A table without a reconciler whose causal contexts are truncated to a few actors.
const SHORT_CONTEXT_TABLE: &str = "short";
/// A table of CRDT sets of lines, updated by operations.
const SET_TABLE: &str = "set";
/// A table of CRDT counters, updated by operations.
const COUNTER_TABLE: &str = "counter";

/// Placeholder module digest for the native reconciler that merges values into the union of their
/// lines. The digest's value is arbitrary.
const LINES_DIGEST: Digest = Digest([0x6b; 32]);
const SET_DIGEST: Digest = Digest([0x73; 32]);
/// The modules of the simulated tables.
pub(super) const BUILT_IN_DIGESTS: [Digest; 3] = [LINES_DIGEST, SET_DIGEST, COUNTER_DIGEST];
/// Maximum number of actors in a causal context of the table `short`.
pub const SHORT_CONTEXT_MAX_ACTORS: u32 = 2;
/// Change feed retention, chosen to outlast any simulation run.
const CHANGE_RETENTION_MS: u64 = 24 * 3_600_000;

/// The workload that simulated clients run against a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WorkloadKind {
    /// Clients write unique values with causal contexts, and delete items. With
    /// `truncates_context`, superseded values may reappear.
    Register { truncates_context: bool },
    /// Shopping-cart workload: clients read a value, add a line and write the value back.
    Lines,
    /// Clients add lines to a CRDT set.
    Set,
    /// Clients add integers to a CRDT counter.
    Counter,
}

/// A simulated table's name, replication factor and workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SimTable {
    pub name: &'static str,
    pub replication_factor: u32,
    pub workload_kind: WorkloadKind,
    /// Number of distinct keys that clients use.
    pub key_count: usize,
}

/// All eventual tables of the simulated cluster.
pub const TABLES: [SimTable; 8] = [
    SimTable {
        name: RAW_TABLE,
        replication_factor: 3,
        workload_kind: WorkloadKind::Register { truncates_context: false },
        key_count: 3,
    },
    SimTable {
        name: COLD_TABLE,
        replication_factor: 3,
        workload_kind: WorkloadKind::Register { truncates_context: false },
        key_count: 20,
    },
    SimTable {
        name: FIVE_REPLICA_TABLE,
        replication_factor: 5,
        workload_kind: WorkloadKind::Register { truncates_context: false },
        key_count: 1,
    },
    SimTable {
        name: TWO_REPLICA_TABLE,
        replication_factor: 2,
        workload_kind: WorkloadKind::Register { truncates_context: false },
        key_count: 1,
    },
    SimTable {
        name: SHORT_CONTEXT_TABLE,
        replication_factor: 3,
        workload_kind: WorkloadKind::Register { truncates_context: true },
        key_count: 1,
    },
    SimTable {
        name: UNION_TABLE,
        replication_factor: 3,
        workload_kind: WorkloadKind::Lines,
        key_count: 1,
    },
    SimTable {
        name: SET_TABLE,
        replication_factor: 3,
        workload_kind: WorkloadKind::Set,
        key_count: 1,
    },
    SimTable {
        name: COUNTER_TABLE,
        replication_factor: 3,
        workload_kind: WorkloadKind::Counter,
        key_count: 1,
    },
];

/// Returns the ids of the tables that run the read/write register workload, in which every written
/// value is unique.
pub(super) fn register_table_ids(tables: &Tables) -> BTreeSet<TableId> {
    TABLES
        .iter()
        .filter(|table| matches!(table.workload_kind, WorkloadKind::Register { .. }))
        .filter_map(|table| Some(tables.get(table.name)?.id))
        .collect()
}

impl Simulation {
    /// Returns an item's preference list according to the first live node, or an empty list if
    /// there is no ring.
    pub fn preference_list(&self, table: &str, key: &[u8]) -> Vec<NodeId> {
        let machine = self.nodes.iter().find_map(|sim_node| sim_node.machine.as_ref());
        let Some(ring) = machine.and_then(Machine::ring) else {
            return Vec::new();
        };
        let position = RingPosition::from_key(table, key);
        ring.preference_list(ring.partition(position)).to_vec()
    }

    /// Returns the node id and store incarnation of each primary replica of an item. The
    /// incarnation changes when a disk is wiped.
    pub fn primary_store_ids(&self, table: SimTable, key: &[u8]) -> BTreeSet<(NodeId, u64)> {
        let mut primaries = self.preference_list(table.name, key);
        primaries.truncate(table.replication_factor as usize);
        let disks = self.nodes.iter();
        let disks = disks.map(|sim_node| (sim_node.identity.node, sim_node.disk.incarnation()));
        disks.filter(|(node, _)| primaries.contains(node)).collect()
    }

    /// Looks up a table's id on the first live node. Returns `None` if all nodes are down or the
    /// table is unknown.
    pub fn table_id(&self, name: &str) -> Option<TableId> {
        let machine = self.nodes.iter().find_map(|sim_node| sim_node.machine.as_ref())?;
        Some(machine.tables().get(name)?.id)
    }
}

pub(super) fn module_info(digest: Digest, kind: ModuleKind, summary: &str) -> ModuleInfo {
    ModuleInfo {
        digest,
        size_bytes: 0,
        kind,
        eager: false,
        summary: summary.into(),
        version: "1".into(),
        law_check: LawCheckResult::NoCounterexample { cases: 0 },
        built_in: true,
        interfaces: Default::default(),
        is_law_check_cut_short: false,
    }
}

/// Proposes the simulated tables to the catalog, as a node does with the tables in its config.
pub(super) fn propose_tables(catalog: &mut Catalog) {
    propose_catalog(catalog, &[]);
}

/// Proposes the simulated tables, enabling the change feed on those that have change feed readers.
pub(super) fn propose_tables_with_change_feed(catalog: &mut Catalog) {
    propose_catalog(catalog, &change_feed::TABLES);
}

/// Proposes the simulated tables, each with the change feed that replication needs.
pub(super) fn propose_replicated_tables(catalog: &mut Catalog) {
    propose_catalog(catalog, &TABLES.map(|table| table.name));
}

fn propose_catalog(catalog: &mut Catalog, change_feed_tables: &[&str]) {
    let lines_module = module_info(LINES_DIGEST, ModuleKind::Reconciler, "union of lines");
    catalog.propose_reconciler("lines", lines_module);
    let set_module = module_info(SET_DIGEST, ModuleKind::DataType, "set of lines");
    catalog.propose_reconciler("set", set_module);
    let counter_module = module_info(COUNTER_DIGEST, ModuleKind::DataType, "counter");
    catalog.propose_reconciler("counter", counter_module);
    for table in TABLES {
        let (reconciler, fold_above) = match table.workload_kind {
            WorkloadKind::Register { .. } => (None, None),
            WorkloadKind::Lines => (Some("lines"), Some(2)),
            WorkloadKind::Set => (Some("set"), None),
            WorkloadKind::Counter => (Some("counter"), None),
        };
        let mut definition = TableDefinition {
            n: table.replication_factor,
            reconciler: reconciler.map(Into::into),
            fold_above,
            changes: change_feed_tables.contains(&table.name).then_some(CHANGE_RETENTION_MS),
            ..TableDefinition::default()
        };
        if table.workload_kind == (WorkloadKind::Register { truncates_context: true }) {
            definition.max_actors = SHORT_CONTEXT_MAX_ACTORS;
        }
        catalog.propose_table(table.name, definition);
    }
}
