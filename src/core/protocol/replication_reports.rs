//! Carries the status of replications between the nodes of a destination cluster.
//!
//! Lag changes constantly, and an idle cluster must not write, so nodes broadcast it instead of
//! storing it. A report gets no response. If one is lost, the next one replaces it.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_causality::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::effect::Effect;
use crate::machine::{Machine, io};
use crate::message::{Message, MessageId, Rejection};
use crate::rpc::{PeerRequest, PeerRpc};

/// A node's replication status, which the API layer encodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicationReport(pub Bytes);

impl PeerRpc for ReplicationReport {
    type Response = ();
    type Caller = ();

    fn is_well_formed(&self) -> bool {
        true
    }

    fn is_response_well_formed(_: &()) -> bool {
        true
    }

    fn handle(self, machine: &mut Machine, (sender, _): (NodeId, MessageId)) {
        if machine.membership().member(sender).is_some() {
            machine.replication_reports.insert(sender, self.0);
        }
    }

    fn on_response(_: &mut Machine, (): (), _: (NodeId, MessageId), _: Result<(), Rejection>) {}

    fn on_lost(_: &mut Machine, (): (), _: (NodeId, MessageId)) {}
}

impl Machine {
    /// Sends a report to all live peers.
    pub fn broadcast_replication_report(&mut self, report: &Bytes) -> Vec<Effect> {
        let members = self.membership().members();
        let peers: Vec<NodeId> = members
            .map(|member| member.node)
            .filter(|node| *node != self.node_state.me && self.is_up(*node))
            .collect();
        for peer in peers {
            let id = MessageId(self.node_state.next_id());
            let request = PeerRequest::ReplicationReport(ReplicationReport(report.clone())).into();
            io!(self).send(peer, Message::PeerRequest { id, request });
        }
        std::mem::take(&mut self.node_state.effects)
    }

    /// Returns each peer's latest report since the previous call.
    pub fn take_replication_reports(&mut self) -> BTreeMap<NodeId, Bytes> {
        std::mem::take(&mut self.replication_reports)
    }
}
