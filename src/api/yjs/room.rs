//! One node's copy of a room, as a pure state machine.
//!
//! The caller passes in messages, results and the time, calls [`Room::poll`], and executes the
//! [`Effect`]s in order. This file has the clients; `edits` accepts their updates, `storage` stores
//! them and follows the stored item, and `peers` has the other nodes and presence.
//!
//! Guarantees, which `model` checks:
//!
//! - A received edit is stored, or its author is disconnected with an error. If the author has left,
//!   only a deletion or a rejection by the table drops the edit, and a rejection is reported.
//! - A connected client receives every stored edit.
//! - An edit that a crashed node relayed but never stored is fetched from a client.
//! - A client belongs to one incarnation of the item, and writes to no later one.

mod edits;
#[cfg(test)]
mod model;
mod peers;
mod storage;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kinfold_causality::id::NodeId;
use tokio::time::Instant;

pub use self::edits::Check;
use self::edits::{Edits, Inbox};
use self::peers::Peers;
use self::storage::Storage;
pub use self::storage::{Comparison, Content, Snapshot, Task, TaskResult};
use crate::outbox::Close;
use crate::peer_messages::PeerMessage;
use crate::presence::Source;
use crate::token::Access;

/// How long a new client's first read waits for its sync request, so that one read serves both.
const FIRST_REQUEST_DELAY: Duration = Duration::from_millis(200);
/// How long a room remembers that it has disconnected an author. `y-websocket` retries within 2.5 s.
const REJECTION_TTL: Duration = Duration::from_secs(10);
/// How long the document is withheld from a client that does not respond to the room's sync request.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a socket. Later sockets have higher ids.
pub type ClientId = u64;

/// An action that a room requests.
#[derive(Debug)]
pub enum Effect {
    Send(ClientId, Bytes),
    Close(ClientId, Close),
    /// No later effect refers to this client.
    Release(ClientId),
    /// Sends a message to every node, including this one.
    Announce(PeerMessage),
    Relay(Vec<NodeId>, PeerMessage),
    /// Validates updates. The result goes to [`Room::on_checked`].
    Check(ClientId, Check),
    /// Accesses the document. The result goes to [`Room::on_task_result`].
    Run(Task),
    /// Reports the number of updates that were accepted.
    Accepted(usize),
    /// Reports updates that will not be stored, although someone may rely on them.
    Dropped(usize, Close),
}

/// A socket. It outlives its connection while it has unstored edits.
struct Client {
    access: Access,
    joined_at: Instant,
    /// Whether a read that began after the client joined has determined its incarnation. Until
    /// then, it exchanges no updates.
    is_admitted: bool,
    has_left: bool,
    /// Whether the room has disconnected it with an error.
    is_closed: bool,
    sync_request: Option<SyncRequest>,
    /// Until when the room waits for the client's edits before it sends the document. Set after a
    /// rejection, because `y-websocket` backs off only if it has not received the document.
    upload_deadline: Option<Instant>,
    inbox: Inbox,
}

/// A client's request for the part of the document that it lacks.
struct SyncRequest {
    state_vector: Bytes,
    /// Whether the client's earlier updates have been accepted.
    is_due: bool,
}

impl Client {
    fn is_open(&self) -> bool {
        !self.has_left && !self.is_closed
    }

    /// Returns when the client next needs a snapshot, if it does.
    fn poll(&mut self, now: Instant) -> Option<Instant> {
        self.upload_deadline.take_if(|deadline| *deadline <= now);
        if let Some(request) = &mut self.sync_request {
            request.is_due |= self.upload_deadline.is_none() && self.inbox.is_all_accepted();
        }
        match &self.sync_request {
            _ if self.is_closed => None,
            None if !self.is_admitted => Some(self.joined_at + FIRST_REQUEST_DELAY),
            None => None,
            Some(request) if request.is_due || !self.is_admitted => Some(now),
            Some(_) => self.upload_deadline,
        }
    }
}

/// The clients of one item on one node, and their unstored edits.
pub struct Room {
    clients: BTreeMap<ClientId, Client>,
    edits: Edits,
    storage: Storage,
    peers: Peers,
    /// The table's `max_value_bytes`, or why it accepts no writes. The caller keeps it current.
    pub write_limit: Result<u64, Close>,
    /// Until when an author that was disconnected is likely to return with the same edits.
    rejection_expires_at: Option<Instant>,
    is_stopping: bool,
    effects: Vec<Effect>,
}

impl Room {
    pub fn new(write_limit: Result<u64, Close>, now: Instant) -> Self {
        Room {
            clients: BTreeMap::new(),
            edits: Edits::default(),
            storage: Storage::new(now),
            peers: Peers::default(),
            write_limit,
            rejection_expires_at: None,
            is_stopping: false,
            effects: vec![Effect::Announce(PeerMessage::Announce { is_new: true })],
        }
    }

    /// Removes and returns the pending effects.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns the number of clients, including those that have left unstored edits.
    pub fn client_count(&self) -> usize {
        self.clients.len()
    }

    /// Returns whether the room can be closed.
    pub fn is_idle(&self) -> bool {
        self.clients.is_empty() && (self.is_stopping || self.rejection_expires_at.is_none())
    }

    pub fn join(&mut self, id: ClientId, access: Access, now: Instant) {
        let awaits_upload = access == Access::Write && self.rejection_expires_at.is_some();
        let client = Client {
            access,
            joined_at: now,
            is_admitted: false,
            has_left: false,
            is_closed: false,
            sync_request: None,
            upload_deadline: awaits_upload.then_some(now + UPLOAD_TIMEOUT),
            inbox: Inbox::default(),
        };
        self.clients.insert(id, client);
        self.send_first_presence(id, now);
    }

    pub fn leave(&mut self, id: ClientId, now: Instant) {
        if let Some(client) = self.clients.get_mut(&id) {
            (client.has_left, client.sync_request) = (true, None);
        }
        self.remove_source(Source::Socket(id), now);
    }

    /// Queues a client's request for the part of the document that its state vector lacks.
    pub fn request_sync(&mut self, id: ClientId, state_vector: Bytes) {
        if let Some(client) = self.clients.get_mut(&id).filter(|client| client.is_open()) {
            client.sync_request = Some(SyncRequest { state_vector, is_due: false });
        }
    }

    /// Stores edits without delay from now on, because the node is shutting down.
    pub fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Starts the work that is due. Returns when to call it again if nothing else happens.
    pub fn poll(&mut self, now: Instant) -> Option<Instant> {
        if self.rejection_expires_at.take_if(|at| *at <= now).is_some() {
            self.edits.oversized = None;
        }
        let finished = self
            .clients
            .extract_if(.., |_, client| client.has_left && client.inbox.is_all_stored());
        self.effects.extend(finished.map(|(id, _)| Effect::Release(id)));
        self.start_checks();
        let snapshot_at = self.clients.values_mut().filter_map(|client| client.poll(now)).min();
        let task_at = self.poll_storage(snapshot_at, now);
        [task_at, self.poll_presence(now), self.rejection_expires_at].into_iter().flatten().min()
    }

    /// Sends an update to the admitted clients, except its author.
    fn broadcast_update(&mut self, message: &Bytes, author: Option<ClientId>) {
        for (id, client) in &self.clients {
            if client.is_admitted && client.is_open() && Some(*id) != author {
                self.effects.push(Effect::Send(*id, message.clone()));
            }
        }
    }

    /// Disconnects a client with an error, unless it has left.
    fn close(&mut self, id: ClientId, close: &Close) {
        let Some(client) = self.clients.get_mut(&id).filter(|client| client.is_open()) else {
            return;
        };
        (client.is_closed, client.sync_request) = (true, None);
        self.effects.push(Effect::Close(id, close.clone()));
        let count = client.inbox.discard_unchecked();
        if self.is_stopping && count > 0 {
            self.effects.push(Effect::Dropped(count, close.clone()));
        }
    }

    /// Disconnects a client because of its edits.
    fn close_author(&mut self, id: ClientId, close: &Close, now: Instant) {
        self.rejection_expires_at = Some(now + REJECTION_TTL);
        self.close(id, close);
    }
}
