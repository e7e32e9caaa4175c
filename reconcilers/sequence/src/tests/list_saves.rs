//! Tests that list entries keep their identity across concurrent saves.

use kinfold_reconciler::{SampleRng, VERSION_TOO_OLD};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{Node, save_in_turn};

#[test]
fn concurrent_changes_to_one_entry_merge() {
    let (open, done) = (r#"{"id":1,"n":1}"#, r#"{"done":true,"id":1,"n":1}"#);
    let (more, both) = (r#"{"id":1,"n":2}"#, r#"{"done":true,"id":1,"n":2}"#);
    for [one, other, merged] in [
        [[done, "7,8"], [done, "7,8"], [done, "7,8"]],
        [[done, "7,8"], ["7,8", open], ["7,8", done]],
        [[done, "7,8"], [more, "7,8"], [both, "7,8"]],
        [[done, "7,8"], ["7,8", more], ["7,8", both]],
        [[done, "7,8"], [r#"{"done":null,"id":1,"n":2}"#, "7,8"], [both, "7,8"]],
        [[done, "7,8"], [open, "6,7,8"], [done, "6,7,8"]],
    ] {
        let [start, one, other, merged] =
            [[open, "7,8"], one, other, merged].map(|parts| format!("[{}]", parts.join(",")));
        assert_eq!(save_in_turn::<true>(&start, &[(0, &one), (1, &other)]), merged);
        assert_eq!(save_in_turn::<true>(&start, &[(0, &other), (1, &one)]), merged);
    }
}

#[test]
fn entries_without_id_are_deduplicated_by_value_and_position() {
    for (saves, merged) in [
        (&[(0, "[7,2,3]"), (1, "[7,2,3]")][..], "[7,2,3]"),
        (&[(0, "[7,8,3]"), (1, "[1,8,3]")], "[7,8,3]"),
        (&[(0, "[7,2,3]"), (1, "[7,8,3]")], "[7,8,3]"),
        (&[(0, "[1,8,3]"), (1, "[7,8,3]")], "[7,8,3]"),
        (&[(0, "[7,2,3]"), (1, "[7,2,3]"), (1, "[9,2,3]")], "[9,2,3]"),
        (&[(0, "[7,2,3]"), (1, "[7,2,3]"), (1, "[2,3,7]")], "[2,3,7]"),
        (&[(0, "[7,1,2,3]"), (1, "[7,7,1,2,3]")], "[7,7,1,2,3]"),
        (&[(0, "[7,1,2,3]"), (1, "[1,2,3,7]")], "[7,1,2,3,7]"),
    ] {
        assert_eq!(save_in_turn::<true>("[1,2,3]", saves), merged, "{saves:?}");
    }
}

#[test]
fn operations_merge_entries_by_id() {
    let mut node = Node::<true>::new(1);
    node.edit_latest(r#"[{"id":1},7]"#, true);
    let seen = node.writes.clone();
    let tick = r#"{"at":0,"delete":1,"insert":{"done":true,"id":1}}"#;
    for operation in [tick, tick, r#"{"at":0,"move":1,"to":1}"#] {
        node.edit(&seen, operation, false).expect("the edit is valid");
    }
    assert_eq!(node.view(), r#"[7,{"done":true,"id":1}]"#);
}

#[test]
fn save_that_would_drop_a_concurrent_change_is_rejected() {
    let (removed, moved) = ("[7,8,9]", r#"[7,8,9,{"id":1}]"#);
    let (ring, knock) = (r#"[{"id":1,"n":"ring"},7,8,9]"#, r#"[{"id":1,"n":"knock"},7,8,9]"#);
    let (without_seven, seven_last) = (r#"[{"id":1},8,9]"#, r#"[{"id":1},8,9,7]"#);
    for pair in [[ring, knock], [ring, removed], [moved, removed], [seven_last, without_seven]] {
        for [first, second] in [pair, [pair[1], pair[0]]] {
            let mut node = Node::<true>::new(1);
            node.edit_latest(r#"[{"id":1},7,8,9]"#, true);
            let seen = node.writes.clone();
            node.edit_latest(first, true);
            assert_eq!(node.edit(&seen, second, true), Err(VERSION_TOO_OLD.into()), "{second}");
            node.edit(&seen, first, true).expect("an equal change is no conflict");
            assert_eq!(node.view(), first);
        }
    }
}

#[test]
fn numbers_are_read_as_written_and_compared_by_value() {
    let mut node = Node::<true>::new(1);
    node.edit_latest(r#"[1.0,{"id":1,"n":2.50}]"#, true);
    let seen = node.writes.clone();
    node.edit_latest(r#"[1,{"id":1,"n":2.5}]"#, true);
    assert_eq!(node.view(), r#"[1.0,{"id":1,"n":2.50}]"#);
    node.edit_latest(r#"[{"id":1,"n":3.0}]"#, true);
    node.edit(&seen, r#"[1,{"id":1,"n":2.5,"x":0}]"#, true).expect("the edit is valid");
    assert_eq!(node.view(), r#"[{"id":1,"n":3.0,"x":0}]"#);
}

proptest! {
    /// Three users move entries and set their own fields, without ever reading again.
    #[test]
    fn each_id_appears_once_with_every_field(seed: u64, len in 1..12_u64, rounds in 2..12) {
        let mut rng = SampleRng::new(seed);
        let mut expected: Vec<Value> = (0..len).map(|id| json!({"id": id})).collect();
        let (start, mut copies) = (json!(expected).to_string(), vec![expected.clone(); 3]);
        let mut saves = Vec::new();
        for round in 0..rounds {
            let user = rng.below(3) as usize;
            for _ in 0..1 + rng.below(3) {
                let (copy, index) = (&mut copies[user], rng.below(len) as usize);
                if rng.below(2) == 0 {
                    let entry = copy.remove(index);
                    copy.insert(rng.below(len) as usize, entry);
                } else {
                    let id = copy[index]["id"].as_u64().expect("an id") as usize;
                    let (field, value) = if rng.below(2) == 0 { (3, 0) } else { (user, round) };
                    copy[index][field.to_string()] = json!(value);
                    expected[id][field.to_string()] = json!(value);
                }
            }
            saves.push((user, json!(copies[user]).to_string()));
        }
        let saves: Vec<_> = saves.iter().map(|(user, copy)| (*user, &copy[..])).collect();
        let mut merged: Vec<Value> = serde_json::from_str(&save_in_turn::<true>(&start, &saves)).expect("a list");
        merged.sort_by_key(|entry| entry["id"].as_u64());
        assert_eq!(merged, expected, "{saves:?}");
    }

    #[test]
    fn same_save_counts_once(lists in prop::array::uniform2(prop::collection::vec(0..8, 0..12))) {
        let [start, saved] = lists.map(|list| json!(list).to_string());
        assert_eq!(save_in_turn::<true>(&start, &[(0, &saved), (1, &saved)]), saved);
    }
}
