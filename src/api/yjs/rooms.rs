//! The rooms of one node, and the routing of their messages.
//!
//! Guarantees: a room exists from the moment that its first client joins until its last client has
//! left and its edits have been stored or given up.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kinfold_api::problem::{ErrorCode, Problem};
use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_node::metrics::max_open_files;
use kinfold_node::{ItemEvent, Node};
use kinfold_protocol::relay::RelayMessage;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::document::Document;
use crate::driver::{Client, RoomDriver};
use crate::handshake::Grant;
use crate::lock;
use crate::metrics::YjsMetrics;
use crate::outbox::{Close, CloseCause, Outbox};
use crate::peer_messages::PeerMessage;
use crate::room::Room;
use crate::subscriptions::{MAX_SUBSCRIBED_ITEMS, Subscriptions};

/// Interval between checks of the clients' permissions and the peers' liveness.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of rooms that tick before other tasks get their turn.
const TICK_BATCH_ROOMS: usize = 64;
/// Maximum number of sockets. They may also use only half of the process's file descriptors.
const MAX_SOCKETS: u64 = 65_536;
/// Maximum number of sockets in one room, because each edit is sent to all of them.
const MAX_ROOM_SOCKETS: usize = 1_024;
/// Maximum number of rooms, each of which announces itself to all nodes.
const MAX_ROOMS: usize = 16_384;
/// How long a stopping node waits for its rooms.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The open rooms, by item.
pub struct Rooms {
    node: Arc<Node>,
    node_id: NodeId,
    subscriptions: Mutex<Subscriptions>,
    /// A room refers back to this value, so it is owned by its task, and freed with the runtime.
    rooms: Mutex<BTreeMap<ItemKey, Weak<RoomDriver>>>,
    next_client_id: AtomicU64,
    socket_permits: Arc<Semaphore>,
    is_shutting_down: AtomicBool,
    pub metrics: Arc<YjsMetrics>,
}

/// A client's place in a room, which it leaves on drop.
pub struct Membership {
    pub room: Arc<RoomDriver>,
    pub client: Arc<Client>,
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.room.update(|room, now| room.leave(self.client.id, now));
        self.room.rooms.metrics.sockets.fetch_sub(1, Ordering::Relaxed);
        if let Some(cause) = self.client.outbox.close_cause() {
            self.room.rooms.metrics.record_close(cause);
        }
    }
}

impl Rooms {
    /// Creates the rooms, and connects them to the node.
    pub fn start(node: &Arc<Node>) -> Arc<Self> {
        let max_sockets = max_open_files().map_or(MAX_SOCKETS, |files| MAX_SOCKETS.min(files / 2));
        let rooms = Arc::new(Rooms {
            node: node.clone(),
            node_id: NodeId::from_name(node.name()),
            subscriptions: Mutex::new(Subscriptions::new(MAX_SUBSCRIBED_ITEMS)),
            rooms: Mutex::default(),
            next_client_id: AtomicU64::new(0),
            socket_permits: Arc::new(Semaphore::new(max_sockets as usize)),
            is_shutting_down: AtomicBool::new(false),
            metrics: Arc::default(),
        });
        let weak_rooms = Arc::downgrade(&rooms);
        tokio::spawn(Rooms::run_ticks(weak_rooms.clone()));
        node.live_clients.set_relay_handler(Box::new(move |key, event| {
            if let Some(rooms) = weak_rooms.upgrade() {
                rooms.on_event(key, event);
            }
        }));
        rooms
    }

    fn all(&self) -> Vec<Arc<RoomDriver>> {
        lock(&self.rooms).values().filter_map(Weak::upgrade).collect()
    }

    /// Sends a message to the nodes that satisfy `is_recipient`, which may include this one.
    pub fn send(&self, key: &ItemKey, message: PeerMessage, is_recipient: &dyn Fn(NodeId) -> bool) {
        let payload = postcard::to_vec(&message).expect("messages have a fixed structure").into();
        self.node.live_clients.relay(&RelayMessage { key: key.clone(), payload }, is_recipient);
        if is_recipient(self.node_id) {
            self.on_message(key, self.node_id, message);
        }
    }

    fn on_event(&self, key: &ItemKey, event: ItemEvent) {
        match event {
            ItemEvent::Relayed(from, payload) => {
                // A later release may send messages that this one cannot decode.
                if let Ok(message) = postcard::from_bytes(&payload) {
                    self.on_message(key, from, message);
                }
            }
            ItemEvent::Changed => {
                let (nodes, message) = lock(&self.subscriptions).on_change(key);
                self.send(key, message, &|node| nodes.contains(&node));
            }
        }
    }

    fn on_message(&self, key: &ItemKey, from: NodeId, message: PeerMessage) {
        let mut subscriptions = lock(&self.subscriptions);
        let response = subscriptions.on_message(key, from, &message, Instant::now());
        // Every new subscription has a response.
        if response.is_some() {
            self.node.live_clients.set_subscribed(key, subscriptions.contains(key));
        }
        drop(subscriptions);
        if let Some(response) = response {
            self.send(key, response, &|node| node == from);
        }
        // A room is not its own peer.
        if from != self.node_id || matches!(message, PeerMessage::Changed { .. }) {
            let room = lock(&self.rooms).get(key).and_then(Weak::upgrade);
            if let Some(room) = room {
                room.update(|room, now| room.on_peer_message(from, message, now));
            }
        }
    }

    /// Ticks all rooms from one task, because a timer per room would dominate the cost of idle ones.
    async fn run_ticks(rooms: Weak<Self>) {
        loop {
            tokio::time::sleep(TICK_INTERVAL).await;
            let Some(rooms) = rooms.upgrade() else { return };
            rooms.expire_subscriptions();
            for batch in rooms.all().chunks(TICK_BATCH_ROOMS) {
                rooms.tick(batch);
                tokio::task::yield_now().await;
            }
        }
    }

    fn expire_subscriptions(&self) {
        let mut subscriptions = lock(&self.subscriptions);
        for key in subscriptions.expire(Instant::now()) {
            self.node.live_clients.set_subscribed(&key, false);
        }
    }

    fn tick(&self, rooms: &[Arc<RoomDriver>]) {
        let (node, now_us) = (&self.node, self.node.cluster.cluster_time_us());
        for room in rooms {
            let table = room.document.table();
            room.check_clients(|client| {
                table.as_ref()?;
                Ok(client.grant.check(node, now_us)?)
            });
            room.update(|room, now| room.tick(|peer| node.cluster.is_up(peer), now));
        }
    }

    /// Adds a client to a room, which is opened if needed. Fails if a bound has been reached.
    pub fn join(
        self: &Arc<Self>,
        document: Document,
        grant: Grant,
        outbox: Outbox,
    ) -> Result<Membership, Problem> {
        let mut rooms = lock(&self.rooms);
        if self.is_shutting_down.load(Ordering::Relaxed) {
            return Err(Problem::new(
                ErrorCode::NotReady,
                "the node is shutting down; use another",
            ));
        }
        let open_room = rooms.get(&document.key).and_then(Weak::upgrade);
        let is_full = match &open_room {
            Some(room) => room.inspect(Room::client_count) >= MAX_ROOM_SOCKETS,
            None => rooms.len() >= MAX_ROOMS,
        };
        let (false, Ok(_permit)) = (is_full, self.socket_permits.clone().try_acquire_owned())
        else {
            let detail = "this node has as many sockets or rooms as it can serve; use another node";
            return Err(Problem::new(ErrorCode::Overloaded, detail));
        };
        let room = open_room.unwrap_or_else(|| {
            let room = Arc::new(RoomDriver::new(document, self.clone()));
            rooms.insert(room.document.key.clone(), Arc::downgrade(&room));
            self.metrics.rooms.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(self.clone().run(room.clone()));
            room
        });
        let id = self.next_client_id.fetch_add(1, Ordering::Relaxed);
        let client = Arc::new(Client { id, grant, outbox, _permit });
        room.join(client.clone());
        self.metrics.sockets.fetch_add(1, Ordering::Relaxed);
        Ok(Membership { room, client })
    }

    async fn run(self: Arc<Self>, room: Arc<RoomDriver>) {
        loop {
            room.run_until_idle().await;
            // A client joins only while it holds this lock.
            let mut rooms = lock(&self.rooms);
            if room.inspect(Room::is_idle) {
                rooms.remove(&room.document.key);
                break;
            }
        }
        room.update_without_poll(|room, _| room.depart());
        self.metrics.rooms.fetch_sub(1, Ordering::Relaxed);
    }

    /// Closes all sockets, and waits until the rooms have stored their edits.
    pub async fn shut_down(&self) {
        self.is_shutting_down.store(true, Ordering::Relaxed);
        let close = Close::new(CloseCause::Shutdown, "the node is shutting down");
        for room in self.all() {
            room.check_clients(|_| Err(close.clone()));
            room.update(|room, _| room.stop());
        }
        let wait_for_rooms = async {
            while !lock(&self.rooms).is_empty() {
                tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, wait_for_rooms).await.is_err() {
            let rooms = lock(&self.rooms).len();
            tracing::warn!(
                rooms,
                "some Yjs edits were not stored; their clients must reconnect to resend them"
            );
        }
    }
}
