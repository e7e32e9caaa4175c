//! Reads a config file and determines which table settings it sets explicitly.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::InvalidSetting;

/// Reads a text file in UTF-8 or UTF-16, handling byte order marks.
pub fn read_config_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = kinfold_base::text::as_utf8(&bytes).map_err(io::Error::other)?;
    String::from_utf8(text.into_owned()).map_err(|error| {
        let valid_prefix = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = 1 + valid_prefix.iter().filter(|byte| **byte == b'\n').count();
        io::Error::other(format!("line {line} is not UTF-8; save the file as UTF-8"))
    })
}

/// Returns, for each table, the names of the settings that the config file sets explicitly.
pub fn explicit_table_settings(document: &toml::Table) -> BTreeMap<Arc<str>, BTreeSet<String>> {
    let tables = document.get("tables").and_then(toml::Value::as_table);
    let tables = tables.into_iter().flatten();
    let settings = tables.filter_map(|(name, section)| {
        let settings = section.as_table()?.keys().cloned().collect();
        Some((Arc::from(name.as_str()), settings))
    });
    settings.collect()
}

/// Rejects the values in a table's section that JSON lacks. Options and schemas are stored as JSON.
pub(super) fn check_json_values(document: &toml::Table) -> Result<(), InvalidSetting> {
    fn check(key: &[String], value: &toml::Value) -> Result<(), InvalidSetting> {
        let reject = |reason: String| Err(InvalidSetting { key: key.to_vec(), reason });
        match value {
            toml::Value::Datetime(time) => reject(format!("JSON has no dates; write \"{time}\"")),
            toml::Value::Float(number) if !number.is_finite() => {
                reject(format!("JSON has no {value}; use a finite number"))
            }
            toml::Value::Array(values) => values.iter().try_for_each(|value| check(key, value)),
            toml::Value::Table(fields) => fields.iter().try_for_each(|(name, value)| {
                check(&[key, std::slice::from_ref(name)].concat(), value)
            }),
            _ => Ok(()),
        }
    }
    document.get("tables").map_or(Ok(()), |tables| check(&["tables".to_owned()], tables))
}
