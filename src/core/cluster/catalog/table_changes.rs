//! Partial updates of table definitions.
//!
//! The HTTP API, the CLI and the config file all update some settings of a table and keep the rest.
//! Setting names are those in [`SETTINGS`](crate::catalog::settings::SETTINGS), and `null` resets a
//! setting to its default.
//!
//! Guarantees: [`apply`] changes only the named settings, except that changing the reconciler also
//! clears a pinned digest. Applying the [`diff`] of two definitions to the first yields the second.

use serde_json::{Map, Value};

use crate::catalog::settings::DELETION_PROTECTION_SETTING;
use crate::catalog::table_spec::TableSpecError;
use crate::catalog::{CatalogChangeError, Consistency, Digest, TableDefinition};

/// New values for table settings, by name.
pub type SettingsPatch = Map<String, Value>;

const RECONCILER_SETTING: &str = "reconciler";
const RECONCILER_DIGEST_SETTING: &str = "reconciler_digest";

/// Returns `current` with `changes` applied, or an error if the result is invalid.
pub fn apply(
    current: &TableDefinition,
    changes: SettingsPatch,
) -> Result<TableDefinition, TableSpecError> {
    let mut merged_settings = current.to_json();
    let sets_digest = changes.contains_key(RECONCILER_DIGEST_SETTING);
    let reconciler = merged_settings.get(RECONCILER_SETTING).cloned();
    for (key, value) in changes {
        if value.is_null() && key == DELETION_PROTECTION_SETTING {
            // Only an explicit value overrides the flag in a DynamoDB table's schema.
            merged_settings.insert(key, false.into());
        } else if value.is_null() {
            check_setting_name(&key)?;
            merged_settings.remove(&key);
        } else {
            merged_settings.insert(key, value);
        }
    }
    if !sets_digest && merged_settings.get(RECONCILER_SETTING) != reconciler.as_ref() {
        // Clear the pinned module digest, which belongs to the previous reconciler.
        merged_settings.remove(RECONCILER_DIGEST_SETTING);
    }
    let changes_consistency = |requested_consistency| requested_consistency != current.consistency;
    if Consistency::from_settings(&merged_settings).is_some_and(changes_consistency) {
        return Err(TableSpecError::immutable_consistency(current));
    }
    TableDefinition::from_json(merged_settings)
}

/// Checks that an operator may replace the definition of the table `name` with `new`.
///
/// # Errors
///
/// Names the first setting that is fixed, or that another feature controls.
pub fn check_replacement(
    name: &str,
    current: &TableDefinition,
    new: &TableDefinition,
) -> Result<(), CatalogChangeError> {
    let reject = |reason: &str| Err(CatalogChangeError::InvalidTable(reason.to_owned()));
    if current.clone().with_deletion_protection(new.is_deletion_protected()).schema != new.schema {
        return reject(
            "schema: only the DynamoDB API changes it, by UpdateTable; use PATCH to change other \
             settings",
        );
    }
    if current.sort_keys != new.sort_keys {
        return reject(
            "sort_keys is fixed when a table is created, because existing item keys depend on \
             it; use PATCH to change other settings",
        );
    }
    if current.consistency != new.consistency {
        return reject(&TableSpecError::immutable_consistency(current).to_string());
    }
    if new.moved_to.as_deref() == Some(name) {
        return reject("moved_to: a table cannot replace itself");
    }
    Ok(())
}

/// Rejects an unknown setting name. Called for settings that a patch resets with `null`, because
/// those are removed before the definition is validated.
fn check_setting_name(key: &str) -> Result<(), TableSpecError> {
    let single_setting = SettingsPatch::from_iter([(key.to_owned(), Value::Null)]);
    match TableDefinition::from_json(single_setting) {
        // Accept any error except "unknown field": a type error for null shows that the setting
        // exists.
        Err(TableSpecError::InvalidSetting { message, .. })
            if !message.starts_with("unknown field") =>
        {
            Ok(())
        }
        other => other.map(drop),
    }
}

/// Returns the settings that differ between the definitions, with their values in `after`.
pub fn diff(before: &TableDefinition, after: &TableDefinition) -> SettingsPatch {
    let (before, after) = (before.to_json(), after.to_json());
    let names = before.keys().chain(after.keys());
    let changed_names = names.filter(|name| before.get(*name) != after.get(*name));
    let new_value = |name: &String| after.get(name).cloned().unwrap_or_default();
    changed_names.map(|name| (name.clone(), new_value(name))).collect()
}

/// Formats the differences between two definitions for display, such as `w: "quorum" → 1`.
pub fn format_diff(before: &TableDefinition, after: &TableDefinition) -> String {
    let old = before.to_json();
    let descriptions = diff(before, after).into_iter().map(|(name, new_value)| {
        let old = old.get(&name).unwrap_or(&Value::Null);
        if name == "json_schema" || name == "reconciler_options" {
            // These are too large for a log line.
            let summarize = |schema: &Value| match schema {
                Value::Null => "null".to_owned(),
                schema => Digest::of(schema.to_string().as_bytes()).to_string(),
            };
            return format!("{name}: {} → {}", summarize(old), summarize(&new_value));
        }
        format!("{name}: {old} → {new_value}")
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalog::{Digest, QuorumSize};

    fn patch_from_json(value: Value) -> SettingsPatch {
        match value {
            Value::Object(changes) => changes,
            other => panic!("{other} is not an object"),
        }
    }

    fn pinned_definition() -> TableDefinition {
        TableDefinition {
            n: 5,
            w: QuorumSize::Count(4),
            reconciler: Some("lww".into()),
            reconciler_digest: Some(Digest::of(b"module")),
            fold_above: Some(2),
            strict: true,
            ..TableDefinition::default()
        }
    }

    #[test]
    fn patch_preserves_other_settings() {
        let patched_definition =
            apply(&pinned_definition(), patch_from_json(json!({"w": 1, "fold_above": null})));
        let expected =
            TableDefinition { w: QuorumSize::Count(1), fold_above: None, ..pinned_definition() };
        assert_eq!(patched_definition, Ok(expected));
        assert_eq!(apply(&pinned_definition(), SettingsPatch::new()), Ok(pinned_definition()));
        let unchanged_definition =
            apply(&pinned_definition(), patch_from_json(json!({"reconciler": "lww"})));
        assert_eq!(unchanged_definition, Ok(pinned_definition()), "the digest stays pinned");
    }

    #[test]
    fn changing_reconciler_clears_pinned_digest() {
        for new_reconciler in [json!("or-set"), json!("none"), Value::Null] {
            let patched_definition = apply(
                &pinned_definition(),
                patch_from_json(json!({ "reconciler": new_reconciler })),
            );
            assert_eq!(patched_definition.expect("fine").reconciler_digest, None);
        }
        let reconciler_and_digest =
            json!({"reconciler": "or-set", "reconciler_digest": Digest::of(b"").to_string()});
        let patched_definition =
            apply(&pinned_definition(), patch_from_json(reconciler_and_digest)).expect("fine");
        assert_eq!(patched_definition.reconciler_digest, Some(Digest::of(b"")));
    }

    #[test]
    fn invalid_patch_error_names_the_setting() {
        for (invalid_patch, expected_prefix) in [
            (json!({"replicas": 3}), "replicas: unknown field"),
            (json!({"replicas": null}), "replicas: unknown field"),
            (json!({"n": 3}), "w: 4 is not in"),
            (json!({"w": "most"}), "w: "),
        ] {
            let error = apply(&pinned_definition(), patch_from_json(invalid_patch.clone()))
                .expect_err("refused");
            assert!(error.to_string().starts_with(expected_prefix), "{invalid_patch}: {error}");
        }
    }

    #[test]
    fn consistency_is_immutable() {
        let strict_definition =
            TableDefinition { consistency: Consistency::Strict, ..TableDefinition::default() };
        let current = [pinned_definition(), strict_definition.clone()];
        for (current, new_consistency) in [
            (&current[0], json!("strict")),
            (&current[1], json!("eventual")),
            (&current[1], Value::Null),
        ] {
            let error = apply(current, patch_from_json(json!({ "consistency": new_consistency })));
            let error = error.expect_err("fixed").to_string();
            assert!(error.starts_with("consistency: this setting is fixed"), "{error}");
        }
        let same_consistency =
            json!({"consistency": "strict", "r": "quorum", "max_value_bytes": 9});
        let same_consistency =
            apply(&strict_definition, patch_from_json(same_consistency)).expect("fine");
        assert_eq!((same_consistency.is_strict(), same_consistency.max_value_bytes), (true, 9));
        let error =
            apply(&strict_definition, patch_from_json(json!({"r": 2}))).expect_err("no such thing");
        assert!(error.to_string().starts_with("r: has no effect"));
    }

    #[test]
    fn applying_diff_yields_target_definition() {
        let definitions = [pinned_definition(), TableDefinition::default()];
        for (before, after) in [
            (&definitions[0], &definitions[1]),
            (&definitions[1], &definitions[0]),
            (&definitions[0], &definitions[0]),
        ] {
            assert_eq!(apply(before, diff(before, after)).as_ref(), Ok(after));
        }
        let after =
            TableDefinition { w: QuorumSize::Quorum, fold_above: None, ..pinned_definition() };
        assert_eq!(
            format_diff(&pinned_definition(), &after),
            "fold_above: 2 → null, w: 4 → \"quorum\""
        );
    }
}
