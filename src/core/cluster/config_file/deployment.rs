//! Lets `kinfold config apply` make and log the same edit as a node that reloads the file.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::applied::to_texts;
use super::{QUORUM_SETTINGS, TableSection, effective_settings};
use crate::catalog::file_edits::fingerprint;
use crate::catalog::{Catalog, FileEdit, TableDefinition};

/// What config files have last declared for a table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Declaration {
    /// The fingerprint of each specified setting, as text because JSON parsers round large numbers.
    settings: BTreeMap<String, String>,
    /// The settings whose removal from the responding node's file is not applied yet.
    pending_removals: BTreeSet<String>,
}

impl Declaration {
    /// Reads a table's declaration from the catalog.
    pub fn new(catalog: &Catalog, table: &str, pending_removals: BTreeSet<String>) -> Self {
        let logs = catalog.edit_logs(table).into_iter();
        let settings = logs.filter_map(|(name, log)| Some((name, log.newest()??.to_string())));
        Declaration { settings: settings.collect(), pending_removals }
    }

    /// Returns the settings that deploying a section resets. A file that is no node's file may list
    /// only some settings, so it completes only the removals that a node has attempted.
    pub fn removals(&self, section: &TableSection, is_node_file: bool) -> BTreeSet<String> {
        let settings = self.settings.keys().filter(|_| is_node_file).chain(&self.pending_removals);
        settings.filter(|name| !section.settings.contains_key(*name)).cloned().collect()
    }

    /// Returns whether all settings of a section are logged with its values.
    pub fn contains(&self, section: &TableSection) -> bool {
        to_texts(&section.settings).iter().all(|(name, json)| {
            self.settings.get(name) == fingerprint(Some(json)).map(|hash| hash.to_string()).as_ref()
        })
    }
}

impl TableSection {
    /// Returns the settings to log as omitted when a section with these `removals` is deployed.
    pub fn omissions(&self, removals: &BTreeSet<String>, is_node_file: bool) -> BTreeSet<String> {
        let quorums = QUORUM_SETTINGS.into_iter();
        let quorums = quorums.filter(|name| is_node_file && !self.settings.contains_key(*name));
        quorums.map(str::to_owned).chain(removals.iter().cloned()).collect()
    }

    /// Returns the edit that logs the deployment of this section, which omits `omissions`.
    pub fn deployment(
        &self,
        catalog: &Catalog,
        table: &str,
        omissions: &BTreeSet<String>,
        logs_edits: bool,
    ) -> Box<FileEdit> {
        let (logs, new) = (catalog.edit_logs(table), to_texts(&self.settings));
        // Without any log, the nodes' files most likely have the settings that are not defaults.
        // Otherwise they omit those that are not logged.
        let defaults = to_texts(&effective_settings(&TableDefinition::default()));
        let mut old = to_texts(&catalog.table(table).map(effective_settings).unwrap_or_default());
        old.retain(|name, json| logs.is_empty() && defaults.get(name) != Some(json));
        let changes = new.keys().chain(omissions).map(|name| {
            let logged = logs.get(name).and_then(|log| log.newest());
            let old = logged.unwrap_or_else(|| fingerprint(old.get(name)));
            (name.clone(), (old, fingerprint(new.get(name))))
        });
        catalog.file_edit(table, changes.collect(), logs_edits)
    }
}
