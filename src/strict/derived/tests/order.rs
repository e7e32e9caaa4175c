//! Tests that encoded values and index entries sort in value order.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::super::field::{Field, MAX_BYTES, NoField};
use super::super::index::{Index, Lookup, home};
use super::super::{Derivation, Shelf, hidden};
use crate::id::{ItemKey, TableId};
use crate::in_memory::list;
use crate::request::{Item, Listing, Part, Version};

const TABLE: TableId = TableId(7);

fn field(json: &str) -> Field {
    Field::parse(json).unwrap_or_else(|error| panic!("{json}: {error:?}"))
}

fn item(json: String) -> Item {
    Item {
        version: Version(1),
        value: json.into(),
        content_type: "application/json".into(),
        ends_us: None,
        written_us: 0,
        state: None,
    }
}

fn index(shelf: u8) -> Index {
    Index {
        name: "by_day".into(),
        shelf: Shelf([shelf; 8]),
        first: "/customer".into(),
        second: Some("/day".into()),
        is_within: false,
        is_born_with_table: true,
    }
}

#[test]
fn kinds_of_values_have_their_order() {
    let huge = format!("1{}1", "0".repeat(400));
    let sorted = [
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
        &huge,
        r#""""#,
        r#""1""#,
        r#""a""#,
        r#""a\u0000""#,
        r#""ab""#,
        r#""é""#,
    ];
    assert!(sorted.map(field).is_sorted_by(|one, next| one < next));
    for (one, same) in
        [("1", "10e-1"), ("0", "-0.0"), ("1.5E2", " 150 "), (r#""é""#, r#""\u00e9""#)]
    {
        assert_eq!(field(one), field(same));
    }
}

#[test]
fn pointers_name_members_and_elements() {
    let long = "x".repeat(MAX_BYTES);
    let text = format!(
        r#" {{"a/b": {{"~": [1, true]}}, "n": null, "0": 5, "k": "{long}", "l": "{long}x"}}"#
    );
    let at = |pointer| Field::at(&text, pointer);
    assert_eq!(at("/a~1b/~0/1"), Ok(field("true")));
    assert_eq!(at("/0"), Ok(field("5")));
    assert!(at("/k").is_ok());
    assert_eq!(at("/l"), Err(NoField::TooLong));
    for pointer in ["", "/n", "/a~1b", "/a~1b/~0", "/a~1b/~0/01", "/a~1b/~0/2", "/0/0", "/none"] {
        assert_eq!(at(pointer), Err(NoField::Other), "{pointer}");
    }
}

#[test]
fn what_is_unused_lies_beside_all_shelves() {
    let derivation = Derivation {
        table: TABLE,
        revision: 1,
        history: None,
        indexes: vec![index(0xff), index(0), index(9)],
    };
    for shelf in [0, 1, 8, 9, 10, 0xfe, 0xff] {
        let row = ItemKey::new(hidden(TABLE), &[shelf; 24], None);
        let is_unused = derivation.unused().iter().any(|range| range.contains(&row));
        assert_eq!(is_unused, ![0, 9, 0xff].contains(&shelf), "{shelf}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(44), ..ProptestConfig::default() })]

    #[test]
    fn numbers_sort_by_value(both in [(-2_000_i128..2_000, 0_u32..12), (-2_000_i128..2_000, 0_u32..12)]) {
        let values = both.map(|(digits, shift)| digits * 10_i128.pow(shift));
        let fields = both.map(|(digits, shift)| field(&format!("{digits}.0e{}", i64::from(shift) - 6)));
        prop_assert_eq!(fields[0].cmp(&fields[1]), values[0].cmp(&values[1]));
    }

    #[test]
    fn no_text_makes_a_field_panic(text in r#"[\[\]{}":,0-9eE.+\-a\\u ]{0,24}"#, pointer in "(/[a0~1]{0,2}){0,3}") {
        let _any = Field::at(&text, &pointer);
    }

    /// Includes item keys of maximum length that differ only in their last bytes.
    #[test]
    fn pages_give_each_item_once_however_many_values_are_equal(
        items in prop::collection::vec((0..2_i32, 0..4_i32), 0..120),
        (limit, reverse, start, end) in (1..9_u32, any::<bool>(), 0..3_i32, 2..5_i32),
        key_bytes in prop::sample::select(vec![4_usize, 2_048]),
    ) {
        let (index, mut rows, mut wanted) = (index(1), BTreeMap::new(), Vec::new());
        let lookup = Lookup {
            value: Some(field("1")),
            start: Some(field(&start.to_string())),
            end: Some(field(&end.to_string())),
            ..Lookup::default()
        };
        for (number, (customer, day)) in items.into_iter().enumerate() {
            let key = ItemKey::new(TABLE, format!("{number:0key_bytes$}").as_bytes(), None);
            let item = item(format!(r#"{{"customer":{customer},"day":{day},"n":{number}}}"#));
            let entry = index.key(&key, &item).expect("it is short").expect("it has both");
            if customer == 1 && (start..end).contains(&day) {
                prop_assert_eq!(home(&entry, 256), index.home(&lookup, 256));
                wanted.push((day, item.value.clone()));
            }
            rows.insert(entry, item);
        }
        let (mut range, mut found) = (Some(index.range(TABLE, &lookup)), Vec::new());
        while let Some(rest) = range {
            let listing = Listing {
                range: rest.clone(),
                reverse,
                limit,
                max_bytes: u32::MAX,
                part: Part::Values,
                background: false,
            };
            let page = list(&rows, &listing);
            found.extend(page.items.into_iter().map(|(_, item)| item.value));
            range = page.reached.map(|key| rest.beyond(&key, reverse));
        }
        let day = |value: &bytes::Bytes| wanted.iter().find(|(_, it)| it == value).map(|(day, _)| *day);
        let mut found: Vec<_> = found.into_iter().map(|value| (day(&value).unwrap_or(-1), value)).collect();
        let sign = if reverse { -1 } else { 1 };
        prop_assert!(found.is_sorted_by_key(|(day, _)| sign * day));
        found.sort();
        wanted.sort();
        prop_assert_eq!(found, wanted);
    }
}
