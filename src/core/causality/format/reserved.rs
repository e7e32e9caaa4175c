//! Encodes an item's metadata in reserved dots and media types. No other module knows these encodings.
//!
//! State hashes and context tokens cover the encoded context, so none of them can change.
//!
//! | meaning | type | encoding |
//! | --- | --- | --- |
//! | an idempotency key | [`IdempotencyRecord`] | a dot of node 0: the key's hash as its epoch, the request's as its counter |
//! | a request's outcome | [`Outcome`] | such a dot, whose counter has [`OUTCOME_PREFIX`], the outcome and a shorter hash |
//! | where a version comes from | [`VersionOrigin`] | its `origin_dot`; a key's dot with counter 1 marks a deduplicated operation |
//! | an item's incarnation | [`ItemIncarnation`] | the timestamp of [`INCARNATION_DOT`]: a count in its upper half, or in 0.8 a real timestamp |
//! | what a client has read | [`ClientBase`] | that dot without a timestamp for a 404, or [`LOST_DOT`] |
//! | what a delete has removed | [`TombstoneRecord`] | the tombstone's otherwise unused media type |
//! | `expires=keep` | [`RequestedExpiry`] | the expiry time 0 |

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::client_base::ClientBase;
use crate::context::Context;
use crate::dot::{Actor, ActorKind, Dot, Epoch};
use crate::expiry::RequestedExpiry;
use crate::id::NodeId;
use crate::idempotency::IdempotencyRecord;
use crate::incarnation::ItemIncarnation;
use crate::lineage::{LINEAGE_FORMAT_VERSION, Lineage};
use crate::outcomes::Outcome;
use crate::tombstone::TombstoneRecord;
use crate::version::{Version, VersionOrigin};

/// The dot whose timestamp is the item's incarnation.
pub const INCARNATION_DOT: Dot =
    Dot { actor: Actor { node: NodeId(u64::MAX), epoch: Epoch(0) }, counter: 1 };
/// A write that no item has.
pub const LOST_DOT: Dot =
    Dot { actor: Actor { node: NodeId(u64::MAX), epoch: Epoch(1) }, counter: 1 };

/// The counter that marks the result of an operation which the module deduplicates.
const MARKER_COUNTER: u64 = 1;
/// Lower bound for a request hash. A context would fold counter 1 into its version vector.
pub(crate) const MIN_REQUEST_HASH: u64 = 2;

/// The upper half of an outcome's counter. Four bits for the outcome follow, and then the hash.
pub const OUTCOME_PREFIX: u64 = 0xffff_fffe;
const OUTCOME_HASH_BITS: u32 = 28;

const INCARNATION_PREFIX: &str = "application/vnd.kinfold.deleted; incarnation=";
const STATE_PREFIX: &str = "application/vnd.kinfold.deleted; state=";

/// Set in an absence, and clear in the incarnation after it. A module can use the numbers between two
/// incarnations, and those that are timestamps keep their order.
const ABSENCE_BITS: u64 = u32::MAX as u64;

const KEEP_EXPIRY_US: u64 = 0;

impl Actor {
    /// Returns what a context's entry for this actor records.
    #[inline]
    pub fn kind(self) -> ActorKind {
        if self.node == NodeId::UNSPECIFIED {
            ActorKind::IdempotencyKey { key_hash: self.epoch.0 }
        } else if self == INCARNATION_DOT.actor {
            ActorKind::Incarnation
        } else {
            ActorKind::Writer
        }
    }

    /// Returns the actor under which contexts record the idempotency key with this hash.
    pub(crate) fn of_idempotency_key(key_hash: u64) -> Self {
        Actor { node: NodeId::UNSPECIFIED, epoch: Epoch(key_hash) }
    }
}

impl IdempotencyRecord {
    /// Returns the dot that records this key and request in a causal context.
    pub fn dot(self) -> Dot {
        Dot { actor: Actor::of_idempotency_key(self.key_hash()), counter: self.request_hash() }
    }

    /// Returns the record of an outcome for this key. `hash` identifies the request and its context.
    pub(crate) fn encode_outcome(self, outcome: Outcome, hash: u32) -> Self {
        let short_hash = u64::from(hash >> (32 - OUTCOME_HASH_BITS));
        let counter = OUTCOME_PREFIX << 32 | (outcome as u64) << OUTCOME_HASH_BITS | short_hash;
        Self::from_hashes(self.key_hash(), counter)
    }

    /// Returns whether this is the record of an outcome, and not the key of a stored write.
    pub fn is_outcome(self) -> bool {
        self.request_hash() >> 32 == OUTCOME_PREFIX
    }
}

impl<Value, Text> Version<Value, Text> {
    /// Returns where this version, stored under `dot`, comes from.
    #[inline]
    pub fn origin(&self, dot: Dot) -> VersionOrigin {
        let Some(origin) = self.origin_dot else { return VersionOrigin::UnkeyedWrite };
        match origin.actor.kind() {
            ActorKind::IdempotencyKey { key_hash } if origin.counter == MARKER_COUNTER => {
                VersionOrigin::DeduplicatedOperation { key_hash }
            }
            ActorKind::IdempotencyKey { key_hash } => {
                VersionOrigin::KeyedWrite(IdempotencyRecord::from_hashes(key_hash, origin.counter))
            }
            _ if origin == dot => VersionOrigin::KeyedOperation,
            _ => VersionOrigin::Merge { newest_input: origin },
        }
    }

    /// Returns this version, to be stored under `dot`, with another origin.
    #[must_use]
    pub fn with_origin(self, dot: Dot, origin: VersionOrigin) -> Self {
        let origin_dot = match origin {
            VersionOrigin::UnkeyedWrite => None,
            VersionOrigin::KeyedWrite(key) => Some(key.dot()),
            VersionOrigin::KeyedOperation => Some(dot),
            VersionOrigin::DeduplicatedOperation { key_hash } => {
                Some(Dot { actor: Actor::of_idempotency_key(key_hash), counter: MARKER_COUNTER })
            }
            VersionOrigin::Merge { newest_input } => Some(newest_input),
        };
        Version { origin_dot, ..self }
    }

    /// Returns the dot of the write's idempotency key, or `None` unless this is a keyed put or delete.
    #[inline]
    pub fn idempotency_dot(&self) -> Option<Dot> {
        self.origin_dot
            .filter(|dot| dot.actor.is_idempotency_key() && dot.counter != MARKER_COUNTER)
    }
}

impl Context {
    /// Returns the latest incarnation that the context records.
    pub fn incarnation(&self) -> ItemIncarnation {
        ItemIncarnation(self.last_write_us(INCARNATION_DOT.actor))
    }

    /// Records an incarnation, unless the context has that or a later one.
    pub fn record_incarnation(&mut self, incarnation: ItemIncarnation) {
        if incarnation > self.incarnation() {
            self.add(INCARNATION_DOT, incarnation.0);
        }
    }
}

impl<'a> ClientBase<'a> {
    /// Decodes the context that a client has sent.
    pub fn of(context: &'a Context) -> Self {
        if context.is_empty() {
            ClientBase::None
        } else if context.covers(LOST_DOT) {
            ClientBase::Lost
        } else if context.len() == 1
            && context.max_counter(INCARNATION_DOT.actor) == INCARNATION_DOT.counter
            && context.incarnation() == ItemIncarnation::default()
        {
            ClientBase::Absent
        } else {
            ClientBase::Read(context)
        }
    }

    /// Returns the context to give to a client.
    pub fn to_context(self) -> Context {
        let mut context = Context::new();
        match self {
            ClientBase::None => {}
            ClientBase::Absent => context.add(INCARNATION_DOT, 0),
            ClientBase::Lost => context.add(LOST_DOT, 1),
            ClientBase::Read(read) => context.clone_from(read),
        }
        context
    }
}

impl TombstoneRecord {
    /// Returns the incarnation in a tombstone's media type, or `None` if it has another record.
    pub(crate) fn decode_incarnation(media_type: &str) -> Option<ItemIncarnation> {
        media_type.strip_prefix(INCARNATION_PREFIX)?.parse().ok().map(ItemIncarnation)
    }

    /// Decodes a tombstone's media type.
    pub fn decode(media_type: &str) -> Self {
        let state = || URL_SAFE_NO_PAD.decode(media_type.strip_prefix(STATE_PREFIX)?).ok();
        Self::decode_incarnation(media_type)
            .map(Self::Incarnation)
            .or_else(|| state().map(|it| Self::EmptiedState(Bytes::from(it))))
            .unwrap_or(Self::None)
    }

    /// Returns the media type of a tombstone with this record.
    pub fn encode(&self) -> Arc<str> {
        match self {
            Self::None => Arc::default(),
            Self::Incarnation(incarnation) => {
                format!("{INCARNATION_PREFIX}{}", incarnation.0).into()
            }
            Self::EmptiedState(state) => {
                format!("{STATE_PREFIX}{}", URL_SAFE_NO_PAD.encode(state)).into()
            }
        }
    }
}

impl ItemIncarnation {
    /// Returns the time between the end of this incarnation and the start of the next.
    #[must_use]
    pub fn absence(self) -> Self {
        Self(self.0 | ABSENCE_BITS)
    }

    /// Returns whether this is an [absence](Self::absence).
    pub fn is_absence(self) -> bool {
        self == self.absence()
    }

    /// Returns whether this is an absence or its successor, and not a timestamp.
    #[inline]
    pub(crate) fn is_counted(self) -> bool {
        self.is_absence() || self.0 & ABSENCE_BITS == 0
    }
}

/// The encoding of a [`RequestedExpiry`].
#[derive(Serialize, Deserialize)]
struct WireExpiry {
    at_us: Option<u64>,
    #[serde(
        skip_serializing_if = "super::before::<LINEAGE_FORMAT_VERSION, _>",
        deserialize_with = "super::since::<LINEAGE_FORMAT_VERSION, _, _>"
    )]
    kept: Option<Arc<Lineage>>,
}

impl Serialize for RequestedExpiry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (at_us, kept) = match self {
            Self::Default => (None, None),
            Self::Keep => (Some(KEEP_EXPIRY_US), None),
            Self::At(at_us) => (Some(*at_us), None),
            Self::Kept(lineage) => (Some(lineage.expires_at_us()), Some(lineage.clone())),
        };
        WireExpiry { at_us, kept }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RequestedExpiry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match WireExpiry::deserialize(deserializer)? {
            WireExpiry { kept: Some(lineage), .. } => Self::Kept(lineage),
            WireExpiry { at_us: None, .. } => Self::Default,
            WireExpiry { at_us: Some(KEEP_EXPIRY_US), .. } => Self::Keep,
            WireExpiry { at_us: Some(at_us), .. } => Self::At(at_us),
        })
    }
}
