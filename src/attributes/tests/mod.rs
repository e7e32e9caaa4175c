//! Tests numbers against an independent decimal library, and values through JSON round trips.
//! Expressions are tested with their parser in the `dynamodb` crate.

use bigdecimal::BigDecimal;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::edit::{Action, Edit, Edited, Left, Report, Returns, carry_out};
use crate::schema::{Index, Key, Keys, Shape};
use crate::{Attributes, Fault, Number, Value, json, size_of_item};

/// Generates number literals. Most exponents are close together, so that sums fit in 38 digits.
fn text() -> impl Strategy<Value = String> {
    let exponent = prop_oneof![4 => -4..4, 1 => -175..135];
    let digits = prop_oneof!["[0-9]{1,20}(\\.[0-9]{0,20})?", "\\.?[09]{1,39}", "[01]{1,2}"];
    ("[+-]?", digits, exponent).prop_map(|(sign, digits, it)| format!("{sign}{digits}e{it}"))
}

fn number() -> impl Strategy<Value = Number> {
    text().prop_filter_map("out of range", |text| text.parse().ok())
}

fn exact(number: &Number) -> BigDecimal {
    number.to_string().parse().expect("a number")
}

/// Returns whether the number is within DynamoDB's range and precision.
fn fits(number: &BigDecimal) -> bool {
    let [least, beyond] = ["1e-130", "1e126"].map(|it| it.parse::<BigDecimal>().expect("a number"));
    let is_zero = *number == BigDecimal::default();
    is_zero || number.normalized().digits() <= 38 && (least..beyond).contains(&number.abs())
}

fn value() -> impl Strategy<Value = Value> {
    use prop::collection::{btree_map, btree_set, vec};
    let bytes = || vec(any::<u8>(), 0..5);
    let plain = prop_oneof![
        "(?s).{0,6}".prop_map(Value::String),
        number().prop_map(Value::Number),
        bytes().prop_map(Value::Binary),
        any::<bool>().prop_map(Value::Boolean),
        Just(Value::Null),
        btree_set(".{0,3}", 1..3).prop_map(Value::Strings),
        btree_set(number(), 1..3).prop_map(Value::Numbers),
        btree_set(bytes(), 1..3).prop_map(Value::Binaries),
    ];
    plain.prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Value::List),
            btree_map(".{0,3}", inner, 0..3).prop_map(Value::Map),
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
    fn a_number_is_read_exactly_or_refused(text in text()) {
        let expected: BigDecimal = text.parse().expect("a number");
        let read = text.parse::<Number>().ok();
        prop_assert_eq!(read.as_ref().map(exact), Some(expected).filter(fits));
        if let Some(read) = read {
            prop_assert_eq!(read.to_string().parse(), Ok(read));
        }
    }

    #[test]
    fn sums_are_exact_or_refused(one in number(), other in number()) {
        let sum = one.plus(&other).ok();
        prop_assert_eq!(sum.as_ref().map(exact), Some(exact(&one) + exact(&other)).filter(fits));
        let rest = one.plus(&other.negated()).ok();
        prop_assert_eq!(rest.as_ref().map(exact), Some(exact(&one) - exact(&other)).filter(fits));
    }

    #[test]
    fn keys_are_in_the_order_of_their_numbers(one in number(), other in number()) {
        let expected = exact(&one).cmp(&exact(&other));
        prop_assert_eq!(one.cmp(&other), expected);
        prop_assert_eq!(one.sortable().cmp(&other.sortable()), expected);
    }

    #[test]
    fn an_item_comes_back_as_it_was(value in value()) {
        let item = Attributes::from([("a".to_owned(), value)]);
        prop_assert_eq!(json::read_item(json::write_item(&item).as_bytes()), Ok(item));
    }

    #[test]
    fn a_damaged_item_is_refused_or_valid(value in value(), place: usize, byte: u8) {
        let mut bytes = json::write_item(&Attributes::from([("a".to_owned(), value)])).into_bytes();
        let place = place % bytes.len();
        bytes[place] = byte;
        if let Ok(item) = json::read_item(&bytes) {
            prop_assert_eq!(json::read_item(json::write_item(&item).as_bytes()), Ok(item));
        }
    }
}

#[test]
fn numbers_go_out_plain_unless_that_takes_more_than_38_digits() {
    for (text, shown) in [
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
        assert_eq!(text.parse::<Number>().expect(text).to_string(), shown);
    }
    for text in ["", " 1", "1 ", "NaN", "0x1", ".", "1e", "1.2.3", "--1", "1e1.0"] {
        assert_eq!(text.parse::<Number>(), Err(Fault::NoNumber(text.into())));
    }
}

fn item(json: &str) -> Attributes {
    json::read_item(json.as_bytes()).expect(json)
}

#[test]
fn sizes_are_those_of_dynamodb() {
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
fn a_value_has_32_levels_at_most() {
    let nested = |levels: usize| {
        let (open, close) = (r#"{"L":["#.repeat(levels - 1), "]}".repeat(levels - 1));
        json::read_value(format!(r#"{open}{{"NULL":true}}{close}"#).as_bytes()).map(drop)
    };
    assert_eq!(nested(32), Ok(()));
    assert_eq!(nested(33), Err(Fault::TooDeep));
    assert_eq!(nested(100_000), Err(Fault::TooDeep));
}

fn shape() -> Shape {
    let keys = |name: &str| Keys {
        partition: Key { name: name.into(), type_name: "S".into() },
        sort: None,
    };
    let index = Index {
        name: "by_g".into(),
        keys: keys("g"),
        is_local: false,
        shows: Some(vec!["shown".into()]),
        throughput: None,
    };
    Shape { keys: keys("pk"), indexes: vec![index], expires_by: Some("ttl".into()) }
}

#[test]
fn an_index_costs_when_its_entry_changes_and_twice_when_it_moves() {
    let old = br#"{"pk":{"S":"a"},"g":{"S":"1"}}"#;
    for (new, units) in [
        (r#""g":{"S":"1"},"hidden":{"N":"1"}"#, None),
        (r#""g":{"S":"1"},"shown":{"N":"1"}"#, Some(1)),
        (r#""g":{"S":"2"}"#, Some(2)),
        (r#""other":{"S":"2"}"#, Some(1)),
    ] {
        let edit = Edit {
            shape: shape(),
            condition: None,
            action: Action::Put(item(&format!(r#"{{"pk":{{"S":"a"}},{new}}}"#))),
            returns: Returns::Nothing,
            counts: true,
        };
        let Edited::Done(Left::Item(..), Some(report)) = carry_out(&edit.write(), Some(old), 0)
        else {
            panic!("{new} is refused");
        };
        let cost = Report::read(&report).expect("a report").cost;
        assert_eq!(cost.indexes.first().map(|(_, units)| *units), units, "{new}");
    }
}

#[test]
fn an_item_ends_by_a_number_of_seconds_that_is_not_long_ago() {
    let now_us = 1_800_000_000_000_000;
    for (value, end_us) in [
        (r#"{"N":"1800000100.5"}"#, Some(now_us + 100_500_000)),
        (r#"{"N":"1790000000"}"#, Some(now_us + 5_000_000)),
        (r#"{"N":"1600000000"}"#, None),
        (r#"{"N":"-1800000100"}"#, None),
        (r#"{"N":"1e30"}"#, None),
        (r#"{"S":"1800000100"}"#, None),
    ] {
        let item = item(&format!(r#"{{"ttl":{value}}}"#));
        assert_eq!(shape().end_of(&item, now_us), end_us, "{value}");
    }
}

#[test]
fn decoding_rejects_unbounded_nesting() {
    use crate::condition::{Condition, Operand};
    use crate::update::Term;

    fn assert_rejected<T: serde::de::DeserializeOwned>(level: &[u8]) {
        let decoded = postcard::from_bytes::<T>(&level.repeat(1_000_000));
        assert_eq!(decoded.err(), Some(postcard::Error::SerdeDeCustom));
    }
    // Each nesting level is encoded as the variant index plus the fields before the recursive one.
    assert_rejected::<Operand>(&[2]);
    for level in [&[4][..], &[5, 1], &[6, 1]] {
        assert_rejected::<Condition>(level);
    }
    for level in [&[2, 0, 0][..], &[3], &[4], &[5], &[3, 1, 4], &[4, 1, 4], &[5, 1, 4]] {
        assert_rejected::<Term>(level);
    }
    for level in [&[8, 1][..], &[9, 1, 0]] {
        assert_rejected::<crate::Value>(level);
    }
}

#[test]
fn decoding_rejects_invalid_numbers() {
    let decode = |digits: &str, point: i16| {
        let bytes = postcard::to_stdvec(&(false, digits, point)).expect("it encodes");
        postcard::from_bytes::<crate::Number>(&bytes).ok()
    };
    assert_eq!(decode("15", 1), "1.5".parse().ok());
    assert_eq!(decode("1!", 1), None);
    assert_eq!(decode("1", i16::MAX), None);
}
