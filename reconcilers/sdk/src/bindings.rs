//! Generated Rust bindings for the WIT worlds.

#[rustfmt::skip]
pub mod data_type;
#[rustfmt::skip]
pub mod document;
#[rustfmt::skip]
pub mod editing;
#[rustfmt::skip]
pub mod limits;
#[rustfmt::skip]
pub mod meaning;
#[rustfmt::skip]
pub mod migration;
#[rustfmt::skip]
pub mod once;
#[rustfmt::skip]
pub mod options;
#[rustfmt::skip]
pub mod reconciler;
#[rustfmt::skip]
pub mod rule;
#[rustfmt::skip]
pub mod sampling;
#[rustfmt::skip]
pub mod strict;
#[rustfmt::skip]
pub mod sync;
#[rustfmt::skip]
pub mod validate_ttl;
#[rustfmt::skip]
pub mod validator;
