//! Parses and validates table definitions from the config file and the HTTP API.
//!
//! Guarantees: every key has a default, unknown keys are errors, every error names its key, and
//! definitions round-trip through [`TableDefinition::to_json`] and [`TableDefinition::from_json`].
//! [`settings`](super::settings) lists the settings.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::consistency::EVENTUAL_ONLY_SETTINGS;
use super::entry::Settings;
use super::settings::{DELETION_PROTECTION_SETTING, SETTINGS, SettingInfo, SettingType};
use super::table_entry::NamedValue;
use super::{Introduced, JsonSchema, MAX_NAME_BYTES, QuorumSize, TableDefinition};

/// The value of the `reconciler` setting for a table without a reconciler.
pub const NO_RECONCILER: &str = "none";
/// Describes the rule of [`is_valid_name`] in error messages.
pub const NAME_RULE: &str = "1..=128 letters, digits, dots, hyphens and underscores";

/// Returns when a setting was introduced, or `None` if this release does not know it.
pub fn introduction_of(setting: &str) -> Option<Introduced> {
    SETTINGS.iter().find(|info| info.name == setting).map(|info| info.introduced)
}

/// Returns every setting of a definition as a name and a JSON value, with `null` for unset ones.
///
/// A setting added after 0.1 is also `null` if it has its default value. Catalog digests cover
/// these values, so all releases must agree on them.
pub(super) fn to_setting_values(definition: &TableDefinition) -> Vec<NamedValue> {
    let mut settings_json = definition.to_json();
    let defaults = TableDefinition::default().to_json();
    let values = SETTINGS.iter().map(|SettingInfo { name, introduced, .. }| {
        let value = settings_json.remove(*name);
        let explicit_value = value
            .filter(|value| *introduced == Introduced::First || defaults.get(*name) != Some(value));
        (Arc::from(*name), explicit_value.unwrap_or(Value::Null).to_string().into())
    });
    values.collect()
}

/// Decodes a table definition from catalog settings.
///
/// This cannot fail, because the settings are already replicated. An unparsable value falls back to
/// its default. If concurrent changes produced an invalid combination, such as `r` above `n`, the
/// values are clamped.
pub(crate) fn from_settings(settings: &Settings) -> TableDefinition {
    let values = settings.iter().filter(|(name, _)| introduction_of(name).is_some());
    let mut object: Map<String, Value> = values
        .filter_map(|(name, setting)| Some((name.to_string(), parse_non_null(&setting.value)?)))
        .collect();
    let definition = loop {
        match parse_unvalidated(object.clone()) {
            Ok(definition) => break definition,
            // Drop the unparsable setting and retry, so that the setting takes its default value.
            Err(TableSpecError::InvalidSetting { key, .. }) if object.remove(&key).is_some() => {}
            Err(_) => break TableDefinition::default(),
        }
    };
    clamp_to_valid(definition)
}

fn parse_non_null(json: &str) -> Option<Value> {
    let value = serde_json::from_str(json).ok();
    value.filter(|value: &Value| !value.is_null())
}

/// Returns whether `name` is a valid table or reconciler name.
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES && is_valid_long_name(name)
}

/// Returns whether `name` is valid for an index or a DynamoDB table, which allow up to 255 bytes.
pub fn is_valid_long_name(name: &str) -> bool {
    (1..=255).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        // Reject `.` and `..`, which clients and proxies normalize away in URL paths.
        && name != "."
        && name != ".."
}

/// Parses a quorum size: a number, `quorum` or `all`. Returns `None` for anything else.
pub fn parse_quorum_size(text: &str) -> Option<QuorumSize> {
    match text {
        "quorum" => Some(QuorumSize::Quorum),
        "all" => Some(QuorumSize::All),
        number if number.bytes().all(|byte| byte.is_ascii_digit()) => {
            number.parse().ok().map(QuorumSize::Count)
        }
        _ => None,
    }
}

/// A validation error in a table definition. The message starts with the setting's name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TableSpecError {
    #[error("{key}: {message}")]
    InvalidSetting { key: String, message: String },
    /// A numeric setting is out of range. `range` is text, because some ranges need an explanation.
    #[error("{key}: {given} is not in {range}")]
    OutOfRange { key: &'static str, given: u64, range: String },
    #[error("reconciler: {name:?} is not a valid name; a name has {NAME_RULE}")]
    InvalidReconcilerName { name: Arc<str> },
    #[error("reconciler_digest: the table has no reconciler")]
    DigestWithoutReconciler,
    #[error(
        "consistency: this setting is fixed when a table is created, and this one is {current}; {}",
        if *current == "strict" {
            "keep consistency = \"strict\", or move the items to a new table with `kinfold export` \
             and `kinfold import`"
        } else {
            "`kinfold table copy OLD NEW --consistency strict` copies it to a new strict table"
        }
    )]
    ConsistencyImmutable { current: &'static str },
}

/// Deserializes a table definition without range checks. Serde errors do not name the invalid
/// setting, so on failure each setting is parsed alone to find the culprit.
fn parse_unvalidated(object: Map<String, Value>) -> Result<TableDefinition, TableSpecError> {
    let object_error = match serde_json::from_value(Value::Object(object.clone())) {
        Ok(definition) => return Ok(definition),
        Err(error) => error,
    };
    for (key, value) in object {
        let single_setting = Map::from_iter([(key.clone(), value)]);
        if let Err(error) = serde_json::from_value::<TableDefinition>(Value::Object(single_setting))
        {
            let message = error.to_string();
            return Err(TableSpecError::InvalidSetting { key, message });
        }
    }
    // Fall back to the original error. This should not happen, since every setting parsed
    // successfully alone.
    Err(TableSpecError::InvalidSetting { key: "table".into(), message: object_error.to_string() })
}

/// Returns a numeric setting's value and maximum, or `None` if it is unset or not numeric.
fn numeric_value_and_max(setting: &SettingInfo, object: &Map<String, Value>) -> Option<(u64, u64)> {
    let max = match setting.kind {
        SettingType::Number { max } | SettingType::Bytes { max, .. } => max,
        SettingType::Quorum => object.get("n")?.as_u64()?,
        SettingType::Flag
        | SettingType::Choice(_)
        | SettingType::Text
        | SettingType::Digest
        | SettingType::JsonSchema
        | SettingType::Options
        | SettingType::Duration(..) => return None,
        SettingType::Limits | SettingType::Indexes | SettingType::Schema => return None,
    };
    Some((object.get(setting.name)?.as_u64()?, max))
}

/// Clamps every numeric setting to the range that [`TableDefinition::validate`] allows.
fn clamp_to_valid(definition: TableDefinition) -> TableDefinition {
    let definition = match definition.schema.clone() {
        Some(schema) => definition.with_schema(schema),
        None => definition,
    };
    let mut settings_json = definition.normalized().to_json();
    // `n` is clamped first, because it is the upper bound of `r` and `w`.
    for setting in SETTINGS {
        if let Some((setting_value, max)) = numeric_value_and_max(setting, &settings_json) {
            settings_json.insert(setting.name.to_owned(), setting_value.clamp(1, max).into());
        }
    }
    let mut clamped_definition = parse_unvalidated(settings_json).unwrap_or_default();
    if clamped_definition.reconciler.is_none() {
        clamped_definition.reconciler_digest = None;
    }
    // An invalid JSON Schema is kept, and rejects all values.
    match clamped_definition.validate_except_json_schema() {
        Ok(()) => clamped_definition,
        Err(_) => TableDefinition::default(),
    }
}

impl TableDefinition {
    /// Parses and validates a table definition.
    ///
    /// # Errors
    ///
    /// Returns an error that names the first invalid key.
    pub fn from_json(object: Map<String, Value>) -> Result<Self, TableSpecError> {
        let protection = object.get(DELETION_PROTECTION_SETTING).and_then(Value::as_bool);
        let mut definition = parse_unvalidated(object)?;
        if let Some(is_enabled) = protection {
            definition = definition.with_deletion_protection(is_enabled);
        }
        definition.validate()?;
        Ok(definition.normalized())
    }

    /// Serializes the definition to the JSON object that [`Self::from_json`] accepts.
    pub fn to_json(&self) -> Map<String, Value> {
        let mut object = self.to_json_with_all_settings();
        if self.is_strict() {
            EVENTUAL_ONLY_SETTINGS.iter().for_each(|key| drop(object.remove(*key)));
        }
        object
    }

    /// Serializes the definition, including settings that do not apply to its consistency model.
    pub(super) fn to_json_with_all_settings(&self) -> Map<String, Value> {
        match serde_json::to_value(self) {
            Ok(Value::Object(object)) => object,
            other => unreachable!("a struct of plain fields is a JSON object: {other:?}"),
        }
    }

    /// Validates the settings and their combination. The catalog checks separately that the
    /// reconciler exists.
    ///
    /// # Errors
    ///
    /// Returns an error that names the first invalid key.
    pub fn validate(&self) -> Result<(), TableSpecError> {
        self.validate_except_json_schema()?;
        let error = self.json_schema.as_ref().and_then(JsonSchema::compile_error);
        error.map_or(Ok(()), |message| {
            Err(TableSpecError::InvalidSetting {
                key: "json_schema".into(),
                message: message.into(),
            })
        })
    }

    fn validate_except_json_schema(&self) -> Result<(), TableSpecError> {
        let object = self.to_json();
        for setting in SETTINGS {
            if let Some((given, max)) = numeric_value_and_max(setting, &object)
                && !(1..=max).contains(&given)
            {
                return Err(TableSpecError::OutOfRange {
                    key: setting.name,
                    given,
                    range: match setting.kind {
                        SettingType::Quorum => format!("1..=n, and n is {max}"),
                        SettingType::Bytes { reason, .. } => format!("1..={max}: {reason}"),
                        _ => format!("1..={max}"),
                    },
                });
            }
        }
        match &self.reconciler {
            Some(name) if !is_valid_name(name) => {
                Err(TableSpecError::InvalidReconcilerName { name: name.clone() })
            }
            None if self.reconciler_digest.is_some() => {
                Err(TableSpecError::DigestWithoutReconciler)
            }
            _ => self.check_consistency().and_then(|()| self.check_api()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalog::{CatalogEntry, Digest};

    fn parse(value: Value) -> Result<TableDefinition, String> {
        let Value::Object(object) = value else { panic!("not an object") };
        TableDefinition::from_json(object).map_err(|error| error.to_string())
    }

    #[test]
    fn empty_object_parses_as_default() {
        assert_eq!(parse(json!({})), Ok(TableDefinition::default()));
        assert_eq!(parse(json!({"reconciler": null})), Ok(TableDefinition::default()));
    }

    #[test]
    fn documented_config_example_parses() {
        let text = r#"
            n = 3
            r = 2
            w = 2
            reconciler = "or-cart"
            max_value_bytes = "1MiB"
            fold_above = 16
            max_siblings = 100
            quorum = "sloppy"
        "#;
        let definition: TableDefinition = toml::from_str(text).unwrap();
        let expected = TableDefinition {
            r: QuorumSize::Count(2),
            w: QuorumSize::Count(2),
            reconciler: Some("or-cart".into()),
            fold_above: Some(16),
            ..TableDefinition::default()
        };
        assert_eq!(definition, expected);
    }

    #[test]
    fn definition_round_trips_through_json_and_toml() {
        let definition = TableDefinition {
            n: 5,
            r: QuorumSize::All,
            w: QuorumSize::Count(4),
            reconciler: Some("lww".into()),
            reconciler_digest: Some(Digest::of(b"module")),
            max_value_bytes: 77,
            fold_above: Some(2),
            max_siblings: 3,
            strict: true,
            sort_keys: true,
            check_values: true,
            ..TableDefinition::default()
        };
        for original in [definition, TableDefinition::default()] {
            assert_eq!(parse(Value::Object(original.to_json())), Ok(original.clone()));
            let toml = toml::to_string(&original).unwrap();
            assert_eq!(toml::from_str(&toml), Ok(original));
        }
    }

    #[test]
    fn every_error_names_its_key() {
        for (invalid_json, key) in [
            (json!({"n": 0}), "n: "),
            (json!({"n": 101}), "n: "),
            (json!({"n": "three"}), "n: "),
            (json!({"n": 3, "r": 4}), "r: "),
            (json!({"n": 3, "w": 0}), "w: "),
            (json!({"w": "most"}), "w: "),
            (json!({"w": -1}), "w: "),
            (json!({"max_value_bytes": 0}), "max_value_bytes: "),
            (json!({"max_value_bytes": "17MiB"}), "max_value_bytes: "),
            (json!({"max_value_bytes": "a lot"}), "max_value_bytes: "),
            (json!({"fold_above": 0}), "fold_above: "),
            (json!({"fold_above": 10001}), "fold_above: "),
            (json!({"max_siblings": 0}), "max_siblings: "),
            (json!({"max_actors": 0}), "max_actors: "),
            (json!({"quorum": "loose"}), "quorum: "),
            (json!({"sort_keys": 1}), "sort_keys: "),
            (json!({"check_values": "yes"}), "check_values: "),
            (json!({"reconciler": "a/b"}), "reconciler: "),
            (json!({"reconciler": "lww", "reconciler_digest": "x"}), "reconciler_digest: "),
            (json!({"reconciler_digest": Digest::of(b"").to_string()}), "reconciler_digest: "),
            (json!({"replicas": 3}), "replicas: unknown field"),
        ] {
            let error = parse(invalid_json.clone()).unwrap_err();
            assert!(error.starts_with(key), "{invalid_json}: {error}");
        }
    }

    #[test]
    fn definition_round_trips_through_settings() {
        let pinned_definition = TableDefinition {
            reconciler: Some("lww".into()),
            reconciler_digest: Some(Digest::of(b"module")),
            fold_above: Some(2),
            ..TableDefinition::default()
        };
        let entry = CatalogEntry::new(1, 1, to_setting_values(&pinned_definition));
        let settings = entry.settings.expect("the entry is not deleted");
        assert_eq!(settings.len(), SETTINGS.len());
        assert_eq!(from_settings(&settings), pinned_definition);
    }

    #[test]
    fn settings_list_matches_struct_fields() {
        let entries: Vec<String> =
            SETTINGS.iter().map(|setting| format!("`{}`", setting.name)).collect();
        // serde lists the known fields in its error about an unknown key.
        let error = parse(json!({"": 0})).unwrap_err();
        assert_eq!(
            error,
            format!(": unknown field ``, expected one of {}", entries.join(", ")),
            "SETTINGS and the fields of TableDefinition name different settings, or in another order"
        );
    }

    #[test]
    fn invalid_merged_settings_are_clamped() {
        let decode = |values: &[(&str, &str)]| {
            let values = values.iter().map(|(name, value)| ((*name).into(), (*value).into()));
            from_settings(
                &CatalogEntry::new(1, 1, values).settings.expect("the entry is not deleted"),
            )
        };
        let definition = decode(&[("n", "2"), ("r", "3"), ("w", "\"all\""), ("later", "[1]")]);
        assert_eq!((definition.n, definition.r), (2, QuorumSize::Count(2)));
        assert_eq!(definition.w, QuorumSize::All);
        let definition =
            decode(&[("n", "{}"), ("max_siblings", "0"), ("reconciler_digest", "\"x\"")]);
        let clamped_definition = TableDefinition { max_siblings: 1, ..TableDefinition::default() };
        assert_eq!(definition, clamped_definition);
    }

    #[test]
    fn deletion_protection_applies_to_both_apis() {
        let schema = json!({
            "shape": {"keys": {"partition": {"name": "pk", "type": "S"}}, "indexes": []},
            "created_us": 1, "is_protected": false, "tags": {}, "expiry_changed_us": 0, "shown": {},
        });
        let dynamodb_table =
            TableDefinition::default().with_schema(serde_json::from_value(schema).unwrap());
        for definition in [dynamodb_table, TableDefinition::default()] {
            let mut settings = definition.to_json();
            settings.insert(DELETION_PROTECTION_SETTING.into(), true.into());
            let protected = TableDefinition::from_json(settings).unwrap();
            assert!(protected.is_deletion_protected());
        }
    }

    #[test]
    fn names_allow_only_url_safe_ascii() {
        for valid_name in ["a", "Carts.v2_x-1", &"x".repeat(128)] {
            assert!(is_valid_name(valid_name), "{valid_name}");
        }
        for invalid_name in ["", ".", "..", "a/b", "a b", "é", &"x".repeat(129)] {
            assert!(!is_valid_name(invalid_name), "{invalid_name}");
        }
    }
}
