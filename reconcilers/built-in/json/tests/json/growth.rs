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
    assert!(Replica::with(&json).bytes().len() < json.len() + 110);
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
    // The log keeps the names of a removed object's fields.
    let document =
        |letter: u8| json!({"a": {char::from(b'a' + letter).to_string().repeat(50 << 10): 0}});
    let mut replica = Replica::with(&document(0).to_string());
    let seen = replica.context.clone();
    for letter in 1..=15 {
        replica.patch(r#"{"a":null}"#);
        replica.patch(&document(letter).to_string());
        let result = replica.clone().write(Format::Whole, &document(0).to_string(), Some(&seen));
        assert_eq!(result.err(), (letter > 10).then_some(WriteError::VersionTooOld), "{letter}");
        assert!(replica.bytes().len() < (512 + 51) << 10);
    }
}

/// Returns by how many bytes per edit a full log enlarges the state, and checks that it restores a version.
/// Three replicas take turns. Each edit is a merge patch, or else a PUT without a context.
fn bytes_per_edit(format: Format, edit: impl Fn(u64) -> Value) -> usize {
    let mut replica = Replica::with(&edit(0).to_string());
    let (mut old, mut seen) = (Value::Null, replica.context.clone());
    for number in 1..=1_500 {
        if number == 501 {
            (old, seen) = (replica.json(), replica.context.clone());
        }
        replica.switch_to((number % 3) as u8 + 1);
        replica.write(format, &edit(number).to_string(), None).unwrap();
    }
    let (size, mut expected) = (replica.bytes().len() - replica.text().len(), replica.json());
    (old["late"], expected["late"]) = (json!(1), json!(1));
    replica.put(&old.to_string(), &seen);
    assert_eq!((replica.json(), replica.conflicts()), (expected, json!([])));
    size / 1_000
}

#[test]
fn replaced_value_takes_sixteen_bytes_whatever_its_size() {
    set_fields(r#"{"/at":"whole","/coins":"sum","/updated_at":"max"}"#);
    let note = |number: u64| format!("{number:0500}");
    let edits: [&dyn Fn(u64) -> Value; 6] = [
        &|number| json!({"note": note(number)}),
        &|number| json!({format!("field-{:04}", number % 54): format!("the value {number}")}),
        &|number| json!({"deep": {"inside": {"an object": note(number)}}}),
        &|number| json!({"views": number}),
        &|number| json!({"updated_at": format!("2027-01-04T10:00:00.{number:06}Z")}),
        &|number| json!({"coins": number}),
    ];
    let sizes = edits.map(|edit| bytes_per_edit(Format::MergePatch, edit));
    assert!(sizes.iter().all(|size| *size <= 16), "{sizes:?}");
    assert!(bytes_per_edit(Format::Whole, edits[0]) <= 16);
}

#[test]
fn strings_inside_replaced_values_take_little_space() {
    set_fields(r#"{"/at":"whole"}"#);
    let note = |number: u64| format!("{number:0500}");
    let edits: [&dyn Fn(u64) -> Value; 5] = [
        &|number| json!({"at": {"street": note(number)}}),
        &|number| json!({"notes": ["first", note(number)]}),
        &|number| json!({"cards": [{"id": 1, "text": note(number)}]}),
        &|number| json!({"draft": (number % 2 == 0).then(|| json!({"text": note(number)}))}),
        &|number| json!({"last": [{"id": number, "text": note(number)}]}),
    ];
    let sizes = edits.map(|edit| bytes_per_edit(Format::MergePatch, edit));
    // An element with a key keeps its position, which has up to 32 segments.
    assert!(sizes[..4].iter().all(|size| *size <= 24) && sizes[4] <= 200, "{sizes:?}");
}

#[test]
fn restarts_do_not_shorten_the_window_of_sums() {
    set_fields(r#"{"/*":"sum"}"#);
    let sums = |value: u64| Value::from_iter((0..20).map(|sum| (format!("sum-{sum}"), value)));
    let mut replica = Replica::with(&sums(0).to_string());
    for actor in 2..62 {
        replica.switch_to(actor);
        replica.patch(&sums(actor.into()).to_string());
    }
    let seen = replica.context.clone();
    (62..1_062).for_each(|value| replica.patch(&sums(value).to_string()));
    replica.put(&sums(61 + 5).to_string(), &seen);
    assert_eq!(replica.json(), sums(1_061 + 5));
}

/// Sends writes from one version until one is rejected. Returns how many values its conflicts then list.
fn losers_at_the_limit(start: &str, body: impl Fn(usize) -> Value) -> usize {
    let mut replica = Replica::with(start);
    let seen = replica.context.clone();
    let mut results =
        (0..).map(|it| replica.write(Format::Patch, &body(it).to_string(), Some(&seen)));
    let accepted = results.position(|result| result == Err(WriteError::VersionTooOld)).unwrap();
    replica.write(Format::MergePatch, r#"{"other":1}"#, Some(&seen)).expect("it adds no conflict");
    let listed = replica.conflicts();
    let counts = listed.as_array().unwrap().iter().map(|it| it["values"].as_array().unwrap().len());
    assert!(counts.clone().all(|count| count == accepted), "every accepted value is listed");
    replica.patch(&body(accepted).to_string());
    assert_eq!(replica.conflicts(), json!([]));
    counts.map(|count| count - 1).sum()
}

#[test]
fn write_is_rejected_instead_of_dropping_a_losing_value() {
    let fields = |value: usize| Value::from_iter((0..100).map(|field| (field.to_string(), value)));
    assert_eq!(losers_at_the_limit("{}", fields), 1_000);
    let replacements = |value: usize| {
        (0..50)
            .map(|at| json!({"op": "replace", "path": format!("/a/{at}"), "value": [value]}))
            .collect()
    };
    assert_eq!(
        losers_at_the_limit(&json!({"a": vec![json!({}); 50]}).to_string(), replacements),
        1_000
    );
    assert_eq!(losers_at_the_limit("{}", |value| json!({"a": format!("{value:060000}")})), 17);
}

#[test]
fn every_change_inside_a_removed_value_is_listed() {
    let mut replica = Replica::with(r#"{"o":{"a":-1}}"#);
    let seen = replica.context.clone();
    replica.patch(r#"{"o":null}"#);
    (0..40).for_each(|value| _ = replica.put(&json!({"o": {"a": value}}).to_string(), &seen));
    assert_eq!(replica.conflicts()[0]["values"].as_array().unwrap().len(), 1 + 40);
}
