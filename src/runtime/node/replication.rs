//! The node's part in the replication of eventual tables between clusters; see
//! [`kinfold_protocol::replication`].

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ClusterId, NodeId, TableId};
use kinfold_protocol::format;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::replication::{Export, ExportStep, Site, SourceRequest, SourceResponse};

use crate::{AdminError, ClusterState, Driver, Readiness, Requests, Scans};

/// Exports tables to other clusters, and shares the status of links with this cluster's members.
pub struct ReplicationSupport {
    driver: Arc<Driver>,
    cluster: Arc<ClusterState>,
    readiness: Arc<Readiness>,
    requests: Arc<Requests>,
    scans: Arc<Scans>,
}

impl ReplicationSupport {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        cluster: &Arc<ClusterState>,
        readiness: &Arc<Readiness>,
        requests: &Arc<Requests>,
        scans: &Arc<Scans>,
    ) -> Arc<Self> {
        Arc::new(ReplicationSupport {
            driver: driver.clone(),
            cluster: cluster.clone(),
            readiness: readiness.clone(),
            requests: requests.clone(),
            scans: scans.clone(),
        })
    }

    /// Describes a table for replication. Fails if the table or the layout is unknown.
    pub fn site(&self, table: TableId) -> Result<Site, Rejection> {
        let site = self.cluster.machine().replication_site(table);
        site.ok_or_else(|| Rejection::NotReady("the table or the layout is unknown".to_owned()))
    }

    /// Restricts tombstone GC in the given tables to tombstones that every primary had before the
    /// given cluster time, in microseconds. Replaces all earlier holds.
    pub fn set_tombstone_holds(&self, holds: BTreeMap<TableId, u64>) {
        self.driver.lock().set_tombstone_holds(holds);
    }

    /// Serves a well-formed request of a destination cluster.
    pub async fn export(
        &self,
        site: Site,
        request: SourceRequest,
    ) -> Result<SourceResponse, Rejection> {
        let (mut export, mut step) = Export::start(site, request, self.cluster.cluster_time_us());
        loop {
            step = match step {
                ExportStep::ReadChanges(params) => {
                    // Bypass `read_changes`, whose lag metric is about the application's consumers.
                    export.on_changes(self.requests.eventual_changes(params).await)
                }
                ExportStep::Scan(request) => export.on_scan(self.scans.scan_page(request).await),
                ExportStep::ReadItems(reads) => {
                    export.on_items(self.requests.execute_items(reads).await)
                }
                ExportStep::Respond(response) => return response,
            };
            // Cached rows are read without waiting, which would starve the requests of clients.
            tokio::task::yield_now().await;
        }
    }

    /// Returns the cluster's id. Fails if this node is not ready.
    pub fn cluster_id(&self) -> Result<ClusterId, AdminError> {
        self.readiness.ensure_ready()?;
        let machine = self.cluster.machine();
        machine.membership().cluster().ok_or(AdminError::Busy("the node has not joined a cluster"))
    }

    /// Returns the newest format in which this cluster writes.
    pub fn format_version(&self) -> u32 {
        self.cluster.catalog().min_format_version()
    }

    /// Records the oldest format of a table's sources, for which new formats of its items wait.
    pub async fn set_linked_format(&self, table: &str, version: u32) -> Result<(), AdminError> {
        let version = Some(version).filter(|version| *version < format::NEWEST);
        if self.cluster.catalog().linked_format(table) == version {
            return Ok(());
        }
        self.driver.update_local_catalog(|catalog| catalog.set_linked_format(table, version)).await
    }

    /// Sends this node's replication status to its live peers.
    pub fn broadcast_report(&self, report: &Bytes) {
        self.driver.update_machine(|machine, _| ((), machine.broadcast_replication_report(report)));
    }

    /// Returns each peer's latest replication status since the previous call.
    pub fn take_reports(&self) -> BTreeMap<NodeId, Bytes> {
        self.driver.lock().take_replication_reports()
    }
}
