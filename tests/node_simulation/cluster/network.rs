//! A model of TCP: ordered byte streams with seeded delays, flow control, partitions and resets.
//!
//! A partition delays packets until it ends, as retransmissions do. A machine that loses power sends
//! nothing, so its peers keep their connections until they next write to them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::task::Waker;

use bytes::{Bytes, BytesMut};
use kinfold_base::clock::SeededRng;

use super::{output, server};

/// One packet in this many is delayed by up to [`MAX_SPIKE_MS`], so that others overtake it.
const SPIKE_ODDS: u64 = 100;
/// Well below the server's timeouts, because runs without faults have spikes too.
const MAX_SPIKE_MS: u64 = 40;

/// Identifies one end of a connection.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub struct SocketId {
    connection: u64,
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

impl SocketId {
    /// Returns the other end.
    pub fn peer(self) -> Self {
        SocketId { local: self.remote, remote: self.local, ..self }
    }
}

/// What one end of a connection sends to the other.
#[derive(Debug)]
pub enum Packet {
    Syn,
    SynAck,
    Data(Bytes),
    Fin,
    Reset,
}

/// The kernel's state of an open socket.
#[derive(Default)]
pub struct SocketState {
    pub is_connected: bool,
    pub is_at_eof: bool,
    pub error: Option<ErrorKind>,
    pub received: BytesMut,
    pub received_at_ms: u64,
    /// The bytes that this socket has sent and its peer has not yet read.
    pub unread_bytes: usize,
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
}

/// The connections that a listening socket has not yet accepted.
#[derive(Default)]
pub struct Backlog {
    pub sockets: VecDeque<SocketId>,
    pub acceptor: Option<Waker>,
}

/// Wakes the task in `slot`, if any.
pub fn wake(slot: &mut Option<Waker>) {
    if let Some(waker) = slot.take() {
        waker.wake();
    }
}

/// The sockets of all machines, and the packets between them.
pub struct Network {
    pub now_ms: u64,
    pub sockets: BTreeMap<SocketId, SocketState>,
    pub ports: BTreeMap<SocketAddr, Backlog>,
    /// The packets for each socket, with their earliest arrival times. No queue is empty.
    in_flight: BTreeMap<SocketId, VecDeque<(u64, Packet)>>,
    cut_links: BTreeSet<(IpAddr, IpAddr)>,
    connection_count: u64,
    max_latency_ms: u64,
    rng: SeededRng,
    trace: DefaultHasher,
}

impl Network {
    /// Creates a network whose latency the seed decides.
    pub fn new(seed: u64) -> Self {
        let mut rng = SeededRng::from_seed(seed);
        Network {
            now_ms: 0,
            sockets: BTreeMap::new(),
            ports: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            connection_count: 0,
            max_latency_ms: 1 << (rng.next_u64() % 4),
            rng,
            trace: DefaultHasher::new(),
        }
    }

    /// Returns a hash of all delivered packets and their arrival times.
    pub fn trace_hash(&self) -> u64 {
        self.trace.finish()
    }

    /// Cuts or restores the link between two machines.
    pub fn set_partitioned(&mut self, a: IpAddr, b: IpAddr, is_partitioned: bool) {
        for link in [(a, b), (b, a)] {
            if is_partitioned {
                self.cut_links.insert(link);
            } else {
                self.cut_links.remove(&link);
            }
        }
    }

    /// Opens a socket, and starts its handshake.
    pub fn connect(&mut self, from: IpAddr, remote: SocketAddr) -> SocketId {
        self.connection_count += 1;
        let id = SocketId { connection: self.connection_count, local: (from, 0).into(), remote };
        self.sockets.insert(id, SocketState::default());
        self.send(id, Packet::Syn);
        id
    }

    /// Sends a packet, unless the calling process has crashed.
    pub fn send(&mut self, from: SocketId, packet: Packet) {
        if server::current_host().is_some_and(|host| host.disk.is_halted()) {
            return;
        }
        let is_spike = self.rng.next_u64().is_multiple_of(SPIKE_ODDS);
        let max_delay_ms = if is_spike { MAX_SPIKE_MS } else { self.max_latency_ms };
        let arrival_ms = self.now_ms + 1 + self.rng.next_u64() % max_delay_ms;
        self.in_flight.entry(from.peer()).or_default().push_back((arrival_ms, packet));
    }

    /// Closes a socket. Unread data makes that a reset.
    pub fn close(&mut self, id: SocketId) {
        if let Some(socket) = self.sockets.remove(&id) {
            self.send(id, if socket.received.is_empty() { Packet::Fin } else { Packet::Reset });
        }
    }

    /// Resets every connection of a machine.
    pub fn reset_connections(&mut self, ip: IpAddr) {
        let is_affected = |id: &SocketId| id.local.ip() == ip || id.remote.ip() == ip;
        for id in Vec::from_iter(self.sockets.keys().copied().filter(is_affected)) {
            self.send(id.peer(), Packet::Reset);
        }
    }

    /// Returns the arrival time and the receiver of the next packet that no partition blocks.
    pub fn next_arrival(&self) -> Option<(u64, SocketId)> {
        let arrivals = self.in_flight.iter().map(|(id, packets)| (packets[0].0, *id));
        arrivals.filter(|(_, id)| !self.cut_links.contains(&(id.local.ip(), id.remote.ip()))).min()
    }

    /// Delivers the packets that are due at `now_ms`. Returns whether there were any.
    pub fn advance_to(&mut self, now_ms: u64) -> bool {
        self.now_ms = now_ms;
        let mut has_delivered = false;
        while let Some((_, id)) = self.next_arrival().filter(|(at_ms, _)| *at_ms <= now_ms) {
            let packets = self.in_flight.get_mut(&id).expect("a packet is due");
            let (_, packet) = packets.pop_front().expect("no queue is empty");
            if packets.is_empty() {
                self.in_flight.remove(&id);
            }
            self.record(id, &packet);
            self.deliver(id, packet);
            has_delivered = true;
        }
        has_delivered
    }

    fn record(&mut self, id: SocketId, packet: &Packet) {
        let checksum = if let Packet::Data(bytes) = packet { crc32c::crc32c(bytes) } else { 0 };
        (self.now_ms, id.connection, checksum).hash(&mut self.trace);
        if *output::TRACE_LEVEL > 2 {
            output::trace(format_args!("{id:?} receives {packet:?}"));
        }
    }

    fn deliver(&mut self, id: SocketId, packet: Packet) {
        match (packet, self.sockets.get_mut(&id)) {
            (Packet::Syn, _) => return self.accept(id),
            (Packet::Fin | Packet::Reset, None) => return,
            (_, None) => return self.send(id, Packet::Reset),
            (_, Some(socket)) if socket.error.is_some() => {}
            (Packet::SynAck, Some(socket)) => socket.is_connected = true,
            (Packet::Fin, Some(socket)) => socket.is_at_eof = true,
            (Packet::Data(bytes), Some(socket)) => {
                socket.received.extend_from_slice(&bytes);
                socket.received_at_ms = self.now_ms;
            }
            (Packet::Reset, Some(socket)) => {
                socket.error = Some(if socket.is_connected {
                    ErrorKind::ConnectionReset
                } else {
                    ErrorKind::ConnectionRefused
                });
                wake(&mut socket.writer);
            }
        }
        wake(&mut self.socket(id).reader);
    }

    fn accept(&mut self, id: SocketId) {
        let Some(backlog) = self.ports.get_mut(&id.local) else {
            return self.send(id, Packet::Reset);
        };
        backlog.sockets.push_back(id);
        wake(&mut backlog.acceptor);
        let socket =
            SocketState { is_connected: true, received_at_ms: self.now_ms, ..Default::default() };
        self.sockets.insert(id, socket);
        self.send(id, Packet::SynAck);
    }

    /// Returns the state of a socket, which must be open.
    pub fn socket(&mut self, id: SocketId) -> &mut SocketState {
        self.sockets.get_mut(&id).expect("the socket is open")
    }
}
