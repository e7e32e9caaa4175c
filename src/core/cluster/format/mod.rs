//! Versioned disk and wire encodings of cluster metadata; see [`kinfold_causality::format`].

pub mod catalog;
pub mod definition;
pub mod record;

pub use kinfold_causality::format::*;
