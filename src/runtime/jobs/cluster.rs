//! The handle through which maintenance jobs use the cluster.

use std::sync::Arc;

use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::{Catalog, CatalogChange, Table, TableDefinition};
use kinfold_node::shards::Shard;
use kinfold_node::strict_client::{PageOptions, Pager, StrictClient, read_batch_size};
use kinfold_node::table_names::TableNames;
use kinfold_node::{AdminError, Indexes, Node, Tables};

use crate::JobProgress;

/// Timeout of a catalog change. Peers that miss the change get it through gossip.
const PUBLISH_TIMEOUT_MS: u64 = 5_000;
/// Maximum number of Raft groups that one step scans: enough to spread the work over the nodes.
pub(crate) const MAX_CONCURRENT_GROUPS: usize = 16;
/// Minimum number of times that a scan's progress advances. Groups that are scanned together finish
/// together, and progress counts only finished groups.
const MIN_PROGRESS_UPDATES: usize = 16;

/// Gives a job the catalog, the cluster time and the Raft groups.
#[derive(Clone)]
pub struct Cluster {
    node: Arc<Node>,
    /// The groups that the job works on, or `None` for all.
    shard: Option<Arc<Shard>>,
}

impl Cluster {
    /// Creates a handle that sends its requests through `node`.
    pub fn new(node: &Arc<Node>) -> Self {
        Cluster { node: node.clone(), shard: None }
    }

    /// Returns a handle for a job that works on one shard, or on all groups.
    pub(crate) fn with_shard(&self, shard: Option<Arc<Shard>>) -> Self {
        Cluster { node: self.node.clone(), shard }
    }

    /// Returns the shard that the job works on, or `None` if it works on all groups.
    pub fn shard(&self) -> Option<&Shard> {
        self.shard.as_deref()
    }

    /// Returns all shards.
    pub fn shards(&self) -> Vec<Shard> {
        self.node.cluster.shards()
    }

    /// Returns the name of this node.
    pub(crate) fn node_name(&self) -> &str {
        self.node.name()
    }

    /// Returns the Raft groups that the job works on.
    pub fn groups(&self) -> Vec<Partition> {
        self.shard().map_or_else(|| self.strict().groups(), |shard| shard.groups.clone())
    }

    fn group_count(&self) -> usize {
        self.shard().map_or_else(|| self.partition_count() as usize, |shard| shard.groups.len())
    }

    /// Returns the current tables.
    pub fn tables(&self) -> Arc<Tables> {
        self.node.tables()
    }

    /// Returns the current catalog.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.node.catalog()
    }

    /// Returns the cluster time, in microseconds since the Unix epoch.
    pub fn now_us(&self) -> u64 {
        self.node.cluster.cluster_time_us()
    }

    /// Returns the client of the Raft groups.
    pub fn strict(&self) -> StrictClient<'_> {
        self.node.strict()
    }

    /// Returns the reservations of table names.
    pub fn names(&self) -> &TableNames {
        &self.node.table_names
    }

    /// Returns the secondary indexes.
    pub fn indexes(&self) -> &Indexes {
        &self.node.indexes
    }

    /// Returns the number of partitions, each of which has a Raft group.
    pub fn partition_count(&self) -> u32 {
        self.node.cluster.partition_count()
    }

    /// Returns the number of members that have left or were removed.
    pub fn removed_member_count(&self) -> usize {
        self.node.cluster.removed_member_count()
    }

    /// Returns the fingerprints of the cluster secrets that any member still has.
    pub fn secret_fingerprints(&self) -> Vec<u32> {
        let members = self.node.cluster.view().members.into_iter();
        let members = members.filter(|member| member.status != "removed");
        members.flat_map(|member| member.security_status.secret_fingerprints).collect()
    }

    /// Applies a catalog change on a majority of the nodes.
    pub async fn publish(&self, change: CatalogChange) -> Result<(), AdminError> {
        self.node.admin.publish_catalog_change(change, PUBLISH_TIMEOUT_MS).await.map(drop)
    }

    /// Replaces a table's definition, unless the table is gone or `edit` returns `None`.
    pub async fn edit_table(
        &self,
        name: &str,
        edit: impl FnOnce(&TableDefinition) -> Option<TableDefinition>,
    ) -> Result<(), AdminError> {
        let _lock = self.node.admin.table_edit_lock().lock_owned().await;
        let Some(table) = self.tables().get(name).cloned() else { return Ok(()) };
        let Some(definition) = edit(&table.definition) else { return Ok(()) };
        let base = Some(Box::new(table.definition.clone()));
        self.publish(CatalogChange::SetTable {
            name: name.into(),
            definition,
            base,
            file_edit: None,
        })
        .await
    }

    /// Returns the options with which one step reads up to `max_items` items of a scan, or fewer if
    /// the items may be large.
    pub fn batch_options(&self, table: &Table, pager: &Pager, max_items: usize) -> PageOptions {
        let groups = (self.group_count() / MIN_PROGRESS_UPDATES).min(pager.pending.len());
        let items = read_batch_size(table).min(max_items);
        let groups = groups.min(items).clamp(1, MAX_CONCURRENT_GROUPS);
        PageOptions { groups, rows: items / groups, ..PageOptions::default() }
    }

    /// Returns the progress of work that consists of `count` scans of its groups. `pager` belongs to
    /// scan number `index`, counted from zero.
    pub fn scan_progress(&self, pager: &Pager, index: usize, count: usize) -> JobProgress {
        let groups = self.group_count() as u64;
        let done = ((index as u64 + 1) * groups).saturating_sub(pager.pending.len() as u64);
        JobProgress { done, total: count as u64 * groups }
    }
}
