//! Opens a connection to a peer, and decides whether peer connections may be plaintext.
//!
//! Guarantees: a node with a secret or a certificate tries TLS first. It falls back to plaintext only
//! if the peer responds without TLS and [`PeerTls::allows_plaintext`], and counts each fallback.
//! Where the [secret](super::peer_auth) is enforced, it authenticates the session, so any
//! certificate will do.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kinfold_cluster::access::PEER_TLS_FORMAT_VERSION;
use kinfold_net::{DialTarget, Stream, TrustStore};
use tracing::{debug, warn};

/// What a node demands of its peer connections.
#[derive(Clone, Debug)]
pub enum PeerTlsPolicy {
    /// TLS with a certificate from these CAs, or from the system's if `None`. For a node that requires
    /// TLS, but not the secret.
    Verified(Option<TrustStore>),
    /// TLS with any certificate.
    Encrypted,
    /// The same, but plaintext is allowed until the cluster requires [`PEER_TLS_FORMAT_VERSION`].
    EncryptedAfterUpgrade,
    /// TLS with any certificate, or plaintext. For a node that also serves peers without the secret.
    Optional,
}

/// TLS settings for peer connections. Clones share their state.
#[derive(Clone, Debug)]
pub struct PeerTls {
    policy: PeerTlsPolicy,
    all_members_have_tls: Arc<AtomicBool>,
    plaintext_fallback_count: Arc<AtomicU64>,
}

impl PeerTls {
    /// Creates the settings of a node that does not know its cluster's format version yet.
    pub fn new(policy: PeerTlsPolicy) -> Self {
        PeerTls {
            policy,
            all_members_have_tls: Arc::default(),
            plaintext_fallback_count: Arc::default(),
        }
    }

    /// Records that the cluster requires this format version of its members. A lower version than
    /// before has no effect.
    pub fn observe_min_format_version(&self, version: u32) {
        self.all_members_have_tls.fetch_or(version >= PEER_TLS_FORMAT_VERSION, Ordering::Relaxed);
    }

    /// Returns whether a peer connection in either direction may be plaintext.
    pub fn allows_plaintext(&self) -> bool {
        match self.policy {
            PeerTlsPolicy::Verified(_) | PeerTlsPolicy::Encrypted => false,
            PeerTlsPolicy::EncryptedAfterUpgrade => {
                !self.all_members_have_tls.load(Ordering::Relaxed)
            }
            PeerTlsPolicy::Optional => true,
        }
    }

    /// Returns the number of peer connections that fell back to plaintext.
    pub fn plaintext_fallback_count(&self) -> u64 {
        self.plaintext_fallback_count.load(Ordering::Relaxed)
    }

    fn target(&self, address: &str) -> io::Result<DialTarget> {
        match &self.policy {
            PeerTlsPolicy::Verified(authorities) => {
                DialTarget::tls(address, host(address), authorities.clone())
                    .map_err(io::Error::other)
            }
            _ => Ok(DialTarget::unverified_tls(address)),
        }
    }

    /// Returns what the operator can do about a failed TLS handshake.
    fn remedy(&self) -> &'static str {
        match self.policy {
            PeerTlsPolicy::Verified(_) => {
                "check its certificate and authorities under [tls], or set required = false there \
                 until every node has a certificate"
            }
            PeerTlsPolicy::Encrypted => {
                "it needs the cluster's secret_file; if it runs release 0.8 without a certificate, \
                 set required = false under [tls] until it is upgraded"
            }
            PeerTlsPolicy::EncryptedAfterUpgrade | PeerTlsPolicy::Optional => {
                "it needs the cluster's secret_file, and release 0.9 or later"
            }
        }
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
        let error = match tls.target(address)?.dial(timeout).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        // A connection that fails or drops, as during a restart, does not show that the peer lacks TLS.
        let has_peer_responded = error.kind() == ErrorKind::InvalidData;
        if !has_peer_responded {
            return Err(error);
        }
        if !tls.allows_plaintext() {
            warn!(address, %error, "TLS handshake with peer failed, not connecting; {}", tls.remedy());
            return Err(error);
        }
        if tls.plaintext_fallback_count.fetch_add(1, Ordering::Relaxed).is_power_of_two() {
            warn!(address, "peer does not accept TLS, falling back to plaintext; {}", tls.remedy());
        }
        debug!(address, %error, "TLS handshake failed");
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
