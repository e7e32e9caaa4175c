//! An undo log of a table's settings, for point-in-time restore.
//!
//! The log is a hidden setting in the catalog entry of a table with history. Release 0.3 preserves
//! it, but does not append to it. A log is valid only while its version equals the entry's version,
//! so changes through a 0.3 node and merges of concurrent changes are detected.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Catalog, TableDefinition, TableEntry};

const LOG_SETTING: &str = "settings log";
/// Maximum encoded size of a log. With the maximum number of tables, the logs fill a quarter of a
/// network frame. Most changes take a few hundred bytes.
const MAX_LOG_BYTES: usize = 16 << 10;

/// One change of a table's settings.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct SettingsChange {
    at_us: u64,
    /// The values that the change replaced, by JSON pointer into the definition.
    old_values: BTreeMap<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct UndoLog {
    /// The log has every change after this time.
    complete_since_us: u64,
    /// The changes, oldest first.
    changes: VecDeque<SettingsChange>,
}

/// A table's current settings and their recent changes. Backup files store this type as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SettingsLog {
    settings: Map<String, Value>,
    undo_log: UndoLog,
}

impl SettingsLog {
    /// Returns whether the log has every change after `at_us`.
    pub fn covers(&self, at_us: u64) -> bool {
        self.undo_log.complete_since_us <= at_us
    }

    /// Returns whether the table has, or has had, a setting that definitions omit unless it is set.
    pub fn mentions(&self, setting: &str) -> bool {
        let times_us = self.undo_log.changes.iter().map(|change| change.at_us);
        times_us.chain([0]).any(|at_us| self.settings_at(at_us).contains_key(setting))
    }

    /// Returns the settings with all logged changes after `at_us` undone.
    pub fn settings_at(&self, at_us: u64) -> Map<String, Value> {
        let changes = &self.undo_log.changes;
        let kept_changes = changes.iter().take_while(|change| change.at_us <= at_us).count();
        let mut settings = Value::Object(self.settings.clone());
        for change in changes.range(kept_changes..).rev() {
            for (pointer, old_value) in &change.old_values {
                if let Some(value) = settings.pointer_mut(pointer) {
                    value.clone_from(old_value);
                }
            }
        }
        settings.as_object().cloned().unwrap_or_default()
    }
}

/// Returns the smallest parts of `old` that differ in `new`, each with its JSON pointer.
fn replaced_values(pointer: &str, old: &Value, new: &Value) -> BTreeMap<String, Value> {
    match (old, new) {
        _ if old == new => BTreeMap::new(),
        (Value::Object(old), Value::Object(new)) if old.keys().eq(new.keys()) => old
            .iter()
            .flat_map(|(key, value)| {
                let token = key.replace('~', "~0").replace('/', "~1");
                replaced_values(&format!("{pointer}/{token}"), value, &new[key])
            })
            .collect(),
        _ => [(pointer.to_owned(), old.clone())].into(),
    }
}

impl Catalog {
    /// Returns a table's settings log, or `None` if the table does not exist.
    pub fn settings_log(&self, name: &str) -> Option<SettingsLog> {
        let table = self.tables.get(name)?;
        let (version, settings) = (table.entry().version, table.entry().settings.as_ref()?);
        let undo_log = match settings.get(LOG_SETTING) {
            Some(log) if log.version == version => serde_json::from_str(&log.value).ok(),
            // A table that has not changed since its creation needs no log.
            _ => settings.values().all(|setting| setting.version == version).then(UndoLog::default),
        };
        let unknown = UndoLog { complete_since_us: u64::MAX, ..UndoLog::default() };
        Some(SettingsLog {
            settings: table.definition()?.to_json(),
            undo_log: undo_log.unwrap_or(unknown),
        })
    }

    /// Like [`Catalog::change_table`], for a change at the time `at_us`.
    pub(super) fn change_table_at(
        &mut self,
        name: &str,
        base: Option<&TableDefinition>,
        definition: TableDefinition,
        at_us: u64,
    ) {
        if self.tables.contains_key(name) {
            self.edit_table_at(name, at_us, |table| table.set_at(base, &definition, at_us));
        } else {
            self.change_table(name, base, definition);
        }
    }

    /// Makes a new version of a table's entry, and logs the change if the table then has a history.
    pub(super) fn edit_table_at(
        &mut self,
        name: &str,
        at_us: u64,
        edit: impl FnOnce(&mut TableEntry),
    ) {
        let (log, min_version) = (self.settings_log(name), self.min_version_at(at_us));
        let Some(table) = self.tables.get_mut(name) else { return };
        table.skip_to_version(min_version);
        edit(table);
        let Some(log) = log else { return };
        let Some(new) = table.definition().filter(|new| new.history.is_some()) else { return };
        let SettingsLog { settings, mut undo_log } = log;
        let old_values = replaced_values("", &settings.into(), &new.to_json().into());
        undo_log.complete_since_us = undo_log.complete_since_us.min(at_us);
        if !old_values.is_empty() {
            undo_log.changes.push_back(SettingsChange { at_us, old_values });
        }
        let encode = |log: &UndoLog| serde_json::to_string(log).expect("a log encodes as JSON");
        while encode(&undo_log).len() > MAX_LOG_BYTES
            && let Some(evicted) = undo_log.changes.pop_front()
        {
            undo_log.complete_since_us = undo_log.complete_since_us.max(evicted.at_us);
        }
        table.set_hidden_setting(LOG_SETTING, table.entry().version, encode(&undo_log).into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Consistency;

    fn definition(step: u64) -> TableDefinition {
        TableDefinition {
            consistency: Consistency::Strict,
            history: Some(60_000),
            expire_after: (!step.is_multiple_of(3)).then_some(step * 1_000),
            ..TableDefinition::default()
        }
    }

    /// Returns a catalog whose table changed at the times 10, 20 and so on.
    fn catalog_after(steps: u64) -> Catalog {
        let mut catalog = Catalog::default();
        for step in 0..=steps {
            catalog.change_table_at("t", None, definition(step), step * 10);
        }
        catalog
    }

    #[test]
    fn log_is_bounded_and_exact_for_covered_times() {
        assert!(catalog_after(5).settings_log("t").expect("a table").covers(0));
        let log = catalog_after(200).settings_log("t").expect("a table");
        assert!(!log.covers(10) && log.covers(1_500));
        for at_us in (0..2_010).step_by(5).filter(|at_us| log.covers(*at_us)) {
            assert_eq!(log.settings_at(at_us), definition(at_us / 10).to_json(), "{at_us}");
        }
    }

    #[test]
    fn unlogged_and_concurrent_changes_restart_the_log() {
        let (mut unlogged, mut merged, mut peer) =
            (catalog_after(1), catalog_after(1), catalog_after(1));
        unlogged.set_table("t", definition(2));
        merged.change_table_at("t", None, definition(2), 20);
        peer.change_table_at(
            "t",
            None,
            TableDefinition { max_value_bytes: 9, ..definition(1) },
            21,
        );
        merged.merge(&peer);
        for mut catalog in [unlogged, merged] {
            assert!(!catalog.settings_log("t").expect("a table").covers(25));
            catalog.change_table_at("t", None, definition(3), 30);
            let log = catalog.settings_log("t").expect("a table");
            assert!(!log.covers(25) && log.covers(30));
        }
    }
}
