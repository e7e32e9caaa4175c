//! Routes the peer requests for diagnostics that each node keeps in memory: module logs and law
//! violations, hot keys, the status of jobs and the reports on its config file and storage.
//!
//! The runtime owns the data and the timeout. The state machine only routes a request and its
//! response.

use kinfold_causality::id::NodeId;
use kinfold_causality::time::Now;
use kinfold_cluster::config_file::ConfigReport;

use crate::config_reports::ConfigReportRequest;
use crate::effect::{Effect, RequestId};
use crate::hot_keys::{HotKeysReport, HotKeysRequest};
use crate::jobs::{JobStatus, JobsRequest};
use crate::machine::{Machine, io};
use crate::message::MessageId;
use crate::module_logs::{LogEntry, ModuleLogRequest};
use crate::module_violations::{ModuleViolation, ViolationsRequest};
use crate::rpc::PeerResponse;
use crate::storage_reports::{StorageReport, StorageReportRequest};

/// A request for one node's diagnostics.
#[derive(Clone, Debug)]
pub enum DiagnosticsRequest {
    ModuleLogs(ModuleLogRequest),
    HotKeys(HotKeysRequest),
    Jobs(JobsRequest),
    ConfigReport(ConfigReportRequest),
    StorageReport(StorageReportRequest),
    Violations(ViolationsRequest),
}

/// The response to the [`DiagnosticsRequest`] variant of the same name.
#[derive(Debug)]
pub enum DiagnosticsResponse {
    ModuleLogs(Vec<LogEntry>),
    HotKeys(HotKeysReport),
    Jobs(Vec<JobStatus>),
    ConfigReport(ConfigReport),
    StorageReport(StorageReport),
    Violations(Vec<ModuleViolation>),
}

impl From<DiagnosticsResponse> for PeerResponse {
    fn from(response: DiagnosticsResponse) -> Self {
        match response {
            DiagnosticsResponse::ModuleLogs(entries) => PeerResponse::ModuleLogs(Ok(entries)),
            DiagnosticsResponse::HotKeys(report) => PeerResponse::HotKeys(Ok(report)),
            DiagnosticsResponse::Jobs(jobs) => PeerResponse::Jobs(Ok(jobs)),
            DiagnosticsResponse::ConfigReport(report) => PeerResponse::ConfigReport(Ok(report)),
            DiagnosticsResponse::StorageReport(report) => PeerResponse::StorageReport(Ok(report)),
            DiagnosticsResponse::Violations(found) => PeerResponse::Violations(Ok(found)),
        }
    }
}

impl Machine {
    /// Sends `query` to `peer`, which must support its format version. The result is an
    /// [`Effect::Diagnostics`].
    pub fn request_diagnostics(
        &mut self,
        now: Now,
        request: RequestId,
        peer: NodeId,
        query: DiagnosticsRequest,
    ) -> (MessageId, Vec<Effect>) {
        self.node_state.now = now;
        let id = match query {
            DiagnosticsRequest::ModuleLogs(query) => io!(self).send_request(peer, request, query),
            DiagnosticsRequest::HotKeys(query) => io!(self).send_request(peer, request, query),
            DiagnosticsRequest::ConfigReport(query) => io!(self).send_request(peer, request, query),
            DiagnosticsRequest::StorageReport(query) => {
                io!(self).send_request(peer, request, query)
            }
            DiagnosticsRequest::Violations(query) => io!(self).send_request(peer, request, query),
            DiagnosticsRequest::Jobs(query) => io!(self).send_request(peer, request, query),
        };
        (id, std::mem::take(&mut self.node_state.effects))
    }

    /// Discards a diagnostics request that has timed out.
    pub fn cancel_diagnostics_request(&mut self, id: MessageId) {
        self.node_state.take_pending_rpc(id);
    }

    /// Passes a peer's request to the runtime, which responds.
    pub(super) fn serve_diagnostics(
        &mut self,
        (to, id): (NodeId, MessageId),
        query: DiagnosticsRequest,
    ) {
        if let Some(address) = self.membership().address(to).cloned() {
            self.node_state.effects.push(Effect::ServeDiagnostics { to, address, id, query });
        }
    }

    /// Passes a peer's response to the runtime. `None` means that the request was lost or rejected.
    pub(super) fn complete_diagnostics(
        &mut self,
        request: RequestId,
        response: Option<DiagnosticsResponse>,
    ) {
        self.node_state.effects.push(Effect::Diagnostics { request, response });
    }
}
