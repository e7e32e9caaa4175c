//! What operators define under one name, setting by setting.
//!
//! Promises: two changes to different settings, made at once on two nodes, both survive; a setting
//! that this release does not know is kept and passed on; merging is commutative and idempotent,
//! and nodes that have heard of the same changes hold the same settings. Where two changes met, the
//! result has a higher version than either of them. Kinfold 0.1 knows a definition only as a whole
//! and takes the one with the highest version, so it takes the result, too.
//!
//! Not promised: that a change made on a node of 0.1 and another one made at the same time both
//! survive, because 0.1 does not say which settings it changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// One setting. Of two changes of it, the greater one wins.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Setting {
    /// The number of the entry's change that last set it.
    pub version: u64,
    /// The value, as JSON; `null` is its default.
    pub value: Arc<str>,
}

/// Settings by name.
pub type Settings = BTreeMap<Arc<str>, Setting>;

/// Everything that the catalog knows under one name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The number of this life of the name, from 1.
    pub generation: u64,
    /// The number of this change in this life. 0 is the initial proposal of a config file: it
    /// yields to every change that an operator made.
    pub version: u64,
    /// None: deleted.
    pub settings: Option<Settings>,
}

impl Entry {
    /// An entry whose settings were all set by this version of it.
    pub fn new(
        generation: u64,
        version: u64,
        values: impl IntoIterator<Item = (Arc<str>, Arc<str>)>,
    ) -> Self {
        let settings = values.into_iter().map(|(name, value)| (name, Setting { version, value }));
        Entry { generation, version, settings: Some(settings.collect()) }
    }

    /// Makes the next change: sets these values, and leaves all other settings as they are. A
    /// deleted entry begins a new life.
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

    /// Ends this life. Returns whether there was one.
    pub fn delete(&mut self) -> bool {
        let lived = self.settings.take().is_some();
        self.version = self.version.saturating_add(u64::from(lived));
        lived
    }

    /// Takes over what the other entry knows better: a later life, a deletion, or otherwise each
    /// setting that was changed later. Returns whether anything changed.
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
        // The result gets a higher version than an entry with other values, so that a node of 0.1
        // takes it.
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

/// Whether both have the same values, whatever changes set them.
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
        // A result that equals one of the changes needs no higher version than that change.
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

    /// Changes on three nodes, and messages between them.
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
