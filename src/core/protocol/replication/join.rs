//! Joins the states that two clusters have of one item.
//!
//! Clusters purge a tombstone at different times. A client that re-creates the item after one purge
//! cannot supersede the tombstone, which would return from the other cluster as a sibling.
//!
//! Guarantees: the result differs from [`SiblingSet::sync`] only by such tombstones. Its context
//! still covers them and the deleted values, so every replica that receives it drops both.

use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::dot::Dot;
use kinfold_causality::siblings::{SiblingSet, Version};

use crate::changes::TOMBSTONE_EXTRA_RETENTION_MS;

/// Merges the source's state of an item into the `local` one.
pub(super) fn join(local: &mut SiblingSet, source: &SiblingSet) {
    let removals = [purged_tombstones(local, source), purged_tombstones(source, local)];
    local.sync(source);
    for removal in removals.iter().flatten() {
        local.sync(removal);
    }
}

/// Returns whether storing `joined` truncates the record that one of the source's siblings was
/// superseded. The source would then keep that sibling, and never learn why this cluster lacks it.
pub(super) fn forgets_superseded_sibling(
    joined: &SiblingSet,
    source: &SiblingSet,
    max_actors: usize,
) -> bool {
    if joined.context().len() <= max_actors {
        return false;
    }
    let mut stored = joined.clone();
    stored.truncate(ContextLimits::new(max_actors));
    source.siblings().any(|(dot, _)| !stored.context().covers(dot))
}

/// Returns a `local` sibling that the source lacks, and may have removed without a record: a late
/// message can remove a sibling whose actor is then truncated at once.
pub(super) fn possibly_forgotten_sibling<'a>(
    local: &'a SiblingSet,
    source: &Context,
    max_actors: usize,
) -> Option<(Dot, &'a Version)> {
    if source.len() < max_actors {
        return None;
    }
    let mut unknown_siblings = local.siblings().filter(|(dot, _)| !source.covers(*dot));
    unknown_siblings.find(|(dot, version)| {
        let mut context = source.clone();
        context.add(*dot, version.written_at_us);
        context.truncate(max_actors, |_| false);
        !context.covers(*dot)
    })
}

/// Makes the other cluster pull `local` again, if it has a [`possibly_forgotten_sibling`]. The change
/// feed lists only changed rows, so this advances the time of the sibling's actor by a microsecond.
pub(super) fn relist_forgotten_sibling(
    local: &mut SiblingSet,
    source: &Context,
    max_actors: usize,
) {
    if let Some((dot, version)) = possibly_forgotten_sibling(local, source, max_actors) {
        let mut context = Context::new();
        context.add(dot, local.context().last_write_us(dot.actor).saturating_add(1));
        local.sync(&SiblingSet::delta(&context, dot, version.clone()));
    }
}

/// Returns deltas that remove the tombstones of `old`, if `new` was created after their purge: it
/// shares no history with them, and they were old enough to purge when it was written.
fn purged_tombstones(old: &SiblingSet, new: &SiblingSet) -> Vec<SiblingSet> {
    if old.context().iter().any(|(actor, _)| new.context().max_counter(actor) > 0) {
        return Vec::new();
    }
    // Not `newest_us`: a context can be newer than its siblings, so two deletes could remove each other.
    let written_at_us = new.siblings().map(|(_, version)| version.written_at_us).max().unwrap_or(0);
    let purged_before_us = written_at_us.saturating_sub(TOMBSTONE_EXTRA_RETENTION_MS * 1_000);
    old.siblings()
        .filter(|(_, version)| version.is_tombstone() && version.written_at_us < purged_before_us)
        .map(|(dot, version)| SiblingSet::delta(&Context::new(), dot, version.clone()))
        .map(|delta| delta.without_versions())
        .collect()
}
