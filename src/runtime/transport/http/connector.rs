//! Opens a connection to a peer, using TLS if both sides support it.
//!
//! Guarantees: a node with a certificate tries TLS first. If the peer does not support TLS or its
//! certificate is untrusted, the node falls back to plaintext unless TLS is required. Fallbacks are
//! counted.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kinfold_net::{DialTarget, Stream, TrustStore};
use tracing::warn;

use super::log_throttle::LogThrottle;

/// TLS settings for outbound peer connections. Clones share the plaintext fallback counter.
#[derive(Clone, Debug)]
pub struct PeerTls {
    authorities: Option<TrustStore>,
    is_tls_required: bool,
    plaintext_fallback_count: Arc<AtomicU64>,
    log_throttle: Arc<LogThrottle>,
}

impl PeerTls {
    /// Creates settings that verify peer certificates against `authorities`, or against the
    /// system's CAs if `None`.
    pub fn new(authorities: Option<TrustStore>, is_tls_required: bool) -> Self {
        PeerTls {
            authorities,
            is_tls_required,
            plaintext_fallback_count: Arc::default(),
            log_throttle: Arc::default(),
        }
    }

    /// Returns the number of peer connections that fell back to plaintext.
    pub fn plaintext_fallback_count(&self) -> u64 {
        self.plaintext_fallback_count.load(Ordering::Relaxed)
    }
}

/// Extracts the host from `host:port` for certificate verification, without IPv6 brackets.
fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Connects to the node at `address`, trying TLS first if it is configured.
pub(super) async fn connect_to_peer(
    tls: Option<&PeerTls>,
    address: &str,
    timeout: Duration,
) -> io::Result<Stream> {
    if let Some(tls) = tls {
        let target = DialTarget::tls(address, host(address), tls.authorities.clone());
        let target = target.map_err(io::Error::other)?;
        let error = match target.dial(timeout).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        // Skip the plaintext fallback if the peer is unreachable.
        let is_unreachable = matches!(
            error.kind(),
            ErrorKind::ConnectionRefused | ErrorKind::TimedOut | ErrorKind::HostUnreachable
        );
        if is_unreachable {
            return Err(error);
        }
        if tls.is_tls_required {
            if tls.log_throttle.should_log(&format!("{address} {error}")) {
                warn!(
                    address, %error,
                    "TLS handshake with peer failed, not connecting; check its certificate and authorities under [tls]"
                );
            }
            return Err(error);
        }
        if tls.plaintext_fallback_count.fetch_add(1, Ordering::Relaxed).is_power_of_two() {
            warn!(
                address, %error,
                "TLS handshake with peer failed, falling back to plaintext; set required = true under [tls] to prevent this"
            );
        }
    }
    DialTarget::plain(address).dial(timeout).await
}

#[cfg(test)]
mod tests {
    #[test]
    fn host_strips_port_and_ipv6_brackets() {
        for (address, host) in
            [("10.0.0.7:8101", "10.0.0.7"), ("[::1]:8101", "::1"), ("a.example:1", "a.example")]
        {
            assert_eq!(super::host(address), host);
        }
    }
}
