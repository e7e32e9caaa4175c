//! Decides which settings a file governs. The status, the metrics, `kinfold config diff` and
//! `kinfold config apply` all compare these [targets](Declaration::targets) with the table.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::applied::to_texts;
use super::drift::differs;
use super::{QUORUM_SETTINGS, TableSection, effective_settings};
use crate::catalog::file_edits::{DeclaringFile, fingerprint};
use crate::catalog::table_changes::SettingsPatch;
use crate::catalog::{Catalog, FileEdit, TableDefinition};

/// What config files have last declared for a table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Declaration {
    /// The fingerprint of each specified setting, as text because JSON parsers round large numbers.
    settings: BTreeMap<String, String>,
    /// The file that has declared each of them, unless it was a node's reload.
    files: BTreeMap<String, DeclaringFile>,
    /// The settings whose removal from the responding node's file is not applied yet.
    pub pending_removals: BTreeSet<String>,
    /// The name of that file, without its directory.
    pub node_file: Option<String>,
    /// What that file specifies for the table.
    pub node_settings: SettingsPatch,
}

impl Declaration {
    /// Reads the part of a table's declaration that is in the catalog.
    pub fn new(catalog: &Catalog, table: &str) -> Self {
        let mut declaration = Declaration::default();
        for (name, log) in catalog.edit_logs(table) {
            let Some(hash) = log.newest().flatten() else { continue };
            declaration.settings.insert(name.clone(), hash.to_string());
            declaration.files.extend(log.file.map(|file| (name, file)));
        }
        declaration
    }

    /// Returns whether no file declares any setting.
    pub fn is_empty(&self) -> bool {
        self.settings.is_empty()
    }

    /// Returns the settings that an earlier version of `file` has declared. All nodes' files count as one.
    pub fn settings_of(&self, file: &DeclaringFile) -> impl Iterator<Item = &String> {
        self.settings.keys().filter(|name| match self.files.get(*name) {
            Some(other) => other.name == file.name || !(other.is_partial || file.is_partial),
            None => !file.is_partial,
        })
    }

    /// Returns the settings that files have declared and the responding node's file lacks, each with
    /// its file's name if that is known.
    pub fn settings_of_other_files(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        let settings = self.settings.keys().filter(|name| !self.node_settings.contains_key(*name));
        settings.map(|name| (name.as_str(), self.files.get(name).map(|file| file.name.as_str())))
    }

    /// Returns the value that a section of `file` requires of each setting; `null` is the default.
    ///
    /// A setting that the file has removed gets its default, or for a partial file the value in the
    /// nodes' file. If a node's file changes one of `n`, `r` and `w`, it sets all three.
    pub fn targets(
        &self,
        section: &TableSection,
        file: &DeclaringFile,
        current: &TableDefinition,
    ) -> SettingsPatch {
        let mut targets = section.settings.clone();
        for name in self.settings_of(file).chain(&self.pending_removals) {
            let restored = self.node_settings.get(name).filter(|_| file.is_partial);
            targets.entry(name).or_insert(restored.cloned().unwrap_or_default());
        }
        let changes =
            |name: &str| targets.get(name).is_some_and(|it| differs(name, it, section, current));
        if !file.is_partial && QUORUM_SETTINGS.into_iter().any(changes) {
            for name in QUORUM_SETTINGS {
                targets.entry(name).or_insert(serde_json::Value::Null);
            }
        }
        targets
    }

    /// Returns whether all settings of a section are logged with its values, as declared by `file`.
    pub fn contains(&self, section: &TableSection, file: &DeclaringFile) -> bool {
        to_texts(&section.settings).iter().all(|(name, json)| {
            let hash = fingerprint(Some(json)).map(|hash| hash.to_string());
            self.settings.get(name) == hash.as_ref() && self.files.get(name) == Some(file)
        })
    }
}

/// What `kinfold config apply` reports to a node about the file from which a table's settings come.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Deployment {
    /// `None` if the CLI's release is before 0.8.
    pub file: Option<DeclaringFile>,
    /// The settings that the file has removed.
    pub omissions: BTreeSet<String>,
}

impl Deployment {
    /// Returns the edit that logs this deployment, so that nodes do not repeat it. `values` are the
    /// settings that it does not reset to their defaults.
    pub fn file_edit(
        &self,
        catalog: &Catalog,
        table: &str,
        values: &SettingsPatch,
    ) -> Box<FileEdit> {
        let (logs, new) = (catalog.edit_logs(table), to_texts(values));
        // If no file has declared the table, the nodes' files most likely have the settings that are
        // not defaults. Otherwise they omit those that are not logged.
        let defaults = to_texts(&effective_settings(&TableDefinition::default()));
        let mut old = to_texts(&catalog.table(table).map(effective_settings).unwrap_or_default());
        old.retain(|name, json| {
            !catalog.is_declared_in_file(table) && defaults.get(name) != Some(json)
        });
        let changes = new.keys().chain(&self.omissions).map(|name| {
            let logged = logs.get(name).and_then(|log| log.newest());
            let old = logged.unwrap_or_else(|| fingerprint(old.get(name)));
            (name.clone(), (old, fingerprint(new.get(name))))
        });
        let mut edit = catalog.file_edit(table, changes.collect());
        for (name, log) in &mut edit.logs {
            if new.contains_key(name) && !self.omissions.contains(name) {
                log.file.clone_from(&self.file);
            }
        }
        edit
    }
}
