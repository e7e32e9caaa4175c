//! Decides what happens to the settings and indexes that a request omits.
//!
//! Applications often redefine their tables at startup. That must not cancel a restore or a
//! migration, or take anything from a table with deletion protection.

use hyper::HeaderMap;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_cluster::catalog::settings::{DELETION_PROTECTION_SETTING, SETTINGS};
use kinfold_cluster::catalog::table_changes::{self, SettingsPatch};
use kinfold_cluster::config_file::{DeclaringFile, Deployment};
use serde_json::Value;

use crate::headers::PREFER;

const INDEXES_SETTING: &str = "indexes";

fn preferences(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(PREFER).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns whether a request has the header `Prefer: keep-indexes`.
pub fn prefers_keeping_indexes(headers: &HeaderMap) -> bool {
    preferences(headers).any(|preference| preference.eq_ignore_ascii_case("keep-indexes"))
}

/// If a request has `Prefer: config-file`, returns what else that header says: `file=NAME`, `partial`,
/// and `omit=SETTING` for each removed setting.
pub fn config_file_deployment(headers: &HeaderMap) -> Option<Deployment> {
    let has = |name| preferences(headers).any(|preference| preference.eq_ignore_ascii_case(name));
    let values = |key| preferences(headers).filter_map(move |it: &str| it.strip_prefix(key));
    let settings = values("omit=").filter(|name| SETTINGS.iter().any(|it| it.name == *name));
    has("config-file").then(|| Deployment {
        file: values("file=").next().map(|name| DeclaringFile::new(name, has("partial"))),
        omissions: settings.map(str::to_owned).collect(),
    })
}

/// Adds the current indexes that the body's `indexes` object omits, and returns their names.
pub fn keep_indexes(current: &TableDefinition, body: &mut SettingsPatch) -> Vec<String> {
    let (Some(Value::Object(mut omitted)), Some(Value::Object(listed))) =
        (current.to_json().remove(INDEXES_SETTING), body.get_mut(INDEXES_SETTING))
    else {
        return Vec::new();
    };
    omitted.retain(|name, _| !listed.contains_key(name));
    let names = omitted.keys().cloned().collect();
    listed.extend(omitted);
    names
}

/// Adds the settings that block client requests to a PUT that omits them.
pub fn keep_safeguards(current: &TableDefinition, body: &mut SettingsPatch) {
    let mut current = current.to_json();
    for key in ["read_only", "restoring", "moved_to"] {
        if let Some(value) = current.remove(key) {
            body.entry(key).or_insert(value);
        }
    }
}

/// Returns a warning if a PUT reset any settings by omitting them.
pub fn reset_warning(
    old: &TableDefinition,
    new: &TableDefinition,
    body: &SettingsPatch,
) -> Option<String> {
    let edits = table_changes::diff(old, new);
    let reset: Vec<&str> =
        edits.keys().map(String::as_str).filter(|key| !body.contains_key(*key)).collect();
    (!reset.is_empty()).then(|| {
        format!(
            "a PUT replaces all settings, and these were reset to their defaults: {}; a PATCH or \
             a client's ensure_table keeps omitted settings",
            reset.join(", ")
        )
    })
}

/// Returns a warning if deletion protection kept anything that a PUT omitted.
pub fn kept_warning(
    new: &TableDefinition,
    body: &SettingsPatch,
    kept_indexes: &[String],
) -> Option<String> {
    let kept: Vec<String> = table_changes::diff(&defaults_for(new), new)
        .into_iter()
        .map(|(key, _)| key)
        .filter(|key| !body.contains_key(key) && key != DELETION_PROTECTION_SETTING)
        .chain(kept_indexes.iter().map(|name| format!("index {name}")))
        .collect();
    (!kept.is_empty()).then(|| {
        format!(
            "the table has deletion protection, so it keeps what the PUT omitted: {}; to remove \
             any of these, use a PATCH or `kinfold table set`",
            kept.join(", ")
        )
    })
}

/// Returns the default definition with the same immutable settings as `definition`.
fn defaults_for(definition: &TableDefinition) -> TableDefinition {
    TableDefinition {
        consistency: definition.consistency,
        sort_keys: definition.sort_keys,
        ..TableDefinition::default()
    }
}
