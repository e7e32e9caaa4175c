//! What a version inherits from the versions that it replaces: the item's age, and who set its TTL.
//!
//! An item's expiry is a multi-value register. A write that sets it is a [`TtlChange`], and a write that
//! keeps it passes on the changes that it has found. The latest expiry among the changes that no other
//! one has replaced is the item's. So a change needs to record what it replaces only if it is shorter.
//!
//! Guarantees: a lineage never changes, so replicas with the same siblings agree on the expiry. Its
//! bounds, and a release that ignores it, can only make an item expire later.

use std::cmp::Reverse;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::dot::{ActorKind, Dot};
use crate::expiry::NEVER_EXPIRES_US;
use crate::incarnation::ItemIncarnation;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::version::Version;

/// The format version that introduced lineages and [counted incarnations](crate::incarnation).
pub const LINEAGE_FORMAT_VERSION: u32 = 11;
/// Maximum number of concurrent changes that a write keeps. Those with the earliest expiry are dropped.
const MAX_KEPT_CHANGES: usize = 8;
/// Maximum number of actors in a set of replaced changes. The oldest are dropped.
const MAX_REPLACED_ACTORS: usize = 20;
/// Maximum number of dots in each of their dot clouds.
const MAX_REPLACED_CLOUD_DOTS: usize = 8;

/// A write that has set an item's expiry, or has created the item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TtlChange {
    /// The write's timestamp.
    pub written_at_us: u64,
    /// The write's id.
    pub dot: Dot,
    /// The time that it has set, which may be [`NEVER_EXPIRES_US`]. `None` for a creation that has set
    /// none, and so yields to every concurrent change.
    pub expires_at_us: Option<u64>,
}

/// What a version records about its ancestors. A version without one sets its own expiry.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lineage {
    /// The timestamp of the oldest write whose contents the version may have.
    pub first_written_us: u64,
    /// The changes that the version keeps. Empty if it is a change itself.
    pub kept_changes: Vec<TtlChange>,
    /// The writes whose expiry the version or an ancestor has replaced with an earlier one.
    pub replaced: Context,
    /// The incarnation in which the item was created, if its table records that. The changes of an earlier
    /// one do not count.
    pub incarnation: ItemIncarnation,
}

/// Joins two sets of replaced changes, within their bounds.
pub(crate) fn join_replaced(replaced: &mut Context, other: &Context) {
    replaced.join(other);
    replaced.retain(|actor| actor.kind() == ActorKind::Writer);
    replaced.truncate(MAX_REPLACED_ACTORS, |_| false);
    replaced.truncate_dot_clouds(MAX_REPLACED_CLOUD_DOTS, |_| false);
}

impl<Value, Text> Version<Value, Text> {
    /// Returns the changes of the TTL that this value, stored under `dot`, stands for.
    pub fn ttl_changes(&self, dot: Dot) -> impl Iterator<Item = TtlChange> {
        let kept = self.lineage.as_ref().map_or(&[][..], |lineage| &lineage.kept_changes);
        let own = kept.is_empty().then(|| TtlChange {
            written_at_us: self.written_at_us,
            dot: self.effective_dot(dot),
            expires_at_us: Some(self.expires_at_us()),
        });
        kept.iter().copied().chain(own)
    }

    /// Returns the timestamp of the oldest write that is known to be part of this version.
    pub fn first_written_us(&self) -> u64 {
        self.lineage.as_ref().map_or(self.written_at_us, |lineage| lineage.first_written_us)
    }
}

impl Lineage {
    /// Returns the lineage of a write that replaces these values, and keeps these changes.
    pub fn keeping<'a>(
        values: impl Iterator<Item = &'a Version>,
        changes: impl Iterator<Item = TtlChange>,
    ) -> Self {
        let mut lineage = Lineage { first_written_us: u64::MAX, ..Lineage::default() };
        for value in values {
            lineage.first_written_us = lineage.first_written_us.min(value.first_written_us());
            let Some(inherited) = &value.lineage else { continue };
            lineage.incarnation = lineage.incarnation.max(inherited.incarnation);
            if !inherited.replaced.is_empty() {
                join_replaced(&mut lineage.replaced, &inherited.replaced);
            }
        }
        lineage.kept_changes.extend(changes);
        lineage.kept_changes.sort_unstable_by_key(|it| Reverse((it.expires_at_us, *it)));
        lineage.kept_changes.dedup();
        lineage.kept_changes.truncate(MAX_KEPT_CHANGES);
        lineage
    }

    /// Returns the lineage of a write that creates the item and sets no expiry. It inherits none from the
    /// writes in `ended`.
    pub(crate) fn of_creation((dot, written_at_us): (Dot, u64), ended: &Context) -> Self {
        let mut replaced = Context::new();
        join_replaced(&mut replaced, ended);
        let kept_changes = vec![TtlChange { written_at_us, dot, expires_at_us: None }];
        Lineage { first_written_us: written_at_us, kept_changes, replaced, ..Lineage::default() }
    }

    /// Turns this lineage into that of a write at `written_at_us` which sets the expiry, after it has
    /// `seen` these writes.
    #[must_use]
    pub fn changing_to(
        mut self,
        expires_at_us: u64,
        (written_at_us, seen): (u64, &Context),
    ) -> Self {
        let extends_all = expires_at_us >= self.expires_at_us();
        let changes = std::mem::take(&mut self.kept_changes);
        if !extends_all && !is_planted(PlantedBug::KeptTtlCountsAsChange) {
            join_replaced(&mut self.replaced, seen);
            // The item's context may have forgotten a change that was kept for long.
            changes.iter().for_each(|change| self.replaced.add(change.dot, written_at_us));
        }
        Lineage { first_written_us: self.first_written_us.min(written_at_us), ..self }
    }

    /// Returns the latest expiry among the kept changes, or [`NEVER_EXPIRES_US`] if there are none.
    pub fn expires_at_us(&self) -> u64 {
        let times = self.kept_changes.iter().filter_map(|change| change.expires_at_us);
        times.max().unwrap_or(NEVER_EXPIRES_US)
    }

    /// Returns the lineage, unless it says nothing about the expiry.
    pub fn if_needed_for_expiry(self) -> Option<Arc<Self>> {
        (!self.kept_changes.is_empty() || !self.replaced.is_empty()).then(|| Arc::new(self))
    }

    /// Returns whether the lineage is valid. Decoders use this to validate untrusted input.
    pub fn is_well_formed(&self) -> bool {
        let are_dots_valid = self.kept_changes.iter().all(|change| change.dot.counter > 0);
        are_dots_valid
            && self.kept_changes.len() <= MAX_KEPT_CHANGES
            && self.replaced.is_well_formed()
    }

    /// Returns an upper bound on the encoded size.
    pub fn max_encoded_bytes(&self) -> usize {
        30 + 47 * self.kept_changes.len() + self.replaced.max_encoded_bytes()
    }
}
