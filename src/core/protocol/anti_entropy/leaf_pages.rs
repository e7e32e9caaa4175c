//! Compares the leaves of differing Merkle buckets one page at a time, in key order.
//!
//! Either side may cut a page short. The next page starts after the smaller of their last keys.

use kinfold_causality::id::ItemKey;
use kinfold_causality::limits::Limit;
use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::{AntiEntropyResponse, MAX_LEAVES_PER_MESSAGE};
use crate::effect::{BucketSet, LeafBatch, StoreRequest};

/// One replica's leaves in a range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeafPage {
    /// The leaves, sorted by key.
    pub leaves: Vec<(ItemKey, StateHash)>,
    /// The last key of the range, or `None` if the range extends to the end of the partition.
    pub last_key: Option<ItemKey>,
}

/// The differences between two pages of leaves, within the keys that both cover.
#[derive(Debug, Default)]
pub(crate) struct PageDiff {
    /// The keys of the local rows that the peer needs.
    pub keys_to_send: Vec<ItemKey>,
    /// Indexes of the peer's leaves whose rows this node needs.
    needed_indexes: Vec<u32>,
    /// The last key of the local page, if it ends before the peer's.
    resume_after: Option<ItemKey>,
}

impl LeafPage {
    /// Builds the store request for the page that follows the key `after`.
    pub(crate) fn request(buckets: BucketSet, after: Option<ItemKey>) -> StoreRequest {
        let limit = Limit::LeavesPerMessage.or(MAX_LEAVES_PER_MESSAGE);
        StoreRequest::ReadBucketLeaves { buckets, after, limit }
    }

    /// Builds a page from the store's reply.
    pub(crate) fn new(batch: LeafBatch) -> Self {
        let last_key = batch.leaves.last().filter(|_| !batch.done).map(|leaf| leaf.key.clone());
        let leaves = batch.leaves.into_iter();
        LeafPage {
            leaves: leaves.filter_map(|leaf| Some((leaf.key, leaf.hash?))).collect(),
            last_key,
        }
    }

    fn covers(&self, key: &ItemKey) -> bool {
        self.last_key.as_ref().is_none_or(|last_key| key <= last_key)
    }

    /// Compares this page with a peer's page that starts at the same key.
    pub(crate) fn diff(&self, peer_page: &LeafPage) -> PageDiff {
        let lacks = |page: &LeafPage, (key, hash): &(ItemKey, StateHash)| {
            let position = page.leaves.binary_search_by(|(other_key, _)| other_key.cmp(key));
            page.covers(key) && !position.is_ok_and(|index| page.leaves[index].1 == *hash)
        };
        let leaves_to_send = self.leaves.iter().filter(|leaf| lacks(peer_page, leaf));
        let needed_leaves = peer_page.leaves.iter().zip(0..).filter(|(leaf, _)| lacks(self, leaf));
        PageDiff {
            keys_to_send: leaves_to_send.map(|(key, _)| key.clone()).collect(),
            needed_indexes: needed_leaves.map(|(_, index)| index).collect(),
            resume_after: self.last_key.clone().filter(|key| peer_page.covers(key)),
        }
    }
}

impl PageDiff {
    /// Builds the response from the rows of `keys_to_send`, or from as many as fit in a message.
    pub fn into_response(
        self,
        rows: Vec<(ItemKey, SiblingSet)>,
        has_all_rows: bool,
    ) -> AntiEntropyResponse {
        let last_row_key = rows.last().filter(|_| !has_all_rows).map(|(key, _)| key.clone());
        let resume_after = last_row_key.or(self.resume_after);
        let has_more = resume_after.is_some();
        AntiEntropyResponse::LeafDiff {
            needed_indexes: self.needed_indexes,
            rows,
            has_more,
            resume_after,
        }
    }
}
