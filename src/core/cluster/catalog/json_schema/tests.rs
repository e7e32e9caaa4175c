//! Tests the messages and resource limits of JSON Schema validation.

use serde_json::{Map, Value, json};

use super::{JsonSchema, MAX_DOCUMENT_DEPTH, MAX_JSON_SCHEMA_BYTES};

fn check(schema: &Value, value: &str) -> Result<(), String> {
    let schema = JsonSchema::from(schema.clone());
    assert_eq!(schema.compile_error(), None);
    schema.check(value.as_bytes())
}

#[track_caller]
fn assert_rejects(schema: &Value, value: &str, expected: &str) {
    let error = check(schema, value).unwrap_err();
    assert!(error.contains(expected), "{error}");
}

fn nested_arrays(depth: usize) -> String {
    "[".repeat(depth) + &"]".repeat(depth)
}

#[test]
fn failure_names_pointer_and_keyword() {
    let schema = json!({
        "$id": "urn:example:account", "$defs": {"amount": {"$anchor": "amount", "minimum": 0}},
        "properties": {"a": {"items": {"$ref": "#amount"}}},
        "required": ["a"], "additionalProperties": false,
    });
    assert_eq!(check(&schema, r#"{"a":[1]}"#), Ok(()));
    assert_rejects(&schema, r#"{"a":[1,-1]}"#, "\"/a/1\" fails the json_schema keyword minimum");
    assert_rejects(&schema, r#"{"a":[],"b":1}"#, "additionalProperties");
    assert_rejects(&schema, r#"{"a":[-1],"a":[]}"#, "duplicate");
    assert_rejects(&schema, r#"{"$serde_json::private::RawValue":"1"}"#, "required");
    assert_rejects(&schema, r#"{"a":[]} x"#, "requires a JSON value");
}

#[test]
fn decimal_multiples_are_accepted() {
    let schema = json!({"anyOf": [{"type": "null"}, {"multipleOf": 0.01}]});
    assert_eq!(check(&schema, "19.99"), Ok(()));
    assert_rejects(&schema, "19.991", "anyOf");
}

#[test]
fn invalid_and_unbounded_schemas_are_rejected() {
    let doubling = (0..60).map(|level| {
        let next = json!({"$ref": format!("#/$defs/{}", level + 1)});
        (level.to_string(), json!({"allOf": [next, next]}))
    });
    let doubling: Map<_, _> = doubling.chain([("60".to_owned(), json!(true))]).collect();
    for (schema, expected) in [
        (json!({"type": "text"}), "/type"),
        (json!({"$ref": "other.json"}), "another document"),
        (json!({"$defs": {"unused": {"$ref": "urn:example:other"}}}), "another document"),
        (json!({"$schema": "urn:example:draft"}), "$schema"),
        (json!({"$ref": "#/$defs/missing"}), "does not exist"),
        (json!({"$ref": "#"}), "cycle"),
        (json!({"items": {"not": {"$dynamicRef": "#/items"}}}), "cycle"),
        (json!({"$ref": "#/$defs/0", "$defs": doubling}), "too many"),
        (json!({"pattern": "(a)\\1"}), "backreferences"),
        (json!({"pattern": "(a{1000}){1000}"}), "too large"),
        (json!({"title": "x".repeat(MAX_JSON_SCHEMA_BYTES)}), "64 KiB"),
    ] {
        let schema = JsonSchema::from(schema);
        let error = schema.compile_error().expect(expected);
        assert!(error.contains(expected), "{error}");
        assert!(schema.check(b"1").is_err());
    }
}

#[test]
fn expensive_values_are_rejected() {
    let exponential = json!({"items": {"allOf": [{"$ref": "#"}, {"$ref": "#"}]}});
    assert_eq!(check(&exponential, &nested_arrays(5)), Ok(()));
    assert_rejects(&exponential, &nested_arrays(60), "too complex");
    let text = format!("\"{}!\"", "a".repeat(100_000));
    assert_rejects(&json!({"pattern": "^(a+)+$"}), &text, "keyword pattern");
    assert_rejects(&json!({"pattern": "a.{1000}b"}), &text, "too complex");
}

#[test]
fn deepest_recursion_fits_half_of_the_default_stack() {
    let recurse = || {
        let deepest = (0..MAX_DOCUMENT_DEPTH).fold(json!(true), |inner, _| json!({"items": inner}));
        assert_eq!(check(&deepest, "[]"), Ok(()));
        let recursive = json!({"items": {"$ref": "#"}, "minItems": 1});
        assert_rejects(&recursive, &nested_arrays(127), "minItems");
        let indirect = json!({"items": {"allOf": [{"$ref": "#"}]}});
        assert_rejects(&indirect, &nested_arrays(127), "too complex");
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(recurse).unwrap().join().unwrap();
}
