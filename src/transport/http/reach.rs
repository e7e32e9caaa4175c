//! Opens a connection to a peer, using TLS if both sides support it.
//!
//! Guarantees: a node with a certificate tries TLS first. If the peer does not support TLS or its
//! certificate is untrusted, the node falls back to plaintext unless TLS is required. Fallbacks are
//! counted.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kinfold_net::{Authorities, Stream, Target};
use tracing::warn;

use super::repeated::Repeated;

/// TLS settings for outbound peer connections. Clones share the plaintext fallback counter.
#[derive(Clone, Debug)]
pub struct PeerTls {
    authorities: Option<Authorities>,
    required: bool,
    plain: Arc<AtomicU64>,
    told: Arc<Repeated>,
}

impl PeerTls {
    /// Creates settings that verify peer certificates against `authorities`, or against the
    /// system's CAs if `None`.
    pub fn new(authorities: Option<Authorities>, required: bool) -> Self {
        PeerTls { authorities, required, plain: Arc::default(), told: Arc::default() }
    }

    /// Returns the number of peer connections that fell back to plaintext.
    pub fn plain(&self) -> u64 {
        self.plain.load(Ordering::Relaxed)
    }
}

/// Extracts the host from `host:port` for certificate verification, without IPv6 brackets.
fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Connects to the node at `address`, trying TLS first if it is configured.
pub(super) async fn reach(
    tls: Option<&PeerTls>,
    address: &str,
    patience: Duration,
) -> io::Result<Stream> {
    if let Some(tls) = tls {
        let target = Target::tls(address, host(address), tls.authorities.clone());
        let target = target.map_err(io::Error::other)?;
        let error = match target.dial(patience).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        // A plaintext fallback is pointless if the peer is unreachable.
        let is_nobody = matches!(
            error.kind(),
            ErrorKind::ConnectionRefused | ErrorKind::TimedOut | ErrorKind::HostUnreachable
        );
        if is_nobody {
            return Err(error);
        }
        if tls.required {
            if tls.told.is_due(&format!("{address} {error}")) {
                warn!(
                    address, %error,
                    "a peer is not connected to, because it does not answer with TLS that can be \
                     trusted: look at its certificate, and at authorities under [tls]"
                );
            }
            return Err(error);
        }
        if tls.plain.fetch_add(1, Ordering::Relaxed).is_power_of_two() {
            warn!(
                address, %error,
                "a peer does not answer with TLS that can be trusted, and is dialled in plain; \
                 required = true under [tls] ends that"
            );
        }
    }
    Target::plain(address).dial(patience).await
}

#[cfg(test)]
mod tests {
    #[test]
    fn hosts_are_named_as_in_certificates() {
        for (address, host) in
            [("10.0.0.7:8101", "10.0.0.7"), ("[::1]:8101", "::1"), ("a.example:1", "a.example")]
        {
            assert_eq!(super::host(address), host);
        }
    }
}
