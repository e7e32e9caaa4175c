//! Tests that encoded values and index entries sort in value order.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, TableId};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::derived::field::{FieldError, IndexedValue, MAX_FIELD_BYTES};
use crate::derived::index::{IndexLookup, SecondaryIndex, entry_partition};
use crate::derived::{Derivation, KeyPrefix, hidden_table_id};
use crate::in_memory::scan_items;
use crate::request::{Item, RangeScan, Version};

const TABLE: TableId = TableId(7);

fn field(json: &str) -> IndexedValue {
    IndexedValue::parse(json).unwrap_or_else(|error| panic!("{json}: {error:?}"))
}

fn item(json: String) -> Item {
    Item {
        version: Version(1),
        value: json.into(),
        content_type: "application/json".into(),
        expires_at_us: None,
        written_us: 0,
        state: None,
    }
}

fn index(key_prefix: u8) -> SecondaryIndex {
    SecondaryIndex {
        name: "by_day".into(),
        key_prefix: KeyPrefix([key_prefix; 8]),
        lookup_field: "/customer".into(),
        sort_field: Some("/day".into()),
        is_local: false,
        created_with_table: true,
    }
}

#[test]
fn encoded_values_sort_by_type_then_value() {
    let huge_number = format!("1{}1", "0".repeat(400));
    let sorted_literals = [
        "false",
        "true",
        "-1e400",
        "-10",
        "-1.55",
        "-1.5",
        "-1e-400",
        "0",
        "1e-400",
        "1",
        "1.5",
        "1.55",
        "9007199254740992",
        "9007199254740993",
        "1e401",
        &huge_number,
        r#""""#,
        r#""1""#,
        r#""a""#,
        r#""a\u0000""#,
        r#""ab""#,
        r#""é""#,
    ];
    assert!(sorted_literals.map(field).is_sorted_by(|literal, next| literal < next));
    for (literal, equal_literal) in
        [("1", "10e-1"), ("0", "-0.0"), ("1.5E2", " 150 "), (r#""é""#, r#""\u00e9""#)]
    {
        assert_eq!(field(literal), field(equal_literal));
    }
}

#[test]
fn json_pointer_selects_members_and_elements() {
    let max_length_value = "x".repeat(MAX_FIELD_BYTES);
    let text = format!(
        r#" {{"a/b": {{"~": [1, true]}}, "n": null, "0": 5, "k": "{max_length_value}", "l": "{max_length_value}x"}}"#
    );
    let extract = |pointer| IndexedValue::extract(&text, pointer);
    assert_eq!(extract("/a~1b/~0/1"), Ok(field("true")));
    assert_eq!(extract("/0"), Ok(field("5")));
    assert!(extract("/k").is_ok());
    assert_eq!(extract("/l"), Err(FieldError::TooLong));
    for pointer in ["", "/n", "/a~1b", "/a~1b/~0", "/a~1b/~0/01", "/a~1b/~0/2", "/0/0", "/none"] {
        assert_eq!(extract(pointer), Err(FieldError::NotIndexable), "{pointer}");
    }
}

#[test]
fn unused_ranges_exclude_exactly_the_active_prefixes() {
    let derivation = Derivation {
        table: TABLE,
        revision: 1,
        history: None,
        indexes: vec![index(0xff), index(0), index(9)],
    };
    for key_prefix in [0, 1, 8, 9, 10, 0xfe, 0xff] {
        let row = ItemKey::new(hidden_table_id(TABLE), &[key_prefix; 24], None);
        let is_unused = derivation.unused_ranges().iter().any(|range| range.contains(&row));
        assert_eq!(is_unused, ![0, 9, 0xff].contains(&key_prefix), "{key_prefix}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(44), ..ProptestConfig::default() })]

    #[test]
    fn numbers_sort_by_value(pair in [(-2_000_i128..2_000, 0_u32..12), (-2_000_i128..2_000, 0_u32..12)]) {
        let values = pair.map(|(digits, shift)| digits * 10_i128.pow(shift));
        let fields = pair.map(|(digits, shift)| field(&format!("{digits}.0e{}", i64::from(shift) - 6)));
        prop_assert_eq!(fields[0].cmp(&fields[1]), values[0].cmp(&values[1]));
    }

    #[test]
    fn field_extraction_never_panics(text in r#"[\[\]{}":,0-9eE.+\-a\\u ]{0,24}"#, pointer in "(/[a0~1]{0,2}){0,3}") {
        let _result = IndexedValue::extract(&text, &pointer);
    }

    /// Index pagination returns each item once, even for item keys of maximum length that differ
    /// only in their last bytes.
    #[test]
    fn pagination_returns_each_item_once_despite_equal_values(
        items in prop::collection::vec((0..2_i32, 0..4_i32), 0..120),
        (limit, reverse, start, end) in (1..9_u32, any::<bool>(), 0..3_i32, 2..5_i32),
        key_bytes in prop::sample::select(vec![4_usize, 2_048]),
    ) {
        let (index, mut rows, mut expected) = (index(1), BTreeMap::new(), Vec::new());
        let lookup = IndexLookup {
            value: Some(field("1")),
            start: Some(field(&start.to_string())),
            end: Some(field(&end.to_string())),
            ..IndexLookup::default()
        };
        for (number, (customer, day)) in items.into_iter().enumerate() {
            let key = ItemKey::new(TABLE, format!("{number:0key_bytes$}").as_bytes(), None);
            let item = item(format!(r#"{{"customer":{customer},"day":{day},"n":{number}}}"#));
            let entry = index.entry_key(&key, &item).expect("fields are within the size limit").expect("item has both indexed fields");
            if customer == 1 && (start..end).contains(&day) {
                prop_assert_eq!(entry_partition(&entry, 256), index.lookup_partition(&lookup, 256));
                expected.push((day, item.value.clone()));
            }
            rows.insert(entry, item);
        }
        let (mut range, mut actual) = (Some(index.query_range(TABLE, &lookup)), Vec::new());
        while let Some(remaining) = range {
            let scan = RangeScan { reverse, ..RangeScan::new(remaining.clone(), limit, u32::MAX) };
            let page = scan_items(&rows, &scan);
            actual.extend(page.items.into_iter().map(|(_, item)| item.value));
            range = page.resume_after.map(|key| remaining.advance_past(&key, reverse));
        }
        let day = |value: &bytes::Bytes| expected.iter().find(|(_, candidate)| candidate == value).map(|(day, _)| *day);
        let mut actual: Vec<_> = actual.into_iter().map(|value| (day(&value).unwrap_or(-1), value)).collect();
        let sign = if reverse { -1 } else { 1 };
        prop_assert!(actual.is_sorted_by_key(|(day, _)| sign * day));
        actual.sort();
        expected.sort();
        prop_assert_eq!(actual, expected);
    }
}
