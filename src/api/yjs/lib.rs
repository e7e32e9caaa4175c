//! The WebSocket endpoint for Yjs documents, which speaks the protocol of `y-websocket`.
//!
//! A *room* is one item with its clients. Each node that has clients keeps its own copy of the room,
//! relays their edits to the other such nodes, and stores them in batches. No node owns a room, so
//! there is no failover. Relays may be lost, because each room also follows the stored item.
//!
//! - `handshake`, `token`: who may open a room;
//! - `socket`, `frames`: one client's connection and its messages;
//! - `room`, `presence`, `subscriptions`: the protocol, as pure state machines;
//! - `rooms`, `driver`, `peer_messages`: their timers, locks and messages between nodes;
//! - `document`: access to the table and its module.
//!
//! The table's module interprets updates; `keystroke` recognizes the most frequent ones without it.

mod copies;
mod document;
mod driver;
mod frames;
mod handshake;
mod keystroke;
mod metrics;
mod outbox;
mod peer_messages;
pub mod planted_bugs;
mod presence;
mod room;
mod rooms;
mod small_frames;
mod socket;
mod subscriptions;
mod token;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kinfold_api::ApiRequest;
use kinfold_api::endpoint::{HandlerFuture, buffered};
use kinfold_api::held_bytes::HeldBytes;
use kinfold_api::yjs::YjsHandler;
use kinfold_base::secret::SharedSecrets;
use kinfold_node::Node;

pub use self::metrics::YjsMetrics;
use self::rooms::Rooms;
use self::token::TokenSigner;

/// The Yjs API of one node.
pub struct YjsApi {
    node: Arc<Node>,
    rooms: Arc<Rooms>,
    signer: TokenSigner,
}

impl YjsApi {
    /// Creates the API, and connects it to the node's peers. `secrets` sign the room tokens.
    pub fn start(node: &Arc<Node>, secrets: Option<SharedSecrets>) -> Arc<Self> {
        let rooms = Rooms::start(node);
        Arc::new(YjsApi { node: node.clone(), rooms, signer: TokenSigner::new(secrets) })
    }

    /// Returns the counters of rooms and sockets.
    pub fn metrics(&self) -> Arc<YjsMetrics> {
        self.rooms.metrics.clone()
    }

    /// Closes all sockets, and waits a few seconds at most until their edits are stored.
    pub async fn shut_down(&self) {
        self.rooms.shut_down().await;
    }
}

impl YjsHandler for YjsApi {
    fn open_room<'a>(
        &'a self,
        table: &'a str,
        room: &'a str,
        held_bytes: &'a Arc<HeldBytes>,
        request: &'a mut ApiRequest<'_>,
    ) -> HandlerFuture<'a> {
        buffered(handshake::open_room(self, table, room, held_bytes, request))
    }

    fn issue_token<'a>(
        &'a self,
        table: &'a str,
        request: &'a mut ApiRequest<'_>,
    ) -> HandlerFuture<'a> {
        buffered(token::issue(self, table, request))
    }
}

/// Locks a mutex, ignoring poisoning, so that a panic in one room does not stop the others.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
