//! Which element of an array a change applies to.

use kinfold_reconciler::document::{Details, Format};
use serde_json::json;

use crate::merges::check;
use crate::replica::{Replica, details, parse, set_fields};

#[test]
fn edit_follows_an_element_with_a_key() {
    set_fields(r#"{"/lines":{"key":"sku"},"/lines/*/n":"sum"}"#);
    for key in ["id", "_id", "uuid", "sku"] {
        let name = if key == "sku" { "lines" } else { "cards" };
        let document = |rows: &[(u8, u8, u8)]| {
            let rows = rows.iter().map(|(id, at, n)| json!({key: id, "at": at, "n": n}));
            json!({name: Vec::from_iter(rows)}).to_string()
        };
        let base = document(&[(1, 0, 1), (2, 1, 1)]);
        let (moved, edited) =
            (document(&[(2, 0, 1), (1, 1, 1)]), document(&[(1, 0, 5), (2, 1, 1)]));
        check([&base, &moved, &edited], &document(&[(2, 0, 1), (1, 1, 5)]), "[]");
    }
    let (first, second) =
        (r#"{"lines":[{"sku":"tea","n":1}]}"#, r#"{"lines":[{"sku":"tea","n":2}]}"#);
    check([r#"{"lines":[]}"#, first, second], r#"{"lines":[{"sku":"tea","n":3}]}"#, "[]");
}

#[test]
fn repeated_id_identifies_no_element() {
    let [ada, bob, admin] =
        [r#"{"id":0,"n":"Ada"}"#, r#"{"id":0,"n":"Bob"}"#, r#"{"admin":true,"id":0,"n":"Ada"}"#];
    check(
        [&format!("[{ada},{bob}]"), &format!("[{bob}]"), &format!("[{admin},{bob}]")],
        &format!("[{bob}]"),
        &format!(r#"[{{"path":"","values":[[{bob}],[{admin},{bob}]]}}]"#),
    );
}

#[test]
fn unchanged_save_keeps_an_element_whose_id_was_repeated() {
    let mut replica = Replica::with(r#"[{"id":1,"n":"a"},{"id":1,"n":"b"}]"#);
    replica.save(r#"[{"id":1,"n":"b"}]"#);
    let seen = replica.context.clone();
    replica.save(r#"[{"id":1,"n":"c"}]"#);
    replica.put(r#"[{"id":1,"n":"b"}]"#, &seen);
    assert_eq!((replica.json(), replica.conflicts()), (json!([{"id": 1, "n": "c"}]), json!([])));
}

#[test]
fn move_does_not_bring_back_a_removed_element_with_an_id() {
    let (base, moved) = (r#"[{"id":1},{"id":2},{"id":3}]"#, r#"[{"id":2},{"id":3},{"id":1}]"#);
    let removed = r#"[{"id":2},{"id":3}]"#;
    let mut replica = check([base, removed, moved], removed, "[]");
    replica.save(base);
    assert_eq!(replica.text(), base);
}

#[test]
fn edit_of_a_replaced_element_is_a_conflict() {
    let [bob, ada] = ["Bob", "Ada"].map(|name| format!(r#"[{{"name":"{name}","role":"viewer"}}]"#));
    let promoted = r#"[{"name":"Bob","role":"admin"}]"#;
    let patches = [
        r#"[{"op":"replace","path":"/0","value":{"name":"Ada","role":"viewer"}}]"#,
        r#"[{"op":"replace","path":"/0/role","value":"admin"}]"#,
    ];
    for first in [&ada, patches[0]] {
        let conflicts = r#"[{"path":"","values":[[{"name":"Ada","role":"viewer"}],
            [{"name":"Bob","role":"admin"}]]}]"#;
        check([&bob, first, patches[1]], &ada, conflicts);
        let conflicts = r#"[{"path":"/0","values":[{"name":"Bob","role":"admin"},{"name":"Ada","role":"viewer"}]}]"#;
        check([&bob, first, promoted], promoted, conflicts);
    }
}

#[test]
fn two_replacements_of_one_element_keep_the_length() {
    for values in [
        [json!("a"), json!("b")],
        [json!({"a": 1}), json!({"b": 1})],
        [json!({"id": 1}), json!([2])],
    ] {
        let [first, second] = [0, 1]
            .map(|n| json!([{"op": "replace", "path": "/1", "value": values[n]}]).to_string());
        let conflicts = json!([{"path": "/1", "values": [values[1], values[0]]}]).to_string();
        let expected = json!([null, values[1], null]).to_string();
        check(["[null,null,null]", &first, &second], &expected, &conflicts);
        check(["[null,null,null]", &second, &second], &expected, "[]");
    }
    check(["[0,0,0,0,0]", "[1,0,2,0,0]", "[0,3,0,4,0]"], "[1,3,2,4,0]", "[]");
    check(["[0,1,0,0]", "[0,0,1,0]", "[0,1,0,2]"], "[0,0,1,2]", "[]");
}

#[test]
fn index_is_a_place_in_a_grid_or_among_vacancies() {
    let [base, moved] = [r#"[["ann",null],[null,null]]"#, r#"[[null,null],["ann",null]]"#];
    check([base, moved, r#"[["ann","bob"],[null,null]]"#], r#"[[null,"bob"],["ann",null]]"#, "[]");
    let rows =
        ["[[0,0,1],[0,0,0],[0,0,0]]", "[[1,0,1],[0,0,1],[0,0,0]]", "[[0,1,1],[0,0,0],[0,0,0]]"];
    check(rows, "[[1,1,1],[0,0,1],[0,0,0]]", "[]");
    let seats =
        [r#"["ann",null,null,"cy"]"#, r#"[null,null,"ann","cy"]"#, r#"["ann","bob",null,"cy"]"#];
    check(seats, r#"[null,"bob","ann","cy"]"#, "[]");
    let seats = [r#"["ann",null,"bob"]"#, r#"[null,"ann","bob"]"#, r#"["ann","bob",null]"#];
    check(seats, r#"[null,"bob",null]"#, r#"[{"path":"/1","values":["bob","ann"]}]"#);
}

#[test]
fn element_with_another_name_is_another_element() {
    let member = |name: &str, role: &str| json!([{"name": name, "city": "Rome", "team": "red", "role": role}]);
    let (bob, promoted) = (member("bob", "dev"), member("ann", "admin"));
    let conflicts = json!([{"path": "", "values": [bob, promoted]}]).to_string();
    let promotion = r#"[{"op":"replace","path":"/0/role","value":"admin"}]"#;
    let bob = bob.to_string();
    check([&member("ann", "dev").to_string(), &bob, promotion], &bob, &conflicts);
}

#[test]
fn removal_inside_a_moved_element_is_a_conflict() {
    for fields in ["{}", r#"{"/*/members":"set"}"#] {
        set_fields(fields);
        let admins = |members: &[&str]| json!({"name": "admins", "members": members});
        let (moved, removed) =
            (json!([1, 2, admins(&["ann", "eve"])]), json!([admins(&["ann"]), 1, 2]));
        let conflicts = json!([{"path": "", "values": [moved, removed]}]).to_string();
        let (base, moved) = (json!([admins(&["ann", "eve"]), 1, 2]).to_string(), moved.to_string());
        let mut replica = check([&base, &removed.to_string(), &moved], &moved, &conflicts);
        replica.patch(&json!([{"op": "replace", "path": "", "value": removed}]).to_string());
        assert_eq!((replica.json(), replica.conflicts()), (removed, json!([])));
    }
    let moved = r#"[{"op":"move","from":"/a","path":"/b"}]"#;
    let conflicts = r#"[{"path":"/a","removed":0,"values":[null,{"x":1}]}]"#;
    let documents = [r#"{"a":{"x":1,"y":1}}"#, r#"{"a":{"x":1}}"#, moved];
    let mut replica = check(documents, r#"{"b":{"x":1,"y":1}}"#, conflicts);
    replica.patch(r#"{"a":null}"#);
    assert_eq!(replica.conflicts(), json!([]));
}

#[test]
fn element_that_is_moved_twice_appears_once() {
    check(["[1,2,3,4]", "[2,3,4,1]", "[2,3,1,4]"], "[2,3,1,4]", "[]");
    let conflicts = r#"[{"path":"/3","removed":1,"values":[1,null]}]"#;
    check(["[1,2,3,4]", "[2,3,4,1]", "[2,3,4]"], "[2,3,4,1]", conflicts);
}

#[test]
fn replaced_element_can_return() {
    for [old, new] in [[json!({"id": 1}), json!({"id": 2})], [json!(["a"]), json!(["b"])]] {
        let mut replica = Replica::with(&json!([old]).to_string());
        replica.patch(&json!([{"op": "replace", "path": "/0", "value": new}]).to_string());
        for document in [json!([old, new]), json!([old]), json!([]), json!([old])] {
            replica.save(&document.to_string());
            assert_eq!((replica.json(), replica.conflicts()), (document, json!([])));
        }
    }
}

#[test]
fn attempts_with_one_key_are_one_append() {
    let patch = r#"[{"op":"add","path":"/-","value":5}]"#;
    for (format, body) in [(Format::Whole, "[3,5]"), (Format::JsonPatch, patch)] {
        let mut merged = Replica::with("[3]");
        let start = merged.clone();
        for (actor, key) in (2..).zip([1, 2, 1, 2, 3]) {
            let details = Details { operation_id: Some(key), ..details(Some(&start.context)) };
            let mut replica = start.fork(actor);
            replica.write_with(format, body, Some(&start.context), &details).unwrap();
            merged.receive(&replica);
        }
        assert_eq!(merged.json(), json!([3, 5, 5, 5]));
    }
}

#[test]
fn repeated_values_of_two_creations_appear_as_often_as_in_each() {
    check(["{}", r#"{"a":[7,1,1,2]}"#, r#"{"a":[1,1,1,2,8]}"#], r#"{"a":[7,1,1,1,2,8]}"#, "[]");
}

#[test]
fn whole_element_keeps_its_position() {
    set_fields(r#"{"/*":"whole"}"#);
    let (base, changed) =
        (r#"[{"id":1},{"id":2},{"id":3}]"#, r#"[{"id":1},{"id":2},{"id":3,"x":1}]"#);
    let conflicts = r#"[{"path":"/2","removed":1,"values":[{"id":3,"x":1},null]}]"#;
    check([base, r#"[{"id":1},{"id":2}]"#, changed], changed, conflicts);
    let moved = r#"[{"id":3},{"id":1},{"id":2}]"#;
    check([base, moved, changed], r#"[{"id":3,"x":1},{"id":1},{"id":2}]"#, "[]");
}

#[test]
fn replaced_element_lists_each_of_its_concurrent_values() {
    crate::replica::set_fields(r#"{"/*":"whole"}"#);
    let mut replica = Replica::with(r#"[{"id":1,"n":0}]"#);
    let seen = replica.context.clone();
    for patch in [
        r#"[{"op":"replace","path":"/0/n","value":1}]"#,
        r#"[{"op":"replace","path":"/0/n","value":2}]"#,
        r#"[{"op":"replace","path":"/0","value":{"id":2}}]"#,
    ] {
        replica.write(Format::JsonPatch, patch, Some(&seen)).unwrap();
    }
    let values = json!([{"id": 2}, {"id": 1, "n": 2}, {"id": 1, "n": 1}]);
    assert_eq!(replica.conflicts(), json!([{"path": "/0", "values": values}]));
}

#[test]
fn each_change_inside_a_removed_value_is_listed() {
    let mut replica = Replica::with(r#"{"o":{"a":0,"b":0},"rows":[{"name":"A"}]}"#);
    let start = replica.context.clone();
    replica.patch(r#"[{"op":"replace","path":"/rows/0","value":{"name":"B"}}]"#);
    let replaced = replica.context.clone();
    let edit = |value: u64| {
        json!(["/o/a", "/rows/0/n"].map(|path| json!({"op": "add", "path": path, "value": value})))
    };
    for (patch, seen) in
        [(edit(1), &replaced), (json!({"o": null, "rows": []}), &replaced), (edit(2), &start)]
    {
        replica.write(Format::Patch, &patch.to_string(), Some(seen)).unwrap();
    }
    let rows = json!([[], [{"name": "B", "n": 1}], [{"name": "A", "n": 2}]]);
    let conflicts = json!([
        {"path": "/o", "removed": 0, "values": [null, {"a": 2, "b": 0}, {"a": 1, "b": 0}]},
        {"path": "/rows", "values": rows},
    ]);
    assert_eq!(replica.conflicts(), conflicts);
}

/// Applies a JSON Patch as an attempt of the request with this id.
fn attempt(replica: &mut Replica, patch: &str, id: u64, may_be_duplicate: bool) {
    let details = Details { operation_id: Some(id << 32 | id), may_be_duplicate, ..details(None) };
    replica.write_with(Format::JsonPatch, patch, None, &details).unwrap();
}

fn appends(values: &[&str]) -> String {
    let append = |value: &&str| format!(r#"{{"op":"add","path":"/log/-","value":{value}}}"#);
    format!("[{}]", Vec::from_iter(values.iter().map(append)).join(","))
}

#[test]
fn append_that_both_sides_of_a_partition_apply_counts_once() {
    for is_other_partial in [false, true] {
        let start = Replica::with(r#"{"log":[0]}"#);
        let (mut one, mut other) = (start.fork(2), start.fork(3));
        let retried = appends(&["7", r#"{"n":8}"#, "7"]);
        attempt(&mut one, &appends(&["1"]), 1, true);
        attempt(&mut one, &retried, 2, true);
        // Another request with an equal value is no duplicate.
        attempt(&mut one, &appends(&["7"]), 3, true);
        attempt(&mut other, &appends(&["2"]), 4, is_other_partial);
        attempt(&mut other, &retried, 2, is_other_partial);
        one.receive(&other);
        assert_eq!(one.text(), r#"{"log":[0,1,7,2,7,{"n":8},7]}"#);
        assert_eq!(one.conflicts(), serde_json::json!([]));

        // The hidden copy does not return when the shown one is removed.
        one.patch(r#"[{"op":"remove","path":"/log/5"}]"#);
        other.receive(&one);
        assert_eq!(other.text(), r#"{"log":[0,1,7,2,7,7]}"#);
    }
}

#[test]
fn equal_insertions_of_one_attempt_are_all_kept() {
    let mut replica = Replica::with(r#"{"log":[0]}"#);
    let patch =
        r#"[{"op":"add","path":"/log/0","value":7},{"op":"add","path":"/log/-","value":7}]"#;
    attempt(&mut replica, patch, 1, true);
    attempt(&mut replica, &appends(&["1"; 300]), 2, true);
    assert_eq!(replica.json()["log"].as_array().unwrap().len(), 303);
}

#[test]
fn lines_appended_after_a_changed_line_follow_it() {
    let mut replica = Replica::with(r#"["import","load"]"#);
    let seen = replica.context.clone();
    for id in 0..12 {
        let lines = serde_json::json!(["import", "load\n", format!("line {id}")]).to_string();
        let details = Details { operation_id: Some(id * 0x1234_5678), ..details(Some(&seen)) };
        replica.write_with(Format::Whole, &lines, Some(&seen), &details).unwrap();
    }
    let lines = replica.json();
    assert_eq!((lines[1].as_str(), lines.as_array().unwrap().len()), (Some("load\n"), 14));
}

#[test]
fn changed_string_conflicts_with_its_own_counterpart() {
    check(
        [
            r#"["a","lr = 0.1","z"]"#,
            r##"["a","# tuned","lr = 0.2","z"]"##,
            r#"["a","lr = 0.3","z"]"#,
        ],
        r##"["a","# tuned","lr = 0.3","z"]"##,
        r#"[{"path":"/2","values":["lr = 0.3","lr = 0.2"]}]"#,
    );
    check(
        [r##"["# old","lr = 0.1"]"##, r#"["lr = 0.2"]"#, r##"["# old","lr = 0.3"]"##],
        r#"["lr = 0.3"]"#,
        r#"[{"path":"/0","values":["lr = 0.3","lr = 0.2"]}]"#,
    );
}

#[test]
fn concurrently_created_coordinates_are_a_conflict() {
    let mut replica = check(
        ["{}", r#"{"at":[9.1,47.1]}"#, r#"{"at":[9.2,-47.2]}"#],
        r#"{"at":[9.1,47.1,9.2,-47.2]}"#,
        r#"[{"path":"/at","values":[[9.1,47.1,9.2,-47.2],[9.2,-47.2],[9.1,47.1]]}]"#,
    );
    replica.patch(r#"{"at":[9.1,47.1]}"#);
    assert_eq!((replica.text(), replica.conflicts()), (r#"{"at":[9.1,47.1]}"#.into(), parse("[]")));
    check(["{}", r#"{"at":[1,2]}"#, r#"{"at":[1,2]}"#], r#"{"at":[1,2]}"#, "[]");
    check(["{}", r#"{"ratings":[4]}"#, r#"{"ratings":[5]}"#], r#"{"ratings":[4,5]}"#, "[]");
}

#[test]
fn changed_numbers_are_not_taken_for_a_shift() {
    check(["[10,20]", "[20,30]", "[10,25]"], "[20,25]", r#"[{"path":"/1","values":[25,30]}]"#);
    set_fields(r#"{"/*":"sum"}"#);
    check(["[3,4,9]", "[4,5,9]", "[4,5,9]"], "[5,6,9]", "[]");
    check(["[1,2,3,4]", "[2,3,4,5]", "[1,2,3,5]"], "[2,3,4,6]", "[]");
}

#[test]
fn equal_corrections_of_a_key_do_not_double_a_sum() {
    set_fields(r#"{"":{"key":"name"},"/*/g":"sum"}"#);
    let corrected = r#"[{"g":100,"name":"flour"}]"#;
    check([r#"[{"g":100,"name":"flor"}]"#, corrected, corrected], corrected, "[]");
    check(["[]", corrected, corrected], r#"[{"g":200,"name":"flour"}]"#, "[]");
}

#[test]
fn element_keeps_its_identity_when_it_gains_or_loses_an_id() {
    set_fields(r#"{"/*/n":"sum"}"#);
    check(
        [
            r#"[{"n":5,"note":"x","uuid":"u"}]"#,
            r#"[{"id":1,"n":6,"uuid":"u"}]"#,
            r#"[{"id":1,"n":6,"note":"x","uuid":"u"}]"#,
        ],
        r#"[{"id":1,"n":7,"uuid":"u"}]"#,
        "[]",
    );
    let without_id = r#"[{"n":6,"uuid":"u"}]"#;
    check(
        [r#"[{"id":1,"n":5,"uuid":"u"}]"#, without_id, without_id],
        r#"[{"n":7,"uuid":"u"}]"#,
        "[]",
    );
}

#[test]
fn reordered_numbers_are_moves() {
    let mut replica = Replica::with("[11,22,33]");
    let seen = replica.context.clone();
    replica.put("[22,11,33]", &seen);
    replica.put("[11,33,22]", &seen);
    let mut ids: Vec<u64> = serde_json::from_value(replica.json()).unwrap();
    ids.sort_unstable();
    assert_eq!(ids, [11, 22, 33]);
    set_fields(r#"{"/*":"sum"}"#);
    check(["[5,9,2]", "[2,5,9]", "[6,9,2]"], "[2,6,9]", "[]");
}

#[test]
fn places_keep_their_index_when_the_array_grows() {
    check(["[2,0]", "[3,0,0]", "[2,1]"], "[3,1,0]", "[]");
}

#[test]
fn two_creations_with_vacancies_or_sums_are_a_conflict() {
    set_fields(r#"{"/votes/*":"sum"}"#);
    for (field, creations) in
        [("forms", [r#"["one",""]"#, r#"["","many"]"#]), ("votes", ["[1,0]", "[0,1,0]"])]
    {
        let mut replica = Replica::with("{}");
        let seen = replica.context.clone();
        creations
            .iter()
            .for_each(|array| _ = replica.put(&format!(r#"{{"{field}":{array}}}"#), &seen));
        let conflicts = replica.conflicts();
        let values = conflicts[0]["values"].as_array().expect("a conflict");
        for array in creations.map(parse) {
            assert_eq!(values.iter().filter(|value| **value == array).count(), 1, "{conflicts}");
        }
    }
}
