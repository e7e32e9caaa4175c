//! The peer request for the state of a node's storage. It is routed by
//! [`diagnostics`](crate::diagnostics).

use kinfold_causality::id::{ItemKey, NodeId};
use serde::{Deserialize, Serialize};

use crate::data_loss::{DataLoss, MAX_LISTED_ITEMS};
use crate::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use crate::effect::RequestId;
use crate::machine::Machine;
use crate::message::{MessageId, Rejection};
use crate::replica::large_rows::MAX_OVERSIZED_ITEMS;
use crate::rpc::PeerRpc;
use crate::unmerged_items::MAX_UNMERGED_ITEMS;

/// Requests a node's [`StorageReport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StorageReportRequest {
    /// Whether an operator acknowledges the loss in the report, so that the node clears it.
    pub acknowledge: bool,
}

/// The problems of a node's storage that an operator must know.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StorageReport {
    pub loss: DataLoss,
    /// Number of database files with corrupt pages, which the next restart salvages.
    pub corrupt_files: u64,
    /// Number of partitions whose leaf index has been missing for longer than a normal start takes.
    pub partitions_without_index: u64,
    pub is_disk_full: bool,
    /// The items that are too large to send to some peer.
    pub oversized_items: Vec<ItemKey>,
    /// The items on which their table's module failed during a read.
    pub unmerged_items: Vec<ItemKey>,
    /// The space for new rows, if it is known.
    pub available_bytes: Option<u64>,
}

impl PeerRpc for StorageReportRequest {
    type Response = StorageReport;
    type Caller = RequestId;

    fn is_well_formed(&self) -> bool {
        true
    }

    fn is_response_well_formed(report: &StorageReport) -> bool {
        report.loss.items.len() <= MAX_LISTED_ITEMS
            && report.oversized_items.len() <= MAX_OVERSIZED_ITEMS
            && report.unmerged_items.len() <= MAX_UNMERGED_ITEMS
    }

    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
        machine.serve_diagnostics(sender, DiagnosticsRequest::StorageReport(self));
    }

    fn on_response(
        machine: &mut Machine,
        request: RequestId,
        _: (NodeId, MessageId),
        response: Result<StorageReport, Rejection>,
    ) {
        machine
            .complete_diagnostics(request, response.ok().map(DiagnosticsResponse::StorageReport));
    }

    fn on_lost(machine: &mut Machine, request: RequestId, _: (NodeId, MessageId)) {
        machine.complete_diagnostics(request, None);
    }
}
