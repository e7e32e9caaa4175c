//! A table's consistency model, and the settings that are valid for each model.
//!
//! In an eventual table, any node accepts writes and replicas merge their states; most settings
//! configure that. In a strict table, each item has one value, decided by a majority of its
//! replicas.
//!
//! Guarantees: a strict definition has default values for all settings that do not apply to it, and
//! omits them when displayed. Values that merely restate strict behaviour, such as `r = "quorum"`,
//! are accepted.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::settings::TableDefinition;
use super::table_spec::TableSpecError;

/// The consistency model of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Any node accepts writes. Concurrent writes become siblings.
    #[default]
    Eventual,
    /// Each item has one value, and all operations are linearizable.
    Strict,
}

impl Consistency {
    /// Returns whether this is the default consistency. Serialization omits the default because
    /// earlier releases do not know the `consistency` setting.
    pub(super) fn is_default(&self) -> bool {
        *self == Consistency::default()
    }

    /// Parses the consistency from user-supplied settings. Returns `None` if the value is invalid.
    pub(super) fn from_settings(settings: &Map<String, Value>) -> Option<Self> {
        match settings.get(CONSISTENCY_SETTING) {
            None | Some(Value::Null) => Some(Consistency::default()),
            Some(value) => Consistency::deserialize(value).ok(),
        }
    }
}

/// Name of the table setting that selects the consistency model.
pub const CONSISTENCY_SETTING: &str = "consistency";

/// The settings that apply only to eventual tables.
pub const EVENTUAL_ONLY_SETTINGS: [&str; 7] =
    ["n", "r", "w", "fold_above", "max_siblings", "max_actors", "quorum"];

/// Error message for an eventual-only setting on a strict table.
const EVENTUAL_ONLY_MESSAGE: &str = "has no effect in a strict table, which uses the cluster's replica count and majority \
     quorums; leave it out";

/// Error message for a strict-only setting on an eventual table.
const STRICT_ONLY_MESSAGE: &str = "requires linearizable writes; create the table with consistency = \"strict\", or leave it \
     out";

impl TableDefinition {
    /// Returns whether this is a strict (linearizable) table.
    pub fn is_strict(&self) -> bool {
        self.consistency == Consistency::Strict
    }

    /// Rejects settings that are incompatible with the table's consistency model.
    pub(super) fn check_consistency(&self) -> Result<(), TableSpecError> {
        let reject = |key: &str, message: &str| {
            Err(TableSpecError::InvalidSetting { key: key.to_owned(), message: message.to_owned() })
        };
        if !self.is_strict() {
            return match (self.history.is_some(), self.indexes.is_empty()) {
                (true, _) => reject("history", STRICT_ONLY_MESSAGE),
                (_, false) => reject("indexes", STRICT_ONLY_MESSAGE),
                _ if self.standby.is_some() => reject("standby", STRICT_ONLY_MESSAGE),
                _ => Ok(()),
            };
        }
        if self.standby.is_some() && !self.read_only {
            return reject(
                "read_only",
                "a standby is read-only until `kinfold replication promote`",
            );
        }
        let defaults = TableDefinition::default();
        // Accept `quorum = "strict"`, which is redundant for a strict table.
        let actual = self.to_json_with_all_settings();
        let expected = TableDefinition { strict: self.strict, ..defaults };
        let expected = expected.to_json_with_all_settings();
        if let Some(key) =
            EVENTUAL_ONLY_SETTINGS.iter().find(|key| actual.get(**key) != expected.get(**key))
        {
            return reject(key, EVENTUAL_ONLY_MESSAGE);
        }
        Ok(())
    }

    /// Returns the definition as nodes store it. For a strict table, settings that do not apply are
    /// reset to their defaults.
    pub fn normalized(self) -> Self {
        match self.consistency {
            Consistency::Eventual => self,
            Consistency::Strict => TableDefinition {
                consistency: self.consistency,
                max_value_bytes: self.max_value_bytes,
                sort_keys: self.sort_keys,
                expire_after: self.expire_after,
                reconciler: self.reconciler,
                reconciler_digest: self.reconciler_digest,
                reconciler_options: self.reconciler_options,
                limits: self.limits,
                changes: self.changes,
                restoring: self.restoring,
                moved_to: self.moved_to,
                history: self.history,
                indexes: self.indexes,
                api: self.api,
                schema: self.schema,
                deletion_protection: self.deletion_protection,
                check_values: self.check_values,
                json_schema: self.json_schema,
                validator: self.validator,
                read_only: self.read_only,
                standby: self.standby,
                stream_shards: self.stream_shards,
                stream_rollover: self.stream_rollover,
                ..TableDefinition::default()
            },
        }
    }
}

impl TableSpecError {
    /// Builds the error for an attempt to change a table's consistency model.
    pub fn immutable_consistency(current: &TableDefinition) -> Self {
        let current = match current.consistency {
            Consistency::Eventual => "eventual",
            Consistency::Strict => "strict",
        };
        TableSpecError::ConsistencyImmutable { current }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(value: Value) -> Result<TableDefinition, String> {
        let object = value.as_object().cloned().expect("an object");
        TableDefinition::from_json(object).map_err(|error| error.to_string())
    }

    #[test]
    fn strict_definition_keeps_only_strict_table_settings() {
        let with_ttl =
            parse(json!({"consistency": "strict", "expire_after": "30s"})).expect("fine");
        assert_eq!(with_ttl.normalized().expire_after, Some(30_000));
        let strict_table_settings = json!({"consistency": "strict", "changes": "7d", "restoring": "run",
            "moved_to": "other"});
        let strict_table_settings = parse(strict_table_settings).expect("fine");
        assert_eq!(strict_table_settings.clone().normalized(), strict_table_settings);
        let minimal_definition =
            parse(json!({"consistency": "strict", "max_value_bytes": 7})).expect("fine");
        assert!(minimal_definition.is_strict());
        let serialized = Value::Object(minimal_definition.to_json());
        assert_eq!(
            serialized,
            json!({"consistency": "strict", "max_value_bytes": 7, "reconciler": "none",
                "sort_keys": false, "check_values": false})
        );
        assert_eq!(parse(serialized), Ok(minimal_definition.clone()));
        let redundant_settings = json!({"consistency": "strict", "max_value_bytes": 7, "r": "quorum",
            "w": "quorum", "quorum": "strict", "reconciler": "none"});
        assert_eq!(parse(redundant_settings), Ok(minimal_definition));
    }

    #[test]
    fn strict_table_rejects_eventual_only_settings() {
        for (key, value) in [
            ("n", json!(5)),
            ("r", json!(1)),
            ("w", json!("all")),
            ("fold_above", json!(4)),
            ("max_siblings", json!(7)),
            ("max_actors", json!(7)),
        ] {
            let error = parse(json!({"consistency": "strict", key: value})).expect_err(key);
            assert!(error.starts_with(&format!("{key}: ")), "{error}");
        }
        assert!(parse(json!({"consistency": "loose"})).is_err());
    }

    #[test]
    fn default_consistency_is_omitted_from_json() {
        let definition = parse(json!({"consistency": "eventual"})).expect("fine");
        assert_eq!(definition, TableDefinition::default());
        assert!(!definition.to_json().contains_key(CONSISTENCY_SETTING));
    }
}
