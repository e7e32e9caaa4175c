//! The table setting `reconciler_options`, a JSON object that configures the table's module.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;

/// Maximum size of the options as compact JSON. A module receives them in every call.
pub const MAX_OPTIONS_BYTES: usize = 16 << 10;

/// A module's options, as compact JSON with sorted keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ModuleOptions {
    json: Arc<str>,
    deletes_win: bool,
    has_index_policy: bool,
}

impl ModuleOptions {
    /// Returns the JSON that the module receives.
    pub fn as_bytes(&self) -> &[u8] {
        self.json.as_bytes()
    }

    /// Returns whether these options of a document type let a delete win over a concurrent write.
    pub fn deletes_win(&self) -> bool {
        self.deletes_win
    }

    /// Returns whether these options of a document type use the policy `index`, which release 0.8 lacks.
    pub fn has_index_policy(&self) -> bool {
        self.has_index_policy
    }
}

impl Serialize for ModuleOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serde_json::from_str::<Value>(&self.json).map_err(ser::Error::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ModuleOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut options = Value::Object(Deserialize::deserialize(deserializer)?);
        options.sort_all_objects();
        let json = options.to_string();
        if json.len() > MAX_OPTIONS_BYTES {
            return Err(de::Error::custom(format_args!(
                "the options have {} bytes as JSON, more than the {MAX_OPTIONS_BYTES} allowed",
                json.len()
            )));
        }
        let mut policies = options["fields"].as_object().into_iter().flat_map(|it| it.values());
        Ok(ModuleOptions {
            json: json.into(),
            deletes_win: options["on_delete"] == "delete-wins",
            has_index_policy: policies.any(|policy| policy == "index"),
        })
    }
}

/// Serializes optional options as JSON text, for the wire format, which cannot encode arbitrary JSON.
pub mod options_as_text {
    use super::{Deserialize, Deserializer, ModuleOptions, Serializer, de};

    /// Writes the JSON, or `null`.
    pub fn serialize<S: Serializer>(
        options: &Option<ModuleOptions>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(options.as_ref().map_or("null", |options| &options.json))
    }

    /// Reads and validates the JSON.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<ModuleOptions>, D::Error> {
        serde_json::from_str(&String::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalog::TableDefinition;

    #[test]
    fn options_are_equal_in_toml_and_json_whatever_their_key_order() {
        let toml = "reconciler_options = { b = 1, a = { \"/x\" = [\"y\"] } }";
        let from_toml: TableDefinition = toml::from_str(toml).unwrap();
        let json = r#"{"reconciler_options": {"a": {"/x": ["y"]}, "b": 1}}"#;
        assert_eq!(from_toml, serde_json::from_str(json).unwrap());
    }

    #[test]
    fn options_are_an_object_of_bounded_size() {
        let of_size = |bytes: usize| json!({"a": "x".repeat(bytes - r#"{"a":""}"#.len())});
        assert!(ModuleOptions::deserialize(of_size(MAX_OPTIONS_BYTES)).is_ok());
        for invalid in [of_size(MAX_OPTIONS_BYTES + 1), json!([1]), json!("a")] {
            assert!(ModuleOptions::deserialize(invalid).is_err());
        }
    }
}
