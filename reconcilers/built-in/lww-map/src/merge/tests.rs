//! Tests `lww-map` with examples and against a reference model that keeps every write and a
//! tombstone for each replaced one.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_histories::{Histories, Model, run_workload, scoped};
use kinfold_reconciler::testing::{Replica, event, item, meet, view};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn two_replicas() -> (Replica<LwwMap>, Replica<LwwMap>) {
    (Replica::new(1), Replica::new(2))
}

#[test]
fn single_replica_behaves_as_sorted_map() {
    let (mut a, _) = two_replicas();
    assert_eq!(a.does(r#"{"set":{"name":"Ada","age":36}}"#).view(), r#"{"age":36,"name":"Ada"}"#);
    assert_eq!(
        a.does(r#"{"set":{"age":37.0,"":{"b":[],"a":null}}}"#).view(),
        r#"{"":{"a":null,"b":[]},"age":37,"name":"Ada"}"#
    );
    assert_eq!(a.does(r#"{"unset":["","fig"]}"#).view(), r#"{"age":37,"name":"Ada"}"#);
    assert_eq!(a.does(r#"{"set":{"age":null}}"#).view(), r#"{"age":null,"name":"Ada"}"#);
    assert_eq!(
        a.does(r#"{"set":{"\u00e9\n":1}}"#).view(),
        "{\"age\":null,\"name\":\"Ada\",\"é\\n\":1}"
    );
    assert_eq!(a.does(r#"{"unset":["age","name","é\n"]}"#).view(), "{}");
    assert_eq!(a.does(r#"{"unset":["age"]}"#).view(), "{}");
}

#[test]
fn concurrent_writes_to_different_fields_both_survive() {
    let (mut a, mut b) = two_replicas();
    a.at(5).does(r#"{"set":{"name":"Ada","age":36}}"#);
    b.receive(&a);
    a.at(6).does(r#"{"set":{"name":"Ada Lovelace"}}"#);
    b.at(7).does(r#"{"set":{"age":37}}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"age":37,"name":"Ada Lovelace"}"#);
}

#[test]
fn concurrent_writes_resolve_by_timestamp_then_dot() {
    let (mut a, mut b) = two_replicas();
    a.at(9).does(r#"{"set":{"x":"nine"}}"#);
    b.at(8).does(r#"{"set":{"x":"eight"}}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"x":"nine"}"#);

    let (mut a, mut b) = two_replicas();
    a.at(9).does(r#"{"set":{"x":"zzz"}}"#);
    b.at(9).does(r#"{"set":{"x":"aaa"}}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"x":"aaa"}"#, "the second actor's dot is greater");
}

/// A write is not lost because its node's clock is behind.
#[test]
fn write_replaces_observed_writes_despite_clock_skew() {
    let (mut a, mut b) = two_replicas();
    a.at(1000).does(r#"{"set":{"x":1}}"#);
    b.receive(&a).at(10).does(r#"{"set":{"x":2}}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"x":2}"#);
    b.at(3).does(r#"{"unset":["x"]}"#);
    assert_eq!(meet(&mut a, &mut b), "{}");
}

#[test]
fn unset_removes_only_observed_writes() {
    let (mut a, mut b) = two_replicas();
    a.at(5).does(r#"{"set":{"x":1,"y":1}}"#);
    b.receive(&a).at(9).does(r#"{"unset":["x"]}"#);
    a.at(6).does(r#"{"set":{"y":2}}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"y":2}"#, "the unset survives the merge");
    a.at(6).does(r#"{"set":{"x":3}}"#);
    b.at(9).does(r#"{"unset":["x"]}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"x":3,"y":2}"#, "the unset did not observe x");

    // Unset the winning write on a replica that has not seen the concurrent one.
    let (mut a, mut b) = two_replicas();
    let mut c = Replica::new(3);
    a.at(9).does(r#"{"set":{"x":"winner"}}"#);
    b.at(5).does(r#"{"set":{"x":"other"}}"#);
    c.receive(&a).does(r#"{"unset":["x"]}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"x":"winner"}"#);
    assert_eq!(meet(&mut a, &mut c), r#"{"x":"other"}"#);
    assert_eq!(meet(&mut b, &mut c), r#"{"x":"other"}"#);
}

/// Replica `a` deletes the item and starts from an empty state, while `b` continues from `a`'s
/// earlier state.
#[test]
fn operation_after_delete_does_not_restore_deleted_writes() {
    let (mut a, mut b) = two_replicas();
    a.does(r#"{"set":{"x":1}}"#);
    b.receive(&a).does(r#"{"set":{"y":1}}"#);
    a.forget();
    a.does(r#"{"set":{"z":1}}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"y":1,"z":1}"#);
}

#[test]
fn rejects_invalid_operation_with_expected_format() {
    let deep = format!("{{\"set\":{{\"a\":{}{}}}}}", "[".repeat(80), "]".repeat(80));
    let large = format!("{{\"set\":{{\"a\":\"{}\"}}}}", "x".repeat(1 << 20));
    let long = format!("{{\"unset\":[[\"{}\"]]}}", "x".repeat(1000));
    for (invalid, message) in [
        ("", "unexpected end of input, expected a JSON value"),
        ("null", "expected a JSON object"),
        ("{}", "this object is empty"),
        ("{\"clear\":false}", "clear must be true"),
        ("{\"set\":{\"a\":1}", "expected a comma or }"),
        ("{\"put\":{\"a\":1}}", "unknown key \"put\""),
        ("{\"a\":1}", "unknown key \"a\""),
        ("{\"set\":{\"a\":1},\"unset\":[\"b\"]}", "one key, found \"set\" and \"unset\""),
        ("{\"set\":{}}", "set requires at least one field"),
        ("{\"set\":1}", "set takes an object of fields"),
        ("{\"set\":[\"a\",1]}", "set takes an object of fields"),
        ("{\"set\":\"a\"}", "set takes an object of fields"),
        ("{\"set\":{\"a\":1,\"a\":2}}", "the key \"a\" is duplicated"),
        ("{\"set\":{\"a\":{\"b\":1,\"b\":1}}}", "the key \"b\" is duplicated"),
        ("{\"set\":{\"a\":12345678901234567890}}", "send a larger one as a string"),
        ("{\"set\":{\"a\":0.1000000000000000055}}", "round it"),
        ("{\"set\":{1:1}}", "expected a quoted object key"),
        ("{\"unset\":[]}", "unset requires at least one field"),
        ("{\"unset\":\"a\"}", "unset takes an array of names"),
        ("{\"unset\":{\"a\":1}}", "unset takes an array of names"),
        ("{\"unset\":[\"a\",1]}", "must be strings, found 1"),
        ("{\"unset\":[null]}", "must be strings, found null"),
        (&long, "xx…"),
        (&deep, "nests more than 64 deep"),
        (&large, "at most 1048576"),
    ] {
        let error =
            LwwMap::apply(&item(), None, invalid.as_bytes(), &event(1, 1)).expect_err(invalid);
        assert!(
            error.starts_with("an operation on a map is {\"set\":{\"name\":\"Ada\""),
            "{error}"
        );
        assert!(error.contains(message), "{error}");
        assert!(error.len() < 400, "{error}");
    }
}

/// Violates each encoding rule in turn. The `or-set` test of the same name covers the rules for
/// keys and actors.
#[test]
fn rejects_corrupt_states_with_reason() {
    // Actor `a` has counter 5. Its write with dot 3 set `x` to 1 at time 9.
    let valid = [1, 1, 1, b'a', 5, 1, 1, b'x', 1, 0, 2, 9, 1, b'1'];
    assert_eq!(view::<LwwMap>(&valid), r#"{"x":1}"#);
    for cut in 0..valid.len() {
        assert!(LwwMap::render(&valid[..cut]).is_err(), "cut at {cut}");
    }
    assert!(LwwMap::render(&[&valid[..], &[0]].concat()).is_err());
    for (at, byte, message) in [
        (0, 2, "unknown format version"),
        (7, 0xff, "a key is not UTF-8"),
        (8, 0, "keys are not in order"),
        (10, 5, "a dot counter is out of range"),
        (11, 0x80, "unexpected end of input"),
        (12, 0, "a value is not canonical JSON"),
        (13, b'x', "a value is not canonical JSON"),
        (13, 0xff, "a value is not UTF-8"),
    ] {
        let mut corrupt = valid;
        corrupt[at] = byte;
        let error = LwwMap::render(&corrupt).expect_err(message);
        assert!(error.contains(message), "byte {at} as {byte}: {error}");
        assert!(error.starts_with("invalid lww-map state: "), "{error}");
    }
}

/// The state stays under 2 KiB over 10,000 operations on 10 fields at five replicas.
#[test]
fn states_stay_small() {
    for (mix, sets_in_8) in [("as many sets as unsets", 4), ("sets alone", 8)] {
        let (mut replicas, largest) = run_workload::<LwwMap>(|rng, round| {
            let field = rng.below(10);
            if rng.below(8) < sets_in_8 {
                format!(r#"{{"set":{{"field {field}":{round}}}}}"#)
            } else {
                format!(r#"{{"unset":["field {field}"]}}"#)
            }
        });
        println!("{mix}: at most {largest} bytes");
        assert!(largest < 2048, "{mix}: {largest} bytes");
        // After syncing and unsetting every field, only the version vector remains.
        let mut last = replicas.remove(0);
        for replica in &replicas {
            last.receive(replica);
        }
        for field in 0..10 {
            last.does(&format!(r#"{{"unset":["field {field}"]}}"#));
        }
        let size = last.state().unwrap().len();
        assert!(size < 128, "{mix}: {size} bytes left of an empty map");
        for replica in &replicas {
            last.receive(replica);
        }
        assert_eq!(last.view(), "{}");
    }
}

/// A write to one field. Among a field's writes, the greatest wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FieldWrite {
    field: u8,
    written_at: u64,
    actor: Vec<u8>,
    counter: u64,
    value: u8,
}

/// A reference model that stores every write that a replica has seen.
#[derive(Clone, Default)]
struct MapModel {
    observed: BTreeSet<FieldWrite>,
    superseded: BTreeSet<FieldWrite>,
}

/// An operation on one or more fields. `Set` holds the timestamp, fields and value.
#[derive(Clone, Debug)]
enum Step {
    Set(u64, BTreeSet<u8>, u8),
    Unset(Vec<u8>),
}

impl MapModel {
    fn replace(&mut self, is_written: impl Fn(&u8) -> bool) {
        let seen = self.observed.iter().filter(|write| is_written(&write.field));
        self.superseded.extend(seen.cloned());
    }
}

impl Model<LwwMap> for MapModel {
    type Step = Step;

    fn step(&mut self, replica: &mut Replica<LwwMap>, step: &Step) {
        match step {
            Step::Set(now, fields, value) => {
                let pairs: Vec<String> =
                    fields.iter().map(|field| format!("\"f{field}\":{value}")).collect();
                let operation = format!(r#"{{"set":{{{}}}}}"#, pairs.join(","));
                let dot = replica.at(*now).does(&operation).dot();
                self.replace(|field| fields.contains(field));
                self.observed.extend(fields.iter().map(|field| FieldWrite {
                    field: *field,
                    written_at: *now,
                    actor: dot.actor.clone(),
                    counter: dot.counter,
                    value: *value,
                }));
            }
            Step::Unset(fields) => {
                let names: Vec<String> =
                    fields.iter().map(|field| format!("\"f{field}\"")).collect();
                replica.does(&format!(r#"{{"unset":[{}]}}"#, names.join(",")));
                self.replace(|field| fields.contains(field));
            }
        }
    }

    fn merge_from(&mut self, other: &MapModel) {
        self.observed.extend(other.observed.iter().cloned());
        self.superseded.extend(other.superseded.iter().cloned());
    }

    fn view(&self) -> Option<String> {
        let mut winners = BTreeMap::new();
        // Writes are sorted, so each field's winner is inserted last.
        for write in self.observed.difference(&self.superseded) {
            winners.insert(format!("f{}", write.field), write.value);
        }
        serde_json::to_string(&winners).ok()
    }
}

/// Generates histories with colliding, non-monotonic timestamps, as clock skew produces them.
fn histories() -> Histories<LwwMap, MapModel> {
    let field_lists = vec(0..3u8, 1..3);
    let set = (0..3u64, field_lists.clone(), 0..9u8)
        .prop_map(|(now, fields, value)| Step::Set(now, fields.into_iter().collect(), value));
    Histories::new(prop_oneof![4 => set, 2 => field_lists.prop_map(Step::Unset)])
}

kinfold_histories::tests!(LwwMap, histories(), r#"{"set":{"a":1}}"#);

#[test]
fn array_applies_its_operations_in_order() {
    histories().check_arrays();
}

#[test]
fn array_with_a_scope_unsets_what_was_read_and_what_it_has_set() {
    let (mut a, mut b) = two_replicas();
    let read = a.does(r#"{"set":{"read":1,"set again":1}}"#).dot();
    a.receive(b.does(r#"{"set":{"unread":2,"overwritten":2}}"#));
    let operations = r#"[
        {"set":{"own":9,"kept":9,"overwritten":9}},
        {"unset":["read","set again","unread","own","overwritten"]},
        {"set":{"set again":3,"kept":3}}
    ]"#;
    a.does(&scoped(&read, operations));
    assert_eq!(meet(&mut a, &mut b), r#"{"kept":3,"set again":3,"unread":2}"#);
}
