//! The row format of write intents.
//!
//! An intent is stored in place of its item, so it is replicated and persisted like any item. It is
//! marked by a content type that clients cannot send.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::super::entry::Change;
use super::super::request::{Item, Version};
use super::Try;

/// The content type that marks a write intent. Client content types contain only printable
/// characters.
const CLAIM: &str = "\u{1}claim";

/// The age at which the leader tries to resolve a leftover write intent, in microseconds.
/// Coordinators usually need a few milliseconds.
const LOOK_AFTER_US: u64 = 3_000_000;

/// A transaction's provisional write to an item, which also locks the item.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Claim {
    pub of: Try,
    pub before: Option<Item>,
    pub after: After,
}

/// The effect of a write intent on its item if the transaction commits.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum After {
    /// Leaves the item unchanged.
    Same,
    Gone,
    Item(Item),
}

/// Returns true if the row is a write intent. Called on every read, so it must be cheap.
#[inline]
pub fn is_claimed(row: &Item) -> bool {
    row.content_type.as_bytes().first() == Some(&CLAIM.as_bytes()[0])
}

impl Claim {
    /// Decodes a write intent. Returns `None` if the row is an ordinary item.
    pub fn of(row: &Item) -> Option<Self> {
        match is_claimed(row) {
            true => postcard::from_bytes(&row.value).ok(),
            false => None,
        }
    }

    /// Returns the change that stores this intent, with a cleanup deadline measured from `now_us`.
    /// Pass `None` for an intent that is resolved together with another one.
    pub fn lay(&self, now_us: Option<u64>) -> Change {
        let bytes = postcard::to_stdvec(self).expect("a claim encodes into memory");
        Change::Put {
            value: Bytes::from(bytes),
            content_type: Arc::from(CLAIM),
            ends_us: now_us.map(|now_us| now_us + LOOK_AFTER_US),
            state: None,
        }
    }

    /// Returns the item after the transaction has committed or aborted, or `None` if the item then
    /// does not exist.
    pub fn left(self, committed: bool) -> Option<Item> {
        match (committed, self.after) {
            (false, _) | (_, After::Same) => self.before,
            (true, After::Gone) => None,
            (true, After::Item(item)) => Some(item),
        }
    }

    /// Returns the change that replaces this intent with the resolved item.
    pub fn settle(self, committed: bool) -> Change {
        match self.left(committed) {
            Some(item) => Change::Restore(Box::new(item)),
            None => Change::Delete,
        }
    }
}

/// Returns the item for a stale read: the previous item if the row is a write intent, and otherwise
/// the row itself.
pub fn before(row: Option<Item>) -> Option<Item> {
    match row.as_ref().and_then(Claim::of) {
        Some(claim) => claim.before,
        None => row,
    }
}

/// Raises all versions in a row to at least `min_version`, after a forced reconfiguration of its
/// group.
pub fn raise(row: &mut Item, least: Version) {
    if let Some(mut claim) = Claim::of(row) {
        let after = match &mut claim.after {
            After::Item(item) => Some(item),
            After::Same | After::Gone => None,
        };
        for item in claim.before.iter_mut().chain(after) {
            item.version = item.version.max(least);
        }
        if let Change::Put { value, .. } = claim.lay(None) {
            row.value = value;
        }
    }
    row.version = row.version.max(least);
}
