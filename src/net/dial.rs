//! Opens outbound TCP and TLS connections.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::tls::{BadHost, Certified};
use crate::{Authorities, Stream};

/// An address to connect to, with optional TLS verification settings.
#[derive(Clone, Debug)]
pub struct Target {
    /// The server's address as `host:port`.
    address: String,
    certified: Option<Certified>,
}

impl Target {
    /// Creates a plaintext TCP target for `host:port`.
    pub fn plain(address: impl Into<String>) -> Self {
        Target { address: address.into(), certified: None }
    }

    /// Creates a TLS target for `host:port`. No application data is sent until the server has
    /// presented a trusted certificate for `host`. If `authorities` is `None`, uses the system
    /// trust store, which `SSL_CERT_FILE` overrides.
    pub fn tls(
        address: impl Into<String>,
        host: &str,
        authorities: Option<Authorities>,
    ) -> Result<Self, BadHost> {
        Ok(Target { address: address.into(), certified: Some(Certified::new(host, authorities)?) })
    }

    /// Returns the address as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Connects to the target. Fails with [`io::ErrorKind::TimedOut`] after `connect_timeout`.
    pub async fn dial(&self, patience: Duration) -> io::Result<Stream> {
        let dialling = async {
            let stream = TcpStream::connect(&self.address).await?;
            stream.set_nodelay(true)?;
            match &self.certified {
                None => Ok(Stream::plain(stream)),
                Some(certified) => certified.greet(stream).await,
            }
        };
        timeout(patience, dialling).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::Listener;

    fn listener() -> Listener {
        Listener::bind(([127, 0, 0, 1], 0).into()).expect("a free port")
    }

    const PATIENCE: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn what_is_dialled_is_accepted_at_the_address_it_got() {
        let listener = listener();
        let target = Target::plain(listener.address().to_string());
        assert_eq!(target.address(), listener.address().to_string());
        // A connection opened while no acceptor exists is picked up by the next acceptor.
        drop(listener.acceptor(None).expect("a runtime"));
        let mut near = target.dial(PATIENCE).await.expect("it listens");
        let acceptor = listener.acceptor(None).expect("a runtime");
        let (far, _) = acceptor.accept().await.expect("a connection");
        let mut far = far.greet().await.expect("it is plain");
        near.write_all(b"ab").await.expect("sent");
        let mut taken = [0; 2];
        far.read_exact(&mut taken).await.expect("it comes");
        assert_eq!(&taken, b"ab");
    }

    #[tokio::test]
    async fn tls_sends_a_greeting_and_nothing_else_before_it_sees_a_certificate() {
        let listener = listener();
        let address = listener.address().to_string();
        let target = Target::tls(&address, "127.0.0.1", None).expect("a host");
        let acceptor = listener.acceptor(None).expect("a runtime");
        let answering = async {
            let (stream, _) = acceptor.accept().await.expect("a connection");
            let mut stream = stream.greet().await.expect("it is plain");
            let mut greeting = [0; 1];
            stream.read_exact(&mut greeting).await.expect("a greeting");
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.ok();
            greeting
        };
        let (dialled, greeting) = tokio::join!(target.dial(PATIENCE), answering);
        dialled.expect_err("that is no certificate");
        // 22 is the content type of a TLS handshake record (RFC 8446, 5.1).
        assert_eq!(greeting, [22]);
    }

    #[tokio::test]
    async fn dialling_ends() {
        let listener = listener();
        let address = listener.address().to_string();
        // The TCP connection succeeds, but the server never completes the TLS handshake.
        let target = Target::tls(&address, "127.0.0.1", None).expect("a host");
        let error = target.dial(Duration::from_millis(20)).await;
        assert_eq!(error.expect_err("nobody greets").kind(), io::ErrorKind::TimedOut);
    }
}
