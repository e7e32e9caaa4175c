//! Computes the operations that return a CRDT item to its backed-up value.
//!
//! Only the module knows which operations it accepts, so each strategy is tried on the module
//! locally. A strategy is chosen if its operations turn an empty item into the backed-up value.
//!
//! Guarantees: nothing added since the backup is removed. Any data type that accepts the same
//! operations as a built-in one is supported, regardless of its name.

use bytes::Bytes;
use kinfold_causality::id::ItemKey;
use serde_json::{Map, Value, json};

use crate::resolver::ValueResolver;

/// The operations that restore one item.
pub struct RestoreOperations {
    pub operations: Vec<Bytes>,
    /// Whether the resulting value differs from the backup, because it keeps later changes.
    pub keeps_later_changes: bool,
}

/// Returns the operations that restore the view `current` to `target`, or `None` if no strategy fits
/// the data type. Unless `force_write` is set, the list is empty if nothing is missing.
pub fn for_restore(
    resolver: &ValueResolver,
    key: &ItemKey,
    target: &[u8],
    current: &[u8],
    force_write: bool,
) -> Option<RestoreOperations> {
    let Ok(target_json) = serde_json::from_slice(target) else {
        // A binary view, such as a Yjs document, can be an operation that merges it.
        let [target, current] = [target, current].map(Bytes::copy_from_slice);
        let view_after = |operations: [&Bytes; 2]| {
            Some(resolver.apply_operations(key, operations.map(Bytes::clone))?.1)
        };
        view_after([&target, &target]).filter(|view| *view == target)?;
        let merged = view_after([&current, &target]);
        let keeps_later_changes = !current.is_empty() && merged.as_ref() != Some(&target);
        let is_contained = merged == Some(current);
        let operations = Vec::from_iter((force_write || !is_contained).then_some(target));
        return Some(RestoreOperations { operations, keeps_later_changes });
    };
    let apply = |operations: &[Value]| resolver.value_after_operations(key, operations);
    let current = serde_json::from_slice(current).unwrap_or_default();
    let operations = RestoreStrategy::detect(&target_json, apply)?.restore_operations(
        &target_json,
        &current,
        force_write,
    )?;
    Some(RestoreOperations {
        operations: operations.iter().map(|operation| operation.to_string().into()).collect(),
        keeps_later_changes: has_additions(&target_json, &current),
    })
}

/// Returns the operation that recreates the `state` of a strict counter with a lower bound, which its view does
/// not show. Returns `None` for any other state.
pub fn for_bounded_counter(
    resolver: &ValueResolver,
    key: &ItemKey,
    state: &[u8],
) -> Option<RestoreOperations> {
    let counter: Value = serde_json::from_slice(state).ok()?;
    let set = json!({"set": counter["value"].as_i64()?, "min": counter["min"].as_i64()?});
    let operations = vec![Bytes::from(set.to_string())];
    let (restored, _) = resolver.apply_operations(key, operations.clone())?;
    (restored == state).then_some(RestoreOperations { operations, keeps_later_changes: false })
}

/// Returns whether `current` has a key or an element that `target` lacks. No strategy removes it.
fn has_additions(target: &Value, current: &Value) -> bool {
    match (target, current) {
        (_, Value::Object(current)) => current.keys().any(|name| target.get(name).is_none()),
        (Value::Array(target), Value::Array(current)) => {
            current.iter().any(|element| !target.contains(element))
        }
        _ => false,
    }
}

/// Generates restore operations for one family of CRDTs: cart, map, counter or set.
struct RestoreStrategy {
    /// Given the target and current values, returns the operations that add what is missing.
    /// Returns `None` if the target has the wrong JSON type.
    diff_operations: fn(&Value, &Value) -> Option<Vec<Value>>,
    /// Returns an operation that leaves the given value unchanged.
    build_no_op: fn(&Value) -> Value,
}

static STRATEGIES: [RestoreStrategy; 4] = [
    // Restore strategy for a shopping cart with quantities (`or-cart`).
    RestoreStrategy {
        diff_operations: |target, current| {
            let set = |(name, quantity)| json!({"set": name, "quantity": quantity});
            Some(differing_entries(target, current)?.into_iter().map(set).collect())
        },
        build_no_op: |current| json!({"remove": unused_name(current)}),
    },
    // Restore strategy for a last-write-wins map (`lww-map`).
    RestoreStrategy {
        diff_operations: |target, current| {
            let fields = differing_entries(target, current)?;
            let is_empty = fields.is_empty();
            let set = json!({"set": fields});
            Some((!is_empty).then_some(set).into_iter().collect())
        },
        build_no_op: |current| json!({"unset": [unused_name(current)]}),
    },
    // Restore strategy for a counter (`pn-counter`).
    RestoreStrategy {
        diff_operations: |target, current| {
            let missing = target.as_i64()?.checked_sub(current.as_i64().unwrap_or_default())?;
            let add = json!({"add": missing});
            Some((missing != 0).then_some(add).into_iter().collect())
        },
        build_no_op: |_| json!({"add": 0}),
    },
    // Restore strategy for an observed-remove set (`or-set`).
    RestoreStrategy {
        diff_operations: |target, current| {
            let current_elements = current.as_array().map_or(&[][..], Vec::as_slice);
            let target_entries =
                target.as_array()?.iter().filter(|value| !current_elements.contains(value));
            let missing: Vec<&Value> = target_entries.collect();
            let add = json!({"add_all": missing});
            Some((!missing.is_empty()).then_some(add).into_iter().collect())
        },
        build_no_op: |current| json!({"remove": unused_element(current)}),
    },
];

/// Returns the entries of `target` that are missing or different in `current`, or `None` if
/// `target` is not an object.
fn differing_entries(target: &Value, current: &Value) -> Option<Map<String, Value>> {
    let target_entries = target.as_object()?.iter();
    let changed_entries = target_entries.filter(|(name, value)| current.get(name) != Some(value));
    Some(changed_entries.map(|(name, value)| (name.clone(), value.clone())).collect())
}

/// Returns a key that is not in the JSON object.
fn unused_name(current_object: &Value) -> String {
    let mut candidate_names = (0_u64..).map(|number| number.to_string());
    let free_name = candidate_names.find(|name| current_object.get(name).is_none());
    free_name.unwrap_or_default()
}

/// Returns an element that is not in the JSON array.
fn unused_element(current_array: &Value) -> Value {
    let current_elements = current_array.as_array().map_or(&[][..], Vec::as_slice);
    let mut elements = (0_u64..).map(Value::from);
    let free_element = elements.find(|element| !current_elements.contains(element));
    free_element.unwrap_or_default()
}

impl RestoreStrategy {
    /// Returns the first strategy that reproduces `target`, if any. `apply` runs operations on an
    /// empty item and returns the resulting value, or `None` if the module rejects them.
    fn detect(
        target: &Value,
        apply: impl Fn(&[Value]) -> Option<Value>,
    ) -> Option<&'static RestoreStrategy> {
        STRATEGIES.iter().find(|strategy| {
            let operations = strategy.restore_operations(target, &Value::Null, true);
            operations.and_then(|operations| apply(&operations)).as_ref() == Some(target)
        })
    }

    /// Returns the CRDT operations that restore the value `current` to `target`, or `None` if
    /// `target` has the wrong JSON type. If no change is needed, the list is empty unless
    /// `force_write` is set, which adds one no-op.
    fn restore_operations(
        &self,
        target: &Value,
        current: &Value,
        force_write: bool,
    ) -> Option<Vec<Value>> {
        let mut restore_operations = (self.diff_operations)(target, current)?;
        if restore_operations.is_empty() && force_write {
            restore_operations.push((self.build_no_op)(current));
        }
        Some(restore_operations)
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::TableId;
    use kinfold_cluster::catalog::TableDefinition;
    use kinfold_reconcile::registry::built_ins;

    use super::*;
    use crate::resolver::{ModuleCache, ReconcilerModule};

    /// Returns a function that applies operations to an empty item of the built-in data type
    /// `name`.
    fn built_in_applier(name: &str) -> impl Fn(&[Value]) -> Option<Value> {
        let (_, bytes) =
            built_ins().iter().find(|(built_in, _)| *built_in == name).expect("a built-in");
        let module = ReconcilerModule {
            name: "mine".to_owned(),
            digest: kinfold_cluster::catalog::Digest::of(bytes).to_string(),
            bytes: bytes.to_vec(),
            built_in: false,
            is_data_type: true,
        };
        let mut module_cache = ModuleCache::default();
        let resolver =
            ValueResolver::new("t", TableDefinition::default(), Some(&module), &mut module_cache);
        let resolver = resolver.expect("a view");
        move |operations| {
            resolver.value_after_operations(&ItemKey::new(TableId(0), b"k", None), operations)
        }
    }

    #[test]
    fn operations_restore_backup_value_and_keep_newer_entries() {
        for (reconciler, target, current, expected) in [
            (
                "or-cart",
                json!({"apple": 2, "fig": 1}),
                json!({"apple": 5, "fig": 1, "pear": 1}),
                json!([{"set": "apple", "quantity": 2}]),
            ),
            ("or-cart", json!({"a": 2}), json!({"a": 2}), json!([])),
            ("pn-counter", json!(7), json!(10), json!([{"add": -3}])),
            ("pn-counter", json!(7), json!(null), json!([{"add": 7}])),
            ("or-set", json!([1, "a"]), json!([1, 2]), json!([{"add_all": ["a"]}])),
            (
                "lww-map",
                json!({"a": 1, "b": 2}),
                json!({"b": 2, "c": 3}),
                json!([{"set": {"a": 1}}]),
            ),
        ] {
            let strategy =
                RestoreStrategy::detect(&target, built_in_applier(reconciler)).expect(reconciler);
            let actual = strategy.restore_operations(&target, &current, false).expect(reconciler);
            assert_eq!(json!(actual), expected, "{reconciler}");
        }
    }

    #[test]
    fn forced_write_uses_no_op_when_nothing_is_missing() {
        for (reconciler, empty_value) in [
            ("or-cart", json!({})),
            ("lww-map", json!({})),
            ("pn-counter", json!(0)),
            ("or-set", json!([])),
        ] {
            let apply_operations = built_in_applier(reconciler);
            let strategy =
                RestoreStrategy::detect(&empty_value, &apply_operations).expect(reconciler);
            let no_op =
                strategy.restore_operations(&empty_value, &Value::Null, true).expect(reconciler);
            assert_eq!(
                (no_op.len(), apply_operations(&no_op)),
                (1, Some(empty_value)),
                "{reconciler}"
            );
        }
    }

    #[test]
    fn no_strategy_if_module_rejects_operations() {
        assert!(
            RestoreStrategy::detect(&json!({"a": "text"}), built_in_applier("or-cart")).is_none()
        );
        assert!(RestoreStrategy::detect(&json!("text"), built_in_applier("pn-counter")).is_none());
    }
}
