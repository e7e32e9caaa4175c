//! Access control: access keys and their permissions.
//!
//! Guarantees: authorization depends only on the access key and the request, so every node decides
//! locally. An access key never has more permissions than the access key that created it
//! ([`check_delegation`]). The catalog replicates access keys, and the API layer checks them.

mod grant;
mod key;
pub mod limits;
mod security_status;
mod signing;

pub use grant::{Action, Grant, GrantError, Scope, allows, check_delegation};
pub use key::{
    AccessKey, KeyCreator, KeyError, KeyId, MAX_GRANTS, MAX_KEY_NAME_BYTES, Secret, Token,
};
pub use limits::RateLimits;
pub use security_status::{AuthMode, PEER_TLS_FORMAT_VERSION, SecurityStatus};
pub use signing::{EncryptedSecret, OneTimePad};
