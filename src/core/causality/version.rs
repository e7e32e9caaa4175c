//! One version of an item: a value or a tombstone, with the metadata of its write.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::dot::Dot;
use crate::expiry::{Expiry, ExpiryChange, NEVER_EXPIRES_US};
use crate::idempotency::IdempotencyRecord;
use crate::incarnation::ItemIncarnation;
use crate::lineage::{LINEAGE_FORMAT_VERSION, Lineage};
use crate::tombstone::TombstoneRecord;

/// Where a version comes from, which decides how replicas detect its duplicates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VersionOrigin {
    /// A put, a delete or an operation without an idempotency key.
    UnkeyedWrite,
    /// A put or a delete with this idempotency key.
    KeyedWrite(IdempotencyRecord),
    /// An operation with an idempotency key, which the context has under the version's timestamp.
    KeyedOperation,
    /// An operation with this idempotency key, whose retries the module detects.
    DeduplicatedOperation { key_hash: u64 },
    /// A merge of siblings. Later merges use the dot of its newest input, which keeps them associative.
    Merge { newest_input: Dot },
}

/// One version of an item. The type parameters allow borrowing the value and content type from an
/// encoded row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Version<Value = Bytes, Text = Arc<str>> {
    /// The value, or `None` for a tombstone.
    pub value: Option<Value>,
    /// The media type that the client supplied. A tombstone has its encoded [`TombstoneRecord`].
    pub content_type: Text,
    /// Write timestamp from the cluster's clock, in microseconds since the Unix epoch. Never
    /// earlier than a causal predecessor.
    pub written_at_us: u64,
    /// The encoded [`VersionOrigin`]; see [`Self::origin`].
    pub origin_dot: Option<Dot>,
    /// Expiry metadata, present if this item version or an earlier version of the item had a TTL.
    #[serde(
        skip_serializing_if = "crate::format::needs::<4, _>",
        deserialize_with = "crate::format::since::<4, _, _>"
    )]
    pub expires: Option<Expiry>,
    /// What the version inherits from those that it has replaced. The previous release ignores it.
    #[serde(
        skip_serializing_if = "crate::format::before::<LINEAGE_FORMAT_VERSION, _>",
        deserialize_with = "crate::format::since::<LINEAGE_FORMAT_VERSION, _, _>"
    )]
    pub lineage: Option<Arc<Lineage>>,
}

impl Version {
    /// Creates an item version without an origin, an expiry or a lineage.
    pub fn new(value: Option<Bytes>, content_type: Arc<str>, written_at_us: u64) -> Self {
        Version {
            value,
            content_type,
            written_at_us,
            origin_dot: None,
            expires: None,
            lineage: None,
        }
    }

    /// Returns the media type that clients see, which is empty for a tombstone.
    pub fn media_type(&self) -> &str {
        if self.is_tombstone() { "" } else { &self.content_type }
    }

    /// Returns whether this version, stored under `dot`, is the result of merging siblings.
    pub fn is_merge_result(&self, dot: Dot) -> bool {
        matches!(self.origin(dot), VersionOrigin::Merge { .. })
    }
}

impl<Value, Text> Version<Value, Text> {
    /// Returns the dot (write id) that reconcilers see for this sibling: the newest input's dot for
    /// a merge result, and otherwise the sibling's own `dot`.
    pub fn effective_dot(&self, dot: Dot) -> Dot {
        match self.origin(dot) {
            VersionOrigin::Merge { newest_input } => newest_input,
            _ => dot,
        }
    }

    /// Returns the expiry time in microseconds since the Unix epoch, or [`NEVER_EXPIRES_US`].
    pub fn expires_at_us(&self) -> u64 {
        self.expires.map_or(NEVER_EXPIRES_US, |expiry| expiry.at_us)
    }

    /// Returns the operation that set the expiry time, if that is recorded.
    pub fn expiry_change(&self) -> Option<ExpiryChange> {
        self.expires?.change
    }

    /// Returns what this version records if it is a tombstone, and otherwise `None`.
    pub fn tombstone_record(&self) -> Option<TombstoneRecord>
    where
        Text: AsRef<str>,
    {
        self.is_tombstone().then(|| TombstoneRecord::decode(self.content_type.as_ref()))
    }

    /// Returns whether this is the tombstone of an incarnation before `recorded`, on which it has no effect.
    pub fn predates(&self, recorded: ItemIncarnation) -> bool
    where
        Text: AsRef<str>,
    {
        let deleted = TombstoneRecord::decode_incarnation(self.content_type.as_ref());
        self.is_tombstone() && deleted.is_some_and(|deleted| deleted.has_ended_before(recorded))
    }

    /// Returns when the item was [created](Expiry::created_at_us), or 0 if the version does not record it.
    pub(crate) fn created_at_us(&self) -> u64 {
        self.expires.map_or(0, |expiry| expiry.created_at_us)
    }

    /// Returns whether this version is a delete.
    pub fn is_tombstone(&self) -> bool {
        self.value.is_none()
    }
}
