//! The replica side of the protocol: handlers for requests from peers.
//! [`kinfold_causality::replica`] defines how each mutation changes a row.

pub mod large_rows;
pub(super) mod peer_requests;
pub(super) mod peers;

pub use kinfold_causality::replica::*;
