//! Finds the operations that lead an item of a data type back to an earlier view.
//!
//! Only the module knows which operations it takes, so this tries them on the module, apart from
//! the cluster: a kind of operations is used if it leads from nothing to the view in the backup.
//!
//! Promises: nothing that came since is removed; a data type that takes operations like the
//! built-in ones is understood, whatever its name.

use serde_json::{Map, Value, json};

/// A kind of operations that can add what is missing.
pub struct Way {
    /// The operations that add what the first view has and the second one lacks; none where this is
    /// no view of such a data type.
    back: fn(&Value, &Value) -> Option<Vec<Value>>,
    /// An operation that changes nothing in this view.
    idle: fn(&Value) -> Value,
}

static WAYS: [Way; 4] = [
    // Quantities, as in a cart.
    Way {
        back: |then, now| {
            let set = |(name, quantity)| json!({"set": name, "quantity": quantity});
            Some(lacking(then, now)?.into_iter().map(set).collect())
        },
        idle: |now| json!({"remove": unused_name(now)}),
    },
    // Fields.
    Way {
        back: |then, now| {
            let fields = lacking(then, now)?;
            let is_empty = fields.is_empty();
            let set = json!({"set": fields});
            Some((!is_empty).then_some(set).into_iter().collect())
        },
        idle: |now| json!({"unset": [unused_name(now)]}),
    },
    // A number.
    Way {
        back: |then, now| {
            let missing = then.as_i64()?.checked_sub(now.as_i64().unwrap_or_default())?;
            let add = json!({"add": missing});
            Some((missing != 0).then_some(add).into_iter().collect())
        },
        idle: |_| json!({"add": 0}),
    },
    // Elements.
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

/// The entries of an object that another object lacks, or has with another value.
fn lacking(then: &Value, now: &Value) -> Option<Map<String, Value>> {
    let had = then.as_object()?.iter();
    let lacks = had.filter(|(name, value)| now.get(name) != Some(value));
    Some(lacks.map(|(name, value)| (name.clone(), value.clone())).collect())
}

/// A name that an object does not have.
fn unused_name(now: &Value) -> String {
    let mut names = (0_u64..).map(|number| number.to_string());
    let unused = names.find(|name| now.get(name).is_none());
    unused.unwrap_or_default()
}

/// An element that an array does not have.
fn unused_element(now: &Value) -> Value {
    let has = now.as_array().map_or(&[][..], Vec::as_slice);
    let mut elements = (0_u64..).map(Value::from);
    let unused = elements.find(|element| !has.contains(element));
    unused.unwrap_or_default()
}

impl Way {
    /// The kind of operations that a module understands. `made` returns the module's result for
    /// operations on an item that does not exist, if it takes them.
    pub fn to(then: &Value, made: impl Fn(&[Value]) -> Option<Value>) -> Option<&'static Way> {
        WAYS.iter().find(|way| {
            let operations = way.from(then, &Value::Null, true);
            operations.and_then(|operations| made(&operations)).as_ref() == Some(then)
        })
    }

    /// The operations that lead from the present view back to an earlier one. If nothing is missing
    /// the list is empty, or has one operation that changes nothing if the item must be written all
    /// the same.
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

    /// The result of a built-in for operations on nothing.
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
