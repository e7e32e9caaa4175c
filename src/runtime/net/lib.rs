//! TCP and TLS sockets for the server, its peer connections and the CLI.
//!
//! Servers get a [`Stream`] through [`Acceptor::accept`], and clients through [`DialTarget::dial`].
//! Callers need not know whether the stream is encrypted. [`headers`] and [`path`] have the parts of
//! the HTTP API that nodes and clients share.
//!
//! Guarantees: every socket has `TCP_NODELAY` set, because requests, responses and frames are each
//! written in one piece. Every connection attempt is bounded by the caller's timeout.

mod certificate;
mod dial;
pub mod headers;
mod listen;
pub mod path;
mod pem;
#[doc(hidden)]
pub mod simulated;
mod stream;
mod tls;
mod trust_store;
mod unverified;

use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

pub use certificate::Certificate;
pub use dial::DialTarget;
pub use listen::{Acceptor, IncomingConnection, Listener};
pub use pem::PemError;
pub use stream::{ReceiveAge, Stream};
pub use tls::{ChannelBinding, InvalidHostName};
pub use trust_store::TrustStore;

/// Returns the rustls crypto provider (ring).
fn crypto_provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "the alternative provider takes minutes to compile and only adds post-quantum algorithms"
    )]
    Arc::new(ring::default_provider())
}
