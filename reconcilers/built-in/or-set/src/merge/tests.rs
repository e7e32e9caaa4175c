//! Tests `or-set` with examples and against a reference model that keeps every addition and a
//! tombstone for each removed one.

use std::collections::BTreeSet;

use kinfold_histories::{Histories, Model, run_workload, scoped};
use kinfold_reconciler::testing::{Replica, event, item, meet, view};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn two_replicas() -> (Replica<OrSet>, Replica<OrSet>) {
    (Replica::new(1), Replica::new(2))
}

#[test]
fn single_replica_behaves_as_sorted_set() {
    let (mut a, _) = two_replicas();
    assert_eq!(a.does(r#"{"add":"pear"}"#).view(), r#"["pear"]"#);
    assert_eq!(a.does(r#"{"add":"pear"}"#).view(), r#"["pear"]"#);
    assert_eq!(
        a.does(r#"{"add_all":["apple",10,9,null,{"b":1,"a":[]},[2]]}"#).view(),
        r#"[null,9,10,"apple","pear",[2],{"a":[],"b":1}]"#
    );
    assert_eq!(
        a.does(r#"{"remove_all":["apple","fig",9,[2]]}"#).view(),
        r#"[null,10,"pear",{"a":[],"b":1}]"#
    );
    assert_eq!(a.does(r#"{"remove":{"a":[],"b":1.0}}"#).view(), r#"[null,10,"pear"]"#);
    assert_eq!(a.does(r#"{"add":["x","y"]}"#).view(), r#"[null,10,"pear",["x","y"]]"#);
    assert_eq!(a.does(r#"{"remove_all":[null,10,"pear",["x","y"]]}"#).view(), "[]");
    assert_eq!(a.does(r#"{"remove":"pear"}"#).view(), "[]");
}

#[test]
fn equal_values_are_one_element() {
    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add":1}"#).does(r#"{"add":"\u0061"}"#).does(r#"{"add":{"x":1,"y":2}}"#);
    b.does(r#"{"add":1.0}"#).does(r#"{"add":"a"}"#).does(r#"{"add":{"y":2,"x":1e0}}"#);
    assert_eq!(meet(&mut a, &mut b), r#"[1,"a",{"x":1,"y":2}]"#);
    a.does(r#"{"remove":10e-1}"#).does(r#"{"remove":"1"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"["a",{"x":1,"y":2}]"#);
}

#[test]
fn a_removed_element_stays_removed() {
    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add_all":["apple","pear"]}"#);
    b.receive(&a);
    a.does(r#"{"remove":"pear"}"#);
    b.does(r#"{"add":"fig"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"["apple","fig"]"#);
}

#[test]
fn remove_affects_only_observed_additions() {
    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add":"apple"}"#);
    b.receive(&a).does(r#"{"remove":"apple"}"#);
    a.does(r#"{"add":"apple"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"["apple"]"#, "added again meanwhile");
    b.does(r#"{"remove":"apple"}"#);
    assert_eq!(meet(&mut a, &mut b), "[]");

    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add":"apple"}"#);
    b.does(r#"{"remove":"apple"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"["apple"]"#, "the removal did not observe the apple");

    // The removal observes only one of two concurrent additions of the element.
    let (mut a, mut b) = two_replicas();
    let mut c = Replica::new(3);
    a.does(r#"{"add":"apple"}"#);
    b.does(r#"{"add":"apple"}"#);
    c.receive(&a).does(r#"{"remove":"apple"}"#);
    a.receive(&c);
    assert_eq!(meet(&mut a, &mut b), r#"["apple"]"#);
}

/// Replica `a` deletes the item and starts from an empty state, while `b` continues from `a`'s
/// earlier state.
#[test]
fn operation_after_delete_does_not_restore_deleted_writes() {
    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add":"apple"}"#);
    b.receive(&a).does(r#"{"add":"pear"}"#);
    a.forget();
    a.does(r#"{"add":"fig"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"["fig","pear"]"#);
}

#[test]
fn rejects_invalid_operation_with_expected_format() {
    let deep = format!("{{\"add\":{}{}}}", "[".repeat(80), "]".repeat(80));
    let large = format!("{{\"add\":\"{}\"}}", "x".repeat(1 << 20));
    let long = format!("{{\"{}\":1}}", "x".repeat(1000));
    for (invalid, message) in [
        ("", "unexpected end of input, expected a JSON value"),
        ("null", "expected a JSON object"),
        ("{}", "this object is empty"),
        ("{\"clear\":false}", "clear must be true"),
        ("{\"add\":}", "invalid character, expected a JSON value"),
        ("{\"add\":1} x", "trailing characters"),
        ("{\"insert\":1}", "unknown key \"insert\""),
        ("{\"Add\":1}", "unknown key \"Add\""),
        (&long, "xx…"),
        ("{\"add\":1,\"remove\":2}", "one key, found \"add\" and \"remove\""),
        ("{\"add\":1,\"add\":1}", "the key \"add\" is duplicated"),
        ("{\"add\":{\"a\":1,\"a\":2}}", "the key \"a\" is duplicated"),
        ("{\"add\":9007199254740993}", "send a larger one as a string"),
        ("{\"add\":0.1000000000000000055}", "round it"),
        ("{\"add\":\"\\ud800\"}", "unpaired surrogate"),
        ("{\"add_all\":1}", "add_all takes an array of at least one value"),
        ("{\"add_all\":[]}", "add_all takes an array of at least one value"),
        ("{\"remove_all\":{\"a\":1}}", "remove_all takes an array"),
        (&deep, "nests more than 64 deep"),
        (&large, "at most 1048576"),
    ] {
        let error =
            OrSet::apply(&item(), None, invalid.as_bytes(), &event(1, 1)).expect_err(invalid);
        assert!(error.starts_with("an operation on a set is {\"add\":\"apple\"}, "), "{error}");
        assert!(error.contains(message), "{error}");
        assert!(error.len() < 400, "{error}");
    }
}

/// Violates each encoding rule in turn.
#[test]
fn rejects_corrupt_states_with_reason() {
    // The version vector is {a: 5, b: 7}. `1` was added with dots (a, 5) and (b, 3), and `2` with
    // (b, 7).
    let valid = [1, 2, 1, b'a', 5, 1, b'b', 7, 2, 1, b'1', 2, 0, 0, 1, 4, 1, b'2', 1, 1, 0];
    assert_eq!(view::<OrSet>(&valid), "[1,2]");
    for cut in 0..valid.len() {
        assert!(OrSet::render(&valid[..cut]).is_err(), "cut at {cut}");
    }
    assert!(OrSet::render(&[&valid[..], &[0]].concat()).is_err());
    for (at, byte, message) in [
        (0, 2, "unknown format version"),
        (4, 0, "actors are not in order"),
        (6, b'a', "actors are not in order"),
        (10, 0xff, "a key is not UTF-8"),
        (10, b'x', "an element is not canonical JSON"),
        (10, b'2', "keys are not in order"),
        (10, b'3', "keys are not in order"),
        (11, 0, "keys are not in order"),
        (12, 1, "writes are not in order"),
        (12, 2, "a write has an invalid actor index"),
        (13, 5, "a dot counter is out of range"),
        (13, 9, "a dot counter is out of range"),
        (20, 0x80, "unexpected end of input"),
        (8, 1, "trailing bytes"),
    ] {
        let mut corrupt = valid;
        corrupt[at] = byte;
        let error = OrSet::render(&corrupt).expect_err(message);
        assert!(error.contains(message), "byte {at} as {byte}: {error}");
        assert!(error.starts_with("invalid or-set state: "), "{error}");
    }
}

/// The state stays under 2 KiB over 10,000 operations on 10 elements at five replicas.
#[test]
fn states_stay_small() {
    for (mix, adds_in_8) in [("as many adds as removes", 4), ("adds alone", 8)] {
        let (mut replicas, largest) = run_workload::<OrSet>(|rng, _| {
            let element = rng.below(10);
            let name = if rng.below(8) < adds_in_8 { "add" } else { "remove" };
            format!(r#"{{"{name}":"element {element}"}}"#)
        });
        println!("{mix}: at most {largest} bytes");
        assert!(largest < 2048, "{mix}: {largest} bytes");
        // After syncing and removing every element, only the version vector remains.
        let mut last = replicas.remove(0);
        for replica in &replicas {
            last.receive(replica);
        }
        for element in 0..10 {
            last.does(&format!(r#"{{"remove":"element {element}"}}"#));
        }
        let size = last.state().unwrap().len();
        assert!(size < 128, "{mix}: {size} bytes left of an empty set");
        for replica in &replicas {
            last.receive(replica);
        }
        assert_eq!(last.view(), "[]");
    }
}

/// A reference model that stores every addition as (element, actor, counter).
#[derive(Clone, Default)]
struct SetModel {
    observed: BTreeSet<(u8, Vec<u8>, u64)>,
    removed: BTreeSet<(u8, Vec<u8>, u64)>,
}

/// An operation on one or more elements.
#[derive(Clone, Debug)]
enum Step {
    Add(Vec<u8>),
    Remove(Vec<u8>),
}

impl Model<OrSet> for SetModel {
    type Step = Step;

    fn step(&mut self, replica: &mut Replica<OrSet>, step: &Step) {
        let (name, Step::Add(elements) | Step::Remove(elements)) = match step {
            Step::Add(_) => ("add", step),
            Step::Remove(_) => ("remove", step),
        };
        replica.does(&match elements[..] {
            [element] => format!(r#"{{"{name}":{element}}}"#),
            _ => format!(r#"{{"{name}_all":{elements:?}}}"#),
        });
        let seen = |addition: &&(u8, Vec<u8>, u64)| elements.contains(&addition.0);
        match step {
            Step::Add(_) => {
                let dot = replica.dot();
                let added =
                    elements.iter().map(|element| (*element, dot.actor.clone(), dot.counter));
                self.observed.extend(added);
            }
            Step::Remove(_) => self.removed.extend(self.observed.iter().filter(seen).cloned()),
        }
    }

    fn merge_from(&mut self, other: &SetModel) {
        self.observed.extend(other.observed.iter().cloned());
        self.removed.extend(other.removed.iter().cloned());
    }

    fn view(&self) -> Option<String> {
        let live = self.observed.difference(&self.removed);
        let elements: BTreeSet<u8> = live.map(|(element, ..)| *element).collect();
        serde_json::to_string(&elements).ok()
    }
}

fn histories() -> Histories<OrSet, SetModel> {
    let element_lists = vec(0..3u8, 1..3);
    Histories::new(prop_oneof![
        3 => element_lists.clone().prop_map(Step::Add),
        2 => element_lists.prop_map(Step::Remove),
    ])
}

kinfold_histories::tests!(OrSet, histories(), r#"{"add":"a"}"#);

#[test]
fn array_applies_its_operations_in_order() {
    histories().check_arrays();
}

#[test]
fn array_with_a_scope_removes_what_was_read_and_its_own_additions() {
    let (mut a, mut b) = two_replicas();
    let read = a.does(r#"{"add_all":["read","read again","both"]}"#).dot();
    a.receive(b.does(r#"{"add_all":["unread","both","added twice"]}"#));
    let operations = r#"[
        {"add_all":["own","kept","added twice"]},
        {"remove_all":["read","read again","both","unread","own","added twice"]},
        {"add":"read again"}
    ]"#;
    a.does(&scoped(&read, operations));
    assert_eq!(meet(&mut a, &mut b), r#"["added twice","both","kept","read again","unread"]"#);
    let error = a.apply(&scoped(&read, r#"[{"add":1},{"clear":true}]"#)).unwrap_err();
    assert!(error.starts_with("operation at index 1: an array with a Kinfold-Context"), "{error}");
}
