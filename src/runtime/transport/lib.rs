//! Node-to-node messaging.
//!
//! The protocol state machine emits one-way messages and matches responses itself, so a
//! [`Transport`] only has to provide best-effort delivery. The [`http`] module implements it over
//! upgraded HTTP connections on the client port. Incoming messages and delivery failures reach the
//! node through a [`DeliverFn`] callback.
//!
//! Guarantees of every transport: messages are checksummed, and arrive intact or not at all. `send`
//! never blocks, and never calls the [`DeliverFn`] itself. All queues are bounded, and a message that
//! cannot be queued or written is promptly returned as [`Input::Undelivered`]. Messages to one peer
//! usually arrive in order, but callers must not rely on that.

pub mod http;

use std::sync::Arc;

use kinfold_causality::id::NodeId;
use kinfold_protocol::effect::{Address, Input};
use kinfold_protocol::message::Message;

/// Callback that drains a batch of inputs received from the network, in order. It may be called
/// from any thread and must not block.
pub type DeliverFn = Arc<dyn Fn(&mut Vec<Input>) + Send + Sync>;

/// Best-effort delivery of messages to other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Queues a message for the node `to` at `address`.
    fn send(&self, to: NodeId, address: &Address, message: Message);

    /// Queues a message for an address whose node id is not known yet, such as a seed.
    fn send_to_address(&self, address: &Address, message: Message);

    /// Sets the minimum [format version](kinfold_protocol::format) that the cluster requires. Peers that do
    /// not support it are rejected.
    fn set_min_format_version(&self, _version: u32) {}

    /// Returns the address that a connected peer announced in its handshake, or `None` if it is not
    /// connected. Allows responding to a node that is not a member yet.
    fn address_of(&self, _node: NodeId) -> Option<Address> {
        None
    }
}
