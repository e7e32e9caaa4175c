//! Listening sockets that accept plaintext and TLS connections on the same port.

use std::future::poll_fn;
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;

use tokio::net::TcpStream;

use crate::simulated::{self, Port};
use crate::{Certificate, Stream, tls};

/// A socket of the operating system, or its replacement in a simulation.
#[derive(Debug)]
enum Socket<T, S> {
    Tcp(T),
    Simulated(S),
}

/// How many connections may wait to be accepted; the kernel can lower it. Beyond that, a client retries
/// after a second, by when a proxy has taken the node for failed. The standard library allows 128.
const BACKLOG: i32 = 16_384;

/// A bound TCP listener. Connections wait in the backlog until an [`Acceptor`] accepts them.
#[derive(Debug)]
pub struct Listener {
    socket: Socket<std::net::TcpListener, Arc<dyn Port>>,
    address: SocketAddr,
}

impl Listener {
    /// Binds to `address`. Port 0 selects a free port.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        if let Some(network) = simulated::network() {
            return Ok(Listener { socket: Socket::Simulated(network.bind(address)?), address });
        }
        let socket = std::net::TcpListener::bind(address)?;
        socket2::SockRef::from(&socket).listen(BACKLOG)?;
        // Tokio requires a non-blocking socket.
        socket.set_nonblocking(true)?;
        let address = socket.local_addr()?;
        Ok(Listener { socket: Socket::Tcp(socket), address })
    }

    /// Returns the bound address, including the port that the OS assigned.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops listening permanently, so that new connections are refused. Without this call they
    /// would wait in the backlog until the process exits, and then be reset.
    pub fn shutdown(&self) {
        let socket = match &self.socket {
            Socket::Tcp(socket) => socket2::SockRef::from(socket),
            Socket::Simulated(port) => return port.shutdown(),
        };
        if let Err(error) = socket.shutdown(Shutdown::Read) {
            // Only log the error: `shutdown` on a listening socket is supported only on Linux.
            tracing::debug!(%error, "failed to shut down listener; new connections will wait until exit");
        }
    }

    /// Creates an acceptor on the current Tokio runtime. With a certificate, the acceptor serves
    /// both TLS and plaintext. Dropping the acceptor leaves the port bound, and new connections
    /// wait for the next acceptor.
    pub fn acceptor(&self, certificate: Option<Certificate>) -> io::Result<Acceptor> {
        let socket = match &self.socket {
            Socket::Tcp(socket) => {
                Socket::Tcp(tokio::net::TcpListener::from_std(socket.try_clone()?)?)
            }
            Socket::Simulated(port) => Socket::Simulated(port.clone()),
        };
        Ok(Acceptor { socket, certificate })
    }
}

/// Accepts the connections of a [`Listener`].
#[derive(Debug)]
pub struct Acceptor {
    socket: Socket<tokio::net::TcpListener, Arc<dyn Port>>,
    certificate: Option<Certificate>,
}

impl Acceptor {
    /// Returns the next connection and its remote address. Cancel-safe: dropping the future loses
    /// no connection.
    pub async fn accept(&self) -> io::Result<(IncomingConnection, SocketAddr)> {
        let incoming =
            |socket| IncomingConnection { socket, certificate: self.certificate.clone() };
        let listener = match &self.socket {
            Socket::Tcp(listener) => listener,
            Socket::Simulated(port) => {
                let (socket, remote_address) = poll_fn(|context| port.poll_accept(context)).await;
                return Ok((incoming(Socket::Simulated(socket)), remote_address));
            }
        };
        loop {
            let (stream, remote_address) = listener.accept().await?;
            match configure(&stream) {
                Ok(()) => return Ok((incoming(Socket::Tcp(stream)), remote_address)),
                Err(error) => tracing::debug!(%error, "connection closed immediately after accept"),
            }
        }
    }
}

/// An accepted connection from which nothing has been read yet.
#[derive(Debug)]
pub struct IncomingConnection {
    socket: Socket<TcpStream, Box<dyn simulated::Socket>>,
    certificate: Option<Certificate>,
}

/// The first byte of a TLS connection: the handshake record type (RFC 8446, 5.1). No HTTP method
/// starts with this byte.
const TLS_HANDSHAKE_RECORD: u8 = 22;

impl IncomingConnection {
    /// Peeks at the client's first byte and performs a TLS handshake if it indicates TLS. The
    /// client sends first in both TLS and plain HTTP.
    pub async fn handshake(self) -> io::Result<Stream> {
        let stream = match self.socket {
            Socket::Tcp(stream) => stream,
            Socket::Simulated(socket) => return Ok(Stream::simulated(socket)),
        };
        let Some(certificate) = &self.certificate else {
            return Ok(Stream::plain(stream));
        };
        let mut first_byte = [0; 1];
        match stream.peek(&mut first_byte).await? {
            1 if first_byte[0] == TLS_HANDSHAKE_RECORD => tls::accept(certificate, stream).await,
            _ => Ok(Stream::plain(stream)),
        }
    }
}

/// Sets the options of an accepted connection.
fn configure(stream: &tokio::net::TcpStream) -> io::Result<()> {
    // The kernel would accept megabytes for a client that does not read, outside all of the node's limits.
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(64 << 10)?;
    stream.set_nodelay(true)
}
