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
mod connector;
mod dial;
mod frame_age;
mod handshake;
mod link;
mod peer_auth;
pub mod peer_report;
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
use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::{ClusterId, NodeId};
use kinfold_protocol::effect::{Address, Input};
use kinfold_protocol::format::{self, frame};
use kinfold_protocol::message::{HandshakeIdentity, Message};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tracing::{debug, warn};

use crate::{DeliverFn, Transport};
use link::{EnqueueResult, Link, QueuedMessage};

pub use connector::{PeerTls, PeerTlsPolicy};
pub use handshake::{HandshakeError, PEER_PATH, PEER_PROTOCOL};
pub use peer_auth::{ConnectionAuth, PeerAuthenticator};

/// Capacity of each peer's send queue: a third of a second of work at about 20 µs per message.
/// Further messages are returned as overloaded.
pub const MAX_QUEUED_MESSAGES: usize = 16_384;
/// Capacity of each peer's send queue in bytes: two batches of hints with 1 MiB values. Frames
/// of more than half this size have a separate limit.
pub const MAX_QUEUED_BYTES: usize = 128 << 20;
/// Maximum number of outgoing peer connections: four times the largest supported cluster.
pub const MAX_LINKS: usize = 4096;
/// Maximum number of incoming peer connections. Each costs a task and a read buffer.
pub const MAX_INCOMING_CONNECTIONS: usize = 4096;
/// Maximum number of rejected messages waiting to be reported as undelivered. Further ones are
/// counted and dropped, which the protocol tolerates.
pub const MAX_REJECTED_MESSAGES: usize = 65_536;
/// Timeout for connecting and completing the handshake: twice TCP's initial SYN retransmission
/// timeout.
pub const DIAL_TIMEOUT_MS: u64 = 2_000;
/// Time after a connection failure during which messages fail immediately instead of redialing.
/// Kept short, so that the next probe detects a recovered node.
pub const RECONNECT_BACKOFF_MS: u64 = 100;
/// Minimum interval at which a node acknowledges the bytes received on a peer connection.
pub const ACK_INTERVAL_MS: u64 = 500;
/// A peer connection fails if sent bytes stay unacknowledged, or a socket write stays blocked, for
/// this long. Detection can take up to twice as long.
pub const STALL_TIMEOUT_MS: u64 = 3_000;
/// Time that a closing connection waits for the peer to read the remaining data.
pub const DRAIN_TIMEOUT_MS: u64 = 1_000;

/// This node's identity and security settings for peer handshakes.
#[derive(Clone, Debug)]
pub struct TransportIdentity {
    pub name: Arc<str>,
    pub node: NodeId,
    /// The `host:port` address that this node advertises to peers.
    pub address: Address,
    /// The cluster id, set once when the node joins or bootstraps a cluster. Shared by all clones.
    pub cluster: Arc<OnceLock<ClusterId>>,
    /// The minimum wire format version that the cluster's catalog requires. Shared by all clones.
    pub min_format_version: Arc<AtomicU32>,
    /// The authentication required from peers.
    pub peer_auth: PeerAuthenticator,
    /// TLS settings for peer connections, or `None` for plaintext.
    pub tls: Option<PeerTls>,
}

impl TransportIdentity {
    /// Creates the identity of a node that has not joined a cluster yet.
    pub fn new(name: &str, address: &str) -> Self {
        TransportIdentity {
            name: Arc::from(name),
            node: NodeId::from_name(name),
            address: Arc::from(address),
            cluster: Arc::default(),
            min_format_version: Arc::new(AtomicU32::new(format::OLDEST_PEER)),
            peer_auth: PeerAuthenticator::default(),
            tls: None,
        }
    }

    /// Sets the peer authentication and TLS settings.
    pub fn with_security(mut self, peer_auth: PeerAuthenticator, tls: Option<PeerTls>) -> Self {
        self.peer_auth = peer_auth;
        self.tls = tls;
        self
    }

    /// Returns whether a peer connection may be plaintext.
    fn allows_plaintext(&self) -> bool {
        self.tls.as_ref().is_none_or(PeerTls::allows_plaintext)
    }

    /// Returns the wire format versions that this node accepts, in ascending order.
    fn supported_versions(&self, max_format_version: u32) -> Vec<u32> {
        (self.min_format_version.load(Ordering::Relaxed)..=max_format_version).collect()
    }

    /// Returns the node's cluster id, or `None` if it has not joined a cluster.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Sets the cluster id for all clones. Panics if a different id is already set.
    pub fn join_cluster(&self, cluster: ClusterId) {
        let current_cluster = *self.cluster.get_or_init(|| cluster);
        assert_eq!(current_cluster, cluster, "a running node cannot change clusters");
    }
}

/// Queue and connection statistics, for `/metrics`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransportStats {
    /// Number of outgoing peer links that are connected, connecting or in backoff.
    pub outgoing_links: u64,
    /// Number of messages in the send queues of all peers.
    pub queued_messages: u64,
    /// Total frame size of the queued messages.
    pub queued_bytes: u64,
    /// Number of open connections from peers.
    pub incoming_connections: u64,
    /// Number of unsendable messages that were dropped without notifying the node, because too many
    /// such notifications were already queued.
    pub dropped_messages: u64,
}

/// A node's HTTP-based peer transport. Clones share the same connections.
#[derive(Clone)]
pub struct HttpTransport {
    shared: Arc<TransportState>,
}

/// Locks a mutex, ignoring poisoning. The guarded queues and maps are consistent after every
/// operation.
fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct TransportState {
    identity: TransportIdentity,
    /// The newest wire format version that this node supports.
    max_format_version: u32,
    deliver_inputs: DeliverFn,
    runtime: tokio::runtime::Handle,
    links: RwLock<BTreeMap<Address, Arc<Link>>>,
    /// The connection id and handshake information of each peer connected to this node.
    connected_peers: Mutex<BTreeMap<NodeId, (u64, HandshakeIdentity)>>,
    next_connection_id: AtomicU64,
    incoming_connection_permits: Arc<Semaphore>,
    /// Messages that could not be queued, waiting for a task to report them as undelivered.
    rejected_messages: Mutex<Vec<Input>>,
    rejection_signal: Notify,
    dropped_messages: AtomicU64,
    shutdown_signal: watch::Sender<bool>,
    /// Each task holds a clone of this sender, so the channel closes when all tasks have ended.
    /// `None` once the transport is closing.
    task_guard: Mutex<Option<mpsc::Sender<Infallible>>>,
    tasks_finished: tokio::sync::Mutex<mpsc::Receiver<Infallible>>,
}

impl HttpTransport {
    /// Creates a transport that passes incoming messages to `deliver`. Must be called within the
    /// Tokio runtime that will run its tasks.
    pub fn new(identity: TransportIdentity, deliver: DeliverFn) -> Self {
        Self::with_max_format_version(identity, deliver, format::NEWEST)
    }

    /// Creates a transport that supports wire formats only up to `max_format_version`.
    fn with_max_format_version(
        identity: TransportIdentity,
        deliver_inputs: DeliverFn,
        max_format_version: u32,
    ) -> Self {
        let (task_guard, tasks_finished) = mpsc::channel(1);
        let shared = Arc::new(TransportState {
            identity,
            max_format_version,
            deliver_inputs,
            runtime: tokio::runtime::Handle::current(),
            links: RwLock::default(),
            connected_peers: Mutex::default(),
            next_connection_id: AtomicU64::new(0),
            incoming_connection_permits: Arc::new(Semaphore::new(MAX_INCOMING_CONNECTIONS)),
            rejected_messages: Mutex::default(),
            rejection_signal: Notify::new(),
            dropped_messages: AtomicU64::new(0),
            shutdown_signal: watch::Sender::new(false),
            task_guard: Mutex::new(Some(task_guard)),
            tasks_finished: tokio::sync::Mutex::new(tasks_finished),
        });
        let was_spawned = shared.spawn(report_rejected_messages(shared.clone()));
        assert!(was_spawned, "a new transport is not closing");
        HttpTransport { shared }
    }

    /// Handles a peer's `GET /internal/v1/peer`: responds with 101 and spawns a reader task, or
    /// rejects it with a reason. The server must serve the connection `with_upgrades`.
    pub fn accept<B>(&self, request: Request<B>) -> Response<Full<Bytes>> {
        accept::accept(&self.shared, request)
    }

    /// Returns a peer's handshake information, or `None` if it is not connected. Allows responding
    /// to a node that is not a member yet.
    pub fn connected_peer(&self, node: NodeId) -> Option<HandshakeIdentity> {
        let connected_peers = lock(&self.shared.connected_peers);
        connected_peers.get(&node).map(|(_, peer)| peer.clone())
    }

    /// Returns the current queue and connection statistics.
    pub fn stats(&self) -> TransportStats {
        let mut stats = TransportStats {
            incoming_connections: (MAX_INCOMING_CONNECTIONS
                - self.shared.incoming_connection_permits.available_permits())
                as u64,
            dropped_messages: self.shared.dropped_messages.load(Ordering::Relaxed),
            ..TransportStats::default()
        };
        let links = self.shared.links.read();
        for link in links.unwrap_or_else(PoisonError::into_inner).values() {
            let (messages, bytes) = link.queue_size();
            stats.outgoing_links += 1;
            stats.queued_messages += messages as u64;
            stats.queued_bytes += bytes as u64;
        }
        stats
    }

    /// Flushes the queues of connected peers, reports other queued messages as undelivered, and
    /// stops all tasks. Later messages are dropped.
    pub async fn close(&self) {
        self.shared.shutdown_signal.send_replace(true);
        // Drop the original sender, so that the channel closes when the last task exits.
        drop(lock(&self.shared.task_guard).take());
        let mut tasks_finished = self.shared.tasks_finished.lock().await;
        let all_tasks_finished = tasks_finished.recv();
        let timeout = Duration::from_millis(STALL_TIMEOUT_MS + 2 * DRAIN_TIMEOUT_MS);
        if tokio::time::timeout(timeout, all_tasks_finished).await.is_err() {
            warn!(waited_ms = timeout.as_millis(), "peer connections did not close in time");
        }
    }
}

impl Transport for HttpTransport {
    fn send(&self, to: NodeId, address: &Address, message: Message) {
        let identity = &self.shared.identity;
        debug_assert_ne!(to, identity.node, "a node does not write to itself");
        self.shared.enqueue(Some(to), address, message);
    }

    /// Queues a message for an address. If delivery fails, the recipient is reported as
    /// `NodeId::UNSPECIFIED`, because its id is unknown.
    fn send_to_address(&self, address: &Address, message: Message) {
        let identity = &self.shared.identity;
        debug_assert_ne!(*address, identity.address, "a node does not write to itself");
        self.shared.enqueue(None, address, message);
    }

    fn set_min_format_version(&self, version: u32) {
        let identity = &self.shared.identity;
        identity.min_format_version.store(version, Ordering::Relaxed);
        if let Some(tls) = &identity.tls {
            tls.observe_min_format_version(version);
        }
    }

    fn address_of(&self, node: NodeId) -> Option<Address> {
        self.connected_peer(node).map(|peer| peer.address)
    }
}

impl TransportState {
    fn cluster(&self) -> Option<ClusterId> {
        self.identity.cluster()
    }

    /// Returns the wire format versions offered to peers in the handshake.
    fn supported_versions(&self) -> Vec<u32> {
        self.identity.supported_versions(self.max_format_version)
    }

    /// Spawns a tracked task. Returns false if the transport is closing.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        let Some(task_guard) = lock(&self.task_guard).clone() else {
            return false;
        };
        self.runtime.spawn(async move {
            task.await;
            drop(task_guard);
        });
        true
    }

    /// Completes once the transport starts closing.
    async fn wait_for_close(&self) {
        let mut is_closing = self.shutdown_signal.subscribe();
        // Ignore the result: the wait fails only if the sender is dropped, and `self` owns the
        // sender.
        let _ = is_closing.wait_for(|is_closing| *is_closing).await;
    }

    fn is_closing(&self) -> bool {
        *self.shutdown_signal.borrow()
    }

    /// Queues a message on the link to `address`, or rejects it if that is not possible.
    fn enqueue(self: &Arc<Self>, to: Option<NodeId>, address: &Address, message: Message) {
        let frame_bytes = frame::max_frame_bytes(&message);
        let queue_timer = message.remaining_timeout_ms().map(|_| Stopwatch::start());
        let mut envelope = QueuedMessage { to, message, frame_bytes, queue_timer };
        if frame_bytes > frame::HEADER_BYTES + frame::MAX_FRAME_BYTES {
            warn!(%address, ?to, bytes = frame_bytes, "a message is too large to send");
            return self.reject(envelope);
        }
        if self.is_closing() {
            return self.reject(envelope);
        }
        // Retry if the link closes between lookup and enqueue. The loop ends, because a new link
        // stays open until it has received a message.
        loop {
            let Some(link) = self.get_or_create_link(address) else {
                return self.reject(envelope);
            };
            match link.enqueue(envelope) {
                EnqueueResult::Queued => return,
                EnqueueResult::Full(returned_message) => return self.reject(returned_message),
                EnqueueResult::Closed(returned_message) => envelope = returned_message,
            }
        }
    }

    /// Returns the link to `address`, creating it if necessary. Returns `None` at the link limit or
    /// if the transport is closing.
    fn get_or_create_link(self: &Arc<Self>, address: &Address) -> Option<Arc<Link>> {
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
    fn remove_link_if_idle(&self, link: &Link) -> bool {
        let mut links = self.links.write().unwrap_or_else(PoisonError::into_inner);
        let is_closed = link.close_if_empty();
        if is_closed {
            links.remove(link.address());
        }
        is_closed
    }

    /// Schedules a message that could not be queued to be reported as undelivered by a background
    /// task.
    fn reject(&self, envelope: QueuedMessage) {
        let input = undelivered_input(envelope, true);
        if self.is_closing() {
            debug!("a message is dropped: the transport is closing");
            return;
        }
        let mut rejected_messages = lock(&self.rejected_messages);
        if rejected_messages.len() < MAX_REJECTED_MESSAGES {
            rejected_messages.push(input);
            drop(rejected_messages);
            self.rejection_signal.notify_one();
        } else {
            drop(rejected_messages);
            if self.dropped_messages.fetch_add(1, Ordering::Relaxed).is_power_of_two() {
                warn!("dropping rejected messages: too many are waiting to be reported");
            }
        }
    }

    /// Reports a message as undelivered immediately. Call it only from the transport's own tasks.
    fn report_undelivered(&self, envelope: QueuedMessage) {
        (self.deliver_inputs)(&mut vec![undelivered_input(envelope, false)]);
    }
}

fn undelivered_input(envelope: QueuedMessage, overloaded: bool) -> Input {
    let QueuedMessage { to, message, .. } = envelope;
    Input::Undelivered { to: to.unwrap_or(NodeId::UNSPECIFIED), message, overloaded }
}

async fn report_rejected_messages(shared: Arc<TransportState>) {
    loop {
        tokio::select! {
            biased;
            () = shared.wait_for_close() => return,
            () = shared.rejection_signal.notified() => {}
        }
        let mut rejected_messages = std::mem::take(&mut *lock(&shared.rejected_messages));
        (shared.deliver_inputs)(&mut rejected_messages);
    }
}
