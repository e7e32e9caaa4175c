//! TCP and TLS sockets for the server, its peer connections and the CLI.
//!
//! Servers get a [`Stream`] through [`Acceptor::accept`], and clients through [`DialTarget::dial`].
//! Callers need not know whether the stream is encrypted.
//!
//! Guarantees: every socket has `TCP_NODELAY` set, because requests, responses and frames are each
//! written in one piece. Every connection attempt is bounded by the caller's timeout.

mod authorities;
mod certificate;
mod dial;
mod listen;
mod pem;
mod stream;
mod tls;

use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

pub use authorities::Authorities;
pub use certificate::Certificate;
pub use dial::Target;
pub use listen::{Acceptor, Arriving, Listener};
pub use pem::PemError;
pub use stream::{Dated, Stream};
pub use tls::{BadHost, Binding};

/// Returns the rustls crypto provider (ring).
fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "the other provider takes minutes to compile; what it has beyond this one are \
                  algorithms against quantum computers"
    )]
    Arc::new(ring::default_provider())
}
