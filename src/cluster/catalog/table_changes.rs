//! Partial updates of table definitions.
//!
//! The HTTP API, the CLI and the config file all update some settings of a table and keep the rest.
//! Setting names are those in [`SETTINGS`](crate::catalog::settings::SETTINGS), and `null` resets a
//! setting to its default.
//!
//! Guarantees: [`apply`] changes only the named settings, except that changing the reconciler also
//! clears a pinned digest. Applying the [`diff`] of two definitions to the first yields the second.

use serde_json::{Map, Value};

use crate::catalog::table_spec::TableSpecError;
use crate::catalog::{Consistency, TableDefinition};

/// New values for table settings, by name.
pub type Settings = Map<String, Value>;

const RECONCILER: &str = "reconciler";
const RECONCILER_DIGEST: &str = "reconciler_digest";

/// Returns `current` with `changes` applied, or an error if the result is invalid.
pub fn apply(
    present: &TableDefinition,
    changes: Settings,
) -> Result<TableDefinition, TableSpecError> {
    let mut merged = present.to_json();
    let names_digest = changes.contains_key(RECONCILER_DIGEST);
    let reconciler = merged.get(RECONCILER).cloned();
    for (key, value) in changes {
        if value.is_null() {
            check_name(&key)?;
            merged.remove(&key);
        } else {
            merged.insert(key, value);
        }
    }
    if !names_digest && merged.get(RECONCILER) != reconciler.as_ref() {
        // A pinned digest is valid only for its reconciler.
        merged.remove(RECONCILER_DIGEST);
    }
    let is_other = |said| said != present.consistency;
    if Consistency::said(&merged).is_some_and(is_other) {
        return Err(TableSpecError::fixed(present));
    }
    TableDefinition::from_json(merged)
}

/// Rejects an unknown setting name. Needed for `null` values, which later validation never sees.
fn check_name(key: &str) -> Result<(), TableSpecError> {
    let alone = Settings::from_iter([(key.to_owned(), Value::Null)]);
    match TableDefinition::from_json(alone) {
        // Most settings reject null with a type error, which shows that the name exists.
        Err(TableSpecError::Unreadable { message, .. })
            if !message.starts_with("unknown field") =>
        {
            Ok(())
        }
        other => other.map(drop),
    }
}

/// Returns the settings that differ between the definitions, with their values in `after`.
pub fn edits(before: &TableDefinition, after: &TableDefinition) -> Settings {
    let (before, after) = (before.to_json(), after.to_json());
    let names = before.keys().chain(after.keys());
    let differ = names.filter(|name| before.get(*name) != after.get(*name));
    let now = |name: &String| after.get(name).cloned().unwrap_or_default();
    differ.map(|name| (name.clone(), now(name))).collect()
}

/// Formats the differences between two definitions for display, such as `w: "quorum" → 1`.
pub fn tell(before: &TableDefinition, after: &TableDefinition) -> String {
    let was = before.to_json();
    let told = edits(before, after).into_iter().map(|(name, now)| {
        let was = was.get(&name).unwrap_or(&Value::Null);
        format!("{name}: {was} → {now}")
    });
    told.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalog::{Digest, QuorumSize};

    fn changes(value: Value) -> Settings {
        match value {
            Value::Object(changes) => changes,
            other => panic!("{other} is no object"),
        }
    }

    fn pinned() -> TableDefinition {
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
    fn a_change_leaves_alone_what_it_does_not_name() {
        let changed = apply(&pinned(), changes(json!({"w": 1, "fold_above": null})));
        let expected = TableDefinition { w: QuorumSize::Count(1), fold_above: None, ..pinned() };
        assert_eq!(changed, Ok(expected));
        assert_eq!(apply(&pinned(), Settings::new()), Ok(pinned()));
        let same = apply(&pinned(), changes(json!({"reconciler": "lww"})));
        assert_eq!(same, Ok(pinned()), "the digest still belongs to it");
    }

    #[test]
    fn a_digest_goes_with_its_reconciler() {
        for other in [json!("or-set"), json!("none"), Value::Null] {
            let changed = apply(&pinned(), changes(json!({ "reconciler": other })));
            assert_eq!(changed.expect("fine").reconciler_digest, None);
        }
        let both =
            json!({"reconciler": "or-set", "reconciler_digest": Digest::of(b"").to_string()});
        let changed = apply(&pinned(), changes(both)).expect("fine");
        assert_eq!(changed.reconciler_digest, Some(Digest::of(b"")));
    }

    #[test]
    fn what_cannot_be_is_refused_by_name() {
        for (wrong, key) in [
            (json!({"replicas": 3}), "replicas: unknown field"),
            (json!({"replicas": null}), "replicas: unknown field"),
            (json!({"n": 3}), "w: 4 is not in"),
            (json!({"w": "most"}), "w: "),
        ] {
            let error = apply(&pinned(), changes(wrong.clone())).expect_err("refused");
            assert!(error.to_string().starts_with(key), "{wrong}: {error}");
        }
    }

    #[test]
    fn the_consistency_stays() {
        let strict =
            TableDefinition { consistency: Consistency::Strict, ..TableDefinition::default() };
        let present = [pinned(), strict.clone()];
        for (present, other) in [
            (&present[0], json!("strict")),
            (&present[1], json!("eventual")),
            (&present[1], Value::Null),
        ] {
            let refused = apply(present, changes(json!({ "consistency": other })));
            let refused = refused.expect_err("fixed").to_string();
            assert!(refused.starts_with("consistency: it is fixed"), "{refused}");
        }
        let same = json!({"consistency": "strict", "r": "quorum", "max_value_bytes": 9});
        let same = apply(&strict, changes(same)).expect("fine");
        assert_eq!((same.is_strict(), same.max_value_bytes), (true, 9));
        let refused = apply(&strict, changes(json!({"r": 2}))).expect_err("no such thing");
        assert!(refused.to_string().starts_with("r: it means nothing"));
    }

    #[test]
    fn edits_make_one_definition_of_the_other() {
        let all = [pinned(), TableDefinition::default()];
        for (before, after) in [(&all[0], &all[1]), (&all[1], &all[0]), (&all[0], &all[0])] {
            assert_eq!(apply(before, edits(before, after)).as_ref(), Ok(after));
        }
        let after = TableDefinition { w: QuorumSize::Quorum, fold_above: None, ..pinned() };
        assert_eq!(tell(&pinned(), &after), "fold_above: 2 → null, w: 4 → \"quorum\"");
    }
}
