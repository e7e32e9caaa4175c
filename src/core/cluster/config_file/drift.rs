//! The differences between a config file and the cluster.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Declaration, DeclaringFile, SectionName, TableSection, effective_settings};
use crate::catalog::table_spec::parse_quorum_size;
use crate::catalog::{Digest, TableDefinition};

/// Maximum number of differences that a node lists, which bounds its status, log and metric series.
/// The rest are only counted.
pub const MAX_REPORTED_DIFFERENCES: usize = 100;
/// Maximum length of a reported value. A longer one, such as a schema, is replaced by its digest.
const MAX_VALUE_BYTES: usize = 200;
/// The cluster's side of a difference if it lacks the table or module.
const MISSING: &str = "missing";

/// A table, setting or module that a config file specifies, and in which the cluster differs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Difference {
    pub section: SectionName,
    /// The name of the table's setting, or `None` if the difference concerns the whole section.
    pub setting: Option<String>,
    /// The file's value, for display.
    pub file: String,
    /// The cluster's value, for display.
    pub cluster: String,
}

impl Difference {
    /// Compares what a section of `file` requires with the cluster's table, which may be missing.
    pub fn of_table(
        name: &Arc<str>,
        (section, file): (&TableSection, &DeclaringFile),
        table: Option<(&TableDefinition, &Declaration)>,
    ) -> Vec<Self> {
        let difference = |setting, file, cluster| Difference {
            section: SectionName::Table(name.clone()),
            setting,
            file,
            cluster,
        };
        let Some((current, declaration)) = table else {
            return vec![difference(None, "defined".to_owned(), MISSING.to_owned())];
        };
        let actual = effective_settings(current);
        let targets = declaration.targets(section, file, current).into_iter();
        let differing =
            targets.filter(|(setting, value)| differs(setting, value, section, current));
        let differences = differing.map(|(setting, value)| {
            let cluster = display(actual.get(&setting).unwrap_or(&Value::Null));
            difference(Some(setting), display(&value), cluster)
        });
        differences.collect()
    }

    /// Compares a module file with the cluster's current version. Returns `None` if they are equal.
    pub fn of_module(name: &Arc<str>, file: Digest, current: Option<Digest>) -> Option<Self> {
        (Some(file) != current).then(|| Difference {
            section: SectionName::Module(name.clone()),
            setting: None,
            file: file.to_string(),
            cluster: current.map_or_else(|| MISSING.to_owned(), |digest| digest.to_string()),
        })
    }

    /// Returns the key in the config file, such as `tables.orders.w`.
    pub fn key(&self) -> String {
        match (&self.section, &self.setting) {
            (SectionName::Module(name), _) => format!("reconcilers.{name}"),
            (SectionName::Table(name), None) => format!("tables.{name}"),
            (SectionName::Table(name), Some(setting)) => format!("tables.{name}.{setting}"),
        }
    }

    /// Returns the difference as the API and the CLI show it in JSON.
    pub fn to_json(&self) -> Value {
        serde_json::json!({"key": self.key(), "file": self.file, "cluster": self.cluster})
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} is {} in the file, but {} in the cluster",
            self.key(),
            self.file,
            self.cluster
        )
    }
}

/// Returns whether a setting of the table differs from `target`, or from the section's default if that
/// is `null`. Quorums are compared by size.
pub(super) fn differs(
    setting: &str,
    target: &Value,
    section: &TableSection,
    current: &TableDefinition,
) -> bool {
    let (defaults, actual) = (effective_settings(&section.definition), effective_settings(current));
    let wanted = if target.is_null() { defaults.get(setting) } else { Some(target) };
    let size = |value: Option<&Value>| parse_quorum_size(&display(value?))?.resolve(current.n);
    match setting {
        "r" | "w" => size(wanted) != size(actual.get(setting)),
        _ => wanted != actual.get(setting),
    }
}

fn display(value: &Value) -> String {
    let text = match value {
        Value::Null => "not set".to_owned(),
        Value::String(text) => text.escape_debug().to_string(),
        value => value.to_string(),
    };
    if text.len() > MAX_VALUE_BYTES { Digest::of(text.as_bytes()).to_string() } else { text }
}

/// What a node tells its peers about its config file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConfigReport {
    /// The tables and modules that the file declares, except those that were rejected.
    pub sections: BTreeSet<SectionName>,
    /// Whether the node is new, and is still creating them.
    pub is_initializing: bool,
    /// The first [`MAX_REPORTED_DIFFERENCES`] differences from the node's catalog.
    pub differences: Vec<Difference>,
    /// The number of all differences.
    pub difference_count: u64,
}
