//! Constructors for common store requests and replies.

use kinfold_causality::context::ContextLimits;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::{StoreReply, StoreRequest, StoreResult};
use crate::replica::{Mutation, Row};

impl StoreRequest {
    /// Builds a request to read a row, or only the row's state hash. The store also looks up the
    /// idempotency keys in `keys`.
    pub fn read(
        partition: Partition,
        key: ItemKey,
        keys: &[IdempotencyRecord],
        hash_only: bool,
    ) -> Self {
        match keys {
            [] if hash_only => StoreRequest::ReadStateHash { partition, key },
            [] => StoreRequest::Read { partition, key },
            _ => StoreRequest::ReadForDedup { partition, key, keys: keys.into(), hash_only },
        }
    }

    /// Builds a request to merge another replica's state into a row, and to store a hint for each
    /// node in `hints`.
    pub fn sync(
        partition: Partition,
        key: ItemKey,
        set: SiblingSet,
        limits: ContextLimits,
        hints: Vec<NodeId>,
    ) -> Self {
        StoreRequest::Update { partition, key, mutation: Mutation::Sync { set, limits }, hints }
    }
}

impl StoreReply {
    /// Builds the reply to `ReadForDedup` from the row with the keys that were found. The hash suffices
    /// only if it is still the `stored_hash`.
    pub fn for_dedup(
        row: Option<(Row, StateHash)>,
        stored_hash: Option<StateHash>,
        hash_only: bool,
    ) -> Self {
        if hash_only && row.as_ref().map(|(_, hash)| *hash) == stored_hash {
            StoreReply::StateHash(stored_hash)
        } else {
            StoreReply::Row(row)
        }
    }

    /// Builds the reply to `UpdateMany` from the result of an `Update` for each row.
    pub fn updated_many(results: impl IntoIterator<Item = StoreResult>) -> Self {
        let (mut changes, mut first_error) = (Vec::new(), None);
        for result in results {
            match result {
                Ok(StoreReply::Updated(_, change)) => changes.extend(change),
                Ok(other) => unreachable!("expected the reply to an update, got {other:?}"),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        StoreReply::UpdatedMany(changes, first_error)
    }
}
