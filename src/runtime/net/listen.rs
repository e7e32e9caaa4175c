//! Listening sockets that accept plaintext and TLS connections on the same port.

use std::io;
use std::net::{Shutdown, SocketAddr};

use tokio::net::TcpStream;

use crate::{Certificate, Stream, tls};

/// A bound TCP listener. Connections wait in the backlog until an [`Acceptor`] accepts them.
#[derive(Debug)]
pub struct Listener {
    socket: std::net::TcpListener,
    address: SocketAddr,
}

impl Listener {
    /// Binds to `address`. Port 0 selects a free port.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = std::net::TcpListener::bind(address)?;
        // Tokio requires a non-blocking socket.
        socket.set_nonblocking(true)?;
        let address = socket.local_addr()?;
        Ok(Listener { socket, address })
    }

    /// Returns the bound address, including the port that the OS assigned.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops listening permanently, so that new connections are refused. Without this call they
    /// would wait in the backlog until the process exits, and then be reset.
    pub fn shutdown(&self) {
        let socket = socket2::SockRef::from(&self.socket);
        if let Err(error) = socket.shutdown(Shutdown::Read) {
            // Only log the error: `shutdown` on a listening socket is supported only on Linux.
            tracing::debug!(%error, "failed to shut down listener; new connections will wait until exit");
        }
    }

    /// Creates an acceptor on the current Tokio runtime. With a certificate, the acceptor serves
    /// both TLS and plaintext. Dropping the acceptor leaves the port bound, and new connections
    /// wait for the next acceptor.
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
    /// Returns the next connection and its remote address. Cancel-safe: dropping the future loses
    /// no connection.
    pub async fn accept(&self) -> io::Result<(IncomingConnection, SocketAddr)> {
        loop {
            let (stream, remote_address) = self.socket.accept().await?;
            match stream.set_nodelay(true) {
                Ok(()) => {
                    let certificate = self.certificate.clone();
                    let incoming = IncomingConnection { stream, certificate };
                    return Ok((incoming, remote_address));
                }
                Err(error) => tracing::debug!(%error, "connection closed immediately after accept"),
            }
        }
    }
}

/// An accepted connection from which nothing has been read yet.
#[derive(Debug)]
pub struct IncomingConnection {
    stream: TcpStream,
    certificate: Option<Certificate>,
}

/// The first byte of a TLS connection: the handshake record type (RFC 8446, 5.1). No HTTP method
/// starts with this byte.
const TLS_HANDSHAKE_RECORD: u8 = 22;

impl IncomingConnection {
    /// Peeks at the client's first byte and performs a TLS handshake if it indicates TLS. The
    /// client sends first in both TLS and plain HTTP.
    pub async fn handshake(self) -> io::Result<Stream> {
        let Some(certificate) = &self.certificate else {
            return Ok(Stream::plain(self.stream));
        };
        let mut first_byte = [0; 1];
        match self.stream.peek(&mut first_byte).await? {
            1 if first_byte[0] == TLS_HANDSHAKE_RECORD => {
                tls::accept(certificate, self.stream).await
            }
            _ => Ok(Stream::plain(self.stream)),
        }
    }
}
