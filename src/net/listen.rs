//! Listens, and accepts connections.

use std::io;
use std::net::{Shutdown, SocketAddr};

use tokio::net::TcpStream;

use crate::{Certificate, Stream, tls};

/// An address at which this process listens. Connections wait until an [`Acceptor`] takes them.
#[derive(Debug)]
pub struct Listener {
    socket: std::net::TcpListener,
    address: SocketAddr,
}

impl Listener {
    /// Listens at an address; port 0 takes a free port.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = std::net::TcpListener::bind(address)?;
        // The runtime that accepts connections needs a non-blocking socket.
        socket.set_nonblocking(true)?;
        let address = socket.local_addr()?;
        Ok(Listener { socket, address })
    }

    /// The address, with the port that the system chose.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Refuses connections for good. Without this, connections that no acceptor takes would wait,
    /// and then break off without an answer.
    pub fn end(&self) {
        let socket = socket2::SockRef::from(&self.socket);
        if let Err(error) = socket.shutdown(Shutdown::Read) {
            // Only Linux can stop a listener in this way.
            tracing::debug!(%error, "connections wait until this process ends");
        }
    }

    /// Accepts connections on the present tokio runtime; with a certificate also TLS, at the same
    /// port. The address stays taken when the acceptor is dropped, so that the next acceptor finds
    /// the connections that came in between.
    pub fn acceptor(&self, certificate: Option<Certificate>) -> io::Result<Acceptor> {
        let socket = self.socket.try_clone()?;
        Ok(Acceptor { socket: tokio::net::TcpListener::from_std(socket)?, certificate })
    }
}

/// Accepts the connections of a [`Listener`].
#[derive(Debug)]
pub struct Acceptor {
    socket: tokio::net::TcpListener,
    certificate: Option<Certificate>,
}

impl Acceptor {
    /// The next connection, and the address that it comes from. No connection is lost when this
    /// future is dropped before it is done.
    pub async fn accept(&self) -> io::Result<(Arriving, SocketAddr)> {
        loop {
            let (stream, from) = self.socket.accept().await?;
            match stream.set_nodelay(true) {
                Ok(()) => {
                    let certificate = self.certificate.clone();
                    let arriving = Arriving { stream, certificate };
                    return Ok((arriving, from));
                }
                Err(error) => tracing::debug!(%error, "a connection was gone at once"),
            }
        }
    }
}

/// An accepted connection of which no byte has been read.
#[derive(Debug)]
pub struct Arriving {
    stream: TcpStream,
    certificate: Option<Certificate>,
}

/// The type of a handshake record, with which TLS begins (RFC 8446, 5.1). No HTTP method begins
/// with this byte.
const HANDSHAKE: u8 = 22;

impl Arriving {
    /// Encrypts the connection if the client asks for TLS. The client speaks first, with TLS and
    /// without.
    pub async fn greet(self) -> io::Result<Stream> {
        let Some(certificate) = &self.certificate else {
            return Ok(Stream::plain(self.stream));
        };
        let mut first = [0; 1];
        match self.stream.peek(&mut first).await? {
            1 if first[0] == HANDSHAKE => tls::welcome(certificate, self.stream).await,
            _ => Ok(Stream::plain(self.stream)),
        }
    }
}
