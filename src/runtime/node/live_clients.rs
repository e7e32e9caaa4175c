//! What an API needs to serve clients that stay connected to an item: messages between their nodes,
//! and direct calls to the table's module.

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};
use kinfold_protocol::relay::RelayMessage;
use tokio::sync::oneshot;

use crate::Node;

/// An event that concerns the clients of an item.
pub enum ItemEvent {
    /// A peer has relayed this payload.
    Relayed(NodeId, Bytes),
    /// This node's replica has changed; see [`Node::set_subscribed`].
    Changed,
}

/// Receives an item's events, on any thread. It must not block.
pub type RelayHandler = Box<dyn Fn(&ItemKey, ItemEvent) + Send + Sync>;

impl Node {
    /// Connects the receiver of relayed messages. Panics if the node already has one.
    pub fn set_relay_handler(&self, handler: RelayHandler) {
        assert!(self.relay_handler.set(handler).is_ok(), "a node has one relay handler");
    }

    /// Sets whether the handler receives the changes of an item.
    pub fn set_subscribed(&self, key: &ItemKey, is_subscribed: bool) {
        self.machine.lock().set_subscribed(key, is_subscribed);
    }

    pub(crate) fn on_item_event(&self, key: &ItemKey, event: ItemEvent) {
        if let Some(handler) = self.relay_handler.get() {
            handler(key, event);
        }
    }

    /// Sends a message to the live peers that satisfy `is_recipient`. It may be lost.
    pub fn relay(&self, message: &RelayMessage, is_recipient: impl Fn(NodeId) -> bool) {
        self.update_machine(|machine, _| ((), machine.relay(message, is_recipient)));
    }

    /// Returns whether the failure detector considers a peer alive.
    pub fn is_up(&self, peer: NodeId) -> bool {
        self.machine.lock().is_up(peer)
    }

    /// Runs a module request on this node.
    pub async fn call_module(&self, request: ModuleRequest) -> ModuleResponse {
        let (sender, response) = oneshot::channel();
        // The send fails only if the caller has stopped waiting.
        let on_complete = move |response, _fuel| drop(sender.send(response));
        self.services.module_runner.submit(request, Box::new(on_complete));
        response.await.unwrap_or(ModuleResponse::Overloaded)
    }
}
