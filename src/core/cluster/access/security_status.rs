//! A node's authentication status, which it gossips to the other members.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The first format version whose nodes accept TLS from their peers whenever they have a secret. A node
/// that enforces access raises the catalog to it once all members support it, and then rejects plaintext.
pub const PEER_TLS_FORMAT_VERSION: u32 = 11;

/// How a node treats unauthenticated clients and peers.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum AuthMode {
    /// Authentication is off.
    #[default]
    Off,
    /// Unauthenticated requests are counted but still served.
    Warn,
    /// Unauthenticated requests are rejected.
    Enforce,
}

impl AuthMode {
    /// Returns the mode's name in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            AuthMode::Off => "off",
            AuthMode::Warn => "warn",
            AuthMode::Enforce => "enforce",
        }
    }
}

impl fmt::Display for AuthMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A member's authentication settings. They are gossiped so that operators can see when all nodes
/// enforce authentication and have the same cluster secrets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SecurityStatus {
    pub mode: AuthMode,
    /// Fingerprints of the member's cluster secrets, in configured order. 0 marks an unused slot.
    pub secret_fingerprints: [u32; 4],
}

impl SecurityStatus {
    /// Returns the fingerprints of the configured secrets in hex, for display.
    pub fn fingerprints(&self) -> Vec<String> {
        let configured_fingerprints =
            self.secret_fingerprints.iter().filter(|fingerprint| **fingerprint != 0);
        configured_fingerprints.map(|fingerprint| format!("{fingerprint:08x}")).collect()
    }
}
