//! The tables of a simulated cluster, and the kind of data in each.
//!
//! Promises: every node's config defines the same tables; the definitions differ in n, in their
//! limits and in their reconcilers, so that each rule of the protocol has a table that needs it.

use std::collections::BTreeSet;

use super::{World, change_readers};
use crate::protocol::catalog::{
    Catalog, Digest, Lawfulness, ModuleInfo, ModuleKind, TableDefinition,
};
use crate::protocol::id::{NodeId, Position, TableId};
use crate::protocol::machine::{Machine, Tables};
use crate::reconcile::native::COUNTER;
use crate::store::Store;

/// Clients get the siblings of a conflict.
pub const RAW_TABLE: &str = "raw";
/// Conflicts are folded into the union of their lines.
pub const UNION_TABLE: &str = "union";
/// As `raw`, with many keys that clients seldom read: the next read does not repair what a replica
/// missed.
const COLD_TABLE: &str = "cold";
/// As `raw`, on five nodes.
const WIDE_TABLE: &str = "wide";
/// As `raw`, on two nodes.
const PAIR_TABLE: &str = "pair";
/// As `raw`, but contexts keep few actors.
const SHORT_TABLE: &str = "short";
/// A set of lines that operations change.
const SET_TABLE: &str = "set";
/// A counter that operations change.
const COUNTER_TABLE: &str = "counter";

/// The native reconciler accepts any digest; this one represents it.
const LINES: Digest = Digest([0x6b; 32]);
/// How many actors the contexts of the table `short` keep.
const SHORT_ACTORS: u32 = 2;
/// For how long changes are kept: longer than any run.
const KEPT_MS: u64 = 24 * 3_600_000;

/// What clients do with a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Values that are written once each, with tokens, and deletions. With `forgets`, contexts are
    /// truncated, so that superseded values may come back.
    Register { forgets: bool },
    /// Carts: clients add lines to those that they read.
    Lines,
    /// Lines that operations add.
    Set,
    /// Whole numbers that operations add.
    Counter,
}

/// One table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SimTable {
    pub name: &'static str,
    pub n: u32,
    pub kind: Kind,
    /// How many keys clients use.
    pub keys: usize,
}

/// All tables.
pub const TABLES: [SimTable; 8] = [
    SimTable { name: RAW_TABLE, n: 3, kind: Kind::Register { forgets: false }, keys: 3 },
    SimTable { name: COLD_TABLE, n: 3, kind: Kind::Register { forgets: false }, keys: 20 },
    SimTable { name: WIDE_TABLE, n: 5, kind: Kind::Register { forgets: false }, keys: 1 },
    SimTable { name: PAIR_TABLE, n: 2, kind: Kind::Register { forgets: false }, keys: 1 },
    SimTable { name: SHORT_TABLE, n: 3, kind: Kind::Register { forgets: true }, keys: 1 },
    SimTable { name: UNION_TABLE, n: 3, kind: Kind::Lines, keys: 1 },
    SimTable { name: SET_TABLE, n: 3, kind: Kind::Set, keys: 1 },
    SimTable { name: COUNTER_TABLE, n: 3, kind: Kind::Counter, keys: 1 },
];

/// The tables in which every value is written once.
pub(super) fn registers(tables: &Tables) -> BTreeSet<TableId> {
    TABLES
        .iter()
        .filter(|table| matches!(table.kind, Kind::Register { .. }))
        .filter_map(|table| Some(tables.get(table.name)?.id))
        .collect()
}

impl World {
    /// The preference list of an item, according to any live node.
    pub fn preference(&self, table: &str, key: &[u8]) -> Vec<NodeId> {
        let machine = self.nodes.iter().find_map(|sim| sim.machine.as_ref());
        let Some(ring) = machine.and_then(Machine::ring) else {
            return Vec::new();
        };
        let position = Position::of(table, key);
        ring.preference(ring.partition(position)).to_vec()
    }

    /// The owners of an item, each with the incarnation of its disk.
    pub fn owning_disks(&self, table: SimTable, key: &[u8]) -> BTreeSet<(NodeId, u64)> {
        let mut owners = self.preference(table.name, key);
        owners.truncate(table.n as usize);
        let disks = self.nodes.iter();
        let disks = disks.map(|sim| (sim.identity.node, sim.disk.store.incarnation()));
        disks.filter(|(node, _)| owners.contains(node)).collect()
    }

    /// The id of a table, according to any live node.
    pub fn table_id(&self, name: &str) -> Option<TableId> {
        let machine = self.nodes.iter().find_map(|sim| sim.machine.as_ref())?;
        Some(machine.tables().get(name)?.id)
    }
}

pub(super) fn module(digest: Digest, kind: ModuleKind, summary: &str) -> ModuleInfo {
    ModuleInfo {
        digest,
        size_bytes: 0,
        kind,
        eager: false,
        summary: summary.into(),
        version: "1".into(),
        lawfulness: Lawfulness::NoCounterexample { cases: 0 },
        built_in: true,
    }
}

/// Proposes the tables of every node's config.
pub(super) fn propose_tables(catalog: &mut Catalog) {
    propose(catalog, None);
}

/// The same, with tables that keep which items changed.
pub(super) fn propose_followed_tables(catalog: &mut Catalog) {
    propose(catalog, Some(KEPT_MS));
}

fn propose(catalog: &mut Catalog, changes: Option<u64>) {
    let lines = module(LINES, ModuleKind::Reconciler, "union of lines");
    catalog.propose_reconciler("lines", lines);
    let set = module(Digest([0x73; 32]), ModuleKind::DataType, "set of lines");
    catalog.propose_reconciler("set", set);
    let counter = module(COUNTER, ModuleKind::DataType, "counter");
    catalog.propose_reconciler("counter", counter);
    for table in TABLES {
        let (reconciler, fold_above) = match table.kind {
            Kind::Register { .. } => (None, None),
            Kind::Lines => (Some("lines"), Some(2)),
            Kind::Set => (Some("set"), None),
            Kind::Counter => (Some("counter"), None),
        };
        let mut definition = TableDefinition {
            n: table.n,
            reconciler: reconciler.map(Into::into),
            fold_above,
            changes: changes.filter(|_| change_readers::TABLES.contains(&table.name)),
            ..TableDefinition::default()
        };
        if table.kind == (Kind::Register { forgets: true }) {
            definition.max_actors = SHORT_ACTORS;
        }
        catalog.propose_table(table.name, definition);
    }
}
