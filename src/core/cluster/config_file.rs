//! Decides what the tables and modules in a node's config file change in the catalog.
//!
//! [`plan_table`] is a pure function of the file, the [last applied file](AppliedFile) and the
//! catalog. [`Difference`]s describe the drift that remains.
//!
//! Guarantees:
//!
//! - An unedited file, such as that of a new or wiped node, only creates the tables and modules that
//!   the cluster has never had. If several files declare one, [`preferred_creator`] picks the node.
//! - Adding, changing or removing settings is an edit, whatever their defaults. It is applied
//!   completely or not at all. It changes only those settings, except that files set `n`, `r` and `w`
//!   together.
//! - An edit takes effect on the first node that reads it, or by `kinfold config apply`. The other
//!   nodes recognize it, and change nothing.
//! - A file governs the settings that it has, and those that it was the last to declare.

mod applied;
mod deployment;
mod drift;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::applied::{
    APPLIED_FILE_RECORD, AppliedFile, AppliedSection, NO_DEFINITIONS, SectionsRecord,
};
pub use self::deployment::{Declaration, Deployment};
pub use self::drift::{ConfigReport, Difference, MAX_REPORTED_DIFFERENCES};
pub use self::plan::{TablePlan, plan_table, preferred_creator};
use crate::catalog::TableDefinition;
use crate::catalog::consistency::EVENTUAL_ONLY_SETTINGS;
pub use crate::catalog::file_edits::DeclaringFile;
use crate::catalog::settings::{DELETION_PROTECTION_SETTING, SETTINGS, SettingType};
use crate::catalog::table_changes::SettingsPatch;

/// The settings that are safe only in combination, so that two files' values must not mix.
const QUORUM_SETTINGS: [&str; 3] = ["n", "r", "w"];

/// What a section of a config file declares.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum SectionName {
    Module(Arc<str>),
    Table(Arc<str>),
}

impl std::fmt::Display for SectionName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SectionName::Module(name) => write!(f, "module {name}"),
            SectionName::Table(name) => write!(f, "table {name}"),
        }
    }
}

/// The `[tables.NAME]` sections of a config file, by name.
pub type TableSections = BTreeMap<Arc<str>, TableSection>;

/// A `[tables.NAME]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableSection {
    definition: TableDefinition,
    settings: SettingsPatch,
}

impl TableSection {
    /// Creates a section that specifies the settings named in `explicit`, and omits the others.
    pub fn new(definition: TableDefinition, explicit: &BTreeSet<String>) -> Self {
        let definition = definition.normalized();
        let mut settings = effective_settings(&definition);
        settings.retain(|name, _| explicit.contains(name));
        TableSection { definition, settings }
    }

    /// Returns the definition of a table that is created from this section.
    pub fn definition(&self) -> &TableDefinition {
        &self.definition
    }

    /// Returns the specified settings in their canonical form, in which `"1KiB"` equals `1024`.
    pub fn settings(&self) -> &SettingsPatch {
        &self.settings
    }
}

/// Returns the value of each setting that applies to the table, including the defaults.
fn effective_settings(definition: &TableDefinition) -> SettingsPatch {
    let mut values = definition.to_json();
    values.insert(DELETION_PROTECTION_SETTING.into(), definition.is_deletion_protected().into());
    for setting in SETTINGS {
        if !(definition.is_strict() && EVENTUAL_ONLY_SETTINGS.contains(&setting.name)) {
            values.entry(setting.name).or_insert(match setting.kind {
                SettingType::Flag => false.into(),
                SettingType::Choice(words) => words[0].into(),
                _ => Value::Null,
            });
        }
    }
    values
}
