//! The peer request for a node's report on its config file. It is routed by
//! [`diagnostics`](crate::diagnostics).

use kinfold_causality::id::NodeId;
use kinfold_cluster::config_file::{ConfigReport, MAX_REPORTED_DIFFERENCES};
use serde::{Deserialize, Serialize};

use crate::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use crate::effect::RequestId;
use crate::machine::Machine;
use crate::message::{MessageId, Rejection};
use crate::rpc::PeerRpc;

/// Requests what a node's config file declares, and how it differs from the catalog.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConfigReportRequest;

impl PeerRpc for ConfigReportRequest {
    type Response = ConfigReport;
    type Caller = RequestId;

    fn is_well_formed(&self) -> bool {
        true
    }

    fn is_response_well_formed(report: &ConfigReport) -> bool {
        report.differences.len() <= MAX_REPORTED_DIFFERENCES
    }

    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
        machine.serve_diagnostics(sender, DiagnosticsRequest::ConfigReport(self));
    }

    fn on_response(
        machine: &mut Machine,
        request: RequestId,
        _: (NodeId, MessageId),
        response: Result<ConfigReport, Rejection>,
    ) {
        machine.complete_diagnostics(request, response.ok().map(DiagnosticsResponse::ConfigReport));
    }

    fn on_lost(machine: &mut Machine, request: RequestId, _: (NodeId, MessageId)) {
        machine.complete_diagnostics(request, None);
    }
}
