//! Replaces the operating system's sockets on a thread that runs a simulation.
//!
//! Guarantees: while a [`Network`] is set, the thread opens no real socket. Other threads are not
//! affected. A server never sets one. TLS is not simulated.

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite};

use crate::ReceiveAge;

thread_local! {
    static NETWORK: RefCell<Option<Arc<dyn Network>>> = const { RefCell::new(None) };
}

/// A connection attempt.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Socket>>> + Send>>;

/// A simulated network, as one machine sees it.
pub trait Network: Send + Sync {
    /// Listens on `address`.
    fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Port>>;

    /// Connects to `host:port`.
    fn connect(&self, address: &str) -> Connecting;
}

/// A simulated listening socket.
pub trait Port: Debug + Send + Sync {
    /// Returns the next connection and its remote address.
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<(Box<dyn Socket>, SocketAddr)>;

    /// Refuses all further connections.
    fn shutdown(&self);
}

/// One end of a simulated connection.
pub trait Socket: AsyncRead + AsyncWrite + ReceiveAge + Debug + Send + Sync + Unpin {}

/// Sets this thread's network, and returns the previous one.
pub fn set_network(network: Option<Arc<dyn Network>>) -> Option<Arc<dyn Network>> {
    NETWORK.replace(network)
}

pub(crate) fn network() -> Option<Arc<dyn Network>> {
    NETWORK.with_borrow(Clone::clone)
}
