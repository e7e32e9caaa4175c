//! Imports the items of an abandoned cluster into the cluster that the node has joined.
//!
//! Each former member merges all of its rows, including those that it held for hinted handoff, into
//! the items' replicas. Rows keep their dots, timestamps, expiry times and tombstones, so the result
//! is that of a healed network partition, and importing a row twice changes nothing.
//!
//! Guarantees: an import finishes only when a write quorum has stored every row. It resumes after a
//! crash. If this cluster has dropped a table or defines it differently, its rows go to a new table.
//! Data that cannot be imported stays in the old store, and an error is logged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Context as _;
use kinfold_base::backoff::Backoff;
use kinfold_base::clock::SeededRng;
use kinfold_causality::id::{ClusterId, ItemKey, Partition, TableId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{MAX_NAME_BYTES, Table};
use kinfold_node::Node;
use kinfold_protocol::effect::{StoreReply, StoreRequest};
use kinfold_protocol::machine::{MEMBERSHIP_RECORD, Machine};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_protocol::scan::{KeyRange, StoreScan};
use kinfold_store::Store;
use kinfold_store::sqlite::{SqliteStore, StoreOptions};
use serde::{Deserialize, Serialize};

use super::abandoned_stores::AbandonedStore;
use super::host;

/// Name of the old store's metadata record for the import's [`Checkpoint`].
const CHECKPOINT_RECORD: &str = "import";
/// Maximum number of rows in flight: enough to share commits, and far below the node's queue limits.
const PAGE_ROWS: usize = 64;
/// Maximum size of the values in flight, which bounds memory if items are large.
const PAGE_BYTES: usize = 4 << 20;
/// Timeout for writing one row, in milliseconds.
const WRITE_TIMEOUT_MS: u64 = 10_000;
/// Retries never end, because the old store may have the only copy. The delays stay short, so that
/// the import resumes soon after an outage.
const RETRY_DELAYS: Backoff = Backoff::from_millis(250, 5_000);

/// Imports the items of `stores`. Returns early if the node shuts down.
pub async fn import_abandoned_stores(node: Arc<Node>, stores: Vec<AbandonedStore>) {
    for store in stores {
        for retry_delay in RETRY_DELAYS {
            if node.readiness.is_shutting_down() {
                return;
            }
            if node.readiness.check().is_ok() {
                let Err(error) = import_store(&node, &store).await else {
                    break;
                };
                tracing::warn!(
                    path = %store.path.display(),
                    "the import from this node's former cluster is incomplete and will be retried; keep the directory: {error:#}"
                );
            }
            tokio::time::sleep(retry_delay).await;
        }
    }
    node.storage.set_importing(false);
}

async fn import_store(node: &Node, abandoned: &AbandonedStore) -> anyhow::Result<()> {
    if !abandoned.path.try_exists()? {
        // The operator has cancelled the import.
        return Ok(());
    }
    let options = StoreOptions::new(&abandoned.path, SeededRng::from_system().next_u64());
    let store = host::spawn_blocking(move || SqliteStore::open(options)).await??;
    let result = Import::run(node, &store, abandoned.cluster).await;
    host::spawn_blocking(move || store.close()).await?;
    let is_complete = result?;

    let path = abandoned.mark_imported()?;
    if is_complete {
        tracing::info!(
            path = %path.display(),
            "imported the items of this node's former cluster; the directory can be deleted"
        );
    } else {
        tracing::error!(
            path = %path.display(),
            "some values were not imported, because they are corrupt or belong to strict or unknown tables; to read them, start a node on this directory with --as-new-cluster"
        );
    }
    Ok(())
}

/// The progress of an import. Repeating old work could bring back items that were deleted since.
#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    /// The first partition that has not been visited.
    next_partition: u32,
    /// The visited partitions that have rows left, and the last key that was imported from each.
    unfinished: BTreeMap<u32, Option<ItemKey>>,
    has_skipped_rows: bool,
}

/// One pass over the rows of an old store that have yet to be imported.
struct Import<'a> {
    node: &'a Node,
    store: &'a SqliteStore,
    old_cluster: ClusterId,
    old_tables: BTreeMap<TableId, Arc<Table>>,
    dropped_tables: BTreeSet<TableId>,
    checkpoint: Checkpoint,
}

impl Import<'_> {
    /// Imports the remaining rows. Returns false if some data can never be imported.
    async fn run(node: &Node, store: &SqliteStore, old_cluster: ClusterId) -> anyhow::Result<bool> {
        let record = store.read_metadata(MEMBERSHIP_RECORD)?;
        let record = record.context("the store has no membership record")?;
        let membership = Machine::decode_membership_record(&record)?;
        let catalog = &membership.catalog;
        let layout = membership.layouts.last().context("the store has no layout")?;
        let checkpoint = match store.read_metadata(CHECKPOINT_RECORD)? {
            Some(bytes) => serde_json::from_slice(&bytes)?,
            None => Checkpoint::default(),
        };
        node.admin.import_catalog(catalog).await?;

        let mut partitions: Vec<u32> = checkpoint.unfinished.keys().copied().collect();
        partitions.extend(checkpoint.next_partition..layout.partitions());
        let mut import = Import {
            node,
            store,
            old_cluster,
            old_tables: catalog.resolve().into_values().map(|table| (table.id, table)).collect(),
            dropped_tables: catalog.dropped_table_ids().collect(),
            checkpoint,
        };
        // A partition without a quorum must not hold up the others.
        let mut result = Ok(());
        for partition in partitions {
            anyhow::ensure!(!node.readiness.is_shutting_down(), "the node is shutting down");
            result = result.and(import.import_partition(partition).await);
        }
        result.map(|()| !import.checkpoint.has_skipped_rows && !catalog.has_strict_tables())
    }

    async fn import_partition(&mut self, partition: u32) -> anyhow::Result<()> {
        self.checkpoint.next_partition = self.checkpoint.next_partition.max(partition + 1);
        let mut last_key = self.checkpoint.unfinished.entry(partition).or_default().clone();
        loop {
            let rows = self.read_page(Partition(partition), last_key.as_ref()).await?;
            self.checkpoint.has_skipped_rows |= self.store.stats().corrupt_rows > 0;
            last_key = rows.last().map(|(key, _)| key.clone());
            if last_key.is_none() {
                self.checkpoint.unfinished.remove(&partition);
                return Ok(());
            }
            self.write_page(rows).await?;

            self.checkpoint.unfinished.insert(partition, last_key.clone());
            let bytes = serde_json::to_vec(&self.checkpoint)?.into();
            self.call_store(StoreRequest::PutMeta { name: CHECKPOINT_RECORD, bytes }).await?;
        }
    }

    /// Reads the rows that follow the key `after`. The page is empty only at the end.
    async fn read_page(
        &self,
        partition: Partition,
        after: Option<&ItemKey>,
    ) -> anyhow::Result<Vec<(ItemKey, SiblingSet)>> {
        let scan = StoreScan {
            range: KeyRange::after(after),
            buckets: None,
            reverse: false,
            max_rows: PAGE_ROWS,
            max_live_rows: PAGE_ROWS,
            max_bytes: PAGE_BYTES,
            stop_at_corruption: false,
            hashes_only: false,
            high_priority: false,
        };
        match self.call_store(StoreRequest::Scan { partition, scan }).await? {
            StoreReply::Rows { rows, .. } => Ok(rows),
            _ => unreachable!("a scan that skips corrupt rows returns rows"),
        }
    }

    async fn write_page(&mut self, rows: Vec<(ItemKey, SiblingSet)>) -> anyhow::Result<()> {
        let mut requests = Vec::new();
        for (key, set) in rows {
            if self.dropped_tables.contains(&key.table()) {
                continue;
            }
            match self.destination(key.table()).await? {
                Some(table) => requests.push(merge_request(self.node, &table, &key, set)),
                None => self.checkpoint.has_skipped_rows = true,
            }
        }
        let row_count = requests.len();
        for response in self.node.requests.execute_items(requests).await {
            if let Response::Rejected(rejection) = response {
                return Err(rejection.into());
            }
        }
        self.node.storage.throttle_restore(row_count).await;
        Ok(())
    }

    /// Returns the table that receives the rows of an old table, or `None` if there is none.
    async fn destination(&self, old_id: TableId) -> anyhow::Result<Option<Arc<Table>>> {
        let Some(old_table) = self.old_tables.get(&old_id) else {
            // The row reached this node before its table did.
            let is_match =
                |table: &&Arc<Table>| table.id == old_id && !table.definition.is_strict();
            return Ok(self.node.tables().values().find(is_match).cloned());
        };
        let find = |name: &str| {
            self.node.tables().get(name).filter(|table| is_compatible(old_table, table)).cloned()
        };
        let suffix = format!("-from-{}", self.old_cluster);
        let new_name = format!("{:.*}{suffix}", MAX_NAME_BYTES - suffix.len(), old_table.name);
        let table = find(&old_table.name).or_else(|| find(&new_name));
        if table.is_some()
            || !self.node.admin.import_table(&new_name, &old_table.definition).await?
        {
            return Ok(table.or_else(|| find(&new_name)));
        }
        tracing::warn!(
            table = %old_table.name, new_table = new_name,
            "this cluster has dropped a table of this node's former cluster, or defines it differently; importing its items into a new table"
        );
        Ok(find(&new_name))
    }

    async fn call_store(&self, request: StoreRequest) -> anyhow::Result<StoreReply> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.store.submit(request, Box::new(move |reply| drop(sender.send(reply))));
        Ok(receiver.await??)
    }
}

/// Returns whether two tables interpret a row in the same way.
fn is_compatible(one: &Table, other: &Table) -> bool {
    let (one, other) = (&one.definition, &other.definition);
    one.sort_keys == other.sort_keys
        && one.reconciler == other.reconciler
        && one.consistency == other.consistency
}

/// Builds the request that merges `set` into the replicas of an item of `table`.
fn merge_request(node: &Node, table: &Table, old_key: &ItemKey, set: SiblingSet) -> ItemRequest {
    let (_, partition_key, sort_key) = old_key.parts();
    let definition = &table.definition;
    ItemRequest {
        table: table.id,
        partition: node.cluster.partition(&table.name, &partition_key),
        key: ItemKey::new(table.id, &partition_key, sort_key.as_deref()),
        operation: ItemOperation::Restore { set },
        r: 1,
        w: definition.w.resolve(definition.n).unwrap_or(1),
        strict_quorum: definition.strict,
        timeout_ms: WRITE_TIMEOUT_MS,
        idempotency: None,
        expires_at_us: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_of_release_0_5_is_pinned() {
        let pinned = r#"{"next_partition":3,"unfinished":{"1":null,"2":[0,0,0,0,0,0,0,7,107,0,1]},"has_skipped_rows":true}"#;
        let unfinished =
            BTreeMap::from([(1, None), (2, Some(ItemKey::new(TableId(7), b"k", None)))]);
        let checkpoint = Checkpoint { next_partition: 3, unfinished, has_skipped_rows: true };
        assert_eq!(serde_json::to_string(&checkpoint).expect("JSON"), pinned);
        let decoded: Checkpoint = serde_json::from_str(pinned).expect("a checkpoint");
        assert_eq!((CHECKPOINT_RECORD, decoded.unfinished), ("import", checkpoint.unfinished));
    }
}
