//! Versioned storage and wire formats; see [`kinfold_causality::format`].

pub mod backup_stream;
pub mod frame;
#[cfg(test)]
mod golden_tests;
mod legacy_messages;
pub mod samples;
mod well_formed;

pub use kinfold_cluster::format::*;
