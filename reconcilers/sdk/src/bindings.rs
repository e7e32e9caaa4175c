//! The contract's worlds as Rust, each generated. The unsafe code of every guest
//! is here, and none of it is written by hand.

#[rustfmt::skip]
pub mod data_type;
#[rustfmt::skip]
pub mod editing;
#[rustfmt::skip]
pub mod meaning;
#[rustfmt::skip]
pub mod once;
#[rustfmt::skip]
pub mod reconciler;
#[rustfmt::skip]
pub mod strict;
