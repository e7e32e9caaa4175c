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

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::TableDefinition;
use super::entry::{Entry, Setting};
use super::table_spec::{NAME_RULE, is_long_name};

/// Maximum number of indexes per table, equal to DynamoDB's limit on global indexes. One write may
/// update every index.
pub const MAX_INDEXES: usize = 20;
/// Maximum length of an index's JSON pointer, in bytes. Every Raft group stores it.
const MAX_POINTER_BYTES: usize = 256;
/// Internal settings that record the table version at which the history and each index were
/// created. They are hidden from users.
const HISTORY_BORN: &str = "history born";
const INDEXES_BORN: &str = "indexes born";

/// A table's secondary indexes, by name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub struct Indexes(pub BTreeMap<Arc<str>, IndexDefinition>);

/// The definition of a secondary index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IndexDefinition {
    /// JSON pointer to the field that queries look up.
    pub first: Arc<str>,
    /// JSON pointer to the field that orders the results, if any.
    pub second: Option<Arc<str>>,
    /// Whether this is a local index, scoped to each partition key.
    pub within: bool,
}

impl Indexes {
    /// Returns whether the table has no indexes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns whether `field` is a typed DynamoDB attribute, such as `N:price`.
fn is_typed(field: &str) -> bool {
    matches!(field.split_once(':'), Some(("S" | "N" | "B", _)))
}

fn pointer(said: &Value) -> Result<Arc<str>, String> {
    let is_pointer = |text: &&str| {
        let mut escapes = text.split('~').skip(1);
        let is_escaped = escapes.all(|rest| rest.starts_with(['0', '1']));
        (text.is_empty() || text.starts_with('/')) && is_escaped && text.len() <= MAX_POINTER_BYTES
    };
    let pointer = said.as_str().filter(|text| is_pointer(text) || is_typed(text));
    let pointer = pointer.map(Arc::from);
    pointer.ok_or_else(|| {
        format!(
            "{said} is no JSON pointer; write one like \"/email\" or \"/address/city\", of \
             {MAX_POINTER_BYTES} bytes at most"
        )
    })
}

impl IndexDefinition {
    /// Returns whether the index uses typed DynamoDB attributes instead of JSON pointers.
    pub(super) fn is_typed(&self) -> bool {
        is_typed(&self.first) || self.second.as_deref().is_some_and(is_typed)
    }

    fn read(said: &Value) -> Result<Self, String> {
        let (keys, within) = match said.as_object() {
            None => (said, &Value::Null),
            Some(object) => match object.keys().find(|key| *key != "keys" && *key != "within") {
                Some(key) => {
                    return Err(format!("{key:?} is unknown; an index has keys and within"));
                }
                None => (&said["keys"], &said["within"]),
            },
        };
        let within = within.as_bool().or(within.is_null().then_some(false));
        let within = within.ok_or("within is true or false")?;
        let keys = keys.as_array().map_or(std::slice::from_ref(keys), Vec::as_slice);
        match keys {
            [first, rest @ ..] if rest.len() <= 1 => Ok(IndexDefinition {
                first: pointer(first)?,
                second: rest.first().map(pointer).transpose()?,
                within,
            }),
            _ => Err("it has one key to look up, and perhaps a second one to sort by".to_owned()),
        }
    }

    fn write(&self) -> Value {
        let keys: Vec<&Arc<str>> = [&self.first].into_iter().chain(&self.second).collect();
        match (self.within, &keys[..]) {
            (true, _) => json!({"keys": keys, "within": true}),
            (false, [only]) => json!(only),
            (false, _) => json!(keys),
        }
    }
}

impl TryFrom<Value> for Indexes {
    type Error = String;

    fn try_from(said: Value) -> Result<Self, String> {
        let said = match said {
            Value::Null => return Ok(Indexes::default()),
            Value::Object(said) => said,
            _ => return Err(r#"write them by their names, like {"by_email": "/email"}"#.to_owned()),
        };
        let mut indexes = BTreeMap::new();
        for (name, index) in said.iter().filter(|(_, index)| !index.is_null()) {
            if !is_long_name(name) {
                return Err(format!("{name:?} is no name; one has {NAME_RULE}"));
            }
            let index = IndexDefinition::read(index).map_err(|why| format!("{name}: {why}"))?;
            indexes.insert(Arc::from(&**name), index);
        }
        Ok(Indexes(indexes))
    }
}

impl From<Indexes> for Value {
    fn from(indexes: Indexes) -> Self {
        let all = indexes.0.iter();
        Value::Object(all.map(|(name, index)| (name.to_string(), index.write())).collect())
    }
}

/// The table versions at which the change history and each index were created. 0 means created with
/// the table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Births {
    /// The version of the table's latest change.
    pub revision: u64,
    /// Whether an index or the history was added or dropped after the table was created.
    pub has_changed: bool,
    pub history: u64,
    pub indexes: BTreeMap<Arc<str>, u64>,
}

impl Births {
    /// Reads the creation versions from a table's entry. Returns `None` if it never had a history
    /// or an index.
    pub(super) fn of(entry: &Entry, definition: &TableDefinition) -> Option<Self> {
        let settings = entry.settings.as_ref()?;
        let [history, indexes] = [HISTORY_BORN, INDEXES_BORN].map(|name| settings.get(name));
        let has_changed = history.is_some() || indexes.is_some();
        let read = |born: &Setting| serde_json::from_str::<BTreeMap<Arc<str>, u64>>(&born.value);
        let known = indexes.map(|born| read(born).unwrap_or_default());
        // An index may have no recorded version: of two concurrent changes, one may win the
        // `indexes` setting and the other the creation versions.
        let last = settings.get("indexes").map_or(0, |setting| setting.version);
        let born = |name: &Arc<str>| {
            let known = known.as_ref();
            (name.clone(), known.map_or(0, |known| *known.get(name).unwrap_or(&last)))
        };
        let births = Births {
            revision: entry.version,
            has_changed,
            history: history.map_or(0, |born| born.version),
            indexes: definition.indexes.0.keys().map(born).collect(),
        };
        let has_some = definition.history.is_some() || !births.indexes.is_empty();
        (has_some || has_changed).then_some(births)
    }

    /// Records in `entry` which indexes and history its latest change added or dropped. `self`
    /// holds the versions from before that change.
    pub(super) fn note(&self, entry: &mut Entry, before: &TableDefinition, now: &TableDefinition) {
        let version = entry.version;
        let Some(settings) = &mut entry.settings else {
            return;
        };
        let mut set = |name: &str, value: Value| {
            let value = value.to_string().into();
            settings.insert(name.into(), Setting { version, value });
        };
        if before.history.is_some() != now.history.is_some() {
            set(HISTORY_BORN, json!(version));
        }
        if before.indexes != now.indexes {
            let born = |(name, index): (&Arc<str>, &IndexDefinition)| {
                let stays = before.indexes.0.get(name) == Some(index);
                let born = self.indexes.get(name).filter(|_| stays);
                (name.to_string(), json!(born.unwrap_or(&version)))
            };
            set(INDEXES_BORN, now.indexes.0.iter().map(born).collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Catalog;

    fn read(indexes: Value) -> Result<TableDefinition, String> {
        let said = json!({"consistency": "strict", "indexes": indexes});
        let said = said.as_object().cloned().expect("an object");
        TableDefinition::from_json(said).map_err(|error| error.to_string())
    }

    #[test]
    fn what_is_shown_can_be_said_again() {
        let all = json!({"a": "/e", "b": ["/c", "/d~1"], "c": {"keys": ["/d"], "within": true}});
        assert_eq!(read(all.clone()).expect("fine").to_json()["indexes"], all);
        let long = json!({"a": {"keys": "/e", "within": false}, "b": null});
        assert_eq!(read(long), read(json!({"a": ["/e"]})));
    }

    #[test]
    fn mistakes_are_named() {
        let many: Value = (0..=MAX_INDEXES).map(|n| (n.to_string(), "/a")).collect();
        for (indexes, why) in [
            (json!({"a": "email"}), "a: \"email\" is no JSON pointer"),
            (json!({"a": "/e~"}), "no JSON pointer"),
            (json!({"a": []}), "a: it has one key"),
            (json!({"a": ["/a", "/b", "/c"]}), "a: it has one key"),
            (json!({"a": {"key": "/a"}}), "\"key\" is unknown"),
            (json!({"a": {"keys": "/a", "within": "yes"}}), "true or false"),
            (json!({"a b": "/a"}), "is no name"),
            (json!(["/a"]), "by their names"),
            (many, "20 at most"),
        ] {
            let refused = read(indexes).expect_err(why);
            assert!(refused.starts_with("indexes: ") && refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn an_index_that_is_made_again_is_another_one() {
        let mut catalog = Catalog::default();
        let mut set = |indexes: Value| {
            catalog.set_table("t", read(indexes).expect("fine"));
            let births = catalog.resolve()["t"].births.clone().expect("it has had some");
            births.indexes.into_values().collect::<Vec<u64>>()
        };
        assert_eq!(set(json!({"a": "/a", "b": "/b"})), [0, 0]);
        assert_eq!(set(json!({"a": "/a", "c": "/c"})), [0, 2]);
        assert_eq!(set(json!({"a": "/z", "b": "/b", "c": "/c"})), [3, 3, 2]);
        assert!(set(json!({})).is_empty());
    }
}
