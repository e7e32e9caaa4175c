//! Notifies rooms of changes to this node's replica of their item, so that idle rooms read nothing.
//!
//! A room's announcement subscribes it. This is a pure state machine.
//!
//! Guarantees: a room that keeps announcing itself learns of every change, despite lost messages and
//! restarts. A new subscription counts as a change, because earlier changes are unknown.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, NodeId};
use tokio::time::Instant;

use crate::peer_messages::{ANNOUNCEMENT_TTL, PeerMessage};
use crate::planted_bugs::{PlantedBug, is_planted};

/// Maximum number of items with subscribers: the rooms of eight full nodes. Any other room is
/// notified at each announcement, so it polls.
pub const MAX_SUBSCRIBED_ITEMS: usize = 1 << 17;

struct Subscriber {
    announced_at: Instant,
    unacknowledged_version: Option<u64>,
}

/// The nodes that have a room for each item.
pub struct Subscriptions {
    items: BTreeMap<ItemKey, BTreeMap<NodeId, Subscriber>>,
    max_items: usize,
    /// The number of the latest notification for any item.
    version: u64,
}

impl Subscriptions {
    pub fn new(max_items: usize) -> Self {
        Subscriptions { items: BTreeMap::new(), max_items, version: 0 }
    }

    /// Returns whether changes of the item must be passed to [`Self::on_change`].
    pub fn contains(&self, key: &ItemKey) -> bool {
        self.items.contains_key(key)
    }

    /// Handles a room's message, and returns the response, if any.
    pub fn on_message(
        &mut self,
        key: &ItemKey,
        from: NodeId,
        message: &PeerMessage,
        now: Instant,
    ) -> Option<PeerMessage> {
        match message {
            PeerMessage::Announce { .. } => {
                self.subscribe(key, from, now).map(|version| PeerMessage::Changed { version })
            }
            PeerMessage::ChangeSeen { version } => {
                let subscriber = self.items.get_mut(key)?.get_mut(&from)?;
                subscriber.unacknowledged_version.take_if(|latest| *latest == *version);
                None
            }
            _ => None,
        }
    }

    /// Starts or renews a subscription. Returns the version that the node has not acknowledged.
    fn subscribe(&mut self, key: &ItemKey, node: NodeId, now: Instant) -> Option<u64> {
        self.version += 1;
        if self.items.len() >= self.max_items && !self.contains(key) {
            return Some(self.version);
        }
        let new = Subscriber { announced_at: now, unacknowledged_version: Some(self.version) };
        let subscriber = self.items.entry(key.clone()).or_default().entry(node).or_insert(new);
        subscriber.announced_at = now;
        subscriber.unacknowledged_version.filter(|_| !is_planted(PlantedBug::RoomNotifiedOnlyOnce))
    }

    /// Returns the notification of a committed change, and its recipients.
    pub fn on_change(&mut self, key: &ItemKey) -> (Vec<NodeId>, PeerMessage) {
        self.version += 1;
        let mut nodes = Vec::new();
        for (node, subscriber) in self.items.get_mut(key).into_iter().flatten() {
            subscriber.unacknowledged_version = Some(self.version);
            nodes.push(*node);
        }
        (nodes, PeerMessage::Changed { version: self.version })
    }

    /// Ends the subscriptions that were not renewed. Returns the items that have none left.
    pub fn expire(&mut self, now: Instant) -> Vec<ItemKey> {
        let unused = self.items.extract_if(.., |_, subscribers| {
            subscribers.retain(|_, subscriber| now < subscriber.announced_at + ANNOUNCEMENT_TTL);
            subscribers.is_empty()
        });
        unused.map(|(key, _)| key).collect()
    }
}
