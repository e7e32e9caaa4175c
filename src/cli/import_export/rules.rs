//! The validation rules of a table, as imports and exports handle them.

use kinfold_cluster::catalog::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The member of an exported table description that holds the rules.
pub const RULES_MEMBER: &str = "KinfoldRules";

/// A table's `json_schema` and `validator` settings.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    pub json_schema: Option<JsonSchema>,
    pub validator: Option<String>,
}

impl Rules {
    /// Reads the rules from a table's settings. Any other JSON has none.
    pub fn of(settings: &Value) -> Self {
        Rules::deserialize(settings).unwrap_or_default()
    }

    /// Names the rules that `other` lacks, or returns `None` if there are none.
    pub fn missing_from(&self, other: &Rules) -> Option<String> {
        let schema = self.json_schema.as_ref().filter(|_| other.json_schema.is_none());
        let validator = self.validator.as_ref().filter(|_| other.validator.is_none());
        let names = schema.map(|_| "a json_schema".to_owned()).into_iter();
        let names = names.chain(validator.map(|name| format!("the validator {name:?}")));
        names.reduce(|first, second| format!("{first} and {second}"))
    }
}
