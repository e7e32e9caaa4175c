//! Collects diagnostics that each node keeps in memory from all members.
//!
//! Guarantees: every member either contributes a response or is named in the result.

pub(crate) mod module_logs;
pub(crate) mod strict_status;
mod violations;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kinfold_causality::id::NodeId;
use kinfold_cluster::config_file::ConfigReport;
use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::config_reports::ConfigReportRequest;
use kinfold_protocol::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use kinfold_protocol::effect::Address;
use kinfold_protocol::jobs::{JobStatus, JobsRequest, MAX_REPORTED_JOBS};
use kinfold_protocol::message::{Message, MessageId};
use kinfold_protocol::storage_reports::{StorageReport, StorageReportRequest};
use kinfold_store::Store;

use crate::{ClusterState, Driver, HotKeyCounter, ModuleRegistry, Readiness, Requests};

/// Number of peers queried at a time, which bounds the memory for their responses.
const MAX_CONCURRENT_PEERS: usize = 16;

/// The members that did not contribute to a cluster-wide result, sorted by name.
#[derive(Debug, Default)]
pub struct MissingNodes {
    /// The members that did not respond.
    pub unreachable: Vec<Arc<str>>,
}

/// Returns the status of the jobs that run on a node.
pub type JobSource = Box<dyn Fn() -> Vec<JobStatus> + Send + Sync>;

/// Reports this node's diagnostics, and collects those of its peers.
pub struct Diagnostics {
    driver: Arc<Driver>,
    cluster: Arc<ClusterState>,
    readiness: Arc<Readiness>,
    requests: Arc<Requests>,
    hot_keys: Arc<HotKeyCounter>,
    registry: Arc<dyn ModuleRegistry>,
    store: Arc<dyn Store>,
    job_source: OnceLock<JobSource>,
}

impl Diagnostics {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        cluster: &Arc<ClusterState>,
        readiness: &Arc<Readiness>,
        requests: &Arc<Requests>,
        hot_keys: &Arc<HotKeyCounter>,
        registry: &Arc<dyn ModuleRegistry>,
        store: &Arc<dyn Store>,
    ) -> Arc<Self> {
        Arc::new(Diagnostics {
            driver: driver.clone(),
            cluster: cluster.clone(),
            readiness: readiness.clone(),
            requests: requests.clone(),
            hot_keys: hot_keys.clone(),
            registry: registry.clone(),
            store: store.clone(),
            job_source: OnceLock::default(),
        })
    }

    /// Connects the node's job runner. Panics if the node already has one.
    pub fn set_job_source(&self, source: JobSource) {
        assert!(self.job_source.set(source).is_ok(), "a node has one job runner");
    }

    /// Returns the status of the jobs that run on this node, including a rebuild of its replicas.
    pub fn local_jobs(&self) -> Vec<JobStatus> {
        let rebuild = self.cluster.machine().rebuild_status();
        let jobs = self.job_source.get().into_iter().flat_map(|source| source());
        rebuild.into_iter().chain(jobs).take(MAX_REPORTED_JOBS).collect()
    }

    /// Returns the jobs of all members with the name of their node, those that need attention first.
    /// Each peer has `timeout` to respond.
    pub async fn jobs(&self, timeout: Duration) -> (Vec<(Arc<str>, JobStatus)>, MissingNodes) {
        let mut all_jobs = Vec::new();
        let query = DiagnosticsRequest::Jobs(JobsRequest);
        let missing = self.collect_diagnostics(query, timeout, |node, response| {
            if let DiagnosticsResponse::Jobs(jobs) = response {
                all_jobs.extend(jobs.into_iter().map(|job| (node.clone(), job)));
            }
        });
        let missing = missing.await;
        all_jobs.sort_by_cached_key(|(node, job)| {
            (job.state, job.name.clone(), job.subject.clone(), node.clone())
        });
        (all_jobs, missing)
    }

    /// Returns each member's report on its config file, by node name. Each peer has `timeout` to
    /// respond.
    pub async fn config_reports(
        &self,
        timeout: Duration,
    ) -> (BTreeMap<Arc<str>, ConfigReport>, MissingNodes) {
        let mut reports = BTreeMap::new();
        let query = DiagnosticsRequest::ConfigReport(ConfigReportRequest);
        let missing = self.collect_diagnostics(query, timeout, |node, response| {
            if let DiagnosticsResponse::ConfigReport(report) = response {
                reports.insert(node.clone(), report);
            }
        });
        let missing = missing.await;
        (reports, missing)
    }

    pub(crate) fn local_config_report(&self) -> ConfigReport {
        let is_initializing = self.readiness.config_status.is_initializing();
        let mut report = ConfigReport {
            is_initializing,
            ..self.readiness.config_status.report(&self.cluster.catalog())
        };
        if is_initializing {
            // The tables are about to arrive or to be created, which is not drift.
            (report.differences, report.difference_count) = (Vec::new(), 0);
        }
        report
    }

    /// Runs `query` on every member, including this node, and calls `on_response` with each
    /// member's name and response. Each peer has `timeout` to respond.
    pub(crate) async fn collect_diagnostics(
        &self,
        query: DiagnosticsRequest,
        timeout: Duration,
        mut on_response: impl FnMut(&Arc<str>, DiagnosticsResponse),
    ) -> MissingNodes {
        let (mut missing, mut peers) = (MissingNodes::default(), Vec::new());
        for member in self.cluster.machine().membership().members() {
            if member.status == MemberStatus::Removed || member.name == self.cluster.name {
                continue;
            }
            peers.push((member.node, member.name.clone()));
        }
        on_response(&self.cluster.name, self.local_diagnostics(&query));
        for peers in peers.chunks(MAX_CONCURRENT_PEERS) {
            let mut fetches = Vec::new();
            for (peer, name) in peers {
                // A spawned task cleans up its request even if the client disconnects.
                let fetch = self.requests.clone().fetch_diagnostics(*peer, query.clone(), timeout);
                fetches.push((name, tokio::spawn(fetch)));
            }
            for (name, fetch) in fetches {
                match fetch.await {
                    Ok(Some(response)) => on_response(name, response),
                    _ => missing.unreachable.push(name.clone()),
                }
            }
        }
        missing.unreachable.sort();
        missing
    }

    /// Responds to a peer's request `id`.
    pub(crate) fn serve_diagnostics(
        &self,
        to: NodeId,
        address: &Address,
        id: MessageId,
        query: &DiagnosticsRequest,
    ) {
        let response = self.local_diagnostics(query).into();
        self.driver.transport().send(to, address, Message::PeerResponse { id, response });
    }

    fn local_diagnostics(&self, query: &DiagnosticsRequest) -> DiagnosticsResponse {
        match query {
            DiagnosticsRequest::ConfigReport(_) => {
                DiagnosticsResponse::ConfigReport(self.local_config_report())
            }
            DiagnosticsRequest::StorageReport(query) => {
                DiagnosticsResponse::StorageReport(self.local_storage_report(query))
            }
            DiagnosticsRequest::Violations(query) => {
                DiagnosticsResponse::Violations(self.local_violations(query))
            }
            DiagnosticsRequest::Jobs(_) => DiagnosticsResponse::Jobs(self.local_jobs()),
            DiagnosticsRequest::ModuleLogs(query) => {
                DiagnosticsResponse::ModuleLogs(self.local_module_logs(&query.digests))
            }
            DiagnosticsRequest::HotKeys(query) => {
                DiagnosticsResponse::HotKeys(self.hot_keys.report(query.table))
            }
        }
    }

    /// Returns each member's report on its storage, by node name. Each peer has `timeout` to respond.
    pub async fn storage_reports(
        &self,
        request: StorageReportRequest,
        timeout: Duration,
    ) -> (BTreeMap<Arc<str>, StorageReport>, MissingNodes) {
        let shared_losses =
            self.driver.update_machine(|machine, _| (machine.shared_losses(), Vec::new()));
        let mut reports: BTreeMap<Arc<str>, StorageReport> = BTreeMap::new();
        let query = DiagnosticsRequest::StorageReport(request);
        let missing = self.collect_diagnostics(query, timeout, |node, response| {
            if let DiagnosticsResponse::StorageReport(report) = response {
                reports.insert(node.clone(), report);
            }
        });
        let missing = missing.await;
        // Add what the members have found on earlier disks, or cannot report now.
        for (name, loss) in shared_losses {
            reports.entry(name).or_default().loss.include(&loss);
        }
        (reports, missing)
    }

    pub(crate) fn local_storage_report(&self, request: &StorageReportRequest) -> StorageReport {
        let report =
            self.driver.update_machine(|machine, now| machine.storage_report(now, request));
        let stats = self.store.stats();
        let available_bytes = if report.is_disk_full { Some(0) } else { stats.available_bytes() };
        StorageReport { corrupt_files: stats.corrupt_files, available_bytes, ..report }
    }
}
