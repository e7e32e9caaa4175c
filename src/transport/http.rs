//! Peer transport over HTTP: a node upgrades a connection to the peer's client port, then sends
//! binary frames.
//!
//! Each node dials one connection per address and sends all its messages on it. Responses use the
//! connection dialed by the peer. The reverse direction carries only acknowledgements: the total
//! frame bytes received, as a big-endian u64, at most once per [`ACK_INTERVAL_MS`]. A connection
//! without an acknowledgement for [`STALL_TIMEOUT_MS`] is closed. Otherwise, after a network
//! partition heals, it would wait out TCP's retransmission backoff of up to two minutes.
//!
//! Delivery can be delayed, so a forwarded client request carries its remaining timeout, and each
//! queue and connection subtracts the time spent in it.
//!
//! Guarantees, in addition to those of [`Transport`]: sending never calls back into the caller,
//! because a separate task returns rejected messages. Messages fully written to the socket before
//! it broke may have arrived, so they are reported by one [`Input::Disconnected`] instead of as
//! undelivered.

mod accept;
mod age;
pub mod ask;
mod dial;
mod handshake;
mod link;
mod proof;
mod reach;
mod repeated;
#[cfg(test)]
mod tests;
mod write;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tracing::{debug, warn};

use crate::clock::Stopwatch;
use crate::protocol::effect::{Address, Input};
use crate::protocol::id::{ClusterId, NodeId};
use crate::protocol::message::{Introduction, Message};

use repeated::Repeated;

use super::{Deliver, Transport};
use crate::format::{self, frame};
use link::{Letter, Link, Posted};

pub use handshake::{HandshakeError, PEER_PATH, PEER_PROTOCOL};
pub use proof::{Closure, Connection};
pub use reach::PeerTls;

/// Capacity of each peer's send queue: a third of a second of work at about 20 µs per message.
/// Further messages are returned as overloaded.
pub const MAX_QUEUED_MESSAGES: usize = 16_384;
/// Capacity of each peer's send queue in bytes: two frames of the maximum size.
pub const MAX_QUEUED_BYTES: usize = 2 * frame::MAX_FRAME_BYTES;
/// Maximum number of outgoing peer connections: four times the largest supported cluster.
pub const MAX_LINKS: usize = 4096;
/// Maximum number of incoming peer connections. Each costs a task and a read buffer.
pub const MAX_INCOMING: usize = 4096;
/// Maximum number of rejected messages waiting to be reported as undelivered. Further ones are
/// counted and dropped, which the protocol tolerates.
pub const MAX_REFUSED: usize = 65_536;
/// Timeout for connecting and completing the handshake: twice TCP's initial SYN retransmission
/// timeout.
pub const DIAL_TIMEOUT_MS: u64 = 2_000;
/// Time after a connection failure during which messages fail immediately instead of redialing.
/// Kept short, so that the next probe detects a recovered node.
pub const BACKOFF_MS: u64 = 100;
/// Minimum interval between two acknowledgements on a connection.
pub const RECEIPT_EVERY_MS: u64 = 500;
/// Time after which unacknowledged bytes or a blocked write fail the connection. Detection can take
/// up to twice as long.
pub const STALL_MS: u64 = 3_000;
/// Time that a closing connection waits for the peer to read the remaining data.
pub const DRAIN_MS: u64 = 1_000;

/// This node's identity and security settings for peer handshakes.
#[derive(Clone, Debug)]
pub struct Identity {
    pub name: Arc<str>,
    pub node: NodeId,
    /// The `host:port` address that this node advertises to peers.
    pub address: Address,
    /// The cluster id, set once when the node joins or bootstraps a cluster. Shared by all clones.
    pub cluster: Arc<OnceLock<ClusterId>>,
    /// The minimum wire format version that the cluster's catalog requires. Shared by all clones.
    pub oldest: Arc<AtomicU32>,
    /// The authentication required from peers.
    pub closure: Closure,
    /// TLS settings for outgoing peer connections, or `None` for plaintext.
    pub tls: Option<PeerTls>,
}

impl Identity {
    /// Creates the identity of a node that has not joined a cluster yet.
    pub fn new(name: &str, address: &str) -> Self {
        Identity {
            name: Arc::from(name),
            node: NodeId::of(name),
            address: Arc::from(address),
            cluster: Arc::default(),
            oldest: Arc::new(AtomicU32::new(format::FIRST)),
            closure: Closure::default(),
            tls: None,
        }
    }

    /// Sets the peer authentication and TLS settings.
    pub fn closed(mut self, closure: Closure, tls: Option<PeerTls>) -> Self {
        self.closure = closure;
        self.tls = tls;
        self
    }

    /// Returns the wire format versions that this node accepts, in ascending order.
    fn versions(&self, newest: u32) -> Vec<u32> {
        (self.oldest.load(Ordering::Relaxed)..=newest).collect()
    }

    /// Returns the node's cluster id, or `None` if it has not joined a cluster.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Sets the cluster id for all clones. Panics if a different id is already set.
    pub fn join_cluster(&self, cluster: ClusterId) {
        let joined = *self.cluster.get_or_init(|| cluster);
        assert_eq!(joined, cluster, "a node belongs to one cluster for life");
    }
}

/// Queue and connection statistics, for `/metrics`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HttpFigures {
    /// Number of outgoing peer links that are connected, connecting or in backoff.
    pub links: u64,
    /// Number of messages in the send queues of all peers.
    pub queued_messages: u64,
    /// Total frame size of the queued messages.
    pub queued_bytes: u64,
    /// Number of open connections from peers.
    pub incoming: u64,
    /// Number of rejected messages dropped without being reported, because the report queue was
    /// full.
    pub lost: u64,
}

/// A node's HTTP-based peer transport. Clones share the same connections.
#[derive(Clone)]
pub struct HttpTransport {
    shared: Arc<Shared>,
}

/// Locks a mutex, ignoring poisoning. The guarded queues and maps are consistent after every
/// operation.
fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Shared {
    identity: Identity,
    /// The newest wire format version that this node supports.
    newest: u32,
    deliver: Deliver,
    runtime: tokio::runtime::Handle,
    links: RwLock<BTreeMap<Address, Arc<Link>>>,
    /// The connection id and handshake information of each peer connected to this node.
    introductions: Mutex<BTreeMap<NodeId, (u64, Introduction)>>,
    next_connection: AtomicU64,
    told: Repeated,
    incoming: Arc<Semaphore>,
    /// Messages that could not be queued, waiting for a task to report them as undelivered.
    refused: Mutex<Vec<Input>>,
    refused_some: Notify,
    lost: AtomicU64,
    closing: watch::Sender<bool>,
    /// Each task holds a clone of this sender, so the channel closes when all tasks have ended.
    /// `None` once the transport is closing.
    alive: Mutex<Option<mpsc::Sender<Infallible>>>,
    all_ended: tokio::sync::Mutex<mpsc::Receiver<Infallible>>,
}

impl HttpTransport {
    /// Creates a transport that passes incoming messages to `deliver`. Must be called within the
    /// Tokio runtime that will run its tasks.
    pub fn new(identity: Identity, deliver: Deliver) -> Self {
        Self::with_newest(identity, deliver, format::NEWEST)
    }

    /// Creates a transport that supports wire formats only up to `max_format_version`.
    fn with_newest(identity: Identity, deliver: Deliver, newest: u32) -> Self {
        let (alive, all_ended) = mpsc::channel(1);
        let shared = Arc::new(Shared {
            identity,
            newest,
            deliver,
            runtime: tokio::runtime::Handle::current(),
            links: RwLock::default(),
            introductions: Mutex::default(),
            next_connection: AtomicU64::new(0),
            told: Repeated::default(),
            incoming: Arc::new(Semaphore::new(MAX_INCOMING)),
            refused: Mutex::default(),
            refused_some: Notify::new(),
            lost: AtomicU64::new(0),
            closing: watch::Sender::new(false),
            alive: Mutex::new(Some(alive)),
            all_ended: tokio::sync::Mutex::new(all_ended),
        });
        let spawned = shared.spawn(give_back_refused(shared.clone()));
        assert!(spawned, "a new transport is not closing");
        HttpTransport { shared }
    }

    /// Handles a peer's `GET /internal/v1/peer`: responds with 101 and spawns a reader task, or
    /// rejects it with a reason. The server must serve the connection `with_upgrades`.
    pub fn accept<B>(&self, request: Request<B>) -> Response<Full<Bytes>> {
        accept::accept(&self.shared, request)
    }

    /// Returns a peer's handshake information, or `None` if it is not connected. Allows responding
    /// to a node that is not a member yet.
    pub fn introduction(&self, node: NodeId) -> Option<Introduction> {
        let introductions = lock(&self.shared.introductions);
        introductions.get(&node).map(|(_, known)| known.clone())
    }

    /// Returns the current queue and connection statistics.
    pub fn figures(&self) -> HttpFigures {
        let mut figures = HttpFigures {
            incoming: (MAX_INCOMING - self.shared.incoming.available_permits()) as u64,
            lost: self.shared.lost.load(Ordering::Relaxed),
            ..HttpFigures::default()
        };
        let links = self.shared.links.read();
        for link in links.unwrap_or_else(PoisonError::into_inner).values() {
            let (messages, bytes) = link.waiting();
            figures.links += 1;
            figures.queued_messages += messages as u64;
            figures.queued_bytes += bytes as u64;
        }
        figures
    }

    /// Flushes the queues of connected peers, reports other queued messages as undelivered, and
    /// stops all tasks. Later messages are dropped.
    pub async fn close(&self) {
        self.shared.closing.send_replace(true);
        // Drop the original sender, so that the channel closes when the last task exits.
        drop(lock(&self.shared.alive).take());
        let mut all_ended = self.shared.all_ended.lock().await;
        let ended = all_ended.recv();
        let patience = Duration::from_millis(STALL_MS + 2 * DRAIN_MS);
        if tokio::time::timeout(patience, ended).await.is_err() {
            warn!(waited_ms = patience.as_millis(), "peer connections did not close in time");
        }
    }
}

impl Transport for HttpTransport {
    fn send(&self, to: NodeId, address: &Address, message: Message) {
        let identity = &self.shared.identity;
        debug_assert_ne!(to, identity.node, "a node does not write to itself");
        self.shared.post(Some(to), address, message);
    }

    /// An undelivered message is reported with the placeholder node id, because the recipient's id
    /// is unknown.
    fn contact(&self, address: &Address, message: Message) {
        let identity = &self.shared.identity;
        debug_assert_ne!(*address, identity.address, "a node does not write to itself");
        self.shared.post(None, address, message);
    }

    fn require(&self, version: u32) {
        self.shared.identity.oldest.store(version, Ordering::Relaxed);
    }

    fn address_of(&self, node: NodeId) -> Option<Address> {
        self.introduction(node).map(|known| known.address)
    }
}

impl Shared {
    fn cluster(&self) -> Option<ClusterId> {
        self.identity.cluster()
    }

    /// Returns the wire format versions offered to peers in the handshake.
    fn versions(&self) -> Vec<u32> {
        self.identity.versions(self.newest)
    }

    /// Spawns a tracked task. Returns false if the transport is closing.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        let Some(alive) = lock(&self.alive).clone() else {
            return false;
        };
        self.runtime.spawn(async move {
            task.await;
            drop(alive);
        });
        true
    }

    /// Completes once the transport starts closing.
    async fn closing(&self) {
        let mut closing = self.closing.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = closing.wait_for(|closing| *closing).await;
    }

    fn is_closing(&self) -> bool {
        *self.closing.borrow()
    }

    /// Queues a message on the link to `address`, or rejects it if that is not possible.
    fn post(self: &Arc<Self>, to: Option<NodeId>, address: &Address, message: Message) {
        let bytes = frame::room_for(&message);
        let posted = message.time_left_ms().map(|_| Stopwatch::start());
        let mut letter = Letter { to, message, bytes, posted };
        if bytes > frame::HEADER_BYTES + frame::MAX_FRAME_BYTES {
            warn!(%address, ?to, bytes, "a message is too large to send");
            return self.refuse(letter);
        }
        if self.is_closing() {
            return self.refuse(letter);
        }
        // Retry if the link closes between lookup and enqueue. The loop ends, because a new link
        // stays open until it has received a message.
        loop {
            let Some(link) = self.link(address) else {
                return self.refuse(letter);
            };
            match link.post(letter) {
                Posted::Queued => return,
                Posted::Full(back) => return self.refuse(back),
                Posted::Ended(back) => letter = back,
            }
        }
    }

    /// Returns the link to `address`, creating it if necessary. Returns `None` at the link limit or
    /// if the transport is closing.
    fn link(self: &Arc<Self>, address: &Address) -> Option<Arc<Link>> {
        let links = self.links.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(link) = links.get(address) {
            return Some(link.clone());
        }
        drop(links);
        let mut links = self.links.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(link) = links.get(address) {
            return Some(link.clone());
        }
        if links.len() >= MAX_LINKS {
            warn!(%address, max = MAX_LINKS, "too many peer addresses");
            return None;
        }
        let link = Arc::new(Link::new(address.clone()));
        if !self.spawn(dial::run(self.clone(), link.clone())) {
            return None;
        }
        links.insert(address.clone(), link.clone());
        Some(link)
    }

    /// Closes and removes a link whose queue is empty. Returns false if a message was queued in the
    /// meantime.
    fn end_if_empty(&self, link: &Link) -> bool {
        let mut links = self.links.write().unwrap_or_else(PoisonError::into_inner);
        let ended = link.end_if_empty();
        if ended {
            links.remove(link.address());
        }
        ended
    }

    /// Schedules a message that could not be queued to be reported as undelivered by a background
    /// task.
    fn refuse(&self, letter: Letter) {
        let input = undelivered(letter, true);
        if self.is_closing() {
            debug!("a message is dropped: the transport is closing");
            return;
        }
        let mut refused = lock(&self.refused);
        if refused.len() < MAX_REFUSED {
            refused.push(input);
            drop(refused);
            self.refused_some.notify_one();
        } else {
            drop(refused);
            if self.lost.fetch_add(1, Ordering::Relaxed).is_power_of_two() {
                warn!("refused messages are being lost: too many wait to be given back");
            }
        }
    }

    /// Reports a message as undelivered immediately. Call it only from the transport's own tasks.
    fn give_back(&self, letter: Letter) {
        (self.deliver)(&mut vec![undelivered(letter, false)]);
    }
}

fn undelivered(letter: Letter, overloaded: bool) -> Input {
    let Letter { to, message, .. } = letter;
    Input::Undelivered { to: to.unwrap_or(NodeId::NOBODY), message, overloaded }
}

async fn give_back_refused(shared: Arc<Shared>) {
    loop {
        tokio::select! {
            () = shared.refused_some.notified() => {}
            () = shared.closing() => return,
        }
        let mut refused = std::mem::take(&mut *lock(&shared.refused));
        (shared.deliver)(&mut refused);
    }
}
