//! The peer request that fetches the request counts of a table's busiest partition keys from
//! another node. It is routed by [`diagnostics`](crate::diagnostics).

use bytes::Bytes;
use kinfold_causality::id::{MAX_PARTITION_KEY_BYTES, NodeId, TableId};
use serde::{Deserialize, Serialize};

use crate::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use crate::effect::RequestId;
use crate::machine::Machine;
use crate::message::{MessageId, Rejection};
use crate::rpc::PeerRpc;

/// Requests a node's counts for one table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HotKeysRequest {
    pub table: TableId,
}

/// The client requests to one table that a node has recently received.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HotKeysReport {
    /// The length of the window that the counts cover. Never zero.
    pub window_ms: u64,
    /// The exact number of reads and writes of all partition keys.
    pub total: u64,
    /// The busiest partition keys. If a key occurs more than once, its counts add up.
    pub keys: Vec<KeyCounts>,
}

/// Lower bounds of the number of requests for one partition key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyCounts {
    pub partition_key: Bytes,
    pub reads: u32,
    pub writes: u32,
    /// The Raft leader to which the node routes these requests. `None` if it is unknown or the
    /// table is eventual.
    pub leader: Option<NodeId>,
}

impl PeerRpc for HotKeysRequest {
    type Response = HotKeysReport;
    type Caller = RequestId;

    fn is_well_formed(&self) -> bool {
        true
    }

    fn is_response_well_formed(report: &HotKeysReport) -> bool {
        let has_valid_length =
            |key: &KeyCounts| (1..=MAX_PARTITION_KEY_BYTES).contains(&key.partition_key.len());
        report.window_ms > 0 && report.keys.iter().all(has_valid_length)
    }

    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
        machine.serve_diagnostics(sender, DiagnosticsRequest::HotKeys(self));
    }

    fn on_response(
        machine: &mut Machine,
        request: RequestId,
        _: (NodeId, MessageId),
        response: Result<HotKeysReport, Rejection>,
    ) {
        machine.complete_diagnostics(request, response.ok().map(DiagnosticsResponse::HotKeys));
    }

    fn on_lost(machine: &mut Machine, request: RequestId, _: (NodeId, MessageId)) {
        machine.complete_diagnostics(request, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::frame::{decode_one, encode};
    use crate::message::Message;
    use crate::rpc::{PeerRequest, PeerResponse};

    #[test]
    fn encoding_is_pinned() {
        let id = MessageId(1);
        let request = PeerRequest::HotKeys(HotKeysRequest { table: TableId(7) });
        let request = Message::PeerRequest { id, request: request.into() };
        let key =
            KeyCounts { partition_key: "k".into(), reads: 2, writes: 3, leader: Some(NodeId(4)) };
        let report = HotKeysReport { window_ms: 9, total: 8, keys: vec![key] };
        let empty_window = HotKeysReport { window_ms: 0, ..report.clone() };
        assert!(!PeerResponse::HotKeys(Ok(empty_window)).is_well_formed());
        let response = Message::PeerResponse { id, response: PeerResponse::HotKeys(Ok(report)) };
        for (message, expected) in [
            (request, &[12, 1, 5, 7][..]),
            (response, &[13, 1, 5, 0, 9, 8, 1, 1, b'k', 2, 3, 1, 4]),
        ] {
            let mut frame = bytes::BytesMut::new();
            encode(&message, crate::format::NEWEST, &mut frame).expect("it encodes");
            assert_eq!(frame[8..], *expected);
            assert_eq!(decode_one(&frame, crate::format::NEWEST), Ok(Some(message)));
        }
    }
}
