//! The rooms of one node.
//!
//! Guarantees: a room exists from the moment that its first client joins until its last client has
//! left and its edits have been stored or given up.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kinfold_api::problem::{ErrorCode, Problem};
use kinfold_causality::id::ItemKey;
use kinfold_node::metrics::max_open_files;

use crate::document::Document;
use crate::handshake::Grant;
use crate::lock;
use crate::metrics::YjsMetrics;
use crate::outbox::{Close, CloseCause, Outbox};
use crate::room::{Client, Room};
use crate::storage::Storage;

/// Maximum number of sockets. They may also use only half of the process's file descriptors.
const MAX_SOCKETS: u64 = 65_536;
/// Maximum number of sockets in one room, because each edit is sent to all of them.
const MAX_ROOM_SOCKETS: usize = 1_024;
/// Maximum number of rooms, each of which reads its item once a second.
const MAX_ROOMS: usize = 16_384;
/// How long a stopping node waits for its rooms.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The open rooms, by item.
pub struct Rooms {
    rooms: Mutex<HashMap<ItemKey, Arc<Room>>>,
    next_client_id: AtomicU64,
    max_sockets: u64,
    is_shutting_down: AtomicBool,
    pub metrics: Arc<YjsMetrics>,
}

/// A client's place in a room, which it leaves on drop.
pub struct Membership {
    pub room: Arc<Room>,
    pub client: Arc<Client>,
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.room.leave(self.client.id);
        self.room.metrics.sockets.fetch_sub(1, Ordering::Relaxed);
        if let Some(cause) = self.client.outbox.close_cause() {
            self.room.metrics.record_close(cause);
        }
    }
}

impl Rooms {
    pub fn new() -> Self {
        Rooms {
            rooms: Mutex::default(),
            next_client_id: AtomicU64::new(0),
            max_sockets: max_open_files().map_or(MAX_SOCKETS, |files| MAX_SOCKETS.min(files / 2)),
            is_shutting_down: AtomicBool::new(false),
            metrics: Arc::default(),
        }
    }

    /// Returns the room of an item, if it is open.
    pub fn get(&self, key: &ItemKey) -> Option<Arc<Room>> {
        lock(&self.rooms).get(key).cloned()
    }

    /// Adds a client to a room, which is opened if needed. Fails if a bound has been reached.
    pub fn join(self: &Arc<Self>, document: Document, grant: Grant) -> Result<Membership, Problem> {
        let mut rooms = lock(&self.rooms);
        if self.is_shutting_down.load(Ordering::Relaxed) {
            return Err(Problem::new(
                ErrorCode::NotReady,
                "the node is shutting down; use another",
            ));
        }
        let is_full = match rooms.get(&document.key) {
            Some(room) => room.client_count() >= MAX_ROOM_SOCKETS,
            None => rooms.len() >= MAX_ROOMS,
        };
        if is_full || self.metrics.sockets.load(Ordering::Relaxed) >= self.max_sockets {
            let detail = "this node has as many sockets or rooms as it can serve; use another node";
            return Err(Problem::new(ErrorCode::Overloaded, detail));
        }
        let room = rooms.entry(document.key.clone()).or_insert_with(|| {
            let room = Arc::new(Room::new(document, self.metrics.clone()));
            self.metrics.rooms.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(self.clone().run(room.clone()));
            room
        });
        let id = self.next_client_id.fetch_add(1, Ordering::Relaxed);
        let client = Arc::new(Client { id, grant, outbox: Outbox::default() });
        room.join(client.clone());
        self.metrics.sockets.fetch_add(1, Ordering::Relaxed);
        Ok(Membership { room: room.clone(), client })
    }

    async fn run(self: Arc<Self>, room: Arc<Room>) {
        let store_until_idle = async {
            let mut storage = Storage::new(&room);
            loop {
                storage.run_until_idle().await;
                // A client joins only while it holds this lock.
                let mut rooms = lock(&self.rooms);
                if room.is_idle() {
                    rooms.remove(&room.document.key);
                    return;
                }
            }
        };
        tokio::select! {
            () = store_until_idle => {}
            () = room.maintain() => {}
        }
        room.announce_departure();
        self.metrics.rooms.fetch_sub(1, Ordering::Relaxed);
    }

    /// Closes all sockets, and waits until the rooms have stored their edits.
    pub async fn shut_down(&self) {
        self.is_shutting_down.store(true, Ordering::Relaxed);
        let close = Close::new(CloseCause::Shutdown, "the node is shutting down");
        lock(&self.rooms).values().for_each(|room| room.close_all(&close));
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
