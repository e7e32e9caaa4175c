//! Compares the verdicts on random schemas and values with those of the `boon` library.

use proptest::prelude::*;
use proptest::{collection, sample};
use serde_json::{Map, Value, json};

use super::check;

fn name() -> impl Strategy<Value = String> {
    sample::select(&["a", "b", "ab"][..]).prop_map(str::to_owned)
}

fn value() -> impl Strategy<Value = Value> {
    let scalars =
        vec![json!(null), json!(true), json!(0), json!(2), json!(1.5), json!("a"), json!("éb")];
    sample::select(scalars).prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            collection::btree_map(name(), inner, 0..4).prop_map(|members| json!(members)),
        ]
    })
}

/// Returns a keyword with one of these names.
fn keyword<T: serde::Serialize>(
    names: &'static str,
    argument: impl Strategy<Value = T> + 'static,
) -> BoxedStrategy<(String, Value)> {
    let name = sample::select(Vec::from_iter(names.split(' ')));
    (name, argument).prop_map(|(name, argument)| (name.to_owned(), json!(argument))).boxed()
}

fn assertion() -> impl Strategy<Value = (String, Value)> {
    let counts =
        "minimum exclusiveMaximum minLength maxItems minProperties minContains maxContains";
    prop_oneof![
        keyword("type", sample::select(&["null", "integer", "string", "array", "object"][..])),
        keyword("const", value()),
        keyword(counts, 0..3),
        keyword("multipleOf", 1..4),
        keyword("required", collection::btree_set(name(), 0..3)),
        keyword("pattern", name()),
        keyword("uniqueItems", any::<bool>()),
    ]
}

fn object(keyword: impl Strategy<Value = (String, Value)>) -> impl Strategy<Value = Value> {
    collection::vec(keyword, 1..4).prop_map(|keywords| Map::from_iter(keywords).into())
}

fn schema() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![any::<bool>().prop_map(Value::from), object(assertion())];
    leaf.prop_recursive(3, 24, 3, |inner| {
        let single = "not if then else items contains additionalProperties propertyNames \
                      unevaluatedProperties unevaluatedItems";
        let tag = value().prop_map(|value| json!({"const": value}));
        let members = collection::btree_map(name(), prop_oneof![inner.clone(), tag], 1..3);
        object(prop_oneof![
            1 => assertion(),
            3 => keyword(single, inner.clone()),
            2 => keyword("allOf anyOf oneOf prefixItems", collection::vec(inner, 1..4)),
            2 => keyword("properties patternProperties dependentSchemas", members),
        ])
    })
}

proptest! {
    #[test]
    fn verdicts_equal_those_of_a_library(schema in schema(), values in collection::vec(value(), 16)) {
        let (mut compiler, mut schemas) = (boon::Compiler::new(), boon::Schemas::new());
        compiler.add_resource("urn:test", schema.clone()).expect("a URL");
        let root = compiler.compile("urn:test", &mut schemas).expect("a valid schema");
        for value in values {
            let verdict = check(&schema, &value.to_string());
            prop_assert_eq!(verdict.is_ok(), schemas.validate(&value, root).is_ok(), "{} with {}", schema, value);
        }
    }
}
