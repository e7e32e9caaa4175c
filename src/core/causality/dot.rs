//! Dots: unique `(actor, counter)` ids of writes.
//!
//! Guarantees: no dot is issued twice (see [`crate::replica`]), and dots have the same total order
//! on every node and inside reconcilers. Based on *Dotted Version Vectors* (Preguiça, Baquero,
//! Almeida, Fonte, Gonçalves, 2010), with the per-key actor epochs that Riak 2.1 introduced to fix
//! its issue kv679.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// A random number that a node picks whenever it restarts its write counter for an item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A version vector actor: a node in one epoch, scoped to one item. A node that has lost its
/// counter for an item picks a new epoch, so it can safely count from 1 again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor {
    pub node: NodeId,
    pub epoch: Epoch,
}

/// What an entry of a causal context records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ActorKind {
    /// The writes of one node.
    Writer,
    /// The requests that have used an [idempotency key](crate::idempotency).
    IdempotencyKey { key_hash: u64 },
    /// The item's [incarnation](crate::incarnation).
    Incarnation,
}

impl Actor {
    /// Returns whether the actor represents an idempotency key.
    #[inline]
    pub fn is_idempotency_key(self) -> bool {
        matches!(self.kind(), ActorKind::IdempotencyKey { .. })
    }

    /// Returns the order-preserving 16-byte encoding that is passed to reconcilers.
    pub fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.node.0.to_be_bytes());
        bytes[8..].copy_from_slice(&self.epoch.0.to_be_bytes());
        bytes
    }

    /// Decodes the output of [`Actor::to_bytes`].
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let node_and_epoch = u128::from_be_bytes(bytes);
        Actor { node: NodeId((node_and_epoch >> 64) as u64), epoch: Epoch(node_and_epoch as u64) }
    }
}

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{:016x}", self.node.0, self.epoch.0)
    }
}

// Serialize as 16 fixed bytes: epochs are random, so varints would be longer.
impl Serialize for Actor {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_bytes().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Actor {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <[u8; 16]>::deserialize(deserializer).map(Actor::from_bytes)
    }
}

/// The unique id of a write. Counters start at 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    pub actor: Actor,
    pub counter: u64,
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}:{}", self.actor, self.counter)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self)
    }
}
