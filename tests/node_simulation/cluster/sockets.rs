//! The sockets through which a machine uses the simulated [`Network`].

use std::fmt;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use kinfold_net::{ReceiveAge, simulated};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::network::{Backlog, Network, Packet, SocketId, wake};
use super::server;

/// The unread bytes at which a writer blocks. Small enough for a module or a page to reach it.
const WINDOW_BYTES: usize = 128 << 10;

/// A machine's access to the network.
#[derive(Clone)]
pub struct Interface {
    pub ip: IpAddr,
    pub network: Arc<Mutex<Network>>,
}

impl Interface {
    /// Locks the network.
    pub fn network(&self) -> MutexGuard<'_, Network> {
        self.network.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Routes this thread's new sockets through the interface until the result is dropped.
    pub fn enter(&self) -> impl Sized + use<> {
        let previous = simulated::set_network(Some(Arc::new(self.clone())));
        scopeguard::guard(previous, |previous| drop(simulated::set_network(previous)))
    }
}

impl fmt::Debug for Interface {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ip.fmt(formatter)
    }
}

impl simulated::Network for Interface {
    fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn simulated::Port>> {
        if address.ip() != self.ip {
            return Err(ErrorKind::AddrNotAvailable.into());
        }
        let previous = self.network().ports.insert(address, Backlog::default());
        assert!(previous.is_none(), "{address} is still in use");
        Ok(Arc::new(Port { interface: self.clone(), address }))
    }

    fn connect(&self, address: &str) -> simulated::Connecting {
        let address = address.parse().map_err(|_| ErrorKind::HostUnreachable);
        let interface = self.clone();
        Box::pin(async move {
            let id = interface.network().connect(interface.ip, address?);
            let socket = Socket { interface, id };
            poll_fn(|context| socket.poll_connected(context)).await?;
            Ok(Box::new(socket) as Box<dyn simulated::Socket>)
        })
    }
}

#[derive(Debug)]
struct Port {
    interface: Interface,
    address: SocketAddr,
}

impl simulated::Port for Port {
    fn poll_accept(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<(Box<dyn simulated::Socket>, SocketAddr)> {
        if let Some(backlog) = self.interface.network().ports.get_mut(&self.address) {
            if let Some(id) = backlog.sockets.pop_front() {
                let socket = Socket { interface: self.interface.clone(), id };
                return Poll::Ready((Box::new(socket), id.remote));
            }
            backlog.acceptor = Some(context.waker().clone());
        }
        Poll::Pending
    }

    fn shutdown(&self) {
        let mut network = self.interface.network();
        for id in network.ports.remove(&self.address).unwrap_or_default().sockets {
            network.close(id);
        }
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        simulated::Port::shutdown(self);
    }
}

#[derive(Debug)]
struct Socket {
    interface: Interface,
    id: SocketId,
}

impl Socket {
    fn poll_connected(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut network = self.interface.network();
        let state = network.socket(self.id);
        if state.is_connected {
            return Poll::Ready(Ok(()));
        }
        state.reader = Some(context.waker().clone());
        state.error.map_or(Poll::Pending, |error| Poll::Ready(Err(error.into())))
    }
}

impl simulated::Socket for Socket {}

impl ReceiveAge for Socket {
    fn last_receive_age_ms(&self) -> Option<u64> {
        let mut network = self.interface.network();
        Some(network.now_ms - network.socket(self.id).received_at_ms)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut network = self.interface.network();
        let state = network.socket(self.id);
        if state.received.is_empty() && !state.is_at_eof {
            state.reader = Some(context.waker().clone());
            return state.error.map_or(Poll::Pending, |error| Poll::Ready(Err(error.into())));
        }
        let count = state.received.len().min(buffer.remaining());
        buffer.put_slice(&state.received.split_to(count));
        if let Some(peer) = network.sockets.get_mut(&self.id.peer()) {
            peer.unread_bytes -= count;
            wake(&mut peer.writer);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut network = self.interface.network();
        let state = network.socket(self.id);
        if let Some(error) = state.error {
            return Poll::Ready(Err(error.into()));
        }
        if state.unread_bytes >= WINDOW_BYTES {
            state.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let count = bytes.len().min(WINDOW_BYTES);
        state.unread_bytes += count;
        let mut bytes = bytes[..count].to_vec();
        replace_date(&mut bytes);
        network.send(self.id, Packet::Data(bytes.into()));
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.interface.network().send(self.id, Packet::Fin);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.interface.network().close(self.id);
    }
}

/// Sets the `Date` of a response to the host's time, because hyper reads the real clock.
fn replace_date(bytes: &mut [u8]) {
    const HEADER: &[u8] = b"\r\ndate: ";
    if bytes.starts_with(b"HTTP/1.1 ")
        && let Some(host) = server::current_host()
        && let Some(position) = bytes.windows(HEADER.len()).position(|window| window == HEADER)
    {
        let now = jiff::Timestamp::UNIX_EPOCH + host.wall_time();
        let date = now.strftime("%a, %d %b %Y %T").to_string();
        bytes[position + HEADER.len()..][..date.len()].copy_from_slice(date.as_bytes());
    }
}
