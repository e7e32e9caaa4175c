//! What an item is, and how it changes.
//!
//! Every write gets a unique name, its [`dot`]. A causal [`context`] says which writes a client, a
//! replica or a write has seen. An item is a set of [`siblings`] with the context of all writes
//! that were ever seen of it, and a [`replica`] changes it one step at a time. The sources are
//! dotted version vectors (Preguiça, Baquero, Almeida, Fonte, Gonçalves, 2010) and delta-state
//! CRDTs (Almeida, Shoker, Baquero, 2016).
//!
//! Promises: nothing here does I/O, asks for the time or makes random numbers; two replicas of an
//! item that have seen the same are equal, byte for byte ([`mod@format`]).

pub mod context;
pub mod dot;
pub mod expiry;
pub mod format;
pub mod id;
pub mod merkle;
#[cfg(test)]
mod model;
pub mod older;
pub mod once;
pub mod pending;
pub mod range;
pub mod replica;
pub mod restored;
#[cfg(test)]
mod rows;
pub mod sabotage;
pub mod samples;
pub mod siblings;
pub mod sorted;
pub mod time;
