//! Computes the operations that return a CRDT item to its backed-up value.
//!
//! Only the module knows which operations it accepts, so each strategy is tried on the module
//! locally. A strategy is chosen if its operations turn an empty item into the backed-up value.
//!
//! Guarantees: nothing added since the backup is removed. Any data type that accepts the same
//! operations as a built-in one is supported, regardless of its name.

use serde_json::{Map, Value, json};

/// Generates restore operations for one family of CRDTs: cart, map, counter or set.
pub struct Way {
    /// Given the target and current values, returns the operations that add what is missing.
    /// Returns `None` if the target has the wrong JSON type.
    back: fn(&Value, &Value) -> Option<Vec<Value>>,
    /// Returns an operation that leaves the given value unchanged.
    idle: fn(&Value) -> Value,
}

static WAYS: [Way; 4] = [
    // Shopping cart with quantities (`or-cart`).
    Way {
        back: |then, now| {
            let set = |(name, quantity)| json!({"set": name, "quantity": quantity});
            Some(lacking(then, now)?.into_iter().map(set).collect())
        },
        idle: |now| json!({"remove": unused_name(now)}),
    },
    // Map (`lww-map`).
    Way {
        back: |then, now| {
            let fields = lacking(then, now)?;
            let is_empty = fields.is_empty();
            let set = json!({"set": fields});
            Some((!is_empty).then_some(set).into_iter().collect())
        },
        idle: |now| json!({"unset": [unused_name(now)]}),
    },
    // Counter (`pn-counter`).
    Way {
        back: |then, now| {
            let missing = then.as_i64()?.checked_sub(now.as_i64().unwrap_or_default())?;
            let add = json!({"add": missing});
            Some((missing != 0).then_some(add).into_iter().collect())
        },
        idle: |_| json!({"add": 0}),
    },
    // Set (`or-set`).
    Way {
        back: |then, now| {
            let has = now.as_array().map_or(&[][..], Vec::as_slice);
            let had = then.as_array()?.iter().filter(|value| !has.contains(value));
            let missing: Vec<&Value> = had.collect();
            let add = json!({"add_all": missing});
            Some((!missing.is_empty()).then_some(add).into_iter().collect())
        },
        idle: |now| json!({"remove": unused_element(now)}),
    },
];

/// Returns the entries of `target` that are missing or different in `current`, or `None` if
/// `target` is not an object.
fn lacking(then: &Value, now: &Value) -> Option<Map<String, Value>> {
    let had = then.as_object()?.iter();
    let lacks = had.filter(|(name, value)| now.get(name) != Some(value));
    Some(lacks.map(|(name, value)| (name.clone(), value.clone())).collect())
}

/// Returns a key that is not in the JSON object.
fn unused_name(now: &Value) -> String {
    let mut names = (0_u64..).map(|number| number.to_string());
    let unused = names.find(|name| now.get(name).is_none());
    unused.unwrap_or_default()
}

/// Returns an element that is not in the JSON array.
fn unused_element(now: &Value) -> Value {
    let has = now.as_array().map_or(&[][..], Vec::as_slice);
    let mut elements = (0_u64..).map(Value::from);
    let unused = elements.find(|element| !has.contains(element));
    unused.unwrap_or_default()
}

impl Way {
    /// Returns the first strategy that reproduces `target`, if any. `apply` runs operations on an
    /// empty item and returns the resulting value, or `None` if the module rejects them.
    pub fn to(then: &Value, made: impl Fn(&[Value]) -> Option<Value>) -> Option<&'static Way> {
        WAYS.iter().find(|way| {
            let operations = way.from(then, &Value::Null, true);
            operations.and_then(|operations| made(&operations)).as_ref() == Some(then)
        })
    }

    /// Returns the operations that take `current` back to `target`, or `None` if the strategy does
    /// not fit. If nothing is missing, the list is empty, or holds one no-op if `force_write` is
    /// set.
    pub fn from(&self, then: &Value, now: &Value, is_written: bool) -> Option<Vec<Value>> {
        let mut operations = (self.back)(then, now)?;
        if operations.is_empty() && is_written {
            operations.push((self.idle)(now));
        }
        Some(operations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::catalog::TableDefinition;
    use crate::protocol::id::{ItemKey, TableId};
    use crate::reconcile::registry::built_ins;
    use crate::view::{Module, Ready, View};

    /// Returns a function that applies operations to an empty item of the built-in data type
    /// `name`.
    fn made(name: &str) -> impl Fn(&[Value]) -> Option<Value> {
        let (_, bytes) =
            built_ins().iter().find(|(built_in, _)| *built_in == name).expect("a built-in");
        let module = Module {
            name: "mine".to_owned(),
            digest: crate::protocol::catalog::Digest::of(bytes).to_string(),
            bytes: bytes.to_vec(),
            built_in: false,
            is_data_type: true,
        };
        let mut ready = Ready::default();
        let view = View::new("t", TableDefinition::default(), Some(&module), &mut ready);
        let view = view.expect("a view");
        move |operations| view.made_of(&ItemKey::new(TableId(0), b"k", None), operations)
    }

    #[test]
    fn operations_lead_back_and_take_nothing_away() {
        for (reconciler, then, now, expected) in [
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
            let way = Way::to(&then, made(reconciler)).expect(reconciler);
            let found = way.from(&then, &now, false).expect(reconciler);
            assert_eq!(json!(found), expected, "{reconciler}");
        }
    }

    #[test]
    fn an_item_is_written_though_nothing_is_missing() {
        for (reconciler, empty) in [
            ("or-cart", json!({})),
            ("lww-map", json!({})),
            ("pn-counter", json!(0)),
            ("or-set", json!([])),
        ] {
            let made = made(reconciler);
            let way = Way::to(&empty, &made).expect(reconciler);
            let idle = way.from(&empty, &Value::Null, true).expect(reconciler);
            assert_eq!((idle.len(), made(&idle)), (1, Some(empty)), "{reconciler}");
        }
    }

    #[test]
    fn what_a_module_does_not_take_is_no_way() {
        assert!(Way::to(&json!({"a": "text"}), made("or-cart")).is_none());
        assert!(Way::to(&json!("text"), made("pn-counter")).is_none());
    }
}
