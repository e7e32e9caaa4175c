//! Makes a delete of a cart, a set or a map remove what its client had read, even if an operation
//! races with it.
//!
//! The racing operation's version has the item's whole state, and an empty tombstone cannot remove
//! anything from it. The tombstone therefore records the version vector of the client's read.
//! The module receives it as a state that has seen those writes and
//! contains none of them. The three built-in types share that encoding; see
//! `kinfold_reconciler::causal`.
//!
//! Guarantees: a restore from a backup is not affected by earlier deletes.

use kinfold_causality::context::Context;
use kinfold_causality::restore::is_restored;
use kinfold_causality::siblings::SiblingSet;
use kinfold_causality::tombstone::TombstoneRecord;
use kinfold_cluster::catalog::{ModuleOptions, Table};

use crate::effect::ModuleSibling;
use crate::planted_bugs::{PlantedBug, is_planted};

const STATE_VERSION: u8 = 1;

/// Returns whether the table has a built-in observed-remove type.
pub fn removes_observed_contents(table: &Table) -> bool {
    table.module.as_ref().is_some_and(|module| module.built_in)
        && matches!(table.definition.reconciler.as_deref(), Some("or-cart" | "or-set" | "lww-map"))
}

/// Returns whether a document still stores values, but reads as deleted because they are concurrent with a
/// delete and the table lets deletes win.
pub(crate) fn has_lost_to_delete(table: &Table, set: &SiblingSet) -> bool {
    let incarnation = set.context().incarnation();
    let has_current_tombstone = set.siblings().any(|(_, version)| {
        version.is_tombstone() && !incarnation.is_newer_than_tombstone(version)
    });
    has_current_tombstone
        && !set.is_absent()
        && table.has_documents()
        && table.definition.reconciler_options.as_ref().is_some_and(ModuleOptions::deletes_win)
}

/// Returns the record of a tombstone that supersedes the writes in `context`.
pub(crate) fn tombstone_record(table: &Table, context: &Context) -> TombstoneRecord {
    if table.has_documents() {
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
    if table.has_documents() {
        siblings.retain(|sibling| !context.incarnation().is_newer_than_tombstone(&sibling.version));
    }
    if !removes_observed_contents(table) {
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
