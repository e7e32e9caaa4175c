//! The node's part in the replication of eventual tables between clusters; see
//! [`kinfold_protocol::replication`].

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ClusterId, NodeId, TableId};
use kinfold_cluster::catalog::CatalogChangeError;
use kinfold_protocol::format;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::replication::{Export, ExportStep, Site, SourceRequest, SourceResponse};
use kinfold_protocol::replication_reports::REPLICATION_FORMAT_VERSION;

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

    /// Returns the cluster's id. Fails if this node is not ready, or if a member's release predates
    /// replication.
    pub fn cluster_id(&self) -> Result<ClusterId, AdminError> {
        self.readiness.ensure_ready()?;
        let (machine, min_version) = (self.cluster.machine(), REPLICATION_FORMAT_VERSION);
        let outdated = machine.membership().members_below_format(min_version);
        let nodes: Vec<Arc<str>> = outdated.map(|member| member.name.clone()).collect();
        if !nodes.is_empty() {
            let feature = "replication between clusters".into();
            return Err(CatalogChangeError::NodesTooOld { feature, min_version, nodes }.into());
        }
        machine.membership().cluster().ok_or(AdminError::Busy("the node has not joined a cluster"))
    }

    /// Durably excludes the releases that predate replication from the cluster.
    pub async fn require_format(&self) -> Result<(), AdminError> {
        let version = REPLICATION_FORMAT_VERSION;
        if self.cluster.catalog().min_format_version() < version {
            self.driver
                .update_local_catalog(|catalog| catalog.require_format_version(version))
                .await?;
        }
        Ok(())
    }

    /// Returns the newest format that all members support.
    pub fn format_version(&self) -> u32 {
        self.cluster.machine().membership().common_format_version()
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
