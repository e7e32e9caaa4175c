//! The peer request that fetches a module's recent log entries from another node. It is routed by
//! [`diagnostics`](crate::diagnostics).

use std::sync::Arc;

use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_cluster::catalog::{Digest, MAX_MODULE_VERSIONS};
use serde::{Deserialize, Serialize};

use crate::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use crate::effect::RequestId;
use crate::machine::Machine;
use crate::message::{MessageId, Rejection};
use crate::rpc::PeerRpc;

/// What a log entry reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LogKind {
    /// The module printed the text.
    Output,
    /// The module returned an error for a value, a state or an operation.
    Rejection,
    /// The module panicked, trapped or exceeded a sandbox limit.
    Failure,
}

impl LogKind {
    /// The number of kinds.
    pub const COUNT: usize = 3;

    /// Returns the kind's name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            LogKind::Output => "output",
            LogKind::Rejection => "rejection",
            LogKind::Failure => "failure",
        }
    }
}

/// A message from one module call. Calls share no state, so it can reveal only the item `key`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogEntry {
    /// Wall-clock time on the node that ran the call, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The module version that ran.
    pub digest: Digest,
    pub table: Arc<str>,
    pub key: ItemKey,
    pub kind: LogKind,
    /// Untrusted text, which may contain stored values and control characters.
    pub text: Arc<str>,
}

/// Requests the log entries of these versions of a module.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ModuleLogRequest {
    pub digests: Vec<Digest>,
}

impl PeerRpc for ModuleLogRequest {
    type Response = Vec<LogEntry>;
    type Caller = RequestId;

    fn is_well_formed(&self) -> bool {
        self.digests.len() <= MAX_MODULE_VERSIONS
    }

    fn is_response_well_formed(_: &Vec<LogEntry>) -> bool {
        true
    }

    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
        machine.serve_diagnostics(sender, DiagnosticsRequest::ModuleLogs(self));
    }

    fn on_response(
        machine: &mut Machine,
        request: RequestId,
        _: (NodeId, MessageId),
        response: Result<Vec<LogEntry>, Rejection>,
    ) {
        machine.complete_diagnostics(request, response.ok().map(DiagnosticsResponse::ModuleLogs));
    }

    fn on_lost(machine: &mut Machine, request: RequestId, _: (NodeId, MessageId)) {
        machine.complete_diagnostics(request, None);
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::TableId;

    use super::*;
    use crate::format::frame::{decode_one, encode};
    use crate::message::Message;
    use crate::rpc::{PeerRequest, PeerResponse};

    #[test]
    fn encoding_is_pinned() {
        let (id, digest, key) =
            (MessageId(1), Digest([7; 32]), ItemKey::new(TableId(0), b"k", None));
        let request = PeerRequest::ModuleLogs(ModuleLogRequest { digests: vec![digest] });
        let request = Message::PeerRequest { id, request: request.into() };
        let request_bytes = [&[12, 1, 3, 1][..], &digest.0].concat();
        let response_bytes =
            [&[13, 1, 3, 0, 1, 9][..], &digest.0, b"\x01t\x0b", key.as_bytes(), b"\x02\x01x"]
                .concat();
        let entry = LogEntry {
            at_us: 9,
            digest,
            table: "t".into(),
            key,
            kind: LogKind::Failure,
            text: "x".into(),
        };
        let response =
            Message::PeerResponse { id, response: PeerResponse::ModuleLogs(Ok(vec![entry])) };
        for (message, expected) in [(request, request_bytes), (response, response_bytes)] {
            let mut frame = bytes::BytesMut::new();
            encode(&message, crate::format::NEWEST, &mut frame).expect("it encodes");
            assert_eq!(frame[8..], expected[..]);
            assert_eq!(decode_one(&frame, crate::format::NEWEST), Ok(Some(message)));
        }
    }
}
