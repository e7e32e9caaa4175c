//! What an API needs to serve clients that stay connected to an item: messages between their nodes,
//! and direct calls to the table's module.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_protocol::relay::RelayMessage;

use crate::Driver;

/// An event that concerns the clients of an item.
pub enum ItemEvent {
    /// A peer has relayed this payload.
    Relayed(NodeId, Bytes),
    /// This node's replica has changed; see [`LiveClients::set_subscribed`].
    Changed,
}

/// Receives an item's events, on any thread. It must not block.
pub type RelayHandler = Box<dyn Fn(&ItemKey, ItemEvent) + Send + Sync>;

/// Relays messages between the nodes that serve an item's clients.
pub struct LiveClients {
    driver: Arc<Driver>,
    relay_handler: OnceLock<RelayHandler>,
}

impl LiveClients {
    pub(crate) fn new(driver: &Arc<Driver>) -> Arc<Self> {
        Arc::new(LiveClients { driver: driver.clone(), relay_handler: OnceLock::default() })
    }

    /// Connects the receiver of relayed messages. Panics if the node already has one.
    pub fn set_relay_handler(&self, handler: RelayHandler) {
        assert!(self.relay_handler.set(handler).is_ok(), "a node has one relay handler");
    }

    /// Sets whether the handler receives the changes of an item.
    pub fn set_subscribed(&self, key: &ItemKey, is_subscribed: bool) {
        self.driver.lock().set_subscribed(key, is_subscribed);
    }

    pub(crate) fn on_item_event(&self, key: &ItemKey, event: ItemEvent) {
        if let Some(handler) = self.relay_handler.get() {
            handler(key, event);
        }
    }

    /// Sends a message to the live peers that satisfy `is_recipient`. It may be lost.
    pub fn relay(&self, message: &RelayMessage, is_recipient: impl Fn(NodeId) -> bool) {
        self.driver.update_machine(|machine, _| ((), machine.relay(message, is_recipient)));
    }
}
