//! Client and server TLS handshakes.

use std::io;

use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ConnectionCommon;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::{Authorities, Certificate, Stream};

/// A TLS channel binding: a value known only to the two endpoints of a session (RFC 9266,
/// `tls-exporter`).
pub type Binding = [u8; 32];

/// The host is neither a valid DNS name nor an IP address, so no certificate can match it.
#[derive(Debug, thiserror::Error)]
#[error("no certificate can be for this host; name it by a DNS name or an IP address")]
pub struct BadHost;

/// Client-side TLS settings: the expected server name and the trusted CAs.
#[derive(Clone, Debug)]
pub struct Certified {
    name: ServerName<'static>,
    /// The trusted CAs, or `None` for the system trust store.
    authorities: Option<Authorities>,
}

impl Certified {
    pub fn new(host: &str, authorities: Option<Authorities>) -> Result<Self, BadHost> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| BadHost)?;
        Ok(Certified { name, authorities })
    }

    /// Performs the client side of the TLS handshake.
    pub async fn greet(&self, stream: TcpStream) -> io::Result<Stream> {
        let authorities = match &self.authorities {
            Some(authorities) => authorities.clone(),
            None => Authorities::of_system()?,
        };
        let connector = TlsConnector::from(authorities.config());
        let stream = connector.connect(self.name.clone(), stream).await?;
        let binding = binding(stream.get_ref().1)?;
        Ok(Stream::tls(stream, binding))
    }
}

/// Performs the server side of the TLS handshake.
pub async fn welcome(certificate: &Certificate, stream: TcpStream) -> io::Result<Stream> {
    let stream = certificate.acceptor().accept(stream).await?;
    let binding = binding(stream.get_ref().1)?;
    Ok(Stream::tls(stream, binding))
}

fn binding<D>(session: &ConnectionCommon<D>) -> io::Result<Binding> {
    let label = b"EXPORTER-Channel-Binding";
    let exported = session.export_keying_material(Binding::default(), label, Some(b""));
    exported.map_err(io::Error::other)
}
