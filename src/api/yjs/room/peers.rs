//! Shares updates and presence with the other nodes that have clients in a room.
//!
//! Nodes find each other by announcing their rooms to all peers every few seconds.
//!
//! A reconnected client has dropped the presence of the others, but remembers their clocks, and
//! ignores their entries until those advance. The room notices this, because clients send back each
//! entry that they accept, and then makes everyone advance their clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kinfold_causality::id::NodeId;
use kinfold_causality::incarnation::ItemIncarnation;
use tokio::time::Instant;

use super::storage::RESYNC_INTERVAL;
use super::{ClientId, Effect, Room};
use crate::frames::{self, ClientMessage, PresenceEntry, SyncKind};
use crate::peer_messages::{ANNOUNCEMENT_TTL, PeerMessage};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::presence::{Presence, Source};

/// The number of ticks between announcements.
const ANNOUNCEMENT_TICKS: u64 = 5;
/// How long a new client gets to send back the presence of the others.
const ECHO_TIMEOUT: Duration = Duration::from_millis(400);
/// Maximum number of present clients for a renewal, which sends a message for each pair of them.
/// Larger rooms wait for the clients' own renewals.
const MAX_RENEWED_ENTRIES: usize = 128;

/// The other nodes of a room, and the presence of all its clients.
#[derive(Default)]
pub(super) struct Peers {
    /// When each node last announced the room.
    nodes: BTreeMap<NodeId, Instant>,
    presence: Presence,
    /// For each new socket, its deadline and the Yjs clients whose presence it has sent.
    echoes: BTreeMap<ClientId, (Instant, BTreeSet<u64>)>,
    tick_count: u64,
}

impl Room {
    /// Announces the room, and removes peers and presence that have expired. Call it once a second.
    pub fn tick(&mut self, is_up: impl Fn(NodeId) -> bool, now: Instant) {
        self.peers.tick_count += 1;
        if self.peers.tick_count.is_multiple_of(ANNOUNCEMENT_TICKS) {
            self.effects.push(Effect::Announce(PeerMessage::Announce { is_new: false }));
        }
        for (peer, announced_at) in self.peers.nodes.clone() {
            if now > announced_at + ANNOUNCEMENT_TTL || !is_up(peer) {
                self.remove_peer(peer, now);
            }
        }
        self.peers.presence.expire(now);
        // A peer may drop an edit that it has forwarded. A resync makes a client upload all deletions,
        // so it waits for a pause, unless the peer is gone.
        let has_paused = |at: &mut Instant| now >= *at + RESYNC_INTERVAL;
        self.storage.needs_resync |= self.storage.forwarded_at.take_if(has_paused).is_some();
    }

    /// Notifies the peers that this copy of the room has closed.
    pub fn depart(&mut self) {
        self.forward(PeerMessage::Depart);
    }

    /// Handles a message from another node's room, or from any node's replica.
    pub fn on_peer_message(&mut self, from: NodeId, message: PeerMessage, now: Instant) {
        match message {
            PeerMessage::Announce { is_new } => self.on_announcement(from, is_new, now),
            PeerMessage::Depart => self.remove_peer(from, now),
            PeerMessage::Forward(message) => {
                self.on_forwarded(from, ItemIncarnation::default(), &message, now);
            }
            PeerMessage::ForwardUpdate(incarnation, message) => {
                self.on_forwarded(from, incarnation, &message, now);
            }
            PeerMessage::Changed { version } => {
                self.on_item_changed();
                self.send_to(from, PeerMessage::ChangeSeen { version });
            }
            PeerMessage::ChangeSeen { .. } => {}
            PeerMessage::RenewPresence => self.renew_presence(),
        }
    }

    fn on_forwarded(
        &mut self,
        from: NodeId,
        incarnation: ItemIncarnation,
        message: &Bytes,
        now: Instant,
    ) {
        let is_current = incarnation >= self.storage.stored_incarnation
            || is_planted(PlantedBug::RoomRelaysAcrossIncarnations);
        match frames::decode(message) {
            Some(ClientMessage::Presence(entries)) => {
                self.update_presence(Source::Peer(from), entries, now);
            }
            Some(ClientMessage::Sync(SyncKind::Update, _)) if is_current => {
                (self.storage.forwarded_at, self.storage.has_shared_content) = (Some(now), true);
                self.broadcast_update(message, None);
            }
            _ => {}
        }
    }

    fn on_announcement(&mut self, from: NodeId, is_new: bool, now: Instant) {
        if is_new {
            self.remove_peer(from, now);
        }
        if self.peers.nodes.insert(from, now).is_none() {
            let entries = self.peers.presence.entries(|owner| matches!(owner, Source::Socket(_)));
            self.send_to(from, PeerMessage::Announce { is_new: false });
            self.send_to(from, PeerMessage::Forward(frames::presence(&entries)));
        }
    }

    fn remove_peer(&mut self, peer: NodeId, now: Instant) {
        if self.peers.nodes.remove(&peer).is_some() {
            self.remove_source(Source::Peer(peer), now);
        }
    }

    /// Removes the presence of a source that is gone.
    pub(super) fn remove_source(&mut self, source: Source, now: Instant) {
        self.storage.needs_resync = true;
        if let Source::Socket(id) = source {
            self.peers.echoes.remove(&id);
        }
        let removals = self.peers.presence.remove(source, now);
        self.distribute_presence(source, &removals);
    }

    fn send_to(&mut self, node: NodeId, message: PeerMessage) {
        self.effects.push(Effect::Relay(vec![node], message));
    }

    fn forward(&mut self, message: PeerMessage) {
        if !self.peers.nodes.is_empty() {
            self.effects.push(Effect::Relay(self.peers.nodes.keys().copied().collect(), message));
        }
    }

    pub(super) fn forward_update(&mut self, message: Bytes) {
        self.forward(match self.storage.incarnation {
            ItemIncarnation(0) => PeerMessage::Forward(message),
            incarnation => PeerMessage::ForwardUpdate(incarnation, message),
        });
    }

    /// Sends the presence of all clients to one of them, if there is any.
    pub fn send_presence(&mut self, id: ClientId) {
        let entries = self.peers.presence.entries(|_| true);
        if !entries.is_empty() {
            self.effects.push(Effect::Send(id, frames::presence(&entries)));
        }
    }

    pub(super) fn send_first_presence(&mut self, id: ClientId, now: Instant) {
        self.peers.echoes.insert(id, (now + ECHO_TIMEOUT, BTreeSet::new()));
        self.send_presence(id);
    }

    /// Applies the entries that a client or a peer has sent. No [`Room::poll`] needs to follow.
    pub fn update_presence(&mut self, source: Source, entries: Vec<PresenceEntry>, now: Instant) {
        if let Source::Socket(id) = source
            && let Some((_, echoed)) = self.peers.echoes.get_mut(&id)
            && echoed.len() <= MAX_RENEWED_ENTRIES
        {
            echoed.extend(entries.iter().map(|entry| entry.client));
        }
        let changes = self.peers.presence.apply(source, entries, now);
        self.distribute_presence(source, &changes.accepted);
        if !changes.outdated.is_empty() {
            let message = frames::presence(&changes.outdated);
            match source {
                Source::Socket(id) => self.effects.push(Effect::Send(id, message)),
                Source::Peer(peer) => self.send_to(peer, PeerMessage::Forward(message)),
            }
        }
    }

    fn distribute_presence(&mut self, source: Source, entries: &[PresenceEntry]) {
        if entries.is_empty() {
            return;
        }
        let message = frames::presence(entries);
        let clients = self.clients.iter().filter(|(_, client)| client.is_open());
        self.effects.extend(clients.map(|(id, _)| Effect::Send(*id, message.clone())));
        if matches!(source, Source::Socket(_)) {
            self.forward(PeerMessage::Forward(message));
        }
    }

    /// Renews all presence if a new client has ignored some of it. Returns the next deadline.
    pub(super) fn poll_presence(&mut self, now: Instant) -> Option<Instant> {
        loop {
            let oldest = self.peers.echoes.first_entry()?;
            if now < oldest.get().0 {
                return Some(oldest.get().0);
            }
            let (echoed, entries) = (oldest.remove().1, self.peers.presence.entries(|_| true));
            if entries.len() <= MAX_RENEWED_ENTRIES
                && entries.iter().any(|entry| !echoed.contains(&entry.client))
            {
                // One renewal serves all new clients.
                self.peers.echoes.clear();
                self.renew_presence();
                self.forward(PeerMessage::RenewPresence);
            }
        }
    }

    /// Sends each client the removal of its own entry, to which it responds with a higher clock.
    fn renew_presence(&mut self) {
        for id in self.clients.keys() {
            let mut own = self.peers.presence.entries(|owner| owner == Source::Socket(*id));
            own.iter_mut().for_each(|entry| entry.state = None);
            if !own.is_empty() {
                self.effects.push(Effect::Send(*id, frames::presence(&own)));
            }
        }
    }
}
