//! A catalog entry: a map of individually versioned settings under one name.
//!
//! Guarantees:
//!
//! - Concurrent changes to different settings both survive.
//! - Settings unknown to this release are preserved and forwarded.
//! - Merging is commutative and idempotent, so nodes that have received the same changes have the
//!   same settings.
//! - The merge of two concurrent changes has a higher version than either. Kinfold 0.1 replaces
//!   entire definitions by highest version, so it adopts the merged result too.
//!
//! A change made on a 0.1 node and a concurrent change may not both survive, because 0.1 does not
//! record which settings it changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A versioned setting. In a conflict, the higher version wins, then the greater value.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Setting {
    /// The catalog entry's change counter at the time this setting last changed.
    pub version: u64,
    /// The value as JSON. `null` selects the default.
    pub value: Arc<str>,
}

/// Settings by name.
pub type Settings = BTreeMap<Arc<str>, Setting>;

/// The versioned settings of one table or access key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CatalogEntry {
    /// Creation counter: starts at 1 and increases each time a deleted entry is recreated under the
    /// same name.
    pub generation: u64,
    /// Counts changes since the entry was last created. 0 marks a proposed initial value,
    /// which loses to any change by an operator.
    pub version: u64,
    /// The settings, or `None` if the entry was deleted.
    pub settings: Option<Settings>,
}

impl CatalogEntry {
    /// Creates an entry whose settings all have the entry's `version`.
    pub fn new(
        generation: u64,
        version: u64,
        values: impl IntoIterator<Item = (Arc<str>, Arc<str>)>,
    ) -> Self {
        let settings = values.into_iter().map(|(name, value)| (name, Setting { version, value }));
        CatalogEntry { generation, version, settings: Some(settings.collect()) }
    }

    /// Sets `values`, keeps all other settings and increments the entry's version. A deleted entry
    /// is recreated with the next `generation` number.
    pub fn update(&mut self, values: impl IntoIterator<Item = (Arc<str>, Arc<str>)>) {
        let Some(settings) = &mut self.settings else {
            *self = CatalogEntry::new(self.generation.saturating_add(1), 1, values);
            return;
        };
        self.version = self.version.saturating_add(1);
        let version = self.version;
        for (name, value) in values {
            if settings.get(&name).is_none_or(|existing| existing.value != value) {
                settings.insert(name, Setting { version, value });
            }
        }
    }

    /// Returns true if the setting was created with the entry and has not changed since.
    pub(super) fn is_initial(&self, name: &str) -> bool {
        let Some(settings) = &self.settings else { return false };
        let is_oldest =
            |setting: &Setting| settings.values().all(|other| other.version >= setting.version);
        settings.get(name).is_some_and(is_oldest)
    }

    /// Marks the entry as deleted. Returns false if it was already deleted.
    pub fn delete(&mut self) -> bool {
        let existed = self.settings.take().is_some();
        self.version = self.version.saturating_add(u64::from(existed));
        existed
    }

    /// Merges `other` into this entry, and returns whether anything changed. A recreated entry
    /// (higher `generation`) wins outright, then a deletion. Otherwise each setting takes the value
    /// with the higher version.
    pub fn merge(&mut self, other: &CatalogEntry) -> bool {
        let precedence = |entry: &CatalogEntry| (entry.generation, entry.settings.is_none());
        if precedence(self) != precedence(other) {
            let remote_wins = precedence(self) < precedence(other);
            if remote_wins {
                *self = other.clone();
            }
            return remote_wins;
        }
        let (Some(local_settings), Some(remote_settings)) = (&self.settings, &other.settings)
        else {
            let has_changed = self.version < other.version;
            self.version = self.version.max(other.version);
            return has_changed;
        };
        let mut merged_settings = local_settings.clone();
        for (name, setting) in remote_settings {
            if merged_settings.get(name).is_none_or(|existing| existing < setting) {
                merged_settings.insert(name.clone(), setting.clone());
            }
        }
        // Give the merged entry a higher version than any input with different values, because
        // nodes running kinfold 0.1 adopt only the highest-versioned entry.
        let superseding_version = |entry: &CatalogEntry, settings: &Settings| {
            let values_differ = !same_values(settings, &merged_settings);
            entry.version.saturating_add(u64::from(values_differ))
        };
        let version = superseding_version(self, local_settings)
            .max(superseding_version(other, remote_settings));
        let has_changed = version != self.version || merged_settings != *local_settings;
        self.version = version;
        self.settings = Some(merged_settings);
        has_changed
    }
}

/// Returns whether both maps have the same non-null values, ignoring versions.
fn same_values(left: &Settings, right: &Settings) -> bool {
    let values = |settings: &Settings| {
        let values = settings.iter().filter(|(_, setting)| &*setting.value != "null");
        values.map(|(name, setting)| (name.clone(), setting.value.clone())).collect::<Vec<_>>()
    };
    values(left) == values(right)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(text: &str) -> Arc<str> {
        Arc::from(text)
    }

    fn with_setting(entry: &CatalogEntry, name: &str, value: &str) -> CatalogEntry {
        let mut updated_entry = entry.clone();
        updated_entry.update([(text(name), text(value))]);
        updated_entry
    }

    fn merged(left: &CatalogEntry, right: &CatalogEntry) -> CatalogEntry {
        let mut merged = left.clone();
        merged.merge(right);
        merged
    }

    fn value<'e>(entry: &'e CatalogEntry, name: &str) -> Option<&'e str> {
        let setting = entry.settings.as_ref()?.get(name)?;
        Some(&setting.value)
    }

    fn initial_entry() -> CatalogEntry {
        CatalogEntry::new(1, 1, [(text("n"), text("3")), (text("w"), text("2"))])
    }

    #[test]
    fn concurrent_changes_merge_into_higher_version() {
        let (a, b) =
            (with_setting(&initial_entry(), "n", "5"), with_setting(&initial_entry(), "w", "1"));
        let merged_entry = merged(&a, &b);
        assert_eq!((value(&merged_entry, "n"), value(&merged_entry, "w")), (Some("5"), Some("1")));
        assert!(merged_entry.version > a.version && merged_entry.version > b.version);
        assert_eq!(merged_entry, merged(&b, &a));
        assert_eq!(merged_entry, merged(&merged_entry, &a));
        // Merging an updated entry with the original entry returns the updated entry without
        // incrementing its version.
        assert_eq!(merged(&a, &initial_entry()), a);
        assert_eq!(merged(&initial_entry(), &a), a);
    }

    #[test]
    fn unknown_setting_survives_updates() {
        let entry_with_unknown_setting =
            with_setting(&initial_entry(), "from_the_future", "{\"deep\":[1]}");
        let updated_entry = with_setting(&entry_with_unknown_setting, "n", "4");
        assert_eq!(value(&updated_entry, "from_the_future"), Some("{\"deep\":[1]}"));
    }

    #[test]
    fn deletion_wins_over_updates_and_recreation_over_both() {
        let mut deleted_entry = initial_entry();
        assert!(deleted_entry.delete() && !deleted_entry.delete());
        let updated_entry = with_setting(&with_setting(&initial_entry(), "n", "4"), "n", "5");
        assert_eq!(merged(&updated_entry, &deleted_entry), deleted_entry);
        let recreated_entry = with_setting(&deleted_entry, "n", "1");
        assert_eq!((recreated_entry.generation, recreated_entry.version), (2, 1));
        assert_eq!(value(&recreated_entry, "w"), None, "old settings are not inherited");
        assert_eq!(merged(&recreated_entry, &updated_entry), recreated_entry);
    }

    /// A local change on one of three nodes, or a gossip message between two of them.
    #[derive(Clone, Debug)]
    enum ModelStep {
        Change(usize, u8, u8),
        Delete(usize),
        Gossip(usize, usize),
    }

    fn steps() -> impl Strategy<Value = Vec<ModelStep>> {
        let step = prop_oneof![
            6 => (0..3usize, 0..3u8, 0..3u8).prop_map(|(a, b, c)| ModelStep::Change(a, b, c)),
            1 => (0..3usize).prop_map(ModelStep::Delete),
            6 => (0..3usize, 0..3usize).prop_map(|(a, b)| ModelStep::Gossip(a, b)),
        ];
        prop::collection::vec(step, 0..40)
    }

    proptest! {
        #[test]
        fn replicas_converge(steps in steps()) {
            let mut nodes = [initial_entry(), initial_entry(), initial_entry()];
            for step in steps {
                match step {
                    ModelStep::Change(node, name, value) => {
                        let change = (text(&name.to_string()), text(&value.to_string()));
                        nodes[node].update([change]);
                    }
                    ModelStep::Delete(node) => {
                        nodes[node].delete();
                    }
                    ModelStep::Gossip(receiver, sender) => {
                        let received = nodes[sender].clone();
                        let merged_entry = merged(&nodes[receiver], &received);
                        prop_assert_eq!(&merged_entry, &merged(&received, &nodes[receiver]));
                        prop_assert_eq!(&merged_entry, &merged(&merged_entry, &received));
                        nodes[receiver] = merged_entry;
                    }
                }
            }
            for _ in 0..3 {
                for (receiver, sender) in [(0, 1), (1, 2), (2, 0)] {
                    let received = nodes[sender].clone();
                    nodes[receiver].merge(&received);
                }
            }
            prop_assert_eq!(&nodes[0], &nodes[1]);
            prop_assert_eq!(&nodes[1], &nodes[2]);
        }
    }
}
