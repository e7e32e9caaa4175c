//! A reconciler's deployment history: which module version became current, when, and on which node.
//!
//! Histories merge by set union, truncated to the latest [`MAX_HISTORY_ENTRIES`] entries. Merging
//! is therefore commutative, associative and idempotent, and an upload that lost to a concurrent
//! one stays on record.
//!
//! Guarantees: a history has no entries from earlier generations of the name. Entries are ordered
//! by the nodes' wall clocks, which may be skewed.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Catalog, Digest};

/// Number of history entries kept per reconciler. They are gossiped with the catalog, at about 60
/// bytes each.
pub const MAX_HISTORY: usize = 64;

/// How a module version became the current one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Deed {
    Uploaded,
    RolledBack,
}

impl Deed {
    /// Returns the action's name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Deed::Uploaded => "uploaded",
            Deed::RolledBack => "rolled back",
        }
    }
}

/// One upload or rollback of a reconciler. The field order defines the sort order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The generation of the reconciler's name; see [`super::Register`].
    pub generation: u64,
    /// Wall-clock time on the node that accepted the change, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// Digest of the module version that became current.
    pub digest: Digest,
    pub deed: Deed,
    /// Name of the node that accepted the change.
    pub by: Arc<str>,
}

/// A reconciler's uploads and rollbacks, oldest first.
pub type History = BTreeSet<HistoryEntry>;

/// Drops the oldest entries beyond `MAX_HISTORY_ENTRIES`.
fn shorten(history: &mut History) {
    while history.len() > MAX_HISTORY {
        history.pop_first();
    }
}

impl Catalog {
    /// Returns a reconciler's retained history, oldest first.
    pub fn history(&self, name: &str) -> impl DoubleEndedIterator<Item = &HistoryEntry> {
        self.histories.get(name).into_iter().flatten()
    }

    /// Returns the default rollback target: the most recently current other version that the
    /// reconciler still has, or `None` if there is none.
    pub fn previous(&self, name: &str) -> Option<Digest> {
        let definition = self.reconciler(name)?;
        let fits =
            |digest: &Digest| *digest != definition.current && definition.module(*digest).is_some();
        let remembered = self.history(name).rev().map(|entry| entry.digest);
        // Built-in modules have no upload in the history, so they are considered last.
        let oldest_last = definition.modules.iter().rev().map(|module| module.digest);
        remembered.chain(oldest_last).find(fits)
    }

    /// Appends the reconciler's current version to its history.
    pub(super) fn note(&mut self, name: &str, at_us: u64, by: &Arc<str>, deed: Deed) {
        let Some(register) = self.reconcilers.get(name) else {
            return;
        };
        let Some(definition) = &register.value else {
            return;
        };
        let entry = HistoryEntry {
            generation: register.generation,
            at_us,
            digest: definition.current,
            deed,
            by: by.clone(),
        };
        let history = self.histories.entry(name.into()).or_default();
        history.insert(entry);
        shorten(history);
        self.forget_earlier_lives(name);
    }

    /// Merges the reconciler histories of `other` into this catalog. Returns whether anything
    /// changed.
    pub(super) fn merge_histories(&mut self, other: &Catalog) -> bool {
        let mut changed = false;
        let mut names: Vec<Arc<str>> = other.histories.keys().cloned().collect();
        names.extend(self.histories.keys().cloned());
        for name in names {
            let before = self.histories.get(&name).cloned();
            if let Some(theirs) = other.histories.get(&name) {
                let mine = self.histories.entry(name.clone()).or_default();
                mine.extend(theirs.iter().cloned());
                shorten(mine);
            }
            self.forget_earlier_lives(&name);
            changed |= before != self.histories.get(&name).cloned();
        }
        changed
    }

    fn forget_earlier_lives(&mut self, name: &str) {
        let register = self.reconcilers.get(name);
        let since = register
            .map_or(0, |register| register.generation + u64::from(register.value.is_none()));
        if let Some(history) = self.histories.get_mut(name) {
            history.retain(|entry| entry.generation >= since);
            if history.is_empty() {
                self.histories.remove(name);
            }
        }
    }
}
