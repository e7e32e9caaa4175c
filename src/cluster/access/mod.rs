//! Access control: access keys and their permissions.
//!
//! Guarantees: authorization depends only on the key and the request, so every node decides
//! locally. A key never has more permissions than the key that created it ([`check_delegation`]).
//! The catalog replicates keys, and the API layer checks them.

mod grant;
mod key;
pub mod limits;
mod posture;
mod signing;

pub use grant::{Action, Grant, GrantError, Scope, allows, may_give};
pub use key::{Key, KeyError, KeyId, MAX_GRANTS, MAX_KEY_NAME_BYTES, Maker, Secret, Token};
pub use limits::Limits;
pub use posture::{Mode, Posture};
pub use signing::{Pad, Sealed};
