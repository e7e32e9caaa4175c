//! The log keeps digests of removed strings, which changes no result.

use kinfold_document::{Document, Rule};
use kinfold_reconciler::document::{DocumentType, Format, WriteError};
use kinfold_reconciler::{SampleRng, SemanticEq, testing};
use serde_json::{Value, json};

use crate::histories::{change, random_value};
use crate::replica::{Context, Doc, Replica, details, seeds, set_fields};

const SECRET: &str = "a secret that no later read of the state reveals";

fn reveals_secret(replica: &Replica) -> bool {
    String::from_utf8_lossy(replica.bytes()).contains(SECRET)
}

#[test]
fn state_does_not_keep_a_removed_string() {
    set_fields(r#"{"/at":"whole"}"#);
    let values = [
        json!(SECRET),
        json!({"a": {"b": SECRET}}),
        json!([1, SECRET]),
        json!([{"id": 1, "a": SECRET}]),
    ];
    for (field, value) in ["a", "at"].iter().flat_map(|it| values.iter().map(move |v| (*it, v))) {
        for replacement in [Value::Null, json!("other"), json!([])] {
            let mut replica = Replica::with(&json!({field: value}).to_string());
            assert!(reveals_secret(&replica));
            replica.patch(&json!({field: replacement}).to_string());
            assert!(!reveals_secret(&replica), "{field}: {value}, {replacement}");
        }
    }
}

/// The states in which release 0.7 has left the replicas of [`replicas_of_0_7`], in hex.
const STATES_OF_0_7: [&str; 2] = [
    concat!(
        "f50100b897e2c4f2a29903021001010101010101010101010101010101010200100202020202020202020202",
        "02020202020101000003620b0001d08fc489e5c5b20602490002a09fc489e5c5b206000100016101800001cf",
        "0f322261207365637265742074686174206e6f206c617465722072656164206f662074686520737461746520",
        "72657665616c7322000b0101f0aec489e5c5b2060001820001d08fc489e5c5b2060300016101800002d00f07",
        "226f74686572220000016201800101a01f01310080016e0130",
    ),
    concat!(
        "f50100a09fe2c4f2a29903021001010101010101010101010101010101010200100303030303030303030303",
        "03030303030101000003620b0001d08fc489e5c5b20602490002a09fc489e5c5b206000100016101800001cf",
        "0f322261207365637265742074686174206e6f206c617465722072656164206f662074686520737461746520",
        "72657665616c7322000b0101c0bec489e5c5b2060001820001d08fc489e5c5b2060300016101800002d00f07",
        "226f74686572220000016301800101f02e01310080016e0130",
    ),
];

/// Returns two replicas whose logs release 0.7 has written, and the context of their first version.
fn replicas_of_0_7() -> ([Replica; 2], Context) {
    let mut first = Replica::with(&json!({"a": SECRET, "n": 0}).to_string());
    let seen = first.context.clone();
    first.patch(r#"{"a":"other"}"#);
    let mut replicas = [first.fork(2), first.fork(3)];
    replicas[0].patch(r#"{"b":1}"#);
    replicas[1].patch(r#"{"c":1}"#);
    for (replica, hex) in replicas.iter_mut().zip(STATES_OF_0_7) {
        let digits = hex.as_bytes().chunks(2).map(|pair| str::from_utf8(pair).unwrap());
        replica.state = Some(digits.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect());
        assert!(reveals_secret(replica), "release 0.7 kept the value");
    }
    (replicas, seen)
}

#[test]
fn write_or_join_converts_a_log_of_0_7_which_still_restores_its_versions() {
    let ([old, other], seen) = replicas_of_0_7();
    let (mut written, mut joined, mut reversed) = (old.clone(), old.clone(), other.clone());
    written.patch(r#"{"c":1}"#);
    joined.receive(&other);
    reversed.receive(&old);
    assert!(Doc::equal(joined.bytes(), reversed.bytes()));
    assert!(Doc::equal(old.bytes(), &testing::join::<Doc>(&[old.bytes(), old.bytes()])));
    let mut rejoined = joined.clone();
    rejoined.receive(&old);
    assert!(Doc::equal(joined.bytes(), rejoined.bytes()));
    for mut replica in [written, joined] {
        assert!(!reveals_secret(&replica));
        replica.put(&json!({"a": SECRET, "n": 1}).to_string(), &seen);
        assert_eq!(replica.json(), json!({"a": "other", "b": 1, "c": 1, "n": 1}));
    }
}

#[test]
fn patch_that_needs_a_replaced_value_is_rejected() {
    set_fields(r#"{"/at":"whole","/tags":"set","/text":"text"}"#);
    let old = json!({"a": SECRET, "at": {"x": SECRET}, "list": [SECRET, 1, 2], "o": {}, "tags": [], "text": "t"});
    let mut replica = Replica::with(&old.to_string());
    let seen = replica.context.clone();
    replica.patch(r#"{"a":"new","at":{"x":0},"list":["new",1,2]}"#);
    let write = |patch: Value| {
        let mut replica = replica.clone();
        replica.write(Format::Patch, &patch.to_string(), Some(&seen)).map(|_| replica.json())
    };
    let transfer = |op, from, path| json!([{"op": op, "from": from, "path": path}]);
    for patch in [
        transfer("copy", "/a", "/b"),
        transfer("copy", "/at", "/o"),
        transfer("copy", "/a", "/tags/-"),
        transfer("copy", "/a", "/text"),
        transfer("move", "/list/0", "/list/2"),
        json!({"at": {"y": 1}}),
        json!([{"op": "remove", "path": "/at/x"}]),
    ] {
        assert_eq!(write(patch.clone()), Err(WriteError::VersionTooOld), "{patch}");
    }
    let tested = json!([
        {"op": "test", "path": "/a", "value": SECRET},
        {"op": "copy", "from": "/a", "path": "/b"},
    ]);
    assert_eq!(write(tested).unwrap()["b"], SECRET);
    let appended = write(json!([{"op": "add", "path": "/list/-", "value": 3}]));
    assert_eq!(appended.unwrap()["list"], json!(["new", 1, 2, 3]));
}

#[test]
fn conflict_shows_the_whole_removed_value_until_it_is_resolved() {
    let card = |is_done| json!({"card": {"done": is_done, "title": SECRET}});
    let base = Replica::with(&card(false).to_string());
    let (removal, edit) = (r#"{"card":null}"#, card(true).to_string());
    let (mut removed_first, mut edited_first) = (base.fork(2), base.fork(3));
    removed_first.patch(removal);
    edited_first.put(&edit, &base.context);

    let late_patch = removed_first.clone().write(
        Format::Patch,
        r#"{"card":{"done":true}}"#,
        Some(&base.context),
    );
    assert_eq!(late_patch, Err(WriteError::VersionTooOld));
    let mut joined = removed_first.clone();
    joined.receive(&edited_first);
    removed_first.put(&edit, &base.context);
    edited_first.write(Format::Patch, removal, Some(&base.context)).unwrap();
    for mut replica in [joined, removed_first, edited_first] {
        replica.patch(r#"{"other":1}"#);
        let conflict = json!({"path": "/card", "removed": 0, "values": [null, card(true)["card"]]});
        assert_eq!(replica.conflicts(), json!([conflict]));
        replica.patch(removal);
        assert!(replica.conflicts() == json!([]) && !reveals_secret(&replica));
    }
}

#[test]
fn conflict_has_the_value_that_its_client_read_if_the_other_has_changed_it_first() {
    let address = |city, zip| json!({"address": {"city": city, "zip": zip}});
    let base = Replica::with(&address("San Francisco", 1).to_string());
    let (mut removed, mut edited) = (base.fork(2), base.fork(3));
    removed.patch(&address("Los Angeles", 1).to_string());
    removed.patch(r#"{"address":null}"#);
    let edit = address("San Francisco", 2);
    edited.put(&edit.to_string(), &base.context);
    edited.receive(&removed);
    removed.put(&edit.to_string(), &base.context);
    for replica in [removed, edited] {
        assert_eq!(replica.conflicts()[0]["values"], json!([null, edit["address"]]));
    }
}

#[test]
fn unchanged_extreme_is_no_change_after_a_concurrent_value_was_replaced() {
    set_fields(r#"{"/at":"max"}"#);
    let document =
        |second, title| json!({"at": format!("2027-01-04T10:00:0{second}Z"), "title": title});
    for (first, second) in [(1, 2), (2, 1)] {
        let mut replica = Replica::with(&document(0, "old").to_string());
        let start = replica.context.clone();
        replica.put(&document(first, "old").to_string(), &start);
        let after_first = replica.context.clone();
        replica.put(&document(second, "old").to_string(), &start);
        let after_both = replica.context.clone();
        replica.put(&document(3, "old").to_string(), &after_first);
        let copy = r#"[{"op":"copy","from":"/at","path":"/copy"}]"#;
        let copied = replica.write(Format::JsonPatch, copy, Some(&after_both));
        assert_eq!(copied, Err(WriteError::VersionTooOld));
        replica.put(&document(2, "new").to_string(), &after_both);
        assert_eq!((replica.json(), replica.conflicts()), (document(3, "new"), json!([])));
    }
}

#[test]
fn first_edits_of_a_long_text_merge() {
    set_fields(r#"{"/text":"text"}"#);
    let mut replica = Replica::with(r#"{"text":"the dog sleeps"}"#);
    let seen = replica.context.clone();
    replica.put(r#"{"text":"the big dog sleeps"}"#, &seen);
    replica.put(r#"{"text":"the dog sleeps well"}"#, &seen);
    assert_eq!(replica.json(), json!({"text": "the big dog sleeps well"}));
}

#[test]
fn version_whose_winner_is_no_longer_known_is_rejected() {
    let base = Replica::with("{}");
    let (mut early, mut late) = (base.fork(2), base.fork(3));
    early.patch(r#"{"a":"early"}"#);
    late.patch(r#"{"a":"late"}"#);
    let mut replica = early.fork(4);
    replica.receive(&late);
    (0..1_000).for_each(|edit| replica.patch(&json!({"n": edit}).to_string()));
    let (copy, seen) = (replica.text(), replica.context.clone());
    // The log does not have the time of the removed value, and has dropped the edit that wrote it.
    late.patch(r#"{"a":"new"}"#);
    replica.receive(&late);
    assert_eq!(replica.write(Format::Whole, &copy, Some(&seen)), Err(WriteError::VersionTooOld));
}

/// Leaves every conflict, as `json` does. Its log keeps all values, because it has a rule.
struct KeepsValues;

impl Rule for KeepsValues {
    const SUMMARY: &str = "A reference";

    fn resolve(_: &str, _: &[Value]) -> Option<Value> {
        None
    }
}

type Reference = Document<KeepsValues>;

/// Returns a JSON Patch with one operation on a random part of a document.
fn random_patch(rng: &mut SampleRng, document: &Value) -> Value {
    let mut pointer = || {
        let (mut pointer, mut value) = (String::new(), document);
        loop {
            let children: Vec<(String, &Value)> = match value {
                Value::Object(object) => object.iter().map(|(k, v)| (k.clone(), v)).collect(),
                Value::Array(array) => (0..).map(|n: u64| n.to_string()).zip(array).collect(),
                _ => Vec::new(),
            };
            if children.is_empty() || !pointer.is_empty() && rng.below(3) == 0 {
                return pointer;
            }
            let (token, child) = &children[rng.below(children.len() as u64) as usize];
            (pointer, value) = (format!("{pointer}/{token}"), child);
        }
    };
    let (path, from) = (pointer(), pointer());
    let op = rng.pick(&["add", "remove", "replace", "move", "copy", "test"]);
    let value =
        if op == "test" { document.pointer(&path).cloned().into() } else { random_value(rng, 2) };
    json!([{"op": op, "path": path, "from": from, "value": value}])
}

#[test]
fn accepted_write_has_the_same_result_as_with_all_values() {
    let (mut writes, mut rejections) = (0, 0);
    for seed in seeds(200) {
        println!("seed {seed}");
        let policies = [
            r#"{"/a":"text","/b":"whole","/*/a":"max"}"#,
            r#"{"/a":{"key":"b"},"/b":"set"}"#,
            r#"{"/*":"min"}"#,
            "{}",
        ];
        set_fields(policies[seed as usize % policies.len()]);
        let rng = &mut SampleRng::new(seed);
        let mut replica =
            Replica::with(r#"{"a":["a long string",{"id":1}],"b":{"a":"a long string"}}"#);
        let mut reference = replica.bytes().to_vec();
        let mut versions: Vec<(Value, Context)> = Vec::new();
        for _ in 0..40 {
            versions.push((replica.json(), replica.context.clone()));
            let age = rng.below(4).min(versions.len() as u64 - 1) as usize;
            let (mut copy, seen) = versions[versions.len() - 1 - age].clone();
            let (format, body) = match rng.below(3) {
                0 => (Format::JsonPatch, random_patch(rng, &copy)),
                1 => (Format::MergePatch, json!({(rng.pick(&["a", "b"])): random_value(rng, 2)})),
                _ => {
                    change(rng, &mut copy, 3);
                    (Format::Whole, copy)
                }
            };
            let (write, details) =
                (replica.request(format, &body.to_string(), Some(&seen)), details(Some(&seen)));
            let event = replica.next_event();
            let expected =
                Reference::write_with_details(Some(&reference), &write, &details, &event);
            writes += 1;
            match (replica.submit_with(&write, &details), expected) {
                (Ok(_), Ok(expected)) => reference = expected.state,
                (Err(WriteError::VersionTooOld), _) => rejections += 1,
                (actual, expected) => assert_eq!(actual.err(), expected.err(), "{body}"),
            }
            assert_eq!(replica.text(), testing::view::<Reference>(&reference), "{body}");
            let conflicts = Reference::read(&reference).unwrap().conflicts as usize;
            assert_eq!(replica.conflicts().as_array().unwrap().len(), conflicts, "{body}");
        }
    }
    println!("{rejections} of {writes} writes were rejected");
    assert!(rejections > 0 && rejections < writes / 20);
}
