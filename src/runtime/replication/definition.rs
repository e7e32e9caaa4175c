//! The stored definitions of replications. They are JSON, so field names must not change.
//! A node of release 0.4 discards the fields that have a default.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::TableId;
use kinfold_cluster::catalog::{Catalog, Table};
use kinfold_node::Node;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::comparison::Comparison;
use super::description::TableDescription;
use super::source_key::SourceKey;

/// All replications into this cluster, by name.
pub type Definitions = BTreeMap<String, Replication>;

/// A replication from one source cluster.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Replication {
    /// The URLs of the source's nodes or load balancers.
    pub from: Vec<String>,
    /// The trusted CA certificates in PEM. `None` selects the system trust store.
    pub ca: Option<String>,
    pub key: Option<SourceKey>,
    pub source_cluster: String,
    pub source_partitions: u32,
    pub paused: bool,
    pub tables: Vec<TableEntry>,
    /// The id of the destination cluster, by which a clone recognizes what it has inherited.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cluster: Option<String>,
    /// Whether this cluster has inherited the replication as a clone. It must not change the source.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_inherited: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// How a table is replicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Mode {
    /// An eventual table, which stays writable.
    Active,
    /// A strict table, which is read-only until it is promoted.
    Standby,
}

/// A table's membership in a replication.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct TableEntry {
    pub name: String,
    /// A random id, which changes when the table is added again.
    pub id: u64,
    /// The id of the worker and its checkpoint. A replication's standby tables share one.
    pub worker_id: u64,
    pub mode: Mode,
    /// The generation of the name in this cluster, which determines the table id. Generations are
    /// ordered, so a node can distinguish a dropped table from one that it has not received yet.
    pub generation: u64,
    /// The generation of the name in the source cluster.
    pub source_generation: u64,
    /// When the table was added, by this cluster's clock.
    pub added_us: u64,
    /// When the table was added, by the source's clock.
    pub source_added_us: u64,
    /// Whether the initial copy has finished.
    pub is_copied: bool,
    pub failure: Option<Failure>,
    /// Whether the replication created the table, rather than finding it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_created_table: bool,
    /// The id of this cluster's timeline when the copy began.
    #[serde(default, skip_serializing_if = "is_default")]
    pub timeline: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub comparison: Comparison,
}

/// An error that stops a table's replication until an operator adds or resynchronizes it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Failure {
    pub reason: String,
    /// When a gap in the source's changes was detected. A gap also fails the reverse direction.
    pub gap_at_us: Option<u64>,
}

/// Returns true if this generation of the table was dropped.
pub fn is_dropped(catalog: &Catalog, name: &str, generation: u64) -> bool {
    (catalog.generation(name), catalog.is_deleted(name)) > (generation, false)
}

impl TableEntry {
    /// Creates the entry of a table that has yet to be copied.
    pub(crate) fn new(
        node: &Node,
        name: &str,
        source: &TableDescription,
        id: u64,
        standby_worker_id: u64,
    ) -> Self {
        let is_strict = source.definition.is_strict();
        TableEntry {
            name: name.to_owned(),
            id,
            worker_id: if is_strict { standby_worker_id } else { id },
            mode: if is_strict { Mode::Standby } else { Mode::Active },
            generation: node.catalog().generation(name),
            source_generation: source.generation,
            added_us: node.cluster.cluster_time_us(),
            source_added_us: source.time_us,
            is_copied: false,
            failure: None,
            has_created_table: node.catalog().table(name).is_none(),
            timeline: node.cluster.timeline().id,
            comparison: Comparison { source_format: source.data_format, ..Comparison::default() },
        }
    }

    /// Returns true for an eventual table that may have lost replicated items in a recovery. The
    /// source does not resend them.
    pub(crate) fn needs_new_copy(&self, node: &Node) -> bool {
        self.mode == Mode::Active && self.timeline < node.cluster.timeline().id
    }

    /// Returns the destination table, or `None` if it was dropped or has not reached this node.
    pub fn local_table(&self, node: &Node) -> Option<Arc<Table>> {
        let id = TableId::from_name(&self.name, self.generation);
        node.tables().get(self.name.as_str()).filter(|table| table.id == id).cloned()
    }

    /// Returns true if the destination table was dropped.
    pub fn is_dropped(&self, node: &Node) -> bool {
        is_dropped(&node.catalog(), &self.name, self.generation)
    }
}

impl Replication {
    /// Returns the entry of the table `name`, or `None` if it is not replicated.
    pub fn table(&self, name: &str) -> Option<&TableEntry> {
        self.tables.iter().find(|entry| entry.name == name)
    }

    /// Returns the standby tables that still exist, including failed ones.
    pub fn standby_tables(&self, node: &Node) -> Vec<&TableEntry> {
        let tables = self.tables.iter();
        tables.filter(|entry| entry.mode == Mode::Standby && !entry.is_dropped(node)).collect()
    }
}

/// Iterates over the tables of all replications.
pub fn entries(definitions: &Definitions) -> impl Iterator<Item = &TableEntry> {
    definitions.values().flat_map(|replication| &replication.tables)
}
