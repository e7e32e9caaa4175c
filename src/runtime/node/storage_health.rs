//! The health of the members' storage, and the data that they have lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kinfold_protocol::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use kinfold_protocol::storage_reports::{StorageReport, StorageReportRequest};

use crate::Node;
use crate::diagnostics::MissingNodes;

impl Node {
    /// Returns each member's report on its storage, by node name. Each peer has `timeout` to respond.
    pub async fn storage_reports(
        &self,
        request: StorageReportRequest,
        timeout: Duration,
    ) -> (BTreeMap<Arc<str>, StorageReport>, MissingNodes) {
        let mut reports = BTreeMap::new();
        let query = DiagnosticsRequest::StorageReport(request);
        let missing = self.collect_diagnostics(query, timeout, |node, response| {
            if let DiagnosticsResponse::StorageReport(report) = response {
                reports.insert(node.clone(), report);
            }
        });
        let missing = missing.await;
        (reports, missing)
    }

    pub(super) fn local_storage_report(&self, request: &StorageReportRequest) -> StorageReport {
        let report = self.update_machine(|machine, now| machine.storage_report(now, request));
        StorageReport { corrupt_files: self.services.store.stats().corrupt_files, ..report }
    }

    /// Records that the store lost its catalog along with items, and that no peer has replaced it.
    pub fn report_lost_catalog(&self) {
        self.update_machine(|machine, now| ((), machine.on_catalog_lost(now)));
    }

    /// Records the loss of unknown items of strict tables, unless other replicas restore them.
    pub fn report_lost_strict_items(&self) {
        self.update_machine(|machine, now| ((), machine.on_strict_items_lost(now)));
    }

    /// Returns whether every loss that was reported so far is durably recorded.
    pub fn is_data_loss_saved(&self) -> bool {
        self.machine.lock().is_data_loss_saved()
    }
}
