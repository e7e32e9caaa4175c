//! The peer request for the law violations that a node has found in its real merges. It is routed by
//! [`diagnostics`](crate::diagnostics).

use std::sync::Arc;

use kinfold_causality::dot::Dot;
use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_causality::siblings::Version;
use kinfold_cluster::catalog::{Digest, MAX_MODULE_VERSIONS, ModuleOptions, Table};
use serde::{Deserialize, Serialize};

use crate::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use crate::effect::RequestId;
use crate::machine::Machine;
use crate::message::{MessageId, Rejection};
use crate::rpc::PeerRpc;

/// The number of violations that a node keeps. One is enough to act on.
pub const MAX_VIOLATIONS: usize = 16;

/// The first conflict on which a module version has violated a law in one table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ModuleViolation {
    /// Wall-clock time on the node that found it, in microseconds since the Unix epoch.
    pub at_us: u64,
    pub digest: Digest,
    pub table: Arc<str>,
    /// The table's `reconciler_options` at that time.
    #[serde(with = "kinfold_cluster::catalog::options_as_text")]
    pub options: Option<ModuleOptions>,
    pub key: ItemKey,
    /// The name of the law.
    pub law: Arc<str>,
    /// The number of audited merges that have violated a law, including this one.
    pub count: u64,
    /// The results that differ. Untrusted text, which contains stored values.
    pub description: Arc<str>,
    /// Empty if they were too large to keep, or were not requested.
    pub siblings: Vec<(Dot, Version)>,
}

impl ModuleViolation {
    /// Returns whether `table` is the violation's table, and still merges in the same way.
    pub fn is_active_in(&self, table: &Table) -> bool {
        table.id == self.key.table()
            && table.module.as_ref().is_some_and(|module| module.digest == self.digest)
            && table.definition.reconciler_options == self.options
    }
}

/// Requests all violations of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ViolationsRequest {
    /// The module versions whose violations should have their siblings.
    pub with_siblings: Vec<Digest>,
}

impl PeerRpc for ViolationsRequest {
    type Response = Vec<ModuleViolation>;
    type Caller = RequestId;

    fn is_well_formed(&self) -> bool {
        self.with_siblings.len() <= MAX_MODULE_VERSIONS
    }

    fn is_response_well_formed(violations: &Vec<ModuleViolation>) -> bool {
        violations.len() <= MAX_VIOLATIONS
    }

    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
        machine.serve_diagnostics(sender, DiagnosticsRequest::Violations(self));
    }

    fn on_response(
        machine: &mut Machine,
        request: RequestId,
        _: (NodeId, MessageId),
        response: Result<Vec<ModuleViolation>, Rejection>,
    ) {
        machine.complete_diagnostics(request, response.ok().map(DiagnosticsResponse::Violations));
    }

    fn on_lost(machine: &mut Machine, request: RequestId, _: (NodeId, MessageId)) {
        machine.complete_diagnostics(request, None);
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::dot::Actor;
    use kinfold_causality::id::TableId;
    use serde_json::json;

    use super::*;
    use crate::format::frame::{decode_one, encode};
    use crate::message::Message;
    use crate::rpc::{PeerRequest, PeerResponse};

    #[test]
    fn messages_round_trip() {
        let dot = Dot { actor: Actor::from_bytes([1; 16]), counter: 2 };
        let violation = ModuleViolation {
            at_us: 9,
            digest: Digest([7; 32]),
            table: "t".into(),
            options: serde_json::from_value(json!({"top": 3})).expect("options"),
            key: ItemKey::new(TableId(0), b"k", None),
            law: "idempotent".into(),
            count: 1,
            description: "x".into(),
            siblings: vec![(dot, Version::new(Some("1".into()), "text/plain".into(), 5))],
        };
        let (id, request) = (MessageId(1), PeerRequest::Violations(ViolationsRequest::default()));
        for message in [
            Message::PeerRequest { id, request: request.into() },
            Message::PeerResponse { id, response: PeerResponse::Violations(Ok(vec![violation])) },
        ] {
            let mut frame = bytes::BytesMut::new();
            encode(&message, 10, &mut frame).expect("0.8 supports it");
            assert_eq!(decode_one(&frame, 10), Ok(Some(message)));
        }
    }
}
