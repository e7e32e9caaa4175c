//! The size of states, and what happens past each bound.

use kinfold_reconciler::document::{Format, WriteError};
use serde_json::{Map, Value, json};

use crate::replica::{Replica, set_fields};

fn profile() -> Value {
    let fields = (0..40)
        .map(|field| (format!("field{field}"), json!({"name": "some text", "tags": [1, 2, 3]})));
    Value::Object(Map::from_iter(fields))
}

#[test]
fn new_document_is_about_as_large_as_its_json() {
    let json = profile().to_string();
    assert!(Replica::with(&json).bytes().len() < json.len() + 64);
}

#[test]
fn state_stops_growing() {
    set_fields(r#"{"/n":"sum","/s":"set"}"#);
    let (mut replica, mut sizes) = (Replica::with(r#"{"l":[0,0,0]}"#), Vec::new());
    for edit in 1..=6_000 {
        replica.save(
            &json!({format!("k{edit:05}"): 1, "l": [edit, edit + 1], "n": edit, "s": [edit]})
                .to_string(),
        );
        if edit % 3_000 == 0 {
            sizes.push(replica.bytes().len());
        }
    }
    assert!(sizes[1] < sizes[0] + sizes[0] / 20 && sizes[1] < 300_000, "{sizes:?}");
}

#[test]
fn version_works_for_a_thousand_edits_and_never_reverts_a_field() {
    let mut replica = Replica::with(r#"{"a":0,"b":0}"#);
    let seen = replica.context.clone();
    for edit in 1..=1_000 {
        replica.patch(&format!(r#"{{"a":{edit}}}"#));
    }
    let mut in_time = replica.clone();
    in_time.put(r#"{"a":0,"b":1}"#, &seen);
    assert_eq!((in_time.json(), in_time.conflicts()), (json!({"a": 1000, "b": 1}), json!([])));

    replica.patch(r#"{"a":1001}"#);
    assert_eq!(
        replica.write(Format::Whole, r#"{"a":0,"b":1}"#, Some(&seen)),
        Err(WriteError::VersionTooOld)
    );
    replica.write(Format::MergePatch, r#"{"b":1}"#, Some(&seen)).unwrap();
    assert_eq!(replica.json(), json!({"a": 1001, "b": 1}));
}

#[test]
fn old_merge_patch_adds_a_field_only_if_it_has_missed_no_removal() {
    let mut replica = Replica::with(r#"{"a":0,"b":0,"kept":{},"o":{"x":0}}"#);
    let seen = replica.context.clone();
    for field in ["a", "b", "o"] {
        replica.patch(&json!({field: null}).to_string());
    }
    for edit in 0..1_010 {
        replica.patch(&json!({"n": edit}).to_string());
    }
    for patch in [r#"{"a":1}"#, r#"{"b":1}"#, r#"{"o":{"y":1}}"#] {
        assert_eq!(
            replica.write(Format::MergePatch, patch, Some(&seen)),
            Err(WriteError::VersionTooOld)
        );
    }
    replica.write(Format::MergePatch, r#"{"kept":{"new":[1]}}"#, Some(&seen)).unwrap();
    assert_eq!(replica.json(), json!({"kept": {"new": [1]}, "n": 1_009}));
}

#[test]
fn version_works_until_its_edits_have_replaced_too_much() {
    let document = |letter: u8| {
        json!({"a": char::from(b'a' + letter).to_string().repeat(64 << 10)}).to_string()
    };
    let mut replica = Replica::with(&document(0));
    let seen = replica.context.clone();
    for letter in 1..=9 {
        replica.save(&document(letter));
        let result = replica.clone().write(Format::Whole, &document(0), Some(&seen));
        assert!(if letter <= 4 {
            result.is_ok()
        } else {
            letter < 9 || result == Err(WriteError::VersionTooOld)
        });
    }
    assert!(replica.bytes().len() < (512 + 65) << 10);
}

#[test]
fn only_the_newest_losing_replacements_stay() {
    let mut replica = Replica::with("[{}]");
    let seen = replica.context.clone();
    for value in 0..150 {
        let patch = json!([{"op": "replace", "path": "/0", "value": [value]}]);
        replica.write(Format::JsonPatch, &patch.to_string(), Some(&seen)).unwrap();
    }
    let values = Vec::from_iter((49..150).rev().map(|value| [value]));
    assert_eq!(replica.conflicts(), json!([{"path": "/0", "values": values}]));
}

#[test]
fn only_the_newest_losing_values_stay() {
    let mut replica = Replica::with("{}");
    let seen = replica.context.clone();
    for value in 0..150 {
        replica.put(&json!({"a": value}).to_string(), &seen);
    }
    assert_eq!(
        replica.conflicts(),
        json!([{"path": "/a", "values": Vec::from_iter((49..150).rev())}])
    );
}
