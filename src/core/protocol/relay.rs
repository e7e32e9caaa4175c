//! Carries messages between the nodes whose clients are editing the same item, and reports changes of
//! that item.
//!
//! The API layer encodes the messages. They get no response, and may be lost or reordered.

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, NodeId};
use serde::{Deserialize, Serialize};

use crate::effect::Effect;
use crate::machine::{Machine, io};
use crate::message::{Message, MessageId, Rejection};
use crate::rpc::{PeerRequest, PeerRpc};

/// A message about one item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RelayMessage {
    pub key: ItemKey,
    pub payload: Bytes,
}

impl PeerRpc for RelayMessage {
    type Response = ();
    type Caller = ();

    fn is_well_formed(&self) -> bool {
        true
    }

    fn is_response_well_formed(_: &()) -> bool {
        true
    }

    fn handle(self, machine: &mut Machine, (from, _): (NodeId, MessageId)) {
        if machine.membership().member(from).is_some() {
            machine.node_state.effects.push(Effect::Relayed { from, message: self });
        }
    }

    fn on_response(_: &mut Machine, (): (), _: (NodeId, MessageId), _: Result<(), Rejection>) {}

    fn on_lost(_: &mut Machine, (): (), _: (NodeId, MessageId)) {}
}

impl Machine {
    /// Sets whether changes of an item's local row emit [`Effect::ItemChanged`]. The caller bounds
    /// the number of such items.
    pub fn set_subscribed(&mut self, key: &ItemKey, is_subscribed: bool) {
        if is_subscribed {
            self.node_state.subscribed_items.insert(key.clone());
        } else {
            self.node_state.subscribed_items.remove(key);
        }
    }

    pub(crate) fn notify_subscribers(&mut self, key: &ItemKey) {
        if self.node_state.subscribed_items.contains(key) {
            self.node_state.effects.push(Effect::ItemChanged { key: key.clone() });
        }
    }

    /// Sends a message to the live peers that support it and satisfy `is_recipient`.
    pub fn relay(
        &mut self,
        message: &RelayMessage,
        is_recipient: impl Fn(NodeId) -> bool,
    ) -> Vec<Effect> {
        let members = self.membership().members();
        let peers: Vec<NodeId> = members
            .map(|member| member.node)
            .filter(|node| *node != self.node_state.me && is_recipient(*node) && self.is_up(*node))
            .collect();
        for peer in peers {
            let id = MessageId(self.node_state.next_id());
            let request = PeerRequest::Relay(message.clone()).into();
            io!(self).send(peer, Message::PeerRequest { id, request });
        }
        std::mem::take(&mut self.node_state.effects)
    }
}
