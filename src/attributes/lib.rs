//! Items of typed attributes, as the DynamoDB API has them, without any I/O.
//!
//! This is the part of that API which the leader of an item's group needs: it judges a condition and
//! carries out an update on the newest state, in the step in which it logs the result. Requests and their
//! syntax are in `src/dynamodb`.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `number.rs` | decimal numbers of 38 digits |
//! | `value.rs` | the ten types of values, and their sizes |
//! | [`json`] | values as clients send them, which is also how items are stored |
//! | [`path`] | places within an item, and what a projection leaves of it |
//! | [`condition`] | conditions and filters |
//! | [`update`] | what updates do |
//! | [`schema`] | a table's keys, indexes and other settings |
//! | [`nesting`] | the bound on recursion when an edit is decoded |
//! | [`edit`] | one write, from its condition to what its client is told |

pub mod condition;
pub mod edit;
mod fault;
pub mod json;
pub mod nesting;
mod number;
pub mod path;
pub mod schema;
#[cfg(test)]
mod tests;
pub mod update;
mod value;

pub use self::fault::Fault;
pub use self::number::Number;
pub use self::value::{Attributes, MAX_ITEM_BYTES, Value, size_of_item};
