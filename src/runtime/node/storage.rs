//! The node's own storage: its free space, its background work, and the data that it has lost.

use std::sync::Arc;
use std::time::Duration;

use kinfold_causality::id::{ItemKey, TableId};
use kinfold_protocol::effect::{StoreError, StoreRequest, StoreResult};
use kinfold_protocol::machine::RepairSettings;
use kinfold_store::Store;

use crate::{ClusterState, Driver};

/// Free space below which the disk counts as full. The WAL grows in increments of this size.
const DISK_FULL_THRESHOLD_BYTES: u64 = 1 << 20;

/// The state of this node's store, and the limits of its background work.
pub struct Storage {
    driver: Arc<Driver>,
    cluster: Arc<ClusterState>,
    store: Arc<dyn Store>,
}

impl Storage {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        cluster: &Arc<ClusterState>,
        store: &Arc<dyn Store>,
    ) -> Arc<Self> {
        Arc::new(Storage { driver: driver.clone(), cluster: cluster.clone(), store: store.clone() })
    }

    /// Records that the store lost its catalog along with items, and that no peer has replaced it.
    pub fn report_lost_catalog(&self) {
        self.driver.update_machine(|machine, now| ((), machine.on_catalog_lost(now)));
    }

    /// Records the loss of unknown items of strict tables, unless other replicas restore them.
    pub fn report_lost_strict_items(&self) {
        self.driver.update_machine(|machine, now| ((), machine.on_strict_items_lost(now)));
    }

    /// Returns the strict tables that this node has written as the only node of its layout.
    pub fn strict_tables_written_alone(&self) -> Vec<TableId> {
        self.cluster.machine().strict_tables_written_alone()
    }

    /// Records that the only copy of some writes to these tables was discarded.
    pub fn report_discarded_writes(&self, tables: &[TableId]) {
        self.driver.update_machine(|machine, now| ((), machine.on_writes_discarded(now, tables)));
    }

    /// Returns whether every loss that was reported so far is durably recorded.
    pub fn is_data_loss_saved(&self) -> bool {
        self.cluster.machine().is_data_loss_saved()
    }

    /// Returns how many items a restore may write at once. That is fewer while clients use the node.
    pub fn restore_chunk_items(&self) -> usize {
        self.driver.lock().restore_chunk_items()
    }

    /// Sleeps after restoring `item_count` items from a backup, to give client requests priority.
    pub async fn throttle_restore(&self, item_count: usize) {
        let delay_ms = self.driver.lock().restore_delay_ms(item_count);
        if delay_ms > 0 {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
    }

    /// Updates the settings for background replica repair. Work in progress continues.
    pub fn set_repair_settings(&self, settings: RepairSettings) {
        self.driver.lock().set_repair_settings(settings);
    }

    /// Returns the disk space that a copy of this node's data would take.
    pub fn used_bytes(&self) -> u64 {
        self.store.used_bytes()
    }

    /// Returns whether the disk is too full even for deletions.
    pub(crate) fn has_full_disk(&self) -> bool {
        let stats = self.store.stats();
        stats.disk_size_bytes > 0 && stats.disk_free_bytes < DISK_FULL_THRESHOLD_BYTES
    }

    /// Returns the approximate total size of an item's siblings. Returns 0 unless the local store
    /// tracks the item as large.
    pub fn large_item_bytes(&self, key: &ItemKey) -> u64 {
        self.store.large_row_bytes(key)
    }

    /// Returns the size of the table's largest item on this node, or 0 if it has no large items.
    pub fn max_large_item_bytes(&self, table: TableId) -> u64 {
        self.store.largest_row_bytes(table)
    }

    /// Reads a metadata record of this node.
    pub(crate) fn read_metadata(&self, name: &'static str) -> Result<Option<Vec<u8>>, StoreError> {
        self.store.read_metadata(name)
    }

    /// Starts to write a metadata record of this node. It is durable when the future completes.
    pub(crate) fn write_metadata(
        &self,
        name: &'static str,
        bytes: Vec<u8>,
    ) -> impl Future<Output = StoreResult> + use<> {
        self.driver.call_store(StoreRequest::PutMeta { name, bytes: bytes.into() })
    }
}
