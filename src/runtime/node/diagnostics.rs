//! Collects diagnostics that each node keeps in memory from all members.
//!
//! Guarantees: every member either contributes a response or is named in the result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kinfold_causality::id::NodeId;
use kinfold_cluster::config_file::ConfigReport;
use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::config_reports::ConfigReportRequest;
use kinfold_protocol::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use kinfold_protocol::effect::{Address, RequestId};
use kinfold_protocol::jobs::{JobStatus, JobsRequest, MAX_REPORTED_JOBS};
use kinfold_protocol::message::{Message, MessageId};
use tokio::sync::oneshot;

use crate::{Node, lock};

/// Number of peers queried at a time, which bounds the memory for their responses.
const MAX_CONCURRENT_PEERS: usize = 16;

/// The members that did not contribute to a cluster-wide result, sorted by name.
#[derive(Debug, Default)]
pub struct MissingNodes {
    /// The members that did not respond.
    pub unreachable: Vec<Arc<str>>,
    /// The members whose release does not support the request.
    pub outdated: Vec<Arc<str>>,
}

/// Returns the status of the jobs that run on a node.
pub type JobSource = Box<dyn Fn() -> Vec<JobStatus> + Send + Sync>;

impl Node {
    /// Connects the node's job runner. Panics if the node already has one.
    pub fn set_job_source(&self, source: JobSource) {
        assert!(self.job_source.set(source).is_ok(), "a node has one job runner");
    }

    /// Returns the status of the jobs that run on this node, including a rebuild of its replicas.
    pub fn local_jobs(&self) -> Vec<JobStatus> {
        let rebuild = self.machine.lock().rebuild_status();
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

    pub(super) fn local_config_report(&self) -> ConfigReport {
        let is_initializing = self.is_creating_tables();
        let mut report =
            ConfigReport { is_initializing, ..self.config_status.report(&self.catalog()) };
        if is_initializing {
            // The tables are about to arrive or to be created, which is not drift.
            (report.differences, report.difference_count) = (Vec::new(), 0);
        }
        report
    }

    /// Runs `query` on every member, including this node, and calls `on_response` with each
    /// member's name and response. Each peer has `timeout` to respond.
    pub(super) async fn collect_diagnostics(
        &self,
        query: DiagnosticsRequest,
        timeout: Duration,
        mut on_response: impl FnMut(&Arc<str>, DiagnosticsResponse),
    ) -> MissingNodes {
        let (mut missing, mut peers) = (MissingNodes::default(), Vec::new());
        for member in self.machine.lock().membership().members() {
            if member.status == MemberStatus::Removed || member.name == self.name {
                continue;
            }
            if member.wire_version < query.format_version() {
                missing.outdated.push(member.name.clone());
            } else {
                peers.push((member.node, member.name.clone()));
            }
        }
        on_response(&self.name, self.local_diagnostics(&query));
        for peers in peers.chunks(MAX_CONCURRENT_PEERS) {
            let mut fetches = Vec::new();
            for (peer, name) in peers {
                // A spawned task cleans up its request even if the client disconnects.
                let fetch = self.to_arc().fetch_diagnostics(*peer, query.clone(), timeout);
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
        missing.outdated.sort();
        missing
    }

    /// Returns a peer's response, or `None` if the peer is down or does not respond in time.
    async fn fetch_diagnostics(
        self: Arc<Self>,
        peer: NodeId,
        query: DiagnosticsRequest,
        timeout: Duration,
    ) -> Option<DiagnosticsResponse> {
        if !self.machine.lock().is_up(peer) {
            return None;
        }
        let request = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        lock(&self.pending_diagnostics).insert(request, sender);
        let id = self
            .update_machine(|machine, now| machine.request_diagnostics(now, request, peer, query));
        let Ok(Ok(response)) = tokio::time::timeout(timeout, receiver).await else {
            self.machine.lock().cancel_diagnostics_request(id);
            lock(&self.pending_diagnostics).remove(&request);
            return None;
        };
        response
    }

    /// Responds to a peer's request `id`.
    pub(super) fn serve_diagnostics(
        &self,
        to: NodeId,
        address: &Address,
        id: MessageId,
        query: &DiagnosticsRequest,
    ) {
        let response = self.local_diagnostics(query).into();
        self.transport().send(to, address, Message::PeerResponse { id, response });
    }

    fn local_diagnostics(&self, query: &DiagnosticsRequest) -> DiagnosticsResponse {
        match query {
            DiagnosticsRequest::ConfigReport(_) => {
                DiagnosticsResponse::ConfigReport(self.local_config_report())
            }
            DiagnosticsRequest::StorageReport(query) => {
                DiagnosticsResponse::StorageReport(self.local_storage_report(query))
            }
            DiagnosticsRequest::Jobs(_) => DiagnosticsResponse::Jobs(self.local_jobs()),
            DiagnosticsRequest::ModuleLogs(query) => {
                DiagnosticsResponse::ModuleLogs(self.local_module_logs(&query.digests))
            }
            DiagnosticsRequest::HotKeys(query) => {
                DiagnosticsResponse::HotKeys(self.local_hot_keys(query.table))
            }
        }
    }
}
