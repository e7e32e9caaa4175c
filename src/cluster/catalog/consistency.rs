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
    /// Returns whether serde should omit the setting. The default is omitted because earlier
    /// releases do not know it.
    pub(super) fn is_default(&self) -> bool {
        *self == Consistency::default()
    }

    /// Parses the consistency from user-supplied settings. Returns `None` if the value is invalid.
    pub(super) fn said(settings: &Map<String, Value>) -> Option<Self> {
        match settings.get(NAME) {
            None | Some(Value::Null) => Some(Consistency::default()),
            Some(said) => Consistency::deserialize(said).ok(),
        }
    }
}

/// Name of the table setting that selects the consistency model.
pub const NAME: &str = "consistency";

/// The settings that apply only to eventual tables.
pub const OF_EVENTUAL: [&str; 7] =
    ["n", "r", "w", "fold_above", "max_siblings", "max_actors", "quorum"];

/// Error message for an eventual-only setting on a strict table.
const MEANS_NOTHING: &str = "it means nothing in a strict table, whose items have one value each, \
    decided by a majority of as many copies as the cluster has replicas; leave it out";

/// Error message for a strict-only setting on an eventual table.
const NEEDS_ORDER: &str = "that needs one order of all writes to an item; make the table with \
    consistency = \"strict\", or leave it out";

/// Settings that strict tables do not support yet, each with the value that disables it.
const NOT_YET: [(&str, Value); 1] = [("check_values", Value::Bool(false))];

impl TableDefinition {
    /// Returns whether this is a strict (linearizable) table.
    pub fn is_strict(&self) -> bool {
        self.consistency == Consistency::Strict
    }

    /// Rejects settings that are incompatible with the table's consistency model.
    pub(super) fn check_consistency(&self) -> Result<(), TableSpecError> {
        let refused = |key: &str, message: &str| {
            Err(TableSpecError::Unreadable { key: key.to_owned(), message: message.to_owned() })
        };
        if !self.is_strict() {
            return match (self.history.is_some(), self.indexes.is_empty()) {
                (true, _) => refused("history", NEEDS_ORDER),
                (_, false) => refused("indexes", NEEDS_ORDER),
                _ => Ok(()),
            };
        }
        let defaults = TableDefinition::default();
        // Accept `quorum = "strict"`, which is redundant for a strict table.
        let given = self.all_as_json();
        let usual = TableDefinition { strict: self.strict, ..defaults };
        let usual = usual.all_as_json();
        if let Some(key) = OF_EVENTUAL.iter().find(|key| given.get(**key) != usual.get(**key)) {
            return refused(key, MEANS_NOTHING);
        }
        for (key, none) in NOT_YET {
            if *given.get(key).unwrap_or(&Value::Null) != none {
                let message = "strict tables do not take this yet; leave it out, or make the table \
                     with consistency = \"eventual\"";
                return refused(key, message);
            }
        }
        Ok(())
    }

    /// Returns the definition as nodes store it. For a strict table, settings that do not apply are
    /// reset to their defaults.
    pub fn settled(self) -> Self {
        match self.consistency {
            Consistency::Eventual => self,
            Consistency::Strict => TableDefinition {
                consistency: self.consistency,
                max_value_bytes: self.max_value_bytes,
                sort_keys: self.sort_keys,
                expire_after: self.expire_after,
                reconciler: self.reconciler,
                reconciler_digest: self.reconciler_digest,
                limits: self.limits,
                changes: self.changes,
                restoring: self.restoring,
                moved_to: self.moved_to,
                history: self.history,
                indexes: self.indexes,
                api: self.api,
                schema: self.schema,
                ..TableDefinition::default()
            },
        }
    }
}

impl TableSpecError {
    /// Builds the error for an attempt to change a table's consistency model.
    pub fn fixed(present: &TableDefinition) -> Self {
        let present = match present.consistency {
            Consistency::Eventual => "eventual",
            Consistency::Strict => "strict",
        };
        TableSpecError::ConsistencyFixed { present }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(value: Value) -> Result<TableDefinition, String> {
        let object = value.as_object().cloned().expect("an object");
        TableDefinition::from_json(object).map_err(|error| error.to_string())
    }

    #[test]
    fn a_strict_definition_has_only_what_counts() {
        let ends = read(json!({"consistency": "strict", "expire_after": "30s"})).expect("fine");
        assert_eq!(ends.settled().expire_after, Some(30_000));
        let kept = json!({"consistency": "strict", "changes": "7d", "restoring": "run",
            "moved_to": "other"});
        let kept = read(kept).expect("fine");
        assert_eq!(kept.clone().settled(), kept);
        let plain = read(json!({"consistency": "strict", "max_value_bytes": 7})).expect("fine");
        assert!(plain.is_strict());
        let shown = Value::Object(plain.to_json());
        assert_eq!(
            shown,
            json!({"consistency": "strict", "max_value_bytes": 7, "reconciler": "none",
                "sort_keys": false, "check_values": false})
        );
        assert_eq!(read(shown), Ok(plain.clone()));
        let so = json!({"consistency": "strict", "max_value_bytes": 7, "r": "quorum",
            "w": "quorum", "quorum": "strict", "reconciler": "none"});
        assert_eq!(read(so), Ok(plain));
    }

    #[test]
    fn what_a_strict_table_does_not_have_is_refused_by_name() {
        for (key, value) in [
            ("n", json!(5)),
            ("r", json!(1)),
            ("w", json!("all")),
            ("fold_above", json!(4)),
            ("max_siblings", json!(7)),
            ("max_actors", json!(7)),
            ("check_values", json!(true)),
        ] {
            let refused = read(json!({"consistency": "strict", key: value})).expect_err(key);
            assert!(refused.starts_with(&format!("{key}: ")), "{refused}");
        }
        assert!(read(json!({"consistency": "loose"})).is_err());
    }

    #[test]
    fn an_eventual_definition_is_shown_as_by_earlier_releases() {
        let said = read(json!({"consistency": "eventual"})).expect("fine");
        assert_eq!(said, TableDefinition::default());
        assert!(!said.to_json().contains_key(NAME));
    }
}
