//! Requests to the store that several parts make.

use super::StoreRequest;
use crate::id::{ItemKey, NodeId, Partition};
use crate::once::Once;
use crate::replica::Mutation;
use crate::siblings::SiblingSet;

impl StoreRequest {
    /// Reads a row, or with `brief` only the hash of its state. `once` is the write for which the
    /// row is read, if there is one.
    pub fn read(partition: Partition, key: ItemKey, once: Option<Once>, brief: bool) -> Self {
        match once {
            Some(once) => StoreRequest::Recall { partition, key, once, brief },
            None if brief => StoreRequest::ReadState { partition, key },
            None => StoreRequest::Read { partition, key },
        }
    }

    /// Joins what another replica holds into a row, and notes hints for these nodes.
    pub fn sync(
        partition: Partition,
        key: ItemKey,
        set: SiblingSet,
        max_actors: usize,
        hints: Vec<NodeId>,
    ) -> Self {
        StoreRequest::Update { partition, key, mutation: Mutation::Sync { set, max_actors }, hints }
    }
}
