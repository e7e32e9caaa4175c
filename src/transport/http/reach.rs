//! Connects to a peer, with TLS where both sides have it.
//!
//! Promises: a node that has a certificate dials with TLS first. Where the other side does not
//! speak TLS, or shows a certificate for which no authority vouches, the node dials again in plain,
//! unless TLS is required; those connections are counted.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kinfold_net::{Authorities, Stream, Target};
use tracing::warn;

use super::repeated::Repeated;

/// How a node that has a certificate dials peers. Clones share the counter.
#[derive(Clone, Debug)]
pub struct PeerTls {
    authorities: Option<Authorities>,
    required: bool,
    plain: Arc<AtomicU64>,
    told: Arc<Repeated>,
}

impl PeerTls {
    /// Checks peers' certificates against these authorities, or the system's.
    pub fn new(authorities: Option<Authorities>, required: bool) -> Self {
        PeerTls { authorities, required, plain: Arc::default(), told: Arc::default() }
    }

    /// How many connections to peers were plain.
    pub fn plain(&self) -> u64 {
        self.plain.load(Ordering::Relaxed)
    }
}

/// The host of a `host:port`, as certificates name it.
fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Connects to the node at this address.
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
        // No node is there, with TLS or without.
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
