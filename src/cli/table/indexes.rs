//! The index flags of `kinfold table set`.

use clap::Args;
use kinfold_cluster::catalog::Indexes;
use serde_json::Value;

use crate::cli::error::CliError;
use crate::cli::output::cell;

/// The table setting that holds all index definitions.
pub const INDEXES_SETTING: &str = "indexes";

/// Flags that change individual indexes.
#[derive(Args, Debug)]
pub struct IndexEditArgs {
    /// Add a secondary index and keep the others; can be repeated. Also accepts JSON, like --indexes
    #[arg(long, value_name = "NAME=/FIELD[+/FIELD]", value_parser = parse_new_indexes, conflicts_with_all = [INDEXES_SETTING, "file"])]
    add_index: Vec<Value>,
    /// Drop a secondary index and keep the others; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',', conflicts_with_all = [INDEXES_SETTING, "file"])]
    drop_index: Vec<String>,
}

impl IndexEditArgs {
    /// Returns true if neither flag was given.
    pub fn is_empty(&self) -> bool {
        self.add_index.is_empty() && self.drop_index.is_empty()
    }

    /// Returns the `current` indexes after the drops and then the additions. Fails if a dropped
    /// index does not exist, or if an added index exists with another definition.
    pub fn apply(&self, table: &str, current: &Value) -> Result<Value, CliError> {
        let mut indexes = current.as_object().cloned().unwrap_or_default();
        if let Some(name) = self.drop_index.iter().find(|name| !indexes.contains_key(*name)) {
            let names = Vec::from_iter(indexes.keys().map(String::as_str)).join(", ");
            let names = if names.is_empty() { "none" } else { &names };
            return Err(CliError::Usage(format!(
                "{table} has no index {name:?} (its indexes: {names}); nothing was changed"
            )));
        }
        indexes.retain(|name, _| !self.drop_index.contains(name));
        for (name, index) in self.add_index.iter().flat_map(entries) {
            if let Some(existing) = indexes.insert(name.clone(), index.clone())
                && existing != *index
            {
                return Err(CliError::Usage(format!(
                    "the index {name} is already defined as {}; choose another name, or add \
                     --drop-index {name} to rebuild it",
                    cell(&existing)
                )));
            }
        }
        Ok(indexes.into())
    }
}

fn entries(indexes: &Value) -> impl Iterator<Item = (&String, &Value)> {
    indexes.as_object().into_iter().flatten()
}

/// Returns one line for each index that was dropped or added. A redefined index has both lines.
pub fn describe_changes(before: &Value, after: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for (verb, indexes, others) in [("dropped", before, after), ("added", after, before)] {
        let changed = entries(indexes).filter(|(name, index)| others[name] != **index);
        lines.extend(changed.map(|(name, index)| format!("{verb} index {name}: {}", cell(index))));
    }
    lines
}

/// Parses `--indexes`, given as JSON or in the short form `name=/field+/field,…`.
pub fn parse_indexes(text: &str) -> Result<Value, String> {
    if text.trim_start().starts_with('{') {
        return serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"));
    }
    let index = |index: &str| {
        let advice = "expected a list like by_email=/email,by_day=/customer+/day, or JSON";
        let (name, keys) = index.split_once('=').ok_or(advice)?;
        let keys: Value = keys.split('+').map(str::trim).collect();
        Ok((name.trim().to_owned(), keys))
    };
    match text.trim() {
        "" | "none" => Ok(Value::Null),
        list => list.split(',').map(index).collect(),
    }
}

/// Parses `--add-index` into the canonical form that nodes return, so that definitions compare equal.
fn parse_new_indexes(text: &str) -> Result<Value, String> {
    let indexes = Indexes::try_from(parse_indexes(text)?).map_err(|error| error.to_string())?;
    if indexes.is_empty() {
        return Err("expected an index like by_email=/email".to_owned());
    }
    Ok(indexes.into())
}
