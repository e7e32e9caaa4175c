//! Secondary index definitions of strict tables, and the table versions at which indexes and the
//! change history were created.
//!
//! ```toml
//! indexes = { by_email = "/email", by_day = ["/customer", "/day"], by_size = { keys = ["/size"], within = true } }
//! ```
//!
//! Guarantees: definitions round-trip through JSON. An index or history that is dropped and
//! recreated gets a new identity, and an unchanged one keeps its identity when other settings
//! change.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_attributes::index_keys::parse_field_name;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::TableDefinition;
use super::entry::{CatalogEntry, Setting};
use super::table_spec::{NAME_RULE, is_valid_long_name};

/// Maximum number of indexes per table, equal to DynamoDB's limit on global indexes. One write may
/// update every index.
pub const MAX_INDEXES: usize = 20;
/// Maximum length of an index's JSON pointer, in bytes. Kept small because every Raft group stores
/// the pointer.
const MAX_POINTER_BYTES: usize = 256;
/// Names of hidden table settings that record the catalog entry version at which the change history
/// was enabled and each index was created.
const HISTORY_CREATED_SETTING: &str = "history born";
const INDEXES_CREATED_SETTING: &str = "indexes born";

/// A table's secondary indexes, by name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub struct Indexes(pub BTreeMap<Arc<str>, IndexDefinition>);

/// The definition of a secondary index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IndexDefinition {
    /// JSON pointer to the field that queries look up.
    pub lookup_field: Arc<str>,
    /// JSON pointer to the field that orders the results, if any.
    pub sort_field: Option<Arc<str>>,
    /// Whether this is a local index, scoped to each partition key.
    pub is_local: bool,
}

impl Indexes {
    /// Returns whether the table has no indexes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Rejects an index that `current` lacks if one of its pointers has the segment `*`. That looks
    /// like a wildcard, but would select only a member of that name.
    pub(super) fn check_new_pointers(&self, current: Option<&Indexes>) -> Result<(), String> {
        let is_new = |name, index| current.is_none_or(|current| current.0.get(name) != Some(index));
        for (name, index) in self.0.iter().filter(|(name, index)| is_new(*name, *index)) {
            let has_wildcard = |field: &&Arc<str>| {
                field.starts_with('/') && field.split('/').any(|segment| segment == "*")
            };
            if let Some(field) =
                [&index.lookup_field].into_iter().chain(&index.sort_field).find(has_wildcard)
            {
                return Err(format!(
                    "indexes: {name}: {field} has a wildcard, but an index of a strict table has one entry \
                     per item; index a single field, or scan with a filter"
                ));
            }
        }
        Ok(())
    }
}

/// Returns whether `field` is a typed DynamoDB attribute, such as `N:price`, or a tuple of them.
fn is_typed_attribute(field: &str) -> bool {
    parse_field_name(field).is_some()
}

/// An error from parsing the definition of one index.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    #[error(
        "{value} is not a JSON pointer; write one like \"/email\" or \"/address/city\", of \
         {MAX_POINTER_BYTES} bytes at most"
    )]
    InvalidPointer { value: Value },
    #[error("{key:?} is unknown; an index has keys and within")]
    UnknownKey { key: String },
    #[error("within must be true or false")]
    InvalidWithin,
    #[error("an index has one lookup key and an optional sort key")]
    WrongKeyCount,
}

fn parse_pointer(value: &Value) -> Result<Arc<str>, IndexError> {
    let is_pointer = |text: &&str| {
        let mut escapes = text.split('~').skip(1);
        let has_valid_escapes = escapes.all(|after_tilde| after_tilde.starts_with(['0', '1']));
        (text.is_empty() || text.starts_with('/'))
            && has_valid_escapes
            && text.len() <= MAX_POINTER_BYTES
    };
    let pointer = value.as_str().filter(|text| is_pointer(text) || is_typed_attribute(text));
    let pointer = pointer.map(Arc::from);
    pointer.ok_or_else(|| IndexError::InvalidPointer { value: value.clone() })
}

impl IndexDefinition {
    /// Returns whether the index uses typed DynamoDB attributes instead of JSON pointers.
    pub(super) fn uses_typed_attributes(&self) -> bool {
        is_typed_attribute(&self.lookup_field)
            || self.sort_field.as_deref().is_some_and(is_typed_attribute)
    }

    fn parse(value: &Value) -> Result<Self, IndexError> {
        let (keys, local_flag) = match value.as_object() {
            None => (value, &Value::Null),
            Some(object) => match object.keys().find(|key| *key != "keys" && *key != "within") {
                Some(key) => {
                    return Err(IndexError::UnknownKey { key: key.clone() });
                }
                None => (&value["keys"], &value["within"]),
            },
        };
        let local_flag = local_flag.as_bool().or(local_flag.is_null().then_some(false));
        let is_local = local_flag.ok_or(IndexError::InvalidWithin)?;
        let keys = keys.as_array().map_or(std::slice::from_ref(keys), Vec::as_slice);
        match keys {
            [lookup_key, sort_keys @ ..] if sort_keys.len() <= 1 => Ok(IndexDefinition {
                lookup_field: parse_pointer(lookup_key)?,
                sort_field: sort_keys.first().map(parse_pointer).transpose()?,
                is_local,
            }),
            _ => Err(IndexError::WrongKeyCount),
        }
    }

    fn to_json(&self) -> Value {
        let keys: Vec<&Arc<str>> =
            [&self.lookup_field].into_iter().chain(&self.sort_field).collect();
        match (self.is_local, &keys[..]) {
            (true, _) => json!({"keys": keys, "within": true}),
            (false, [only_key]) => json!(only_key),
            (false, _) => json!(keys),
        }
    }
}

/// An error from parsing a table's `indexes` setting.
#[derive(Debug, thiserror::Error)]
pub enum IndexesError {
    #[error(r#"write them by their names, like {{"by_email": "/email"}}"#)]
    NotAnObject,
    #[error("{name:?} is not a valid name; a name has {NAME_RULE}")]
    InvalidName { name: String },
    #[error("{name}: {reason}")]
    InvalidIndex { name: String, reason: IndexError },
}

impl TryFrom<Value> for Indexes {
    type Error = IndexesError;

    fn try_from(value: Value) -> Result<Self, IndexesError> {
        let value = match value {
            Value::Null => return Ok(Indexes::default()),
            Value::Object(value) => value,
            _ => return Err(IndexesError::NotAnObject),
        };
        let mut indexes = BTreeMap::new();
        for (name, index) in value.iter().filter(|(_, index)| !index.is_null()) {
            if !is_valid_long_name(name) {
                return Err(IndexesError::InvalidName { name: name.clone() });
            }
            let index = IndexDefinition::parse(index)
                .map_err(|reason| IndexesError::InvalidIndex { name: name.clone(), reason })?;
            indexes.insert(Arc::from(&**name), index);
        }
        Ok(Indexes(indexes))
    }
}

impl From<Indexes> for Value {
    fn from(indexes: Indexes) -> Self {
        let definitions = indexes.0.iter();
        Value::Object(
            definitions.map(|(name, index)| (name.to_string(), index.to_json())).collect(),
        )
    }
}

/// The versions of a table's catalog entry at which the change history was enabled and each index
/// was created. 0 means created with the table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CreationVersions {
    /// The current version of the table's catalog entry.
    pub entry_version: u64,
    /// Whether a secondary index or the change history was added or removed after the table was
    /// created.
    pub changed_since_creation: bool,
    /// Whether a secondary index was added or removed after the table was created.
    pub have_indexes_changed: bool,
    pub history_version: u64,
    /// Whether the history's retention period has changed since the history was enabled.
    pub has_retention_changed: bool,
    pub index_versions: BTreeMap<Arc<str>, u64>,
}

impl CreationVersions {
    /// Reads the catalog entry versions at which the table's indexes and change history were
    /// created. Returns `None` if the table never had an index or a change history.
    pub(super) fn from_entry(
        table: &super::TableEntry,
        definition: &TableDefinition,
    ) -> Option<Self> {
        let entry = table.entry();
        let settings = entry.settings.as_ref()?;
        let [history, indexes] =
            [HISTORY_CREATED_SETTING, INDEXES_CREATED_SETTING].map(|name| settings.get(name));
        let changed_since_creation = history.is_some() || indexes.is_some() || table.was_held();
        let parse_versions = |creation_record: &Setting| {
            serde_json::from_str::<BTreeMap<Arc<str>, u64>>(&creation_record.value)
        };
        let recorded_versions =
            indexes.map(|creation_record| parse_versions(creation_record).unwrap_or_default());
        // If an index has no recorded creation version, use the version of the `indexes` setting.
        // The record can be lost when concurrent changes are merged setting by setting.
        let last_changed_version = settings.get("indexes").map_or(0, |setting| setting.version);
        let creation_record = |name: &Arc<str>| {
            let recorded_versions = recorded_versions.as_ref();
            (
                name.clone(),
                recorded_versions.map_or(0, |recorded_versions| {
                    *recorded_versions.get(name).unwrap_or(&last_changed_version)
                }),
            )
        };
        let history_version = history.map_or(0, |creation_record| creation_record.version);
        let has_retention_changed = !entry.is_initial("history")
            && settings.get("history").is_some_and(|setting| setting.version > history_version);
        let versions = CreationVersions {
            entry_version: entry.version,
            changed_since_creation,
            have_indexes_changed: indexes.is_some(),
            history_version,
            has_retention_changed,
            index_versions: definition.indexes.0.keys().map(creation_record).collect(),
        };
        let has_history_or_index =
            definition.history.is_some() || !versions.index_versions.is_empty();
        (has_history_or_index || changed_since_creation).then_some(versions)
    }

    /// Records the current version of `entry` as the creation version of each index that is new or
    /// redefined in `after`, and of the change history if it was toggled or the change completes a
    /// restore. Unchanged indexes keep their versions from `self`.
    pub(super) fn record_changes(
        &self,
        entry: &mut CatalogEntry,
        before: &TableDefinition,
        after: &TableDefinition,
        completes_restore: bool,
    ) {
        let version = entry.version;
        let Some(settings) = &mut entry.settings else {
            return;
        };
        let mut insert_setting = |name: &str, value: Value| {
            let value = value.to_string().into();
            settings.insert(name.into(), Setting { version, value });
        };
        // Discard the records of a restore: they describe a partially loaded table.
        let restarts_history = completes_restore && after.history.is_some();
        if restarts_history || before.history.is_some() != after.history.is_some() {
            insert_setting(HISTORY_CREATED_SETTING, json!(version));
        }
        if before.indexes != after.indexes {
            let creation_version = |(name, index): (&Arc<str>, &IndexDefinition)| {
                let is_unchanged = before.indexes.0.get(name) == Some(index);
                let creation_version = self.index_versions.get(name).filter(|_| is_unchanged);
                (name.to_string(), json!(creation_version.unwrap_or(&version)))
            };
            insert_setting(
                INDEXES_CREATED_SETTING,
                after.indexes.0.iter().map(creation_version).collect(),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Catalog;

    fn parse(indexes: Value) -> Result<TableDefinition, String> {
        let value = json!({"consistency": "strict", "indexes": indexes});
        let value = value.as_object().cloned().expect("an object");
        TableDefinition::from_json(value).map_err(|error| error.to_string())
    }

    #[test]
    fn index_definitions_round_trip_through_json() {
        let definitions =
            json!({"a": "/e", "b": ["/c", "/d~1"], "c": {"keys": ["/d"], "within": true}});
        assert_eq!(parse(definitions.clone()).expect("fine").to_json()["indexes"], definitions);
        let verbose_definitions = json!({"a": {"keys": "/e", "within": false}, "b": null});
        assert_eq!(parse(verbose_definitions), parse(json!({"a": ["/e"]})));
    }

    #[test]
    fn invalid_indexes_return_specific_errors() {
        let too_many_indexes: Value = (0..=MAX_INDEXES).map(|n| (n.to_string(), "/a")).collect();
        for (indexes, reason) in [
            (json!({"a": "email"}), "a: \"email\" is not a JSON pointer"),
            (json!({"a": "/e~"}), "not a JSON pointer"),
            (json!({"a": []}), "a: an index has one lookup key"),
            (json!({"a": ["/a", "/b", "/c"]}), "a: an index has one lookup key"),
            (json!({"a": {"key": "/a"}}), "\"key\" is unknown"),
            (json!({"a": {"keys": "/a", "within": "yes"}}), "true or false"),
            (json!({"a b": "/a"}), "is not a valid name"),
            (json!(["/a"]), "by their names"),
            (too_many_indexes, "20 at most"),
        ] {
            let error = parse(indexes).expect_err(reason);
            assert!(error.starts_with("indexes: ") && error.contains(reason), "{error}");
        }
    }

    #[test]
    fn recreated_index_gets_new_creation_version() {
        let mut catalog = Catalog::default();
        let mut set_indexes = |indexes: Value| {
            catalog.set_table("t", parse(indexes).expect("fine"));
            let versions = catalog.resolve()["t"]
                .creation_versions
                .clone()
                .expect("the table has had indexes");
            versions.index_versions.into_values().collect::<Vec<u64>>()
        };
        assert_eq!(set_indexes(json!({"a": "/a", "b": "/b"})), [0, 0]);
        assert_eq!(set_indexes(json!({"a": "/a", "c": "/c"})), [0, 2]);
        assert_eq!(set_indexes(json!({"a": "/z", "b": "/b", "c": "/c"})), [3, 3, 2]);
        assert!(set_indexes(json!({})).is_empty());
    }
}
