//! Causality tracking and the replicated state of an item in an eventual table.
//!
//! Every write has a unique id, its [`dot`]. A causal [`context`] is the set of writes that a
//! client, a replica or another write has seen. An item consists of its concurrent versions
//! ([`siblings`]) and a context that covers all of its known writes. A [`replica`] applies
//! mutations to that state one at a time. The design follows dotted version vectors (Preguiça,
//! Baquero, Almeida, Fonte, Gonçalves, 2010) and delta-state CRDTs (Almeida, Shoker, Baquero,
//! 2016).
//!
//! Guarantees: this crate does no I/O, reads no clock and has no source of entropy. Replicas
//! that have seen the same writes encode to identical bytes ([`mod@format`]).

pub mod client_base;
pub mod cluster_clock;
pub mod context;
pub mod dot;
pub mod duration;
pub mod event_queue;
pub mod evicted_keys;
pub mod expiry;
pub mod format;
pub mod id;
pub mod idempotency;
pub mod incarnation;
pub mod lifecycle;
pub mod limits;
pub mod lineage;
pub mod merkle;
pub mod outcomes;
pub mod past;
pub mod pending;
pub mod planted_bugs;
pub mod random;
pub mod range;
pub mod replica;
pub mod restore;
pub mod samples;
pub mod sha256;
pub mod siblings;
pub mod sorted_map;
pub mod time;
pub mod timestamp;
pub mod tombstone;
pub mod version;

#[cfg(test)]
mod tests {
    pub(crate) mod model;
    mod mutations;
}
