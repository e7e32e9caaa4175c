//! The node's part in the replication of eventual tables between clusters; see
//! [`kinfold_protocol::replication`].

use std::collections::BTreeMap;

use kinfold_causality::id::TableId;
use kinfold_protocol::effect::Input;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::replication::{Export, ExportStep, Site, SourceRequest, SourceResponse};

use crate::Node;

impl Node {
    /// Describes a table for replication. Fails if the table or the layout is unknown.
    pub fn replication_site(&self, table: TableId) -> Result<Site, Rejection> {
        let site = self.machine.lock().replication_site(table);
        site.ok_or_else(|| Rejection::NotReady("the table or the layout is unknown".to_owned()))
    }

    /// Restricts tombstone GC in the given tables to tombstones that every primary had before the
    /// given cluster time, in microseconds. Replaces all earlier holds.
    pub fn set_tombstone_holds(&self, holds: BTreeMap<TableId, u64>) {
        self.machine.lock().set_tombstone_holds(holds);
    }

    /// Serves a well-formed request of a destination cluster.
    pub async fn export(
        &self,
        site: Site,
        request: SourceRequest,
    ) -> Result<SourceResponse, Rejection> {
        let (mut export, mut step) = Export::start(site, request, self.cluster_time_us());
        loop {
            step = match step {
                ExportStep::ReadChanges(params) => {
                    // Bypass `read_changes`, whose lag metric is about the application's consumers.
                    let input = |request| Input::Changes { request, params };
                    export.on_changes(self.call_machine(&self.pending_feed_reads, input).await)
                }
                ExportStep::Scan(request) => export.on_scan(self.scan_page(request).await),
                ExportStep::ReadItems(reads) => export.on_items(self.execute_items(reads).await),
                ExportStep::Respond(response) => return response,
            };
            // Cached rows are read without waiting, which would starve the requests of clients.
            tokio::task::yield_now().await;
        }
    }
}
