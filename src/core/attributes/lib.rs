//! The DynamoDB data model: typed attributes, conditions and updates. Does no I/O.
//!
//! This crate is the part of the DynamoDB API that runs on a Raft leader. The leader evaluates the
//! condition and applies the update to the latest item state, in the same step in which it appends
//! the result to the log. Request handling is in the `dynamodb` crate. The filters of the HTTP API
//! use the same conditions.
//!
//! | item | contents |
//! | --- | --- |
//! | [`Number`] | 38-digit decimal numbers |
//! | [`Value`] | the ten attribute types and their sizes |
//! | [`json`] | DynamoDB JSON, which is both the wire and the storage format |
//! | [`plain_json`] | items as ordinary JSON |
//! | [`path`] | document paths and projections |
//! | [`condition`] | condition and filter expressions |
//! | [`update`] | update expressions |
//! | [`expression`] | the parser of both |
//! | [`filter`] | conditions on the keys and the JSON value of any item |
//! | [`schema`] | a table's key schema, indexes and other settings |
//! | [`index_keys`] | the key schema of a secondary index |
//! | [`nesting`] | the recursion limit for deserialization |
//! | [`item_write`] | conditional writes, their return values and consumed capacity |

pub mod condition;
mod error;
pub mod expression;
pub mod filter;
pub mod index_keys;
pub mod item_write;
pub mod json;
pub mod nesting;
mod number;
pub mod path;
pub mod plain_json;
pub mod schema;
mod sorted;
#[cfg(test)]
mod tests;
pub mod update;
mod value;

pub use self::error::AttributeError;
pub use self::number::Number;
pub use self::sorted::{SortedMap, SortedSet};
pub use self::value::{Attributes, MAX_ITEM_BYTES, Value, size_of_item};
