//! Client and server TLS handshakes.

use std::io;

use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ConnectionCommon;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::{Certificate, Stream, TrustStore};

/// A TLS channel binding: a value known only to the two endpoints of a session (RFC 9266,
/// `tls-exporter`).
pub type ChannelBinding = [u8; 32];

/// The host is neither a valid DNS name nor an IP address, so no certificate can match it.
#[derive(Debug, thiserror::Error)]
#[error("invalid TLS server name; use a DNS name or an IP address")]
pub struct InvalidHostName;

/// Client-side TLS settings: the expected server name and the trusted CAs.
#[derive(Clone, Debug)]
pub struct TlsClient {
    server_name: ServerName<'static>,
    /// The trusted CAs, or `None` for the system trust store.
    trust_store: Option<TrustStore>,
}

impl TlsClient {
    pub fn new(host: &str, trust_store: Option<TrustStore>) -> Result<Self, InvalidHostName> {
        let server_name = ServerName::try_from(host.to_owned()).map_err(|_| InvalidHostName)?;
        Ok(TlsClient { server_name, trust_store })
    }

    /// Performs the client side of the TLS handshake.
    pub async fn handshake(&self, stream: TcpStream) -> io::Result<Stream> {
        let authorities = match &self.trust_store {
            Some(authorities) => authorities.clone(),
            None => TrustStore::from_system()?,
        };
        let connector = TlsConnector::from(authorities.config());
        let stream = connector.connect(self.server_name.clone(), stream).await?;
        let binding = export_channel_binding(stream.get_ref().1)?;
        Ok(Stream::tls(stream, binding))
    }
}

/// Performs the server side of the TLS handshake.
pub async fn accept(certificate: &Certificate, stream: TcpStream) -> io::Result<Stream> {
    let stream = certificate.acceptor().accept(stream).await?;
    let binding = export_channel_binding(stream.get_ref().1)?;
    Ok(Stream::tls(stream, binding))
}

fn export_channel_binding<D>(session: &ConnectionCommon<D>) -> io::Result<ChannelBinding> {
    let label = b"EXPORTER-Channel-Binding";
    let export_result = session.export_keying_material(ChannelBinding::default(), label, Some(b""));
    export_result.map_err(io::Error::other)
}
