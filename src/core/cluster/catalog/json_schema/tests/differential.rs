//! Compares the verdicts on random schemas and values with those of the `boon` library.
//!
//! The library gets two documents of random drafts, and kinfold gets one embedded in the other.

use proptest::prelude::*;
use proptest::{collection, sample};
use serde_json::{Map, Value, json};

use super::{DRAFT_4, DRAFT_6, DRAFT_7, DRAFT_2019, DRAFT_2020, DRAFTS};
use crate::catalog::JsonSchema;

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
        keyword("uniqueItems nullable", any::<bool>()),
    ]
}

fn object(keyword: impl Strategy<Value = (String, Value)>) -> impl Strategy<Value = Value> {
    collection::vec(keyword, 1..4).prop_map(|keywords| Map::from_iter(keywords).into())
}

/// Returns a schema of draft 2020-12 that may refer to `targets`, and recursively to its document.
fn schema(targets: &'static [&'static str], is_dynamic: bool) -> BoxedStrategy<Value> {
    let recursion = if is_dynamic { json!({"$dynamicRef": "#node"}) } else { json!({"$ref": "#"}) };
    let leaf = prop_oneof![
        1 => any::<bool>().prop_map(Value::from),
        4 => object(prop_oneof![
            5 => assertion(),
            3 => keyword("$ref", sample::select(targets)),
            1 => keyword("items additionalProperties", Just(recursion)),
        ]),
    ];
    leaf.prop_recursive(3, 24, 3, move |inner| {
        let single = "not if then else items contains additionalProperties propertyNames \
                      unevaluatedProperties unevaluatedItems";
        let tag = value().prop_map(|value| json!({"const": value}));
        let members = collection::btree_map(name(), prop_oneof![inner.clone(), tag], 1..3);
        object(prop_oneof![
                1 => assertion(),
        1 => keyword("$ref", sample::select(targets)),
                3 => keyword(single, inner.clone()),
                2 => keyword("allOf anyOf oneOf prefixItems", collection::vec(inner, 1..4)),
                2 => keyword("properties patternProperties dependentSchemas", members),
            ])
    })
    .boxed()
}

/// Rewrites a schema with the keywords of a draft, and drops those that it lacks.
fn in_draft(schema: &Value, draft: &str) -> Value {
    let rank = |draft| DRAFTS.iter().position(|known| *known == draft);
    let is_before = |other| rank(draft) < rank(other);
    let object = match schema {
        Value::Object(object) => object,
        Value::Array(schemas) => return schemas.iter().map(|item| in_draft(item, draft)).collect(),
        Value::Bool(true) if draft == DRAFT_4 => return json!({}),
        Value::Bool(false) if draft == DRAFT_4 => return json!({"not": {}}),
        _ => return schema.clone(),
    };
    let id = if draft == DRAFT_4 { "id" } else { "$id" };
    let keywords = object.iter().filter_map(|(name, argument)| {
        let converted = || in_draft(argument, draft);
        Some(match name.as_str() {
            // These drafts ignore all siblings of `$ref`, but the library applies a few.
            "const" | "contains" | "propertyNames" | "if"
                if is_before(DRAFT_2019) && object.contains_key("$ref") =>
            {
                return None;
            }
            "const" if draft == DRAFT_4 => ("enum", json!([argument])),
            "const" | "uniqueItems" | "nullable" => (name.as_str(), argument.clone()),
            "required" if draft == DRAFT_4 && *argument == json!([]) => return None,
            "exclusiveMaximum" if draft == DRAFT_4 => ("maximum", argument.clone()),
            "contains" | "propertyNames" if is_before(DRAFT_6) => return None,
            "if" if is_before(DRAFT_7) => return None,
            "minContains"
            | "maxContains"
            | "unevaluatedItems"
            | "unevaluatedProperties"
            | "$dynamicAnchor"
                if is_before(DRAFT_2019) =>
            {
                return None;
            }
            "$id" => (id, argument.clone()),
            "$anchor" if is_before(DRAFT_2019) => (id, json!(format!("#{}", argument.as_str()?))),
            "dependentSchemas" if is_before(DRAFT_2019) => ("dependencies", converted()),
            "$dynamicRef" if is_before(DRAFT_2019) => ("$ref", json!("#")),
            "$dynamicRef" if draft == DRAFT_2019 => ("$recursiveRef", json!("#")),
            "$dynamicAnchor" if draft == DRAFT_2019 => ("$recursiveAnchor", json!(true)),
            "prefixItems" if is_before(DRAFT_2020) => ("items", converted()),
            "items" if is_before(DRAFT_2020) && object.contains_key("prefixItems") => {
                ("additionalItems", converted())
            }
            name => (name, converted()),
        })
    });
    keywords.collect()
}

fn document(url: &'static str, targets: &'static [&'static str]) -> impl Strategy<Value = Value> {
    // The library resolves `$recursiveRef` wrongly after a reference into the middle of a document.
    let parts =
        (schema(targets, true), schema(&["#/definitions/a~1b"], false), object(assertion()));
    (sample::select(&DRAFTS[..]), parts).prop_map(move |(draft, (body, shared, leaf))| {
        let document = json!({
            "$schema": draft, "$id": url, "$dynamicAnchor": "node", "allOf": [body],
            "definitions": {"shared": {"$anchor": "shared", "allOf": [shared]}, "a/b": leaf},
        });
        in_draft(&document, draft)
    })
}

proptest! {
    // Each of the five drafts gets the usual number of cases.
    #![proptest_config(ProptestConfig::with_cases(5 * ProptestConfig::default().cases))]

    #[test]
    fn verdicts_equal_those_of_a_library(
        mut root in document("test:/root", &["#shared", "other", "test:/other#shared", "other#/definitions/a~1b"]),
        other in document("test:/other", &["#shared", "#/definitions/shared", "root#/definitions/a~1b"]),
        values in collection::vec(value(), 32),
    ) {
        let (mut compiler, mut schemas) = (boon::Compiler::new(), boon::Schemas::new());
        compiler.add_resource("test:/root", root.clone()).expect("a URL");
        compiler.add_resource("test:/other", other.clone()).expect("a URL");
        let index = compiler.compile("test:/root", &mut schemas).expect("a valid schema");
        root["definitions"]["other"] = other;
        let schema = JsonSchema::from(root);
        prop_assert_eq!(schema.compile_error(), None);
        for value in values {
            let verdict = schema.check(value.to_string().as_bytes());
            prop_assert_eq!(verdict.is_ok(), schemas.validate(&value, index).is_ok(), "{:?} with {}", schema, value);
        }
    }
}
