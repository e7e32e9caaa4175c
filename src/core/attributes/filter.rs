//! The filters of scans and queries: a PartiQL condition on an item's keys and JSON value.
//!
//! Guarantees: a parameter is only ever a value. Numbers compare exactly, at any precision. A value
//! that does not parse as JSON is missing.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use crate::condition::{Comparison, Condition, Operand};
use crate::expression::{ExpressionError, MAX_EXPRESSION_BYTES, Parser, ValueSource};
use crate::path::PathSegment;
use crate::{Attributes, Number, Value};

const VALUE: &str = "value";
const PARTITION_KEY: &str = "partition_key";
const SORT_KEY: &str = "sort_key";
/// The depth from which arrays and objects compare by their text, which bounds the recursion.
const MAX_DEPTH: usize = 64;

/// The reason why a filter is rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FilterError {
    #[error(
        "the filter has {0} bytes, and the limit is {MAX_EXPRESSION_BYTES}; move long values to params"
    )]
    TooLong(usize),
    #[error("params must be a JSON array with one value for each ? in the filter: {0}")]
    InvalidParams(String),
    #[error(
        "the filter is invalid: {0}. It can use =, <>, <, >, BETWEEN, IN [up to 100 values], IS NULL, \
         begins_with, contains, size, NOT, AND and OR; write a name with symbols like value['a-b']"
    )]
    Invalid(String),
    #[error(
        "IN takes single values, not an array; to look in an array parameter, write contains(?, value.name)"
    )]
    ArrayInList,
    #[error("a number in the filter is malformed, or has too many digits; pass it in params")]
    InvalidNumber,
    #[error(
        "the filter names {0:?}, but a path starts at value, partition_key or sort_key, like \
         value.status; a string goes in single quotes, like 'open'"
    )]
    UnknownRoot(String),
}

/// The parts of a JSON value that a filter refers to.
#[derive(Clone, Debug, Default)]
struct Selection {
    /// Whether a path ends here, so that the whole value is needed.
    is_whole: bool,
    members: BTreeMap<String, Selection>,
    elements: BTreeMap<usize, Selection>,
}

impl Selection {
    fn add(&mut self, segments: &[PathSegment]) {
        let child = segments.iter().fold(self, |parent, segment| match segment {
            PathSegment::MapKey(name) => parent.members.entry(name.clone()).or_default(),
            PathSegment::ListIndex(index) => parent.elements.entry(*index).or_default(),
        });
        child.is_whole = true;
    }

    /// Converts the selected parts of `json`. Other array elements become null, to keep the indexes.
    fn convert(&self, json: &RawValue, depth: usize) -> Value {
        self.try_convert(json.get(), depth).unwrap_or_else(|| Value::Binary(json.get().into()))
    }

    /// Returns `None` for JSON that is too deep, or has half of a surrogate pair in a string.
    fn try_convert(&self, json: &str, depth: usize) -> Option<Value> {
        let whole = self.is_whole.then_some(self);
        Some(match json.as_bytes().first()? {
            b'{' | b'[' if depth >= MAX_DEPTH => return None,
            b'{' => {
                let members: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
                let selected = members.into_iter().filter_map(|(name, member)| {
                    let value = whole.or(self.members.get(&name))?.convert(member, depth + 1);
                    Some((name, value))
                });
                Value::Map(selected.collect())
            }
            b'[' => {
                let mut elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
                if !self.is_whole {
                    elements.truncate(self.elements.keys().last().map_or(0, |last| last + 1));
                }
                let elements = elements.into_iter().enumerate().map(|(index, element)| {
                    let selection = whole.or(self.elements.get(&index));
                    selection.map_or(Value::Null, |it| it.convert(element, depth + 1))
                });
                Value::List(elements.collect())
            }
            b'"' => Value::String(serde_json::from_str(json).ok()?),
            b't' | b'f' => Value::Boolean(json == "true"),
            b'n' => Value::Null,
            _ => Value::Number(Number::parse_unlimited(json).ok()?),
        })
    }
}

/// Adapts a DynamoDB condition to JSON documents, where a patch sets a field to null by removing it:
/// a missing path equals null. An object also `contains` the names of its members.
fn for_documents(condition: Condition) -> Result<Condition, FilterError> {
    use Operand::{Path, Value as Literal};
    let each = |children: Vec<Condition>| {
        children.into_iter().map(for_documents).collect::<Result<_, _>>()
    };
    let alternative = match &condition {
        Condition::Compare(Path(path), Comparison::Equal, Literal(Value::Null))
        | Condition::Compare(Literal(Value::Null), Comparison::Equal, Path(path)) => {
            Some(Condition::Exists(path.clone()).negated())
        }
        Condition::Compare(Path(path), Comparison::Contains, Literal(Value::String(name))) => {
            let mut member = path.clone();
            member.segments.push(PathSegment::MapKey(name.clone()));
            Some(Condition::Exists(member))
        }
        _ => None,
    };
    Ok(match condition {
        Condition::Not(inner) => for_documents(*inner)?.negated(),
        Condition::All(children) => Condition::All(each(children)?),
        Condition::Any(children) => Condition::Any(each(children)?),
        Condition::Compare(left, Comparison::NotEqual, right) => {
            for_documents(Condition::Compare(left, Comparison::Equal, right))?.negated()
        }
        Condition::In(subject, candidates) => {
            if candidates.iter().any(|candidate| matches!(candidate, Literal(Value::List(_)))) {
                return Err(FilterError::ArrayInList);
            }
            let equals =
                |candidate| Condition::Compare(subject.clone(), Comparison::Equal, candidate);
            Condition::Any(each(candidates.into_iter().map(equals).collect())?)
        }
        condition => Condition::Any([condition].into_iter().chain(alternative).collect()),
    })
}

/// A parsed filter, with its parameters.
#[derive(Clone, Debug)]
pub struct Filter {
    condition: Condition,
    /// `None` if the filter refers only to keys.
    value_selection: Option<Selection>,
}

impl Filter {
    /// Parses a filter. `params` is a JSON array with a value for each `?`, or null.
    pub fn parse(text: &str, params: &str) -> Result<Self, FilterError> {
        if text.len() > MAX_EXPRESSION_BYTES {
            return Err(FilterError::TooLong(text.len()));
        }
        let params: Option<Vec<&RawValue>> = serde_json::from_str(params)
            .map_err(|error| FilterError::InvalidParams(error.to_string()))?;
        let whole = Selection { is_whole: true, ..Selection::default() };
        let params =
            Vec::from_iter(params.into_iter().flatten().map(|param| whole.convert(param, 0)));
        let parser = Parser::new(text, ValueSource::Parameters(params.into_iter()));
        let condition =
            parser.parse_all(Parser::parse_condition_expression).map_err(|error| match error {
                ExpressionError::Invalid(message) => FilterError::Invalid(message),
                ExpressionError::Value(_) => FilterError::InvalidNumber,
            })?;
        let condition = for_documents(condition)?;
        let mut value_selection: Option<Selection> = None;
        for path in condition.paths() {
            match &*path.attribute {
                VALUE => value_selection.get_or_insert_default().add(&path.segments),
                PARTITION_KEY | SORT_KEY => {}
                root => return Err(FilterError::UnknownRoot(root.to_owned())),
            }
        }
        Ok(Filter { condition, value_selection })
    }

    /// Returns whether an item matches. A key is a string if it is UTF-8, and otherwise binary.
    pub fn matches(&self, partition_key: Vec<u8>, sort_key: Option<Vec<u8>>, value: &[u8]) -> bool {
        let key_value = |key| {
            String::from_utf8(key).map_or_else(|it| Value::Binary(it.into_bytes()), Value::String)
        };
        let value = self.value_selection.as_ref().and_then(|selection| {
            let json = value.strip_prefix("\u{feff}".as_bytes()).unwrap_or(value);
            Some(selection.convert(serde_json::from_slice(json).ok()?, 0))
        });
        let roots = [
            (VALUE, value),
            (PARTITION_KEY, Some(key_value(partition_key))),
            (SORT_KEY, sort_key.map(key_value)),
        ];
        let roots = roots.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        self.condition.evaluate(&Attributes::from_iter(roots))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    fn matches(text: &str, params: &str, value: &str) -> bool {
        let filter = Filter::parse(text, params).expect(text);
        filter.matches(b"ada".into(), Some(b"2026-03".into()), value.as_bytes())
    }

    #[test]
    fn paths_reach_keys_members_and_elements() {
        let order = r#" {"status": "open", "total": 1.50e2, "a b": null, "lines": [{"sku": "x"}, {"sku": "y"}],
            "tags": ["new", 7]}"#;
        for (text, expected) in [
            ("value.status = 'open' AND value.total > 100", true),
            ("value.total = 150 AND value.total BETWEEN 1 AND 149.99", false),
            ("value.total = '150'", false),
            ("value.lines[1].sku = 'y' AND value.lines[2] IS MISSING", true),
            ("value.lines[0].sku = 'y'", false),
            ("size(value.lines) = 2 AND value.lines[1].sku IN ['y', 'z']", true),
            ("contains(value.tags, 7) AND contains(value.lines, {'sku': 'x'})", true),
            ("value.\"a b\" IS NULL AND value['a b'] IS NOT MISSING", true),
            ("value.other <> 1 AND NOT value.other < 1", true),
            ("partition_key = 'ada' AND begins_with(sort_key, '2026')", true),
            ("size(value) = 5", true),
            ("value.other IS NULL AND null = value.other AND value.other IN [1, null]", true),
            ("value.other IS NOT NULL OR value.other <> null OR value['a b'] IS NOT NULL", false),
            ("value.status IS NOT NULL AND value.status NOT IN ['paid', null]", true),
            ("contains(value, 'tags') AND NOT contains(value, 'open')", true),
        ] {
            assert_eq!(matches(text, "[]", order), expected, "{text}");
        }
    }

    #[test]
    fn value_that_is_not_json_is_missing() {
        for value in ["", "open", r#"{"a": 1} x"#, r#"{"a": 1"#] {
            assert!(matches("value IS MISSING AND value.a IS MISSING", "[]", value), "{value}");
        }
        assert!(matches("value.a = 1", "[]", "\u{feff}{\"a\": 1}\n"));
        assert!(matches("value.a = 1 AND value.b <> ''", "[]", r#"{"a": 1, "b": "\ud800"}"#));
        let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
        assert!(matches("size(value) = 1", "[]", &deep));
    }

    #[test]
    fn numbers_compare_exactly_beyond_the_range_of_dynamodb() {
        let long = "1234567890".repeat(5);
        for (smaller, larger) in [
            ("9007199254740992", "9007199254740993"),
            (&*format!("{long}1"), &*format!("{long}2")),
            ("1e299", "1.7e308"),
            ("0", "5e-324"),
            ("-1e99999", "-1e308"),
        ] {
            assert!(matches("value > ?", &format!("[{smaller}]"), larger), "{larger}");
            assert!(!matches("value >= ?", &format!("[{larger}]"), smaller), "{smaller}");
        }
    }

    #[test]
    fn invalid_filters_name_their_cause() {
        let many_operators = vec!["value=1"; 200].join(" OR ");
        for (text, params, cause) in [
            ("", "[]", "Syntax error"),
            ("value.a =", "[]", "Syntax error"),
            ("status = 'open'", "[]", "like value.status"),
            ("value.status = \"open\"", "[]", "single quotes"),
            ("value = ?", "[]", "Number of parameters"),
            ("value = 1", "[1]", "Number of parameters"),
            ("value = ?", "1", "JSON array"),
            ("value < ?", "[true]", "operand type"),
            ("value[?] = 1", "[0]", "operand type"),
            ("value IN (?)", "[[1, 2]]", "contains(?, value.name)"),
            ("value < 1e200", "[]", "pass it in params"),
            (&many_operators, "[]", "too many operators"),
            (&" ".repeat(5_000), "[]", "the limit is 4096"),
        ] {
            let error = Filter::parse(text, params).expect_err(text).to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    /// Returns arbitrary JSON with few distinct names and scalars, so that paths often exist.
    fn any_json() -> impl Strategy<Value = serde_json::Value> {
        let scalars = prop_oneof![
            Just(json!(null)),
            (0..2).prop_map(Into::into),
            "[ab]".prop_map(Into::into)
        ];
        scalars.prop_recursive(3, 16, 3, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..3).prop_map(Into::into),
                prop::collection::btree_map("[ab]", inner, 0..3).prop_map(|map| json!(map)),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn parameter_is_never_syntax(text in "[a'\"?=1 ()ORND/*-]{0,12}", other in "[a'1]{0,2}") {
            let params = json!([text]).to_string();
            prop_assert!(matches("value = ?", &params, &json!(text).to_string()));
            let cart = json!({&other: 1}).to_string();
            prop_assert_eq!(matches("value[?] = 1", &params, &cart), text == other);
            prop_assert_eq!(matches("value = ?", &params, &json!(other).to_string()), text == other);
        }

        #[test]
        fn two_paths_read_what_json_pointers_read(
            value in any_json(),
            paths in prop::array::uniform2(prop::collection::vec("[ab01]", 0..3)),
        ) {
            let (mut conditions, mut params) = (Vec::new(), Vec::new());
            for path in paths {
                let pointer = String::from_iter(path.iter().map(|name| format!("/{name}")));
                let path = String::from_iter(path.iter().map(|name| match &**name {
                    "0" | "1" => format!("[{name}]"),
                    _ => format!(".{name}"),
                }));
                let found = value.pointer(&pointer);
                conditions.push(format!("value{path} {}", found.map_or("IS MISSING", |_| "= ?")));
                params.extend(found);
            }
            let text = conditions.join(" AND ");
            prop_assert!(matches(&text, &json!(params).to_string(), &value.to_string()), "{}", text);
        }
    }
}
