//! What a table promises about its items, and which other settings go with that.
//!
//! In an eventual table every node takes every write, and copies join what they hold; most settings
//! say how. A strict table has nothing to join: an item has one value, and a majority of its nodes
//! decides. Promises: a strict definition holds the defaults of all settings that mean nothing in
//! one, and is shown without them; a value that says what is so anyway is accepted.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::settings::TableDefinition;
use super::table_spec::TableSpecError;

/// What a table promises about its items.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Every node takes every write. Writes that did not know of each other are siblings.
    #[default]
    Eventual,
    /// An item has one value, and everybody sees all writes and refusals in one order.
    Strict,
}

impl Consistency {
    /// For serde: the default is not written, since earlier releases do not know the setting.
    pub(super) fn is_default(&self) -> bool {
        *self == Consistency::default()
    }

    /// The consistency in a definition as people write it; none where it is misspelt.
    pub(super) fn said(settings: &Map<String, Value>) -> Option<Self> {
        match settings.get(NAME) {
            None | Some(Value::Null) => Some(Consistency::default()),
            Some(said) => Consistency::deserialize(said).ok(),
        }
    }
}

/// The setting's name.
pub const NAME: &str = "consistency";

/// The settings that only eventual tables have.
pub const OF_EVENTUAL: [&str; 7] =
    ["n", "r", "w", "fold_above", "max_siblings", "max_actors", "quorum"];

/// Why these settings are refused.
const MEANS_NOTHING: &str = "it means nothing in a strict table, whose items have one value each, \
    decided by a majority of as many copies as the cluster has replicas; leave it out";

/// Why the settings that only strict tables have are refused to others.
const NEEDS_ORDER: &str = "that needs one order of all writes to an item; make the table with \
    consistency = \"strict\", or leave it out";

/// Settings that strict tables do not take yet, with the value that means "none".
const NOT_YET: [(&str, Value); 1] = [("check_values", Value::Bool(false))];

impl TableDefinition {
    /// Whether an item has one value, decided by a majority.
    pub fn is_strict(&self) -> bool {
        self.consistency == Consistency::Strict
    }

    /// Refuses settings that do not go with the table's consistency.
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
        // `quorum = "strict"` says what is so.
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

    /// The definition as nodes keep it: of a strict one only what counts there.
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
    /// The refusal to give this table another consistency.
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
