//! What an item remembers of the items that had its key before, so that they do not return.
//!
//! Guarantees: replicas join a past like a context, and it outlives the versions. It is no part of the
//! state hash, so it travels only with writes, and with the repairs of other differences.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::incarnation::ItemIncarnation;
use crate::lineage::join_replaced;
use crate::version::Version;

/// How long a deleted or expired item with known [editors](ItemPast::editors) is kept: 30 days.
pub const EDITOR_RETENTION_US: u64 = 30 * 24 * 3_600 * 1_000_000;
/// Maximum number of known editors. Those of the oldest incarnations are dropped.
pub const MAX_EDITORS: usize = 256;

/// The metadata that survives a deletion or an expiry. Most items have none.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ItemPast {
    /// The changes of the TTL of expired items, if one has shortened it. A late write that has kept
    /// only those belongs to such an item, whatever expiry it has itself.
    pub expired_changes: Context,
    /// When the latest item expired, or 0.
    pub expired_at_us: u64,
    /// The ids of some authors of a document that clients keep copies of, each with the latest
    /// incarnation that had its edits. They identify the copies of an earlier incarnation.
    pub editors: BTreeMap<u64, ItemIncarnation>,
}

impl ItemPast {
    /// Merges `other` into this past.
    pub(crate) fn join(&mut self, other: &ItemPast) {
        join_replaced(&mut self.expired_changes, &other.expired_changes);
        self.expired_at_us = self.expired_at_us.max(other.expired_at_us);
        for (editor, incarnation) in &other.editors {
            let latest = self.editors.entry(*editor).or_default();
            *latest = (*latest).max(*incarnation);
        }
        if let Some(excess @ 1..) = self.editors.len().checked_sub(MAX_EDITORS) {
            let mut by_age = Vec::from_iter(self.editors.iter().map(|(editor, it)| (*it, *editor)));
            by_age.sort_unstable();
            self.editors = by_age[excess..].iter().map(|(it, editor)| (*editor, *it)).collect();
        }
    }

    /// Returns whether a version has only kept the TTL of an item that has expired.
    pub(crate) fn includes(&self, version: &Version) -> bool {
        let kept = version.lineage.as_ref().map_or(&[][..], |lineage| &lineage.kept_changes);
        !kept.is_empty() && kept.iter().all(|change| self.expired_changes.covers(change.dot))
    }

    /// Returns the earliest time from which tombstone GC may count, for an item deleted at `deleted_at_us`.
    pub(crate) fn retained_until_us(&self, deleted_at_us: u64) -> u64 {
        let retention_us = if self.editors.is_empty() { 0 } else { EDITOR_RETENTION_US };
        deleted_at_us.max(self.expired_at_us).saturating_add(retention_us)
    }

    /// Returns whether the past is valid. Decoders use this to validate untrusted input.
    pub(crate) fn is_well_formed(&self) -> bool {
        self.expired_changes.is_well_formed() && self.editors.len() <= MAX_EDITORS
    }

    /// Returns an upper bound on the encoded size.
    pub(crate) fn max_encoded_bytes(&self) -> usize {
        20 + 20 * self.editors.len() + self.expired_changes.max_encoded_bytes()
    }
}
