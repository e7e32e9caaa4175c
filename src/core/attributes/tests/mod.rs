//! Tests numbers against an independent decimal library, and values through JSON round trips.
//! Expressions are tested with their parser in the `dynamodb` crate.

use bigdecimal::BigDecimal;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::item_write::{
    ItemChange, ItemWrite, ItemWriteOutcome, ReturnValues, WriteAction, WriteReport, execute,
};
use crate::schema::{Index, ItemSchema, KeyAttribute, KeySchema};
use crate::{AttributeError, Attributes, Number, Value, json, size_of_item};

/// Generates number literals. Most exponents are close together, so that sums fit in 38 digits.
fn number_literal() -> impl Strategy<Value = String> {
    let exponent = prop_oneof![4 => -4..4, 1 => -175..135];
    let digits = prop_oneof!["[0-9]{1,20}(\\.[0-9]{0,20})?", "\\.?[09]{1,39}", "[01]{1,2}"];
    ("[+-]?", digits, exponent)
        .prop_map(|(sign, digits, exponent)| format!("{sign}{digits}e{exponent}"))
}

fn number() -> impl Strategy<Value = Number> {
    number_literal().prop_filter_map("out of range", |text| text.parse().ok())
}

fn to_big_decimal(number: &Number) -> BigDecimal {
    number.to_string().parse().expect("a number")
}

/// Returns whether the number is within DynamoDB's range and precision.
fn is_representable(number: &BigDecimal) -> bool {
    let [min, upper_bound] =
        ["1e-130", "1e126"].map(|literal| literal.parse::<BigDecimal>().expect("a number"));
    let is_zero = *number == BigDecimal::default();
    is_zero || number.normalized().digits() <= 38 && (min..upper_bound).contains(&number.abs())
}

fn value() -> impl Strategy<Value = Value> {
    use prop::collection::{btree_map, btree_set, vec};
    let bytes = || vec(any::<u8>(), 0..5);
    let leaf_value = prop_oneof![
        "(?s).{0,6}".prop_map(Value::String),
        number().prop_map(Value::Number),
        bytes().prop_map(Value::Binary),
        any::<bool>().prop_map(Value::Boolean),
        Just(Value::Null),
        btree_set(".{0,3}", 1..3)
            .prop_map(|members| Value::StringSet(members.into_iter().collect())),
        btree_set(number(), 1..3)
            .prop_map(|members| Value::NumberSet(members.into_iter().collect())),
        btree_set(bytes(), 1..3)
            .prop_map(|members| Value::BinarySet(members.into_iter().collect())),
    ];
    leaf_value.prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Value::List),
            btree_map(".{0,3}", inner, 0..3)
                .prop_map(|members| Value::Map(members.into_iter().collect())),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 3_000,
        rng_seed: RngSeed::Fixed(1),
        max_local_rejects: 1 << 20,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn number_parses_exactly_or_is_rejected(text in number_literal()) {
        let expected: BigDecimal = text.parse().expect("a number");
        let parsed = text.parse::<Number>().ok();
        prop_assert_eq!(parsed.as_ref().map(to_big_decimal), Some(expected).filter(is_representable));
        if let Some(parsed) = parsed {
            prop_assert_eq!(parsed.to_string().parse(), Ok(parsed));
        }
    }

    #[test]
    fn sums_are_exact_or_rejected(a in number(), b in number()) {
        let sum = a.checked_add(&b).ok();
        prop_assert_eq!(sum.as_ref().map(to_big_decimal), Some(to_big_decimal(&a) + to_big_decimal(&b)).filter(is_representable));
        let difference = a.checked_add(&b.negated()).ok();
        prop_assert_eq!(difference.as_ref().map(to_big_decimal), Some(to_big_decimal(&a) - to_big_decimal(&b)).filter(is_representable));
    }

    #[test]
    fn sort_key_encoding_preserves_numeric_order(a in number(), b in number()) {
        let expected = to_big_decimal(&a).cmp(&to_big_decimal(&b));
        prop_assert_eq!(a.cmp(&b), expected);
        prop_assert_eq!(a.to_sortable_bytes().cmp(&b.to_sortable_bytes()), expected);
    }

    #[test]
    fn item_round_trips_through_json(value in value()) {
        let item = Attributes::from([("a".to_owned(), value)]);
        prop_assert_eq!(json::parse_item(json::serialize_item(&item).as_bytes()), Ok(item));
    }

    #[test]
    fn corrupt_json_is_rejected_or_parses_to_valid_item(value in value(), index: usize, byte: u8) {
        let mut bytes = json::serialize_item(&Attributes::from([("a".to_owned(), value)])).into_bytes();
        let index = index % bytes.len();
        bytes[index] = byte;
        if let Ok(item) = json::parse_item(&bytes) {
            prop_assert_eq!(json::parse_item(json::serialize_item(&item).as_bytes()), Ok(item));
        }
    }
}

#[test]
fn numbers_use_plain_notation_up_to_38_digits() {
    for (text, expected) in [
        ("1.5E2", "150"),
        ("00042", "42"),
        ("-0.0", "0"),
        ("+.5", "0.5"),
        ("-12e-4", "-0.0012"),
        ("1e37", "10000000000000000000000000000000000000"),
        ("1e38", "1E+38"),
        ("-1.25e-130", "-1.25E-130"),
        ("0e99999999999", "0"),
    ] {
        assert_eq!(text.parse::<Number>().expect(text).to_string(), expected);
    }
    for text in ["", " 1", "1 ", "NaN", "0x1", ".", "1e", "1.2.3", "--1", "1e1.0"] {
        assert_eq!(text.parse::<Number>(), Err(AttributeError::NoNumber(text.into())));
    }
}

fn item(json: &str) -> Attributes {
    json::parse_item(json.as_bytes()).expect(json)
}

#[test]
fn item_sizes_match_dynamodb() {
    for (value, bytes) in [
        (r#"{"S":"é"}"#, 2),
        (r#"{"N":"-123.45"}"#, 5),
        (r#"{"N":"1000"}"#, 2),
        (r#"{"B":"AAAA"}"#, 3),
        (r#"{"L":[{"NULL":true},{"M":{"ab":{"BOOL":false}}}]}"#, 13),
    ] {
        let size = size_of_item(&item(&format!(r#"{{"a":{value}}}"#)));
        assert_eq!(size, 1 + bytes, "{value}");
    }
}

#[test]
fn nesting_is_limited_to_32_levels() {
    let parse_nested = |levels: usize| {
        let (open, close) = (r#"{"L":["#.repeat(levels - 1), "]}".repeat(levels - 1));
        json::parse_value(format!(r#"{open}{{"NULL":true}}{close}"#).as_bytes()).map(drop)
    };
    assert_eq!(parse_nested(32), Ok(()));
    assert_eq!(parse_nested(33), Err(AttributeError::TooDeep));
    assert_eq!(parse_nested(100_000), Err(AttributeError::TooDeep));
}

fn item_schema() -> ItemSchema {
    let key_schema_for = |name: &str| KeySchema {
        partition: KeyAttribute { name: name.into(), type_name: "S".into() },
        sort: None,
    };
    let index = Index {
        name: "by_g".into(),
        keys: key_schema_for("g").into(),
        is_local: false,
        shows: Some(vec!["shown".into()]),
        throughput: None,
    };
    ItemSchema { keys: key_schema_for("pk"), indexes: vec![index], expires_by: Some("ttl".into()) }
}

#[test]
fn index_update_costs_one_unit_and_key_change_costs_two() {
    let old_item_json = br#"{"pk":{"S":"a"},"g":{"S":"1"}}"#;
    for (new, write_units) in [
        (r#""g":{"S":"1"},"hidden":{"N":"1"}"#, None),
        (r#""g":{"S":"1"},"shown":{"N":"1"}"#, Some(1)),
        (r#""g":{"S":"2"}"#, Some(2)),
        (r#""other":{"S":"2"}"#, Some(1)),
    ] {
        let write = ItemWrite {
            schema: item_schema(),
            condition: None,
            action: WriteAction::Put(item(&format!(r#"{{"pk":{{"S":"a"}},{new}}}"#))),
            return_values: ReturnValues::Nothing,
            returns_capacity: true,
        };
        let ItemWriteOutcome::Applied(ItemChange::Written(..), Some(report)) =
            execute(&write.encode(), Some(old_item_json), 0)
        else {
            panic!("{new} was rejected");
        };
        let cost = WriteReport::decode(&report).expect("a report").consumed_capacity;
        assert_eq!(cost.indexes.first().map(|(_, write_units)| *write_units), write_units, "{new}");
    }
}

#[test]
fn ttl_attribute_must_be_recent_epoch_seconds() {
    let now_us = 1_800_000_000_000_000;
    for (value, expected_us) in [
        (r#"{"N":"1800000100.5"}"#, Some(now_us + 100_500_000)),
        (r#"{"N":"1790000000"}"#, Some(now_us + 5_000_000)),
        (r#"{"N":"1600000000"}"#, None),
        (r#"{"N":"-1800000100"}"#, None),
        (r#"{"N":"1e30"}"#, None),
        (r#"{"S":"1800000100"}"#, None),
    ] {
        let item = item(&format!(r#"{{"ttl":{value}}}"#));
        assert_eq!(item_schema().expiry_time_us(&item, now_us), expected_us, "{value}");
    }
}

#[test]
fn decoding_rejects_unbounded_nesting() {
    use std::assert_matches;

    use crate::condition::{Condition, Operand};
    use crate::update::SetOperand;

    fn assert_rejected<T: serde::de::DeserializeOwned>(encoded_level: &[u8]) {
        let decoded = postcard::from_bytes::<T>(&encoded_level.repeat(1_000_000));
        assert_matches!(decoded.err(), Some(postcard::DeserializerError::Custom(_)));
    }
    // Each byte string below encodes one nesting level: the enum variant index, then the fields
    // that precede the recursive field.
    assert_rejected::<Operand>(&[2]);
    for level in [&[4][..], &[5, 1], &[6, 1]] {
        assert_rejected::<Condition>(level);
    }
    for level in [&[2, 0, 0][..], &[3], &[4], &[5], &[3, 1, 4], &[4, 1, 4], &[5, 1, 4]] {
        assert_rejected::<SetOperand>(level);
    }
    for level in [&[8, 1][..], &[9, 1, 0]] {
        assert_rejected::<crate::Value>(level);
    }
}

#[test]
fn decoding_rejects_invalid_numbers() {
    let decode = |digits: &str, exponent: i16| {
        let bytes = postcard::to_vec(&(false, digits, exponent)).expect("the tuple serializes");
        postcard::from_bytes::<crate::Number>(&bytes).ok()
    };
    assert_eq!(decode("15", 1), "1.5".parse().ok());
    assert_eq!(decode("1!", 1), None);
    assert_eq!(decode("1", i16::MAX), None);
}
