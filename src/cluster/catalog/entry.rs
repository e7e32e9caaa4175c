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
    /// The entry version that last changed this setting.
    pub version: u64,
    /// The value as JSON. `null` selects the default.
    pub value: Arc<str>,
}

/// Settings by name.
pub type Settings = BTreeMap<Arc<str>, Setting>;

/// The versioned settings of one table or access key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Starts at 1 and increases each time the name is recreated after a deletion.
    pub generation: u64,
    /// Change counter within the generation. 0 is a config file's initial proposal, which loses to
    /// any change by an operator.
    pub version: u64,
    /// The settings, or `None` if the entry was deleted.
    pub settings: Option<Settings>,
}

impl Entry {
    /// Creates an entry whose settings all have the entry's `version`.
    pub fn new(
        generation: u64,
        version: u64,
        values: impl IntoIterator<Item = (Arc<str>, Arc<str>)>,
    ) -> Self {
        let settings = values.into_iter().map(|(name, value)| (name, Setting { version, value }));
        Entry { generation, version, settings: Some(settings.collect()) }
    }

    /// Sets `values` under the next version and keeps all other settings. A deleted entry starts a
    /// new generation.
    pub fn change(&mut self, values: impl IntoIterator<Item = (Arc<str>, Arc<str>)>) {
        let Some(settings) = &mut self.settings else {
            *self = Entry::new(self.generation.saturating_add(1), 1, values);
            return;
        };
        self.version = self.version.saturating_add(1);
        let version = self.version;
        for (name, value) in values {
            if settings.get(&name).is_none_or(|known| known.value != value) {
                settings.insert(name, Setting { version, value });
            }
        }
    }

    /// Marks the entry as deleted. Returns false if it was already deleted.
    pub fn delete(&mut self) -> bool {
        let lived = self.settings.take().is_some();
        self.version = self.version.saturating_add(u64::from(lived));
        lived
    }

    /// Merges `other` into this entry. A higher generation wins, then a deletion; otherwise the
    /// newer version of each setting wins. Returns whether anything changed.
    pub fn merge(&mut self, other: &Entry) -> bool {
        let life = |entry: &Entry| (entry.generation, entry.settings.is_none());
        if life(self) != life(other) {
            let yields = life(self) < life(other);
            if yields {
                *self = other.clone();
            }
            return yields;
        }
        let (Some(mine), Some(theirs)) = (&self.settings, &other.settings) else {
            let changed = self.version < other.version;
            self.version = self.version.max(other.version);
            return changed;
        };
        let mut joined = mine.clone();
        for (name, setting) in theirs {
            if joined.get(name).is_none_or(|known| known < setting) {
                joined.insert(name.clone(), setting.clone());
            }
        }
        // Give the result a higher version than any input with different values, so that 0.1 nodes
        // adopt it.
        let outbids = |entry: &Entry, settings: &Settings| {
            let differs = !same_values(settings, &joined);
            entry.version.saturating_add(u64::from(differs))
        };
        let version = outbids(self, mine).max(outbids(other, theirs));
        let changed = version != self.version || joined != *mine;
        self.version = version;
        self.settings = Some(joined);
        changed
    }
}

/// Returns whether both maps have the same non-null values, ignoring versions.
fn same_values(one: &Settings, other: &Settings) -> bool {
    let values = |settings: &Settings| {
        let values = settings.iter().filter(|(_, setting)| &*setting.value != "null");
        values.map(|(name, setting)| (name.clone(), setting.value.clone())).collect::<Vec<_>>()
    };
    values(one) == values(other)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(text: &str) -> Arc<str> {
        Arc::from(text)
    }

    fn set(entry: &Entry, name: &str, value: &str) -> Entry {
        let mut changed = entry.clone();
        changed.change([(text(name), text(value))]);
        changed
    }

    fn merged(one: &Entry, other: &Entry) -> Entry {
        let mut merged = one.clone();
        merged.merge(other);
        merged
    }

    fn value<'e>(entry: &'e Entry, name: &str) -> Option<&'e str> {
        let setting = entry.settings.as_ref()?.get(name)?;
        Some(&setting.value)
    }

    fn born() -> Entry {
        Entry::new(1, 1, [(text("n"), text("3")), (text("w"), text("2"))])
    }

    #[test]
    fn two_changes_at_once_both_survive_and_outbid_each() {
        let (a, b) = (set(&born(), "n", "5"), set(&born(), "w", "1"));
        let both = merged(&a, &b);
        assert_eq!((value(&both, "n"), value(&both, "w")), (Some("5"), Some("1")));
        assert!(both.version > a.version && both.version > b.version);
        assert_eq!(both, merged(&b, &a));
        assert_eq!(both, merged(&both, &a));
        // A merge result that equals one of its inputs keeps that input's version.
        assert_eq!(merged(&a, &born()), a);
        assert_eq!(merged(&born(), &a), a);
    }

    #[test]
    fn an_unknown_setting_stays_when_others_change() {
        let newer = set(&born(), "from_the_future", "{\"deep\":[1]}");
        let changed = set(&newer, "n", "4");
        assert_eq!(value(&changed, "from_the_future"), Some("{\"deep\":[1]}"));
    }

    #[test]
    fn a_deletion_beats_changes_and_a_new_life_beats_both() {
        let mut deleted = born();
        assert!(deleted.delete() && !deleted.delete());
        let changed = set(&set(&born(), "n", "4"), "n", "5");
        assert_eq!(merged(&changed, &deleted), deleted);
        let again = set(&deleted, "n", "1");
        assert_eq!((again.generation, again.version), (2, 1));
        assert_eq!(value(&again, "w"), None, "nothing is left of the life before");
        assert_eq!(merged(&again, &changed), again);
    }

    /// A local change on one of three nodes, or a gossip message between two of them.
    #[derive(Clone, Debug)]
    enum Step {
        Change(usize, u8, u8),
        Delete(usize),
        Hear(usize, usize),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            6 => (0..3usize, 0..3u8, 0..3u8).prop_map(|(a, b, c)| Step::Change(a, b, c)),
            1 => (0..3usize).prop_map(Step::Delete),
            6 => (0..3usize, 0..3usize).prop_map(|(a, b)| Step::Hear(a, b)),
        ];
        prop::collection::vec(step, 0..40)
    }

    proptest! {
        #[test]
        fn all_end_with_the_same(steps in steps()) {
            let mut nodes = [born(), born(), born()];
            for step in steps {
                match step {
                    Step::Change(node, name, value) => {
                        let change = (text(&name.to_string()), text(&value.to_string()));
                        nodes[node].change([change]);
                    }
                    Step::Delete(node) => {
                        nodes[node].delete();
                    }
                    Step::Hear(by, of) => {
                        let heard = nodes[of].clone();
                        let both = merged(&nodes[by], &heard);
                        prop_assert_eq!(&both, &merged(&heard, &nodes[by]));
                        prop_assert_eq!(&both, &merged(&both, &heard));
                        nodes[by] = both;
                    }
                }
            }
            for _ in 0..3 {
                for (by, of) in [(0, 1), (1, 2), (2, 0)] {
                    let heard = nodes[of].clone();
                    nodes[by].merge(&heard);
                }
            }
            prop_assert_eq!(&nodes[0], &nodes[1]);
            prop_assert_eq!(&nodes[1], &nodes[2]);
        }
    }
}
