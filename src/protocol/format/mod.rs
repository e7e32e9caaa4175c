//! Versioned storage and wire formats; see [`kinfold_causality::format`].

pub mod copies;
mod earlier;
pub mod frame;
#[cfg(test)]
mod pins;
pub mod samples;
mod well_formed;

pub use kinfold_cluster::format::*;
