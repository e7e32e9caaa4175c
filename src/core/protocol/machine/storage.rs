//! The runtime's access to the health of the node's storage, and to its record of lost data.

use kinfold_causality::id::{Partition, TableId};
use kinfold_causality::time::Now;

use super::{Effect, Machine, io};
use crate::effect::ReadErrors;
use crate::storage_reports::{StorageReport, StorageReportRequest};

impl Machine {
    /// Loads the stored [`DATA_LOSS_RECORD`](crate::data_loss::DATA_LOSS_RECORD). Must be called before
    /// the first [`Machine::step`].
    pub fn load_data_loss(&mut self, record: &[u8]) {
        self.node_state.data_loss.load(record);
    }

    /// Loads the stored [`LOSS_REPORTS_RECORD`](crate::data_loss::LOSS_REPORTS_RECORD), likewise.
    pub fn load_loss_reports(&mut self, record: &[u8]) {
        self.node_state.data_loss.load_reports(record);
    }

    /// Returns the unacknowledged losses that this node has copies of, with the name of the member
    /// that found each one.
    pub fn shared_losses(&self) -> Vec<(std::sync::Arc<str>, crate::data_loss::DataLoss)> {
        let name = |node| match self.cluster.membership.member(node) {
            Some(member) => member.name.clone(),
            None => "a former member".into(),
        };
        let losses = self.node_state.data_loss.shared_losses();
        losses.map(|(node, loss)| (name(node), loss.clone())).collect()
    }

    /// Updates the store's failed reads. Call it before a step with the store's results, so that an
    /// unreadable row is not taken for a lost one.
    #[inline]
    pub fn set_read_errors(&mut self, errors: ReadErrors) {
        if errors != self.node_state.read_errors.0 {
            self.node_state.read_errors = (errors, self.node_state.now.monotonic_ms);
            let io = io!(self);
            self.strict.update_topology(io);
        }
    }

    /// Returns whether every loss that was reported so far is durably recorded.
    pub fn is_data_loss_saved(&self) -> bool {
        self.node_state.data_loss.is_saved()
    }

    /// Reports that the store lost its catalog along with items, and that no peer has replaced it.
    pub fn on_catalog_lost(&mut self, now: Now) -> Vec<Effect> {
        self.node_state.now = now;
        io!(self).report_unknown_loss();
        std::mem::take(&mut self.node_state.effects)
    }

    /// Reports that the store of strict tables has lost unknown items. That is data loss if a group
    /// has no other member to restore them.
    pub fn on_strict_items_lost(&mut self, now: Now) -> Vec<Effect> {
        self.node_state.now = now;
        let is_sole_replica = self.cluster.read_ring().is_some_and(|ring| {
            let (layout, me) = (ring.layout(), self.node_state.me);
            let mut partitions = (0..layout.partitions()).map(Partition);
            partitions
                .any(|partition| ring.primaries(partition, layout.replicas() as usize) == [me])
        });
        let tables = self.cluster.tables().values();
        let lost_tables = tables.filter(|table| is_sole_replica && table.definition.is_strict());
        io!(self).report_lost_tables(lost_tables.map(|table| table.id));
        std::mem::take(&mut self.node_state.effects)
    }

    /// Returns the strict tables that were written since startup while the layout had no other node.
    /// Those writes are lost if the Raft state turns out to be an old copy, and is discarded.
    pub fn strict_tables_written_alone(&self) -> Vec<TableId> {
        self.strict.tables_written_alone().iter().copied().collect()
    }

    /// Reports that the only copy of some writes to these tables was discarded.
    pub fn on_writes_discarded(&mut self, now: Now, tables: &[TableId]) -> Vec<Effect> {
        self.node_state.now = now;
        io!(self).report_lost_tables(tables.iter().copied());
        std::mem::take(&mut self.node_state.effects)
    }

    /// Serves a request for the state of the storage. The runtime adds the store's statistics.
    pub fn storage_report(
        &mut self,
        now: Now,
        request: &StorageReportRequest,
    ) -> (StorageReport, Vec<Effect>) {
        self.node_state.now = now;
        let loss = if request.acknowledge {
            io!(self).acknowledge_data_loss()
        } else {
            self.node_state.data_loss.loss().clone()
        };
        let unmerged_items = self
            .node_state
            .unmerged_items
            .recent(now.monotonic_ms)
            .filter(|key| self.cluster.table(key.table()).is_some())
            .cloned()
            .collect();
        let report = StorageReport {
            loss,
            corrupt_files: 0,
            partitions_without_index: self.tree_loader.overdue_count(now.monotonic_ms) as u64,
            is_disk_full: self.node_state.is_disk_full(),
            oversized_items: io!(self).oversized_items(),
            unmerged_items,
            available_bytes: None,
        };
        (report, std::mem::take(&mut self.node_state.effects))
    }
}
