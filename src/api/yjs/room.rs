//! One node's copy of a room: its clients, the other nodes that have clients, and the unstored edits.
//!
//! Nodes find each other by announcing their rooms to all peers every few seconds.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use kinfold_causality::id::NodeId;
use kinfold_protocol::relay::RelayMessage;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::document::{Document, EMPTY_UPDATE};
use crate::frames::{self, ClientMessage, PresenceEntry, SyncKind};
use crate::handshake::Grant;
use crate::lock;
use crate::metrics::YjsMetrics;
use crate::outbox::{Close, Outbox};
use crate::presence::{Presence, Source};

/// Interval between checks of the clients' permissions and the peers' liveness.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of those intervals between announcements.
const ANNOUNCEMENT_INTERVALS: u32 = 5;
/// How long a peer stays in the room without an announcement.
const PEER_TIMEOUT: Duration = Duration::from_secs(16);

/// A message between two copies of a room. Append new variants at the end.
#[derive(Serialize, Deserialize)]
enum PeerMessage {
    /// Sent to all peers while the room is open, and in response to a newcomer's announcement.
    Announce { is_new: bool },
    /// Sent when the room closes.
    Depart,
    /// A message of the client protocol: an update, or a change of presence.
    Forward(Bytes),
}

/// A connected client.
pub struct Client {
    pub id: u64,
    pub grant: Grant,
    pub outbox: Outbox,
}

/// An accepted update that is not stored yet.
pub struct Edit {
    pub client: Arc<Client>,
    pub update: Bytes,
    pub accepted_at: Instant,
}

/// The mutable part of a room.
#[derive(Default)]
pub struct RoomState {
    /// The clients by id, which is their order of arrival.
    pub clients: BTreeMap<u64, Arc<Client>>,
    /// The edits that the next write will store.
    pub edits: Vec<Edit>,
    /// The size of those edits and of the ones that are being written.
    pub unstored_bytes: usize,
    pub stored_bytes: usize,
    /// The state vector of each client that waits for the document.
    pub sync_requests: BTreeMap<u64, Bytes>,
    /// What a client that has no new edits responds to a sync request: the stored deletions.
    pub known_update: Bytes,
    /// Whether clients may have received an edit that no node is going to store.
    pub needs_resync: bool,
    presence: Presence,
    /// The other nodes with clients, and when each last announced the room.
    peers: BTreeMap<NodeId, Instant>,
}

impl RoomState {
    /// Sends a message to the local clients, except the one with this id.
    pub fn broadcast(&self, message: &Bytes, except: Option<u64>) {
        let clients = self.clients.values().filter(|client| Some(client.id) != except);
        clients.for_each(|client| client.outbox.send(message));
    }

    /// Removes the presence of a source that is gone. Returns the message that reports it, if any.
    fn remove_source(&mut self, source: Source) -> Option<Bytes> {
        self.needs_resync = true;
        let removals = self.presence.remove(source, Instant::now());
        let message = (!removals.is_empty()).then(|| frames::presence(&removals))?;
        self.broadcast(&message, None);
        Some(message)
    }

    fn remove_peer(&mut self, peer: NodeId) {
        if self.peers.remove(&peer).is_some() {
            self.remove_source(Source::Peer(peer));
        }
    }
}

/// A room with at least one client or unstored edit on this node.
pub struct Room {
    pub document: Document,
    pub metrics: Arc<YjsMetrics>,
    /// Wakes the storage loop.
    pub has_work: Notify,
    state: Mutex<RoomState>,
}

impl Room {
    pub fn new(document: Document, metrics: Arc<YjsMetrics>) -> Self {
        let state = Mutex::new(RoomState { known_update: EMPTY_UPDATE, ..RoomState::default() });
        Room { document, metrics, has_work: Notify::new(), state }
    }

    /// Locks the state. Release it before sending to peers, which can deliver their messages.
    pub fn state(&self) -> MutexGuard<'_, RoomState> {
        lock(&self.state)
    }

    pub fn client_count(&self) -> usize {
        self.state().clients.len()
    }

    /// Returns whether the room has neither clients nor edits.
    pub fn is_idle(&self) -> bool {
        let state = self.state();
        state.clients.is_empty() && state.edits.is_empty()
    }

    pub fn join(&self, client: Arc<Client>) {
        self.state().clients.insert(client.id, client.clone());
        self.send_presence(&client);
    }

    pub fn leave(&self, id: u64) {
        let mut state = self.state();
        state.clients.remove(&id);
        state.sync_requests.remove(&id);
        if let Some(message) = state.remove_source(Source::Socket(id)) {
            self.forward(state, message);
        }
        self.has_work.notify_one();
    }

    pub fn close_all(&self, close: &Close) {
        self.state().clients.values().for_each(|client| client.outbox.close(close.clone()));
    }

    /// Sends the presence of all clients to one of them, if there is any.
    pub fn send_presence(&self, client: &Client) {
        let entries = self.state().presence.entries(|_| true);
        if !entries.is_empty() {
            client.outbox.send(&frames::presence(&entries));
        }
    }

    /// Queues a client's request for the part of the document that its state vector lacks.
    pub fn request_sync(&self, client: &Client, state_vector: Bytes) {
        self.state().sync_requests.insert(client.id, state_vector);
        self.has_work.notify_one();
    }

    /// Relays a valid update and queues it for storage. Returns false, and does neither, if the
    /// document could then exceed `max_bytes`.
    pub fn accept(&self, client: &Arc<Client>, update: &Bytes, max_bytes: u64) -> bool {
        let mut state = self.state();
        if (state.stored_bytes + state.unstored_bytes + update.len()) as u64 > max_bytes {
            return false;
        }
        if state.edits.is_empty() {
            self.has_work.notify_one();
        }
        state.unstored_bytes += update.len();
        state.edits.push(Edit {
            client: client.clone(),
            update: update.clone(),
            accepted_at: Instant::now(),
        });
        self.relay(state, client, update);
        true
    }

    /// Sends a client's update to all other clients, on every node.
    pub fn relay(&self, state: MutexGuard<'_, RoomState>, client: &Client, update: &[u8]) {
        self.metrics.updates.fetch_add(1, Ordering::Relaxed);
        let message = frames::sync(SyncKind::Update, update);
        state.broadcast(&message, Some(client.id));
        self.forward(state, message);
    }

    /// Applies the presence entries that a client or a peer has sent, and distributes the changes.
    pub fn update_presence(&self, source: Source, entries: Vec<PresenceEntry>) {
        let mut state = self.state();
        let changes = state.presence.apply(source, entries, Instant::now());
        let [accepted, outdated] = [changes.accepted, changes.outdated]
            .map(|entries| (!entries.is_empty()).then(|| frames::presence(&entries)));
        accepted.iter().for_each(|message| state.broadcast(message, None));
        match source {
            Source::Socket(id) => {
                if let Some((client, message)) = state.clients.get(&id).zip(outdated) {
                    client.outbox.send(&message);
                }
                if let Some(message) = accepted {
                    self.forward(state, message);
                }
            }
            Source::Peer(peer) => {
                drop(state);
                if let Some(message) = outdated {
                    self.send(&PeerMessage::Forward(message), |node| node == peer);
                }
            }
        }
    }

    /// Sends a message of the client protocol to the peers in the room.
    fn forward(&self, state: MutexGuard<'_, RoomState>, message: Bytes) {
        let peers = Vec::from_iter(state.peers.keys().copied());
        drop(state);
        if !peers.is_empty() {
            self.send(&PeerMessage::Forward(message), |node| peers.contains(&node));
        }
    }

    fn send(&self, message: &PeerMessage, is_recipient: impl Fn(NodeId) -> bool) {
        let payload = postcard::to_stdvec(message).expect("messages have a fixed structure").into();
        self.document
            .node
            .relay(&RelayMessage { key: self.document.key.clone(), payload }, is_recipient);
    }

    /// Handles a message from another node. Ignores one that this release cannot decode.
    pub fn on_peer_message(&self, from: NodeId, payload: &[u8]) {
        match postcard::from_bytes(payload) {
            Ok(PeerMessage::Announce { is_new }) => self.on_announcement(from, is_new),
            Ok(PeerMessage::Depart) => self.state().remove_peer(from),
            Ok(PeerMessage::Forward(message)) => match frames::decode(&message) {
                Some(ClientMessage::Presence(entries)) => {
                    self.update_presence(Source::Peer(from), entries)
                }
                Some(ClientMessage::Sync(SyncKind::Update, _)) => {
                    let mut state = self.state();
                    state.needs_resync = true;
                    state.broadcast(&message, None);
                }
                _ => {}
            },
            Err(_) => {}
        }
    }

    fn on_announcement(&self, from: NodeId, is_new: bool) {
        let mut state = self.state();
        if is_new {
            state.remove_peer(from);
        }
        if state.peers.insert(from, Instant::now()).is_none() {
            let entries = state.presence.entries(|owner| matches!(owner, Source::Socket(_)));
            drop(state);
            self.send(&PeerMessage::Announce { is_new: false }, |node| node == from);
            self.send(&PeerMessage::Forward(frames::presence(&entries)), |node| node == from);
        }
    }

    /// Notifies the peers that this copy of the room has closed.
    pub fn announce_departure(&self) {
        let peers = std::mem::take(&mut self.state().peers);
        self.send(&PeerMessage::Depart, |node| peers.contains_key(&node));
    }

    /// Announces the room, and removes clients and peers that no longer belong in it. Never returns.
    pub async fn maintain(&self) {
        let node = &self.document.node;
        for round in 0_u64.. {
            if round % u64::from(ANNOUNCEMENT_INTERVALS) == 0 {
                self.send(&PeerMessage::Announce { is_new: round == 0 }, |_| true);
            }
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            let (table, now, now_us) =
                (self.document.table(), Instant::now(), node.cluster_time_us());
            let mut state = self.state();
            for client in state.clients.values() {
                if let Err(problem) = table.as_ref().and(client.grant.check(node, now_us).as_ref())
                {
                    client.outbox.close(problem.into());
                }
            }
            for (peer, announced_at) in state.peers.clone() {
                if now > announced_at + PEER_TIMEOUT || !node.is_up(peer) {
                    state.remove_peer(peer);
                }
            }
            state.presence.expire(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_messages_keep_the_encoding_of_release_0_5() {
        for (message, pinned) in [
            (PeerMessage::Announce { is_new: true }, vec![0_u8, 1]),
            (PeerMessage::Depart, vec![1]),
            (PeerMessage::Forward(Bytes::from_static(&[7])), vec![2, 1, 7]),
        ] {
            assert_eq!(postcard::to_stdvec(&message).expect("bytes"), pinned);
        }
    }
}
