//! Opens outbound TCP and TLS connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::tls::{InvalidHostName, TlsClient};
use crate::{Stream, TrustStore, simulated};

/// An address to connect to, with optional TLS verification settings.
#[derive(Clone, Debug)]
pub struct DialTarget {
    /// The server's address as `host:port`.
    address: String,
    tls_client: Option<TlsClient>,
}

impl DialTarget {
    /// Creates a plaintext TCP target for `host:port`.
    pub fn plain(address: impl Into<String>) -> Self {
        DialTarget { address: address.into(), tls_client: None }
    }

    /// Creates a TLS target for `host:port`. No application data is sent until the server has
    /// presented a trusted certificate for `host`. If `authorities` is `None`, uses the system
    /// trust store, which `SSL_CERT_FILE` overrides.
    pub fn tls(
        address: impl Into<String>,
        host: &str,
        authorities: Option<TrustStore>,
    ) -> Result<Self, InvalidHostName> {
        Ok(DialTarget {
            address: address.into(),
            tls_client: Some(TlsClient::new(host, authorities)?),
        })
    }

    /// Creates a TLS target that accepts any certificate. The connection must not carry credentials
    /// or data until the server has authenticated its [channel binding](Stream::channel_binding).
    pub fn unverified_tls(address: impl Into<String>) -> Self {
        DialTarget::tls(address, "localhost", Some(TrustStore::unverified()))
            .expect("localhost is a valid host name")
    }

    /// Returns the address as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Connects to the target. Fails with [`io::ErrorKind::TimedOut`] after `connect_timeout`,
    /// and with [`io::ErrorKind::HostUnreachable`] if the address cannot be resolved.
    pub async fn dial(&self, connect_timeout: Duration) -> io::Result<Stream> {
        let connect = async {
            if let Some(network) = simulated::network() {
                return network.connect(&self.address).await.map(Stream::simulated);
            }
            let addresses: Vec<SocketAddr> = lookup_host(&self.address)
                .await
                .map_err(|error| io::Error::new(io::ErrorKind::HostUnreachable, error))?
                .collect();
            let stream = TcpStream::connect(&addresses[..]).await?;
            stream.set_nodelay(true)?;
            match &self.tls_client {
                None => Ok(Stream::plain(stream)),
                Some(tls_client) => tls_client.handshake(stream).await,
            }
        };
        timeout(connect_timeout, connect)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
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

    const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn listener_accepts_connection_at_bound_address() {
        let listener = listener();
        let target = DialTarget::plain(listener.address().to_string());
        assert_eq!(target.address(), listener.address().to_string());
        // A connection opened while no acceptor exists is picked up by the next acceptor.
        drop(listener.acceptor(None).expect("a runtime"));
        let mut client = target.dial(CONNECT_TIMEOUT).await.expect("it listens");
        let acceptor = listener.acceptor(None).expect("a runtime");
        let (server, _) = acceptor.accept().await.expect("a connection");
        let mut server = server.handshake().await.expect("it is plain");
        client.write_all(b"ab").await.expect("sent");
        let mut received = [0; 2];
        server.read_exact(&mut received).await.expect("read succeeds");
        assert_eq!(&received, b"ab");
    }

    #[tokio::test]
    async fn tls_dial_starts_with_handshake_and_rejects_plaintext_server() {
        let listener = listener();
        let address = listener.address().to_string();
        let target = DialTarget::tls(&address, "127.0.0.1", None).expect("a host");
        let acceptor = listener.acceptor(None).expect("a runtime");
        let server = async {
            let (stream, _) = acceptor.accept().await.expect("a connection");
            let mut stream = stream.handshake().await.expect("it is plain");
            let mut first_byte = [0; 1];
            stream.read_exact(&mut first_byte).await.expect("read ClientHello");
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.ok();
            first_byte
        };
        let (dial_result, first_byte) = tokio::join!(target.dial(CONNECT_TIMEOUT), server);
        dial_result.expect_err("the server does not speak TLS");
        // 22 is the content type of a TLS handshake record (RFC 8446, 5.1).
        assert_eq!(first_byte, [22]);
    }

    #[tokio::test]
    async fn dial_times_out() {
        let listener = listener();
        let address = listener.address().to_string();
        // The TCP connection succeeds, but the server never completes the TLS handshake.
        let target = DialTarget::tls(&address, "127.0.0.1", None).expect("a host");
        let error = target.dial(Duration::from_millis(20)).await;
        assert_eq!(
            error.expect_err("the handshake never completes").kind(),
            io::ErrorKind::TimedOut
        );
    }
}
