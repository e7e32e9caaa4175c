//! Tests the dialects, messages and resource limits of JSON Schema validation.

mod differential;
mod node_patterns;

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::{JsonSchema, MAX_DOCUMENT_DEPTH, MAX_JSON_SCHEMA_BYTES};

const DRAFT_4: &str = "http://json-schema.org/draft-04/schema#";
const DRAFT_6: &str = "http://json-schema.org/draft-06/schema#";
const DRAFT_7: &str = "http://json-schema.org/draft-07/schema#";
const DRAFT_2019: &str = "https://json-schema.org/draft/2019-09/schema";
const DRAFT_2020: &str = "https://json-schema.org/draft/2020-12/schema";
const DRAFTS: [&str; 5] = [DRAFT_4, DRAFT_6, DRAFT_7, DRAFT_2019, DRAFT_2020];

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

#[track_caller]
fn assert_verdicts(schema: &Value, valid: &[&str], invalid: &[&str]) {
    for value in valid {
        assert_eq!(check(schema, value), Ok(()), "{schema} with {value}");
    }
    for value in invalid {
        assert_rejects(schema, value, "fails the json_schema keyword");
    }
}

#[test]
fn decimal_multiples_are_exact_in_every_subschema() {
    let cents = json!({"multipleOf": 0.01});
    let multiples = ["19.99", "-0.07", "0", "1e300", "1999e-2", "123456789012345678901234.56"];
    let others = ["19.991", "1e-3", "19.990000000000000001", "70368744177664.005"];
    assert_verdicts(&cents, &multiples, &others);
    assert_verdicts(&json!({"not": cents}), &others, &multiples);
    assert_verdicts(&json!({"if": cents, "then": false}), &others, &multiples);
    assert_verdicts(&json!({"oneOf": [cents, {"type": "number"}]}), &others, &multiples);
    let with_text = r#"["\\", "\" 0.010000000000000000001", 0.01]"#;
    assert_verdicts(&json!({"items": cents}), &[with_text], &[]);
    assert_verdicts(&json!({"multipleOf": 3}), &["9007199254740993"], &["9007199254740992"]);
}

#[test]
fn dialects_of_generators_are_accepted() {
    let pair =
        json!({"items": [{"type": "string"}, {"type": "integer"}], "additionalItems": false});
    assert_verdicts(&pair, &[r#"["a",1]"#], &[r#"["a","b"]"#, r#"["a",1,2]"#]);
    let alias = json!({"$schema": DRAFT_7, "$ref": "#/definitions/a", "type": "null", "definitions": {"a": pair}});
    assert_verdicts(&alias, &[r#"["a",1]"#], &["[1]"]);
    let tree = |min| json!({"$id": "Tree", "type": "array", "minItems": min, "items": {"anyOf": [{"$ref": "Tree"}, {"const": 1}]}});
    let forest = json!({"properties": {"a": tree(0), "b": tree(1)}});
    assert_verdicts(&forest, &[r#"{"a":[[]],"b":[[1.0]]}"#], &[r#"{"a":[[2]]}"#, r#"{"b":[[]]}"#]);
    let openapi =
        json!({"type": "number", "nullable": true, "minimum": 0, "exclusiveMinimum": true});
    assert_verdicts(&openapi, &["null", "1"], &["0", "\"\""]);
}

#[test]
fn patterns_match_as_in_ecmascript() {
    let long_name = "é".repeat(255);
    for (pattern, matching, others) in [
        (r"^[^<>[\]]+$", &["plain"][..], &["a[b", "a]b"][..]),
        (r"^[\p{L} ]{1,255}$", &["Zoë M", &long_name], &["R2D2", &"a".repeat(256)]),
        (r"^\S+\s\S+$", &["山田\u{3000}花子", "a\u{feff}b"], &["a\u{85}b"]),
        (r"^\d\w.$", &["1_é"], &["١ab", "1éb", "1a\r"]),
        (r"^[\w-.&&~~]+\/{a}$", &["a-.&~/{a}"], &[",/{a}"]),
        (r"^[^][]?\cJ\uD83D\uDE00\u{e9}$", &["\n\n😀é"], &["\n😀é"]),
        (r"\bé", &["aé"], &[" é"]),
        (
            r"^(?=.*\d)(?!.*\.\.)[a\-z\d.&~]{4,}\b(?<!z)$",
            &["a-.1", "&~1a"],
            &["a-za", "a..1", "1aaz", "1bbb"],
        ),
        (r"^(?<quote>.)a\k<quote>$", &["'a'"], &["'a\""]),
        (r"^\d([- ])?\d\1\d$", &["123", "1-2-3"], &["1-2 3"]),
        (r"^(?:(a)|b)+\1$", &["ab", "baa"], &["aba"]),
        (r"^(?:(?<x>a)|(?<x>b))\k<x>$", &["aa", "bb"], &["ab"]),
        (r"(?<=^\1(\d+))px$", &["1212px"], &["12px", "px"]),
        (r"^(?:[ -\ud900]|[\ud800-\udbff][\udc00-\udfff])+$", &["a é"], &["\t", "😀"]),
        (r"^(?s:.).$", &["\ra"], &["a\r"]),
        (r"aéa|\B", &["aéa"], &["béb"]),
        (r"^(.)\1$", &["aa"], &["ab"]),
        (r"(?i)\A[[:alpha:]]+\z", &["aB"], &["a1"]),
    ] {
        let schema = JsonSchema::from(json!({"pattern": pattern}));
        assert_eq!(schema.compile_error(), None);
        let matches = |text: &&str| schema.check(json!(text).to_string().as_bytes()).is_ok();
        assert!(matching.iter().all(matches) && !others.iter().any(matches), "{pattern}");
    }
}

#[test]
fn patterns_are_charged_only_the_steps_that_they_take() {
    for (pattern, length) in [
        (r"^((?!<script).){1,2000}$", 2_000),
        (r"^((?!<script).)*$", 1 << 20),
        (r"^(?=.*\S).{1,10000}$", 10_000),
        (r"^(?!.*(.)\1{3})", 100_000),
        (r"(?=.*\d)|$", 20_000),
        (r"^ *[ -z]{1,20000}$", 20_000),
        (r"^[\s\S]{0,65535}$", 65_535),
    ] {
        let text = String::from_iter("Plain words. ".chars().cycle().take(length));
        assert_eq!(
            check(&json!({"pattern": pattern}), &json!(text).to_string()),
            Ok(()),
            "{pattern}"
        );
    }
}

#[test]
fn nested_repetitions_do_not_multiply_the_size_of_a_pattern() {
    for core in ["a", "a?", "a|$"] {
        let pattern = format!("^(?!b){}{core}{}$", "(".repeat(23), ")+".repeat(23));
        assert_verdicts(&json!({"pattern": pattern}), &[r#""a""#, r#""aaa""#], &[r#""aab""#]);
    }
}

#[test]
fn nullable_has_no_meaning_in_a_declared_draft() {
    for draft in DRAFTS {
        let text = json!({"type": "string", "nullable": true});
        let list = json!({"$schema": draft, "items": text});
        assert_verdicts(&list, &["[]"], &["[null]"]);
        assert_verdicts(&json!({"prefixItems": [text, list]}), &["[null]"], &["[null,[null]]"]);
        assert_verdicts(
            &json!({"$schema": draft, "oneOf": [text, {"type": "null"}]}),
            &["null"],
            &[],
        );
        assert!(JsonSchema::from(list).warnings()[0].contains("ignores nullable"));
    }
}

#[test]
fn reference_into_an_embedded_document_keeps_its_dialect() {
    let embedded = json!({"$schema": DRAFT_2020, "items": {"$ref": "#/any", "minimum": 0}});
    let schema = json!({"$schema": DRAFT_7, "$ref": "#/list/items", "list": embedded, "any": {}});
    assert_verdicts(&schema, &["0"], &["-1"]);
}

proptest::proptest! {
    #[test]
    fn numbers_survive_being_stored(number in proptest::num::f64::NORMAL) {
        let schema = JsonSchema::from(json!({"minimum": number, "maximum": number, "const": number}));
        let stored: JsonSchema = serde_json::from_str(&serde_json::to_string(&schema).unwrap()).unwrap();
        assert_eq!(stored, schema);
        assert_eq!(stored.check(format!("{number:e}").as_bytes()), Ok(()));
    }
}

/// Returns a schema for rich text. Its tag comes after the recursive member, and through `allOf`.
fn rich_text(union: &str) -> Value {
    let container = |number| {
        let tag = json!({"properties": {"type": {"const": format!("node{number}")}}});
        json!({"allOf": [{"$ref": "#/$defs/parent"}, tag]})
    };
    let text = json!({"properties": {"type": {"enum": ["text"]}, "text": {"type": "string"}}});
    let branches = Vec::from_iter((0..10).map(container).chain([text]));
    json!({union: branches, "$defs": {"parent": {"properties": {"content": {"items": {"$ref": "#"}}}}}})
}

#[test]
fn cost_of_tagged_unions_and_anchored_patterns_is_linear() {
    let nest = |depth, leaf| {
        (0..depth).fold(leaf, |inner, _| json!({"type": "node9", "content": [inner]}))
    };
    for union in ["oneOf", "anyOf"] {
        let (schema, text) = (rich_text(union), json!({"type": "text", "text": "a"}));
        let shallow = JsonSchema::from(schema.clone())
            .check_if_cheap(nest(40, text.clone()).to_string().as_bytes());
        assert_eq!(shallow, Some(Ok(())));
        let large = json!({"type": "node0", "content": vec![nest(5, text); 6_000]}).to_string();
        assert!(large.len() > 1_000_000);
        assert_eq!(check(&schema, &large), Ok(()));
        let invalid = nest(40, json!({"type": "text", "text": 7})).to_string();
        assert_rejects(&schema, &invalid, "/0/text\" fails the json_schema keyword type");
        assert_rejects(
            &schema,
            r#"{"type":"other"}"#,
            &format!("\"/type\" fails the json_schema keyword {union}"),
        );
    }
    let uuid = "^([0-9a-fA-F]{8}-[0-9a-fA-F]{4}-[1-8][0-9a-fA-F]{3}-[89abAB][0-9a-fA-F]{3}-[0-9a-fA-F]{12}|00000000-0000-0000-0000-000000000000)$";
    for (pattern, text, count) in [
        (uuid, "00000000-0000-4000-8000-000000000001", 25_000),
        ("^[^<>]{1,2000}$", &"word ".repeat(200), 1_000),
        (r"^(?!\.)(?!.*\.\.)[\w.]+@(\w+\.)+[a-z]{2,}$", "ada.lovelace@example.com", 25_000),
    ] {
        let texts = json!(vec![text; count]).to_string();
        assert_eq!(check(&json!({"items": {"pattern": pattern}}), &texts), Ok(()), "{pattern}");
    }
}

#[test]
fn failure_in_a_union_names_the_member_of_the_closest_branch() {
    let address = json!({
        "type": "object", "required": ["town"],
        "properties": {"postcode": {"minLength": 5}, "country": {"enum": ["de", "fr"]}},
    });
    let schema = json!({"items": {"anyOf": [{"type": "null"}, {"$ref": "#/$defs/a"}]}, "$defs": {"a": address}});
    assert_rejects(
        &schema,
        r#"[{"town":1,"postcode":"89"}]"#,
        "\"/0/postcode\" fails the json_schema keyword minLength",
    );
    assert_rejects(
        &schema,
        r#"[{"town":1,"country":"uk"}]"#,
        "\"/0/country\" fails the json_schema keyword enum",
    );
    assert_rejects(&schema, "[{}]", "\"town\"");
    assert_rejects(&schema, "[7]", "anyOf");
}

#[test]
fn likely_mistakes_cause_a_warning() {
    let warnings = |schema| JsonSchema::from(schema).warnings().join("\n");
    let openapi = json!({"openapi": "3.0.0", "components": {"schemas": {"A": {"type": "object"}}}});
    for (schema, expected) in [
        (json!({"properties": {"a": {"minimun": 0}}}), "\"/properties/a/minimun\""),
        (
            json!({"$jsonSchema": {"required": ["a"]}}),
            "enforces nothing except that values are JSON; use",
        ),
        (openapi, "#/components/schemas/NAME"),
        (json!({"$ref": "#/$defs/a", "$defs": {"a": {"title": "A"}}}), "enforces nothing"),
    ] {
        assert!(warnings(schema.clone()).contains(expected), "{}", warnings(schema));
    }
    let selected =
        json!({"$ref": "#/components/A", "components": {"A": {"type": "object"}}, "x-owner": 1});
    for schema in [selected, json!({"properties": {"bsonType": {"const": {"typo": 1}}}})] {
        assert_eq!(warnings(schema), "");
    }
}

#[test]
fn samples_follow_formats_patterns_and_limits() {
    let object = json!({"type": "object", "required": ["at", "code", "n"], "properties": {
        "at": {"type": "string", "format": "date-time"},
        "code": {"type": "string", "pattern": r"^[A-Z]{2}-\d{3}$"},
        "n": {"type": "integer", "minimum": 100, "multipleOf": 5},
        "tags": {"type": "array", "minItems": 1, "items": {"$ref": "#"}},
    }});
    let mut state: usize = 1;
    let mut below = |bound| {
        state = (state * 75 + 74) % 65_537;
        state % bound
    };
    let schema = JsonSchema::from(object);
    let samples: BTreeSet<String> = (0..50).filter_map(|_| schema.sample(&mut below)).collect();
    assert!(samples.len() > 40, "{samples:?}");
    assert!(samples.iter().all(|sample| sample.contains("T12:00:00Z")));
    let endless = json!({"required": ["a"], "properties": {"a": {"$ref": "#"}}, "type": "object"});
    assert_eq!(JsonSchema::from(endless).sample(&mut below), None);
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
        (json!({"items": {"$ref": "#/$defs/a"}, "$defs": {"a": {"not": 1}}}), "/$defs/a/not"),
        (json!({"pattern": r"(a)\2"}), "no group 2"),
        (json!({"pattern": "(a"}), "unclosed group"),
        (
            json!({"$ref": "a", "$defs": {"1": {"$id": "a"}, "2": {"$id": "a", "type": "null"}}}),
            "several",
        ),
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
    assert_rejects(&json!({"pattern": "a.{2000}b"}), &text, "too complex");
    let text = format!("\"{}!\"", "a".repeat(100));
    assert_rejects(&json!({"pattern": r"^(a|aa?(?=a))+$"}), &text, "keyword pattern");
    assert_rejects(&json!({"pattern": r"^(a|aa)+\1$"}), &text, "too complex");
    let nested =
        json!({"properties": {"a": {"contains": {"anyOf": [{"pattern": r"^(a|aa)+\1$"}]}}}});
    let place = r#"the keyword pattern ^(a|aa)+\1$ at "/a/1""#;
    assert_rejects(&nested, &format!(r#"{{"a":["b",{text}]}}"#), place);
    assert_eq!(JsonSchema::from(exponential).check_if_cheap(nested_arrays(12).as_bytes()), None);
}

#[test]
fn deepest_recursion_fits_half_of_the_default_stack() {
    let recurse = || {
        let deepest = (0..MAX_DOCUMENT_DEPTH).fold(json!(true), |inner, _| json!({"items": inner}));
        assert_eq!(check(&deepest, "[]"), Ok(()));
        let lookaheads = json!({"pattern": "(?=".repeat(56) + &")".repeat(56)});
        let deepest = (1..MAX_DOCUMENT_DEPTH).fold(lookaheads, |inner, _| json!({"not": inner}));
        assert_rejects(&deepest, r#""a""#, "keyword not");
        let recursive = json!({"items": {"$ref": "#"}, "minItems": 1});
        assert_rejects(&recursive, &nested_arrays(127), "minItems");
        let indirect = json!({"items": {"allOf": [{"anyOf": [{"oneOf": [{"$ref": "#"}]}]}]}});
        assert_rejects(&indirect, &nested_arrays(127), "too complex");
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(recurse).unwrap().join().unwrap();
}

#[test]
fn value_is_no_worse_if_it_enlarges_no_violation() {
    let schema = JsonSchema::from(json!({
        "maxProperties": 2,
        "additionalProperties": {"$ref": "#/$defs/quantity"},
        "properties": {"note": {"anyOf": [{"type": "string"}, {"type": "null"}]}},
        "$defs": {"quantity": {"type": "integer", "maximum": 5}},
    }));
    let is_no_worse = |new: &str, old: &str| schema.is_no_worse(new.as_bytes(), old.as_bytes());
    let merged = r#"{"a":8,"b":7,"c":1,"d":1}"#;
    for (new, expected) in [
        (r#"{"a":8,"b":7,"c":1}"#, true),
        (r#"{"a":8,"b":6,"c":1,"d":1}"#, true),
        (r#"{"a":8,"b":7,"c":5,"note":null}"#, true),
        (r#"{"a":8,"b":8,"c":1}"#, false),
        (r#"{"a":8,"b":7,"c":6}"#, false),
        (r#"{"a":8,"b":7,"c":1,"d":1,"e":1}"#, false),
        (r#"{"a":"eight"}"#, false),
        (r#"{"note":1}"#, false),
        ("no JSON", false),
    ] {
        assert_eq!(is_no_worse(new, merged), expected, "{new}");
    }
    assert!(!is_no_worse(r#"{"a":6}"#, r#"{"a":5}"#));
}
