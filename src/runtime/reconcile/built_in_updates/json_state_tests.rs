//! Pins the state of `json`: the latest build must read and edit what the released one has stored.

use bytes::Bytes;
use kinfold_causality::siblings::Version;
use kinfold_laws::SampleRng;
use kinfold_protocol::editing::documents::DocumentBase;
use kinfold_protocol::editing::{DotRange, EditBase};
use kinfold_protocol::effect::{
    ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask, Operation, OperationFault,
};
use serde_json::{Value, json};

use super::fixture::{Build, operation};
use crate::samples;
use crate::wasm::run_blocking;

/// Runs a call on `states` in a table with every policy.
fn try_call(
    build: &Build,
    states: &[&Bytes],
    task: ModuleTask,
    operation: Option<Operation>,
) -> ModuleResponse {
    let options = json!({"fields": {
        "/at": "whole", "/best": "max", "/bio": "text", "/coins": "sum", "/tags": "set",
        "/status": {"order": ["placed", "paid", "shipped"]},
    }});
    let sibling = |(state, node): (&&Bytes, u64)| ModuleSibling {
        dot: self::operation("", node, 1, None).dot,
        version: Version::new(Some((*state).clone()), "".into(), 1),
    };
    let request = ModuleRequest {
        options: Some(serde_json::from_value(options).expect("options")),
        operation,
        task,
        render: true,
        ..samples::merge(build.module.digest(), states.iter().zip(1..).map(sibling).collect())
    };
    run_blocking(&build.sandbox, &request)
}

/// Like [`try_call`], but returns the state and the view.
fn call(
    build: &Build,
    states: &[&Bytes],
    task: ModuleTask,
    operation: Option<Operation>,
) -> (Bytes, Value) {
    match try_call(build, states, task, operation) {
        ModuleResponse::Done { value: Some(state), view: Some(view), .. } => {
            (state, serde_json::from_slice(&view.body).expect("JSON"))
        }
        other => panic!("{other:?}"),
    }
}

/// Saves a document on `node`, for a client that has not seen the writes of the nodes in `unseen`.
fn save(
    build: &Build,
    states: &[&Bytes],
    node: u64,
    unseen: &[u64],
    document: &Value,
) -> (Bytes, Value) {
    call(build, states, ModuleTask::Merge, Some(saving(node, unseen, document)))
}

fn saving(node: u64, unseen: &[u64], document: &Value) -> Operation {
    let unseen_write = |node: &u64| DotRange {
        actor: operation("", *node, 1, None).dot.actor,
        first_counter: 1,
        last_counter: 1,
    };
    let unseen_writes = unseen.iter().map(unseen_write).collect();
    // The latest build writes all that an upgraded cluster does, which a linked site or a downgrade then reads.
    let base = DocumentBase { format_version: 10, ..DocumentBase::default() };
    let edit_base = Some(EditBase { is_full_document: true, unseen_writes, document: base });
    Operation { edit_base, ..operation(&document.to_string(), node, 1, None) }
}

#[test]
fn latest_build_continues_the_states_of_the_released_one() {
    let (released, latest) = (Build::first_released("json"), Build::latest("json"));
    let first = json!({
        "at": {"x": 0, "y": 0}, "best": 1, "bio": "a dog", "city": "Rome", "coins": 10, "list": [1, 2],
        "old": true, "rows": [{"id": 1}, {"id": 2}], "status": "placed", "tags": ["a"],
    });
    let with = |changes: Value| {
        let mut document = first.as_object().expect("an object").clone();
        document.extend(changes.as_object().expect("an object").clone());
        document.retain(|_, value| !value.is_null());
        Value::Object(document)
    };
    let left = with(json!({
        "best": 5, "bio": "a big dog", "city": "Oslo", "coins": 12.5, "list": [0, 1, 2], "old": null,
        "status": "shipped", "tags": ["b"],
    }));
    let right = with(json!({
        "at": {"x": 1, "y": 0}, "best": 3, "city": "Graz", "coins": 7, "status": "paid",
        "rows": [{"done": true, "id": 1}, {"id": 2}],
    }));
    let (created, _) = save(&released, &[], 1, &[], &first);
    let (left, _) = save(&released, &[&created], 2, &[], &left);
    let (right, _) = save(&released, &[&created], 3, &[], &right);
    let (merged, _) = call(&released, &[&left, &right], ModuleTask::Merge, None);

    let mut expected = json!({
        "at": {"x": 1, "y": 0}, "best": 5, "bio": "a big dog", "city": "Graz", "coins": 9.5,
        "list": [0, 1, 2], "rows": [{"done": true, "id": 1}, {"id": 2}], "status": "shipped",
        "tags": ["b"],
    });
    for states in [&[&left, &right][..], &[&merged]] {
        assert_eq!(call(&latest, states, ModuleTask::Merge, None).1, expected);
        let conflicts = call(&latest, states, ModuleTask::Conflicts, None).1;
        assert_eq!(conflicts, json!([{"path": "/city", "values": ["Graz", "Oslo"]}]));
    }
    // Only the stored history shows that this client has left the other fields alone.
    let (edited, view) = save(&latest, &[&merged], 4, &[2, 3], &with(json!({"coins": 11})));
    expected["coins"] = json!(10.5);
    assert_eq!(view, expected);
    assert_eq!(call(&released, &[&edited], ModuleTask::Merge, None).1, expected);
}

#[test]
fn both_builds_take_turns_and_agree() {
    let builds = [Build::first_released("json"), Build::latest("json")];
    let rng = &mut SampleRng::new(1);
    for _ in 0..20 {
        let mut document = json!({"bio": "a", "coins": 1, "rows": [], "seats": [1, 2, 3]});
        let (mut state, _) = save(&builds[0], &[], 1, &[], &document);
        for node in 2..20 {
            let before = document.clone();
            let name = *rng.pick(&["rows", "seats"]);
            let element = match name {
                "rows" => {
                    json!({(*rng.pick(&["_id", "id", "name"])): format!("n{node}"), "note": null})
                }
                _ => json!(node),
            };
            let array = document[name].as_array_mut().expect("an array");
            let index = rng.below(array.len() + 1);
            match rng.below(5) {
                0 if index < array.len() => drop(array.remove(index)),
                1 if index < array.len() => array[index] = element,
                2 if index < array.len() => array.swap(0, index),
                _ => array.insert(index, element),
            }
            for (field, value) in [("bio", json!(format!("a {node}"))), ("coins", json!(node))] {
                document[field] = value;
                if rng.below(4) == 0 {
                    document.as_object_mut().expect("an object").remove(field);
                }
            }
            (state, _) = save(&builds[rng.below(2)], &[&state], node, &[], &document);
            for build in &builds {
                assert_eq!(call(build, &[&state], ModuleTask::Merge, None).1, document);
                assert_eq!(call(build, &[&state], ModuleTask::Conflicts, None).1, json!([]));
            }
            // The latest build restores a version, whichever build has logged the edit after it.
            assert_eq!(save(&builds[1], &[&state], 100, &[node], &before).1, document);
        }
    }
}

#[test]
fn versions_before_a_log_that_the_released_build_has_dropped_are_too_old() {
    let (released, latest) = (Build::first_released("json"), Build::latest("json"));
    let first = json!({"a": "the first value"});
    let (created, _) = save(&latest, &[], 1, &[], &first);
    let (edited, second) = save(&latest, &[&created], 2, &[], &json!({"a": "the second value"}));
    let is_too_old = |build, state: &Bytes, unseen: &[u64]| {
        let response =
            try_call(build, &[state], ModuleTask::Merge, Some(saving(9, unseen, &first)));
        matches!(
            response,
            ModuleResponse::BadOperation { fault: OperationFault::VersionTooOld, .. }
        )
    };
    assert!(is_too_old(&released, &edited, &[2]) && !is_too_old(&latest, &edited, &[2]));

    // The two builds continue at two linked sites.
    let (there, _) = save(&released, &[&edited], 3, &[], &json!({"a": second["a"], "b": 1}));
    let (here, _) = save(&latest, &[&edited], 4, &[], &json!({"a": second["a"], "c": 1}));
    let (joined, view) = call(&latest, &[&here, &there], ModuleTask::Merge, None);
    assert_eq!(save(&latest, &[&joined], 5, &[3, 4], &second).1, view);
    assert!(is_too_old(&latest, &joined, &[2, 3, 4]));
}

#[test]
fn error_at_the_state_limit_has_the_remedy_for_editable_types() {
    let build = Build::latest("json");
    let write = |state: Option<Bytes>, counter, body: &str, max_output_bytes| {
        let operation = operation(body, 1, counter, None);
        let version = |state| Version::new(Some(state), "".into(), 1);
        let sibling = state.map(|it| ModuleSibling { dot: operation.dot, version: version(it) });
        let request = samples::merge(build.module.digest(), Vec::from_iter(sibling));
        let request = ModuleRequest { operation: Some(operation), max_output_bytes, ..request };
        run_blocking(&build.sandbox, &request)
    };
    // The state keeps the name of a removed field.
    let (name, mut state) = ("x".repeat(1_100_000), None);
    for (counter, value) in [(1, json!(0)), (2, Value::Null)] {
        let response = write(state, counter, &json!({&name: value}).to_string(), 2 << 20);
        let ModuleResponse::Done { value, .. } = response else { panic!("{response:?}") };
        state = value;
    }
    let response = write(state, 3, r#"{"a":1}"#, 1_000);
    let ModuleResponse::BadOperation { reason, .. } = response else { panic!("it is accepted") };
    assert!(reason.contains("read the item, DELETE it, and PUT its value again"), "{reason}");
}
