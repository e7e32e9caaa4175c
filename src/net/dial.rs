//! Dials nodes.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::tls::{BadHost, Certified};
use crate::{Authorities, Stream};

/// The address to dial, and the certificate that the node there has to show.
#[derive(Clone, Debug)]
pub struct Target {
    /// `host:port`.
    address: String,
    certified: Option<Certified>,
}

impl Target {
    /// Plain TCP to `host:port`.
    pub fn plain(address: impl Into<String>) -> Self {
        Target { address: address.into(), certified: None }
    }

    /// TLS to `host:port`. Nothing is sent before the node has shown a certificate for `host` that
    /// the authorities vouch for. Without `authorities` those of the system count (`SSL_CERT_FILE`
    /// names others).
    pub fn tls(
        address: impl Into<String>,
        host: &str,
        authorities: Option<Authorities>,
    ) -> Result<Self, BadHost> {
        Ok(Target { address: address.into(), certified: Some(Certified::new(host, authorities)?) })
    }

    /// The address as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Connects. Fails with [`io::ErrorKind::TimedOut`] when that takes longer than `patience`.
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
        // A connection that is dialled between two acceptors is taken by the second.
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
        // The type of a handshake record (RFC 8446, 5.1).
        assert_eq!(greeting, [22]);
    }

    #[tokio::test]
    async fn dialling_ends() {
        let listener = listener();
        let address = listener.address().to_string();
        // The listener takes the connection and never greets.
        let target = Target::tls(&address, "127.0.0.1", None).expect("a host");
        let error = target.dial(Duration::from_millis(20)).await;
        assert_eq!(error.expect_err("nobody greets").kind(), io::ErrorKind::TimedOut);
    }
}
