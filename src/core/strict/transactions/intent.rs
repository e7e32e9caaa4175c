//! The row format of write intents.
//!
//! An intent is stored in place of its item, so it is replicated and persisted like any item. It is
//! marked by a content type that clients cannot send.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::TransactionAttempt;
use crate::entry::Change;
use crate::request::{Item, Version};

/// The content type that marks a write intent. Client content types contain only printable
/// characters.
const INTENT_CONTENT_TYPE: &str = "\u{1}claim";

/// The age at which the leader tries to resolve a leftover write intent, in microseconds.
/// Coordinators usually need a few milliseconds.
const INTENT_CLEANUP_DELAY_US: u64 = 3_000_000;

/// A transaction's provisional write to an item, which also locks the item.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct WriteIntent {
    pub txn: TransactionAttempt,
    pub before: Option<Item>,
    pub after: IntentEffect,
}

/// The effect of a write intent on its item if the transaction commits.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum IntentEffect {
    /// Leaves the item unchanged.
    Keep,
    Delete,
    Put(Item),
}

/// Returns true if the row is a write intent. Called on every read, so it must be cheap.
#[inline]
pub fn is_intent(row: &Item) -> bool {
    row.content_type.as_bytes().first() == Some(&INTENT_CONTENT_TYPE.as_bytes()[0])
}

impl WriteIntent {
    /// Decodes a write intent. Returns `None` if the row is an ordinary item.
    pub fn from_row(row: &Item) -> Option<Self> {
        if is_intent(row) { postcard::from_bytes(&row.value).ok() } else { None }
    }

    /// Returns the row change that stores this write intent. The intent's cleanup deadline is
    /// measured from `now_us`. Pass `None` to set no deadline, as for index intents, which are
    /// resolved with their item.
    pub fn to_change(&self, now_us: Option<u64>) -> Change {
        let bytes = postcard::to_vec(self).expect("a write intent encodes into memory");
        Change::Put {
            value: Bytes::from(bytes),
            content_type: Arc::from(INTENT_CONTENT_TYPE),
            expires_at_us: now_us.map(|now_us| now_us + INTENT_CLEANUP_DELAY_US),
            state: None,
        }
    }

    /// Returns the item after the transaction has committed or aborted, or `None` if the item then
    /// does not exist.
    pub fn resolved_item(self, committed: bool) -> Option<Item> {
        match (committed, self.after) {
            (false, _) | (_, IntentEffect::Keep) => self.before,
            (true, IntentEffect::Delete) => None,
            (true, IntentEffect::Put(item)) => Some(item),
        }
    }

    /// Returns the change that replaces this intent with the resolved item.
    pub fn resolve(self, committed: bool) -> Change {
        match self.resolved_item(committed) {
            Some(item) => Change::Restore(Box::new(item)),
            None => Change::Delete,
        }
    }
}

/// Returns the item for a stale read: the previous item if the row is a write intent, and otherwise
/// the row itself.
pub fn ignore_intent(row: Option<Item>) -> Option<Item> {
    match row.as_ref().and_then(WriteIntent::from_row) {
        Some(intent) => intent.before,
        None => row,
    }
}

/// Raises all item versions in a row, including those inside a write intent, to at least
/// `min_version`. Used after a forced reconfiguration of the Raft group.
pub fn raise_versions(row: &mut Item, min_version: Version) {
    if let Some(mut intent) = WriteIntent::from_row(row) {
        let provisional_item = match &mut intent.after {
            IntentEffect::Put(item) => Some(item),
            IntentEffect::Keep | IntentEffect::Delete => None,
        };
        for item in intent.before.iter_mut().chain(provisional_item) {
            item.version = item.version.max(min_version);
        }
        if let Change::Put { value, .. } = intent.to_change(None) {
            row.value = value;
        }
    }
    row.version = row.version.max(min_version);
}
