//! Carries messages between nodes over HTTP: a node upgrades a connection on the port that serves
//! clients, too, and then sends frames (`format/frame.rs`).
//!
//! Each node dials one connection per address and sends all its messages to that address on it; the
//! other node's answers travel on the connection that the other node dialed. On the way back a
//! dialed connection carries receipts only: how many bytes of frames have arrived so far, a
//! big-endian u64, at most one every [`RECEIPT_EVERY_MS`]. A connection whose bytes are not
//! receipted within [`STALL_MS`] is given up: otherwise, once a network partition heals, TCP would
//! go on waiting for its own backoff, which doubles up to two minutes.
//!
//! The system may deliver late what it was handed. A client's request brings along what is left of
//! its client's time, and each queue and each connection subtracts the time that it took: `age.rs`.
//!
//! Promises: those of [`Transport`]; and `send` and `contact` never call back into the caller,
//! since a task delivers what they refuse. Messages that were handed to the kernel in full before
//! the connection broke are never reported undelivered (they may have arrived): one
//! [`Input::Disconnected`] stands for all of them. `proof.rs` says what peers have to prove, and
//! `reach.rs` when they speak TLS.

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

/// How many messages may wait for one peer: at some 20 µs of work each, a peer needs a third of a
/// second for them. Beyond that the sender is told `overloaded`.
pub const MAX_QUEUED_MESSAGES: usize = 16_384;
/// How many bytes of frames may wait for one peer: two of the largest frames.
pub const MAX_QUEUED_BYTES: usize = 2 * frame::MAX_FRAME_BYTES;
/// How many addresses this node dials at most: four times the largest cluster for which layouts are
/// computed.
pub const MAX_LINKS: usize = 4096;
/// How many peers may be connected to this node at most; each costs a task and
/// a read buffer.
pub const MAX_INCOMING: usize = 4096;
/// How many refused messages may wait to be given back. Further ones are lost, and counted, as any
/// message may be.
pub const MAX_REFUSED: usize = 65_536;
/// How long a dial may take, from the first packet to the agreed version. Twice
/// the first retransmission of a lost SYN.
pub const DIAL_TIMEOUT_MS: u64 = 2_000;
/// How long after a failure messages come back at once instead of dialing again. This is short, so
/// that the next probe finds a node that returns.
pub const BACKOFF_MS: u64 = 100;
/// The shortest time between two receipts.
pub const RECEIPT_EVERY_MS: u64 = 500;
/// How long written bytes may stay without a receipt, or a write may be stuck. It can take twice as
/// long until that is noticed.
pub const STALL_MS: u64 = 3_000;
/// How long a closing connection waits for the other side to read what is left.
pub const DRAIN_MS: u64 = 1_000;

/// How this node introduces itself in every handshake.
#[derive(Clone, Debug)]
pub struct Identity {
    pub name: Arc<str>,
    pub node: NodeId,
    /// Where peers find this node, `host:port`.
    pub address: Address,
    /// The cluster, shared by all clones: set once, when this node joins or founds it.
    pub cluster: Arc<OnceLock<ClusterId>>,
    /// The oldest format version that this node still speaks, from the cluster's catalog. Shared by
    /// all clones.
    pub oldest: Arc<AtomicU32>,
    /// What peers have to prove.
    pub closure: Closure,
    /// How peers are dialled with TLS; none to dial them in plain.
    pub tls: Option<PeerTls>,
}

impl Identity {
    /// A node of this name, which belongs to no cluster yet.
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

    /// The same node, with this closure and TLS.
    pub fn closed(mut self, closure: Closure, tls: Option<PeerTls>) -> Self {
        self.closure = closure;
        self.tls = tls;
        self
    }

    /// The format versions that this node speaks, ascending.
    fn versions(&self, newest: u32) -> Vec<u32> {
        (self.oldest.load(Ordering::Relaxed)..=newest).collect()
    }

    /// The cluster that this node belongs to, if it is in one.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Makes the node a member of this cluster, for this clone and all others. A node never changes
    /// clusters: an id that differs from the first is a bug.
    pub fn join_cluster(&self, cluster: ClusterId) {
        let joined = *self.cluster.get_or_init(|| cluster);
        assert_eq!(joined, cluster, "a node belongs to one cluster for life");
    }
}

/// Figures of queues and connections, for `/metrics`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HttpFigures {
    /// Addresses that are connected, being dialed or backed off from.
    pub links: u64,
    /// Messages that wait to be written, all peers together.
    pub queued_messages: u64,
    /// The bytes of their frames.
    pub queued_bytes: u64,
    /// Connections that peers hold to this node.
    pub incoming: u64,
    /// Refused messages that were lost because too many waited already.
    pub lost: u64,
}

/// The peer wire of one node. Clones share it.
#[derive(Clone)]
pub struct HttpTransport {
    shared: Arc<Shared>,
}

/// Locks even if a task panicked with the lock held: the queues and maps that it guards are whole
/// after every step.
fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Shared {
    identity: Identity,
    /// The newest format version that this node speaks.
    newest: u32,
    deliver: Deliver,
    runtime: tokio::runtime::Handle,
    links: RwLock<BTreeMap<Address, Arc<Link>>>,
    /// Peers that are connected to this node, with the number of the connection
    /// that introduced each.
    introductions: Mutex<BTreeMap<NodeId, (u64, Introduction)>>,
    next_connection: AtomicU64,
    told: Repeated,
    incoming: Arc<Semaphore>,
    /// Messages that `post` refused, until a task gives them back.
    refused: Mutex<Vec<Input>>,
    refused_some: Notify,
    lost: AtomicU64,
    closing: watch::Sender<bool>,
    /// Every task holds a clone; when the last is dropped all tasks have ended.
    /// None once the transport is closing.
    alive: Mutex<Option<mpsc::Sender<Infallible>>>,
    all_ended: tokio::sync::Mutex<mpsc::Receiver<Infallible>>,
}

impl HttpTransport {
    /// Makes a transport that hands what arrives to `deliver`. Call it within a tokio runtime; its
    /// tasks run there.
    pub fn new(identity: Identity, deliver: Deliver) -> Self {
        Self::with_newest(identity, deliver, format::NEWEST)
    }

    /// As [`HttpTransport::new`], but speaking no newer format version than this.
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

    /// Answers a peer's `GET /internal/v1/peer`: 101 and a task that reads its
    /// messages, or a refusal with the reason. The server must serve the
    /// connection `with_upgrades`.
    pub fn accept<B>(&self, request: Request<B>) -> Response<Full<Bytes>> {
        accept::accept(&self.shared, request)
    }

    /// The introduction of the node that is connected to this one under this id, while the
    /// connection lasts. With it a node can be answered that is in no member list yet.
    pub fn introduction(&self, node: NodeId) -> Option<Introduction> {
        let introductions = lock(&self.shared.introductions);
        introductions.get(&node).map(|(_, known)| known.clone())
    }

    /// Figures of queues and connections.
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

    /// Sends what waits for connected peers, gives the rest back, and ends every task. Messages
    /// that are sent afterwards are dropped.
    pub async fn close(&self) {
        self.shared.closing.send_replace(true);
        // Without this sender the receiver below ends with the last task.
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

    /// A contact that is not delivered comes back as a message to
    /// [`NodeId::NOBODY`]: its receiver has no name yet.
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

    /// The format versions that a peer may choose from.
    fn versions(&self) -> Vec<u32> {
        self.identity.versions(self.newest)
    }

    /// Starts a task, unless the transport is closing.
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

    /// Returns once the transport is closing.
    async fn closing(&self) {
        let mut closing = self.closing.subscribe();
        // An error would mean that the sender is gone, and it is in `self`.
        let _ = closing.wait_for(|closing| *closing).await;
    }

    fn is_closing(&self) -> bool {
        *self.closing.borrow()
    }

    /// Queues a message at the link to this address, or refuses it.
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
        // A link may end between being found and being written to, but a new
        // one does not end before it has seen a message.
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

    /// The link to this address, made if there is none; none if there are too
    /// many, or the transport is closing.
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

    /// Removes a link that has no messages. False if one came meanwhile.
    fn end_if_empty(&self, link: &Link) -> bool {
        let mut links = self.links.write().unwrap_or_else(PoisonError::into_inner);
        let ended = link.end_if_empty();
        if ended {
            links.remove(link.address());
        }
        ended
    }

    /// Has a task give back a message that could not be queued.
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

    /// Gives a message back from a task.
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
