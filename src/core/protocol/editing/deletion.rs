//! Makes a delete remove what its client had read, even if an operation races with it.
//!
//! The racing operation's version has the item's whole state, and an empty tombstone cannot remove
//! anything from it. The tombstone of a cart, set, map or counter therefore records a state that has seen
//! the client's writes and contains none of them, which the module receives in its place. For the first
//! three, that is just a version vector in their common encoding; see `kinfold_reconciler::causal`.
//!
//! Guarantees: a restore from a backup is not affected by earlier deletes.

use kinfold_causality::context::Context;
use kinfold_causality::restore::is_restored;
use kinfold_causality::siblings::SiblingSet;
use kinfold_causality::tombstone::TombstoneRecord;
use kinfold_cluster::catalog::Table;

use crate::effect::ModuleSibling;
use crate::planted_bugs::{PlantedBug, is_planted};

const STATE_VERSION: u8 = 1;

/// Returns whether the table has a built-in observed-remove type.
pub fn removes_observed_contents(table: &Table) -> bool {
    table.has_built_in(&["or-cart", "or-set", "lww-map"])
}

/// Returns whether the table has a counter whose deletes record an emptied state.
pub fn clears_counter(table: &Table) -> bool {
    table.has_built_in(&["pn-counter"]) && table.lifecycle_rules().is_upgraded
}

/// Returns whether the table has a cart, which sums an actor's older additions so that its state stays
/// bounded. A removal cannot split that sum.
pub fn sums_additions(table: &Table) -> bool {
    table.has_built_in(&["or-cart"])
}

/// Returns whether a version can combine what a client has read with later writes, so that a delete
/// would either keep the one or remove the other.
pub fn may_combine_writes(table: &Table) -> bool {
    table.module.is_some()
        && !table.last_write_wins()
        && !table.has_built_in(&["or-set", "lww-map"])
}

/// Returns whether a delete that has superseded the writes in `deleted` has left some of their contents,
/// because a version that it has not seen includes them.
pub fn leaves_contents(table: &Table, set: &SiblingSet, deleted: &Context) -> bool {
    set.values().any(|(dot, value)| {
        let is_combined = table.is_data_type() || value.is_merge_result(dot);
        // A version without a lineage may be of any age.
        let first_written_us = value.lineage.as_ref().map_or(0, |lineage| lineage.first_written_us);
        is_combined && !deleted.covers(dot) && first_written_us <= deleted.newest_us()
    }) && deleted.writers().next().is_some()
}

/// Returns the context that a delete supersedes, and the record of its tombstone. `read` is its client's.
pub(crate) fn tombstone_for(table: &Table, mut read: Context) -> (Context, TombstoneRecord) {
    let (record, rules) = (tombstone_record(table, &read), table.lifecycle_rules());
    if rules.incarnations.is_some() && rules.is_upgraded {
        read.record_incarnation(read.incarnation().absence());
    }
    (read, record)
}

/// Returns the record of a tombstone that supersedes the writes in `context`.
pub(crate) fn tombstone_record(table: &Table, context: &Context) -> TombstoneRecord {
    if table.lifecycle_rules().incarnations.is_some() {
        return TombstoneRecord::Incarnation(context.incarnation());
    }
    if !removes_observed_contents(table) || is_planted(PlantedBug::TombstoneRemovesNothing) {
        return TombstoneRecord::None;
    }
    let entries = context.writers().filter(|(_, counters)| counters.contiguous > 0);
    let mut seen = Vec::from_iter(
        entries.map(|(actor, counters)| (actor.to_bytes().to_vec(), counters.contiguous)),
    );
    seen.sort_unstable();
    // Postcard writes lengths and numbers as the modules' varints. The last one counts the keys.
    let state = postcard::to_vec(&(STATE_VERSION, seen, 0_u64)).expect("numbers always encode");
    TombstoneRecord::EmptiedState(state.into())
}

/// Replaces each tombstone that has a record with its state, or drops it if it is for an earlier
/// incarnation of a document. `context` is the item's.
pub(crate) fn expand_tombstones(
    table: &Table,
    context: &Context,
    siblings: &mut Vec<ModuleSibling>,
) {
    if !siblings.iter().any(|sibling| sibling.version.is_tombstone()) {
        return;
    }
    siblings.retain(|sibling| !sibling.version.predates(context.incarnation()));
    if !removes_observed_contents(table) && !table.has_built_in(&["pn-counter"]) {
        return;
    }
    let values = siblings.iter().filter(|sibling| !sibling.version.is_tombstone());
    let restores =
        Vec::from_iter(values.map(|value| value.dot.actor).filter(|actor| is_restored(*actor)));
    for ModuleSibling { dot, version } in siblings {
        if (restores.is_empty() || restores.contains(&dot.actor))
            && let Some(TombstoneRecord::EmptiedState(state)) = version.tombstone_record()
        {
            version.value = Some(state);
        }
    }
}
