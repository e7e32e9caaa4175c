//! Decides what happens to the settings and indexes that a request omits.
//!
//! Applications often redefine their tables at startup. That must not cancel a restore or a
//! migration, take anything from a table with deletion protection, or reset anything unconfirmed.

use hyper::HeaderMap;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_cluster::catalog::settings::{DELETION_PROTECTION_SETTING, SETTINGS};
use kinfold_cluster::catalog::table_changes::{self, SettingsPatch};
use kinfold_cluster::config_file::{DeclaringFile, Deployment};
use serde_json::Value;

use crate::headers::PREFER;
use crate::problem::{ErrorCode, Problem};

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

/// Returns the settings and indexes that a table loses because the body of a PUT has no value for
/// them. `null` is no value, because generated clients send it for the settings that they omit.
pub fn resets(old: &TableDefinition, new: &TableDefinition, body: &SettingsPatch) -> Vec<String> {
    let mut resets = Vec::new();
    for (setting, new_value) in table_changes::diff(old, new) {
        if setting == INDEXES_SETTING {
            let Some(Value::Object(indexes)) = old.to_json().remove(&setting) else { continue };
            let dropped = indexes.keys().filter(|name| new_value.get(name).is_none());
            resets.extend(dropped.map(|name| format!("index {name}")));
        } else if body.get(&setting).is_none_or(Value::is_null) {
            resets.push(setting);
        } else if let Some(old_value) = old.to_json().get(&setting) {
            push_dropped_fields(&setting, old_value, &new_value, &mut resets);
        }
    }
    resets
}

/// Appends the path of each field of the object `old` that `new` lacks, at any depth.
fn push_dropped_fields(path: &str, old: &Value, new: &Value, dropped: &mut Vec<String>) {
    let (Value::Object(old), Value::Object(new)) = (old, new) else { return };
    for (name, old_value) in old.iter().filter(|(_, value)| !value.is_null()) {
        let path = format!("{path}.{name}");
        match new.get(name).filter(|value| !value.is_null()) {
            Some(new_value) => push_dropped_fields(&path, old_value, new_value, dropped),
            None => dropped.push(path),
        }
    }
}

/// Adds the `resets` of an unconfirmed PUT to the result of the other checks. One confirmation
/// overrides them all, so the error reports them all.
pub fn reject_resets<T>(
    table: &str,
    resets: &[String],
    checked: Result<T, Problem>,
) -> Result<T, Problem> {
    if resets.is_empty() {
        return checked;
    }
    let loss = format!("replacing the definition of {table} would reset {}", resets.join(", "));
    Err(match checked {
        Ok(_) => Problem::new(
            ErrorCode::NeedsConfirm,
            format_args!(
                "{loss}; nothing was changed. To keep them, change the table with a PATCH, \
                 ensure_table or the flags of `kinfold table set`; to proceed anyway, add \
                 ?confirm={table}"
            ),
        ),
        Err(problem) if problem.code() == ErrorCode::NeedsConfirm => {
            problem.with_prefix(format_args!("{loss}, and "))
        }
        Err(problem) => problem,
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
