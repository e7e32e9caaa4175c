//! Access control: keys, and what each of them allows.
//!
//! Promises: a decision needs nothing but the key and the request, so that every node can decide
//! alone; a key never gives more than the key that made it has ([`may_give`]). `catalog/` spreads
//! keys, `api/` checks them.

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
