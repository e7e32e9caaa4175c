//! Which element of an array a change applies to.

use kinfold_reconciler::document::{Details, Format, WriteError};
use serde_json::{Value, json};

use crate::merges::check;
use crate::replica::{Replica, details, set_fields};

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
        &format!("[{admin},{bob}]"),
        &format!(r#"[{{"path":"/0","removed":1,"values":[{admin},null]}}]"#),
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
    for label in ["name", "title", "user"] {
        let member = |name: &str, role: &str| json!({label: name, "team_id": "t7", "office": "Rome", "role": role});
        let (eve, promoted) = (member("Eve", "viewer"), member("Ada", "admin"));
        let [base, saved, promotion] =
            [&member("Ada", "viewer"), &eve, &promoted].map(|it| json!([it]).to_string());
        let replacement = json!([{"op": "replace", "path": "/0", "value": eve}]).to_string();
        let patch = r#"[{"op":"replace","path":"/0/role","value":"admin"}]"#;
        let conflicts = |values: [&Value; 2]| json!([{"path": "/0", "values": values}]).to_string();
        for first in [&saved, &replacement] {
            let mut replica = check([&base, first, patch], &saved, &conflicts([&eve, &promoted]));
            replica.patch(&replacement);
            assert_eq!((replica.json(), replica.conflicts()), (json!([eve]), json!([])));
            match label {
                "user" => {
                    check([&base, first, &promotion], &promotion, &conflicts([&promoted, &eve]))
                }
                _ => check([&base, first, &promotion], &saved, &conflicts([&eve, &promoted])),
            };
        }
    }
}

#[test]
fn unique_name_or_title_identifies_an_element_wherever_it_moves() {
    for label in ["name", "title"] {
        let (ada, bob) = (
            |city: &str, role: &str| json!({label: "Ada", "city": city, "role": role}),
            json!({label: "Bob"}),
        );
        let [base, moved, edited, merged] = [
            json!([ada("Bath", "viewer"), bob, 1]),
            json!([bob, 1, ada("Hull", "viewer")]),
            json!([ada("Bath", "editor"), bob, 1]),
            json!([bob, 1, ada("Hull", "editor")]),
        ]
        .map(|it| it.to_string());
        check([&base, &moved, &edited], &merged, "[]");
    }
}

#[test]
fn label_identifies_only_if_it_is_a_unique_scalar_that_no_earlier_one_contradicts() {
    for (before, after, other) in [
        (json!({"name": "Ada", "title": "CTO"}), json!({"name": "Eve", "title": "CTO"}), json!(0)),
        (json!({"name": "Ada"}), json!({"name": "Ada", "x": 1}), json!({"name": "Ada", "y": 1})),
        (json!({"name": {"first": "Ada"}}), json!({"name": {"first": "Ada"}, "x": 1}), json!(0)),
        (json!({"_id": {"$oid": "1"}}), json!({"_id": {"$oid": "1"}, "x": 1}), json!(0)),
        (json!({"user": {"id": 1}}), json!({"user": {"id": 1}, "x": 1}), json!(0)),
    ] {
        let mut promoted = before.clone();
        promoted["admin"] = json!(true);
        let [base, saved] = [&before, &after].map(|it| json!([it, other]).to_string());
        let conflicts = json!([{"path": "/0", "values": [after, promoted]}]).to_string();
        check(
            [&base, &saved, r#"[{"op":"add","path":"/0/admin","value":true}]"#],
            &saved,
            &conflicts,
        );
    }
}

#[test]
fn name_does_not_join_two_insertions() {
    let mut replica = Replica::with("[]");
    let seen = replica.context.clone();
    replica.put(r#"[{"name":"Ada","age":1}]"#, &seen);
    replica.put(r#"[{"name":"Ada","age":2}]"#, &seen);
    assert_eq!((replica.json().as_array().unwrap().len(), replica.conflicts()), (2, json!([])));
}

#[test]
fn edit_never_lands_in_a_later_element_with_the_same_key_or_value() {
    let (milk, done) =
        (json!({"id": 2, "what": "milk"}), json!({"id": 2, "what": "milk", "done": true}));
    let removals = [json!({"l": []}), json!({"l": null}), json!({"l": "none"})];
    let cases = [
        (&milk, json!({"id": 2, "what": "rent"})),
        (&json!({"name": "milk"}), json!({"name": "milk"})),
    ];
    for (removal, (old, new)) in
        removals.iter().flat_map(|it| cases.iter().map(move |case| (it, case)))
    {
        for earlier_uses in 0..3 {
            let mut replica = Replica::with(&json!({"l": [old]}).to_string());
            let reuse = |replica: &mut Replica, element: &Value| {
                replica.patch(&removal.to_string());
                replica.patch(&json!({"l": [element]}).to_string());
            };
            (0..earlier_uses).for_each(|_| reuse(&mut replica, old));
            let (seen, mut other) = (replica.context.clone(), replica.fork(2));
            reuse(&mut replica, new);
            let mut same = replica.clone();
            for replica in [&mut same, &mut other] {
                let patch = r#"[{"op":"add","path":"/l/0/done","value":true}]"#;
                replica.write(Format::JsonPatch, patch, Some(&seen)).unwrap();
            }
            other.receive(&replica);
            for replica in [same, other] {
                assert_eq!(replica.json(), json!({"l": [new]}), "{removal}");
                let conflicts = replica.conflicts();
                let [conflict] = &conflicts.as_array().unwrap()[..] else { panic!("{conflicts}") };
                assert_eq!(conflict["values"][1]["done"], true, "{removal}");
                if **old == milk && earlier_uses == 0 {
                    assert_eq!(*conflict, json!({"path": "/l/0", "values": [new, done]}));
                }
            }
        }
    }
}

#[test]
fn insertions_of_a_reused_key_are_one_element() {
    let mut replica = Replica::with("[]");
    let start = replica.context.clone();
    replica.save(r#"[{"id":1}]"#);
    replica.save("[]");
    let seen = replica.context.clone();
    replica.put(r#"[{"a":1,"id":1}]"#, &seen);
    replica.put(r#"[{"b":1,"id":1}]"#, &seen);
    assert_eq!(
        (replica.json(), replica.conflicts()),
        (json!([{"a": 1, "b": 1, "id": 1}]), json!([]))
    );
    replica.put(r#"[{"c":1,"id":1}]"#, &start);
    let values = json!([{"c": 1, "id": 1}, {"a": 1, "b": 1, "id": 1}, null]);
    assert_eq!(replica.conflicts(), json!([{"path": "/0", "removed": 2, "values": values}]));
}

#[test]
fn each_removed_element_has_its_own_conflict() {
    let rows =
        |done: bool| Value::from_iter((0..3).map(|id| json!({"id": id, "done": done && id > 0})));
    let (edited, kept) = (rows(true), json!([rows(false)[0]]));
    let conflict = |id: usize| json!({"path": "/1", "removed": 0, "values": [null, edited[id]]});
    let documents = [rows(false), kept.clone(), edited.clone()].map(|it| it.to_string());
    let [base, removed, saved] = documents.each_ref().map(String::as_str);
    let replica =
        check([base, removed, saved], removed, &json!([conflict(1), conflict(2)]).to_string());
    let add = |value: &Value| json!({"op": "add", "path": "/1", "value": value});
    let remove = json!({"op": "remove", "path": "/1"});
    for (patch, length, conflicts) in [
        (json!([add(&edited[2]), remove]), 1, json!([conflict(1)])),
        (json!([add(&Value::Null), remove]), 1, json!([conflict(2)])),
        (json!([add(&edited[2])]), 2, json!([conflict(1)])),
    ] {
        let mut replica = replica.clone();
        replica.patch(&patch.to_string());
        assert_eq!(
            (replica.json().as_array().unwrap().len(), replica.conflicts()),
            (length, conflicts)
        );
    }
    let mut replica = replica;
    replica.patch(&json!([add(&json!({"id": 9}))]).to_string());
    assert_eq!(replica.conflicts().as_array().unwrap().len(), 2, "another insertion resolves none");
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
}

#[test]
fn policy_index_makes_each_index_a_place() {
    set_fields(r#"{"":"index"}"#);
    check(["[0,0,0,0,0]", "[1,0,2,0,0]", "[0,3,0,4,0]"], "[1,3,2,4,0]", "[]");
    check(["[10,20]", "[20,30]", "[10,25]"], "[20,25]", r#"[{"path":"/1","values":[25,30]}]"#);
    check(["[2,0]", "[3,0,0]", "[2,1]"], "[3,1,0]", "[]");
    check(["[1]", "[1,2,4]", "[1,3]"], "[1,3,4]", r#"[{"path":"/1","values":[3,2]}]"#);
    check(
        [r#"[{"x":0,"y":0}]"#, r#"[{"x":1,"y":0}]"#, r#"[{"x":0,"y":1}]"#],
        r#"[{"x":1,"y":1}]"#,
        "[]",
    );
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
fn removal_inside_a_moved_element_is_a_conflict() {
    for fields in ["{}", r#"{"/*/members":"set"}"#] {
        set_fields(fields);
        let admins = |members: &[&str]| json!({"group": "admins", "members": members});
        let (moved, removed) =
            (json!([1, 2, admins(&["ann", "eve"])]), json!([admins(&["ann"]), 1, 2]));
        let conflicts = json!([{"path": "/2", "values": [moved[2], removed[0]]}]).to_string();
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

    let conflicts = json!([
        {"path": "/o", "removed": 0, "values": [null, {"a": 2, "b": 0}, {"a": 1, "b": 0}]},
        {"path": "/rows/0", "removed": 0, "values": [null, {"name": "A", "n": 2}]},
        {"path": "/rows/0", "removed": 0, "values": [null, {"name": "B", "n": 1}]},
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
fn common_start_and_end_and_unique_values_are_unchanged() {
    check(["[0,0,7,0,0]", "[1,0,7,0,2]", "[0,0,8,0,0]"], "[1,0,8,0,2]", "[]");
    check(["[0,0,0,0]", "[0,1,0,0]", "[0,0,0,2]"], "[0,1,0,2]", "[]");
    check([r#"[0,{"id":1},0]"#, r#"[{"id":1},0]"#, r#"[0,{"id":1},5]"#], r#"[{"id":1},5]"#, "[]");
    check([r#"[{"id":1},0,0,{"id":2}]"#, "[0,0,5]", r#"[{"id":1},0,3,{"id":2}]"#], "[0,3,5]", "[]");
}

#[test]
fn any_concurrent_change_inside_a_replaced_block_is_a_conflict() {
    let conflicts = r#"[{"path":"/1","values":[3,0]}]"#;
    check(["[0,0,0,0]", "[1,0,2,0]", "[0,3,0,0]"], "[1,3,2,0]", conflicts);
    let removed = r#"[{"path":"/0","removed":1,"values":["B",null]}]"#;
    for other in [r#"["a","c"]"#, r#"["b","c"]"#] {
        let mut replica =
            check([r#"["a","b","c"]"#, r#"["B","c"]"#, other], r#"["B","c"]"#, removed);
        replica.patch(r#"[{"op":"replace","path":"/0","value":"B"}]"#);
        assert_eq!(replica.conflicts(), json!([]));
    }
    // Each removes another row, and renumbers the rest.
    let documents = [r#"["a0","b1","c2"]"#, r#"["b0","c1"]"#, r#"["a0","c1"]"#];
    check(documents, documents[1], r#"[{"path":"/1","removed":1,"values":["c1",null]}]"#);
}

#[test]
fn equal_changes_of_a_block_count_once() {
    for [base, saved] in [["[1,9]", "[2,3,9]"], ["[1,2,9]", "[3,9]"], ["[[1]]", "[[2],[3],[4]]"]] {
        let mut replica = Replica::with(base);
        let seen = replica.context.clone();
        for id in [1, 2] {
            let details = Details { operation_id: Some(id), ..details(Some(&seen)) };
            replica.write_with(Format::Whole, saved, Some(&seen), &details).unwrap();
        }
        assert_eq!((replica.text(), replica.conflicts()), (saved.into(), json!([])));
    }
    let (saved, patch) = (r#"[{"a":2,"b":1}]"#, r#"[{"op":"replace","path":"/0/a","value":2}]"#);
    check([r#"[{"a":1,"b":1}]"#, saved, patch], saved, "[]");
}

#[test]
fn two_creations_are_insertions_unless_the_policy_is_index() {
    check(["{}", r#"{"at":[1,2]}"#, r#"{"at":[1,2]}"#], r#"{"at":[1,2]}"#, "[]");
    check(["{}", r#"{"ratings":[4]}"#, r#"{"ratings":[5]}"#], r#"{"ratings":[4,5]}"#, "[]");
    let creations = ["{}", r#"{"at":[9.1,47.1]}"#, r#"{"at":[9.2,47.1]}"#];
    check(creations, r#"{"at":[9.2,9.1,47.1]}"#, "[]");
    set_fields(r#"{"/at":"index","/votes":"index","/votes/*":"sum"}"#);
    check(creations, creations[2], r#"[{"path":"/at/0","values":[9.2,9.1]}]"#);
    check(["{}", r#"{"votes":[1,0]}"#, r#"{"votes":[1,1,0]}"#], r#"{"votes":[2,1,0]}"#, "[]");
}

#[test]
fn order_does_not_move_backwards_in_an_element_that_nothing_identifies() {
    set_fields(r#"{"/a/*/s":{"order":["new","paid","sent"]}}"#);
    let mut replica = Replica::with(r#"{"a":[{"s":"paid","x":0}]}"#);
    for patch in [r#"{"a":[{"s":"new","x":0}]}"#, r#"{"a":[{"s":"sent"},{"s":"new"}]}"#] {
        let error = replica.write(Format::Patch, patch, None).unwrap_err();
        assert!(
            matches!(&error, WriteError::Unprocessable(it) if it.contains("backwards")),
            "{error}"
        );
    }
    replica.patch(r#"{"a":[{"s":"paid","x":1}]}"#);
    replica.patch(r#"{"a":[{"s":"sent","x":1}]}"#);
    replica.patch(r#"{"a":[{"s":"sent","x":1},{"s":"new"}]}"#);
    assert_eq!(replica.text(), r#"{"a":[{"s":"sent","x":1},{"s":"new"}]}"#);
}

#[test]
fn saved_sum_needs_an_identified_element() {
    set_fields(r#"{"/a/*":"sum","/b/*/n":"sum"}"#);
    let mut replica = Replica::with(r#"{"a":[3,9],"b":[{"n":1,"x":0}]}"#);
    for (patch, path) in [
        (r#"{"a":[3,10]}"#, "/a"),
        (r#"{"a":[10,3]}"#, "/a"),
        (r#"{"b":[{"n":2,"x":0}]}"#, "/b"),
        (r#"{"b":[{"n":1,"x":9},{"n":2,"x":0}]}"#, "/b"),
    ] {
        let error = replica.write(Format::Patch, patch, None).unwrap_err();
        assert!(matches!(&error, WriteError::Unprocessable(it) if it.contains(path)), "{error}");
    }
    replica.patch(r#"{"a":[3,9,1],"b":[{"n":1,"x":1}]}"#);
    replica.patch(r#"[{"op":"incr","path":"/b/0/n","value":2}]"#);
    assert_eq!(replica.text(), r#"{"a":[3,9,1],"b":[{"n":3,"x":1}]}"#);

    set_fields(r#"{"":"index","/*":"sum"}"#);
    check(["[3,4,9]", "[4,5,9]", "[4,5,9]"], "[5,6,9]", "[]");
    set_fields(r#"{"/*/n":"sum"}"#);
    let saved = r#"[{"n":2,"name":"tea"}]"#;
    check([r#"[{"n":1,"name":"tea"}]"#, saved, saved], r#"[{"n":3,"name":"tea"}]"#, "[]");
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
    check(["[5,9,2]", "[2,5,9]", "[6,9,2]"], "[2,6,9]", "[]");
}

#[test]
fn named_element_is_moved_as_a_copy_while_the_previous_release_reads_the_item() {
    let mut replica = Replica::with(r#"[{"name":"Ada"},1,2]"#);
    let seen = replica.context.clone();
    let details = Details { format_version: 10, ..details(Some(&seen)) };
    for saved in [r#"[1,2,{"name":"Ada"}]"#, r#"[{"name":"Ada","x":1.0},1,2]"#] {
        replica.write_with(Format::Whole, saved, Some(&seen), &details).unwrap();
    }
    let values = json!([{"name": "Ada"}, {"name": "Ada", "x": 1}]);
    assert_eq!(replica.conflicts(), json!([{"path": "/2", "values": values}]));
}

#[test]
fn patch_that_removes_an_element_and_adds_its_key_again_moves_it_only_if_it_is_equal() {
    let (base, edited) = (r#"[{"id":2,"v":"old"},0]"#, r#"[{"done":true,"id":2,"v":"old"},0]"#);
    let patch = |v: &str| {
        json!([{"op": "remove", "path": "/0"}, {"op": "add", "path": "/-", "value": {"id": 2, "v": v}}]).to_string()
    };
    check([base, &patch("old"), edited], r#"[0,{"done":true,"id":2,"v":"old"}]"#, "[]");
    let conflicts =
        r#"[{"path":"/1","values":[{"id":2,"v":"new"},{"done":true,"id":2,"v":"old"}]}]"#;
    check([base, &patch("new"), edited], r#"[0,{"id":2,"v":"new"}]"#, conflicts);
}

#[test]
fn place_after_a_concurrently_removed_one_is_a_conflict() {
    set_fields(r#"{"":"index"}"#);
    let conflicts = r#"[{"path":"/1","removed":1,"values":[4,null]}]"#;
    let mut replica = check(["[1,2,3]", "[1]", "[1,2,3,4]"], "[1,4]", conflicts);
    for saved in ["[1]", "[1,2,3,4,5,6]"] {
        replica.save(saved);
        assert_eq!((replica.text(), replica.conflicts()), (saved.into(), json!([])));
    }

    let mut replica = Replica::with(r#"[0,{"x":1}]"#);
    let seen = replica.context.clone();
    for saved in [r#"[0,{"x":9}]"#, "[0]", r#"[0,{"x":1},2]"#] {
        replica.put(saved, &seen);
    }
    replica.patch(r#"[{"op":"add","path":"/1","value":{"x":9}}]"#);
    assert_eq!((replica.json(), replica.conflicts()), (json!([0, {"x": 9}, 2]), json!([])));
}
