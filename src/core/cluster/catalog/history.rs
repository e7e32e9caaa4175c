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
pub const MAX_HISTORY_ENTRIES: usize = 64;

/// How a module version became the current one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum DeployAction {
    Uploaded,
    RolledBack,
}

impl DeployAction {
    /// Returns the action's name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            DeployAction::Uploaded => "uploaded",
            DeployAction::RolledBack => "rolled back",
        }
    }
}

/// One upload or rollback of a reconciler. The field order defines the sort order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// Counts how many times a reconciler of this name has been created; see [`super::Register`].
    pub generation: u64,
    /// Wall-clock time on the node that accepted the change, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// Digest of the module version that became current.
    pub digest: Digest,
    pub action: DeployAction,
    /// Name of the node that accepted the change.
    pub node_name: Arc<str>,
}

/// A reconciler's uploads and rollbacks, oldest first.
pub type ReconcilerHistory = BTreeSet<HistoryEntry>;

/// Drops the oldest entries beyond `MAX_HISTORY_ENTRIES`.
fn truncate_history(history: &mut ReconcilerHistory) {
    while history.len() > MAX_HISTORY_ENTRIES {
        history.pop_first();
    }
}

impl Catalog {
    /// Returns a reconciler's retained history, oldest first.
    pub fn history(&self, name: &str) -> impl DoubleEndedIterator<Item = &HistoryEntry> {
        self.histories.get(name).into_iter().flatten()
    }

    /// Returns the default rollback target: the retained module version that was last in use before
    /// the current one, or `None` if there is no other version.
    pub fn previous_digest(&self, name: &str) -> Option<Digest> {
        let definition = self.reconciler(name)?;
        let is_candidate =
            |digest: &Digest| *digest != definition.current && definition.module(*digest).is_some();
        let history_digests = self.history(name).rev().map(|entry| entry.digest);
        // Fall back to all retained modules, newest first, because built-in modules have no upload
        // in the history.
        let retained_digests = definition.modules.iter().rev().map(|module| module.digest);
        history_digests.chain(retained_digests).find(is_candidate)
    }

    /// Appends the reconciler's current version to its history.
    pub(super) fn record_deployment(
        &mut self,
        name: &str,
        at_us: u64,
        node_name: &Arc<str>,
        action: DeployAction,
    ) {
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
            action,
            node_name: node_name.clone(),
        };
        let history = self.histories.entry(name.into()).or_default();
        history.insert(entry);
        truncate_history(history);
        self.prune_old_generations(name);
    }

    /// Merges the reconciler histories of `other` into this catalog. Returns whether anything
    /// changed.
    pub(super) fn merge_histories(&mut self, other: &Catalog) -> bool {
        let mut has_changed = false;
        let mut names: Vec<Arc<str>> = other.histories.keys().cloned().collect();
        names.extend(self.histories.keys().cloned());
        for name in names {
            let previous_history = self.histories.get(&name).cloned();
            if let Some(remote_history) = other.histories.get(&name) {
                let local_history = self.histories.entry(name.clone()).or_default();
                local_history.extend(remote_history.iter().cloned());
                truncate_history(local_history);
            }
            self.prune_old_generations(&name);
            has_changed |= previous_history != self.histories.get(&name).cloned();
        }
        has_changed
    }

    fn prune_old_generations(&mut self, name: &str) {
        let register = self.reconcilers.get(name);
        let min_generation = register
            .map_or(0, |register| register.generation + u64::from(register.value.is_none()));
        if let Some(history) = self.histories.get_mut(name) {
            history.retain(|entry| entry.generation >= min_generation);
            if history.is_empty() {
                self.histories.remove(name);
            }
        }
    }
}
