//! Tests that concurrent `or-set` and `lww-map` operations converge on all nodes, and that a module
//! written in C can be uploaded and used.

use std::fs;
use std::path::Path;
use std::sync::Barrier;
use std::thread;

use crate::common::{Cluster, Expect, Plan, Shared, SharedCluster, eventually, item};
use serde_json::{Value, json};

const SETTINGS: &str = r#"
[tables.tags]
reconciler = "or-set"

[tables.people]
reconciler = "lww-map"
"#;

/// Returns the three-node cluster shared by this file's tests, each of which uses its own keys.
fn cluster() -> Shared {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, Plan::with(SETTINGS)))
}

/// Applies the operations concurrently, each through the given node.
fn at_once(cluster: &Cluster, path: &str, operations: &[(usize, Value)]) {
    let barrier = Barrier::new(operations.len());
    thread::scope(|scope| {
        for (node, operation) in operations {
            let barrier = &barrier;
            scope.spawn(move || {
                barrier.wait();
                cluster.at(*node).operate(path, operation.clone())
            });
        }
    });
}

/// Reads an item with `r=all` through every node, asserts that the values are equal, and returns
/// the value.
#[track_caller]
fn everywhere(cluster: &Cluster, path: &str) -> Value {
    let shown: Vec<Value> = cluster
        .nodes
        .iter()
        .map(|node| node.http().get(&format!("{path}?r=all")).is(200).document())
        .collect();
    for other in &shown[1..] {
        assert_eq!(*other, shown[0], "of {path}");
    }
    shown[0].clone()
}

#[test]
fn a_set_keeps_what_is_added_and_not_what_is_removed() {
    let cluster = cluster();
    for round in 0..6 {
        let path = item("tags", format!("tags-{round}"));
        let added = cluster
            .at(round % 3)
            .operate(&path, json!({"add_all": ["pear", 1, {"b": [], "a": null}]}));
        assert_eq!(added, json!([1, "pear", {"a": null, "b": []}]));
        at_once(
            &cluster,
            &path,
            &[
                ((round + 1) % 3, json!({"remove": "pear"})),
                ((round + 2) % 3, json!({"add": "fig"})),
                (round % 3, json!({"remove": {"a": null, "b": []}})),
            ],
        );
        assert_eq!(everywhere(&cluster, &path), json!([1, "fig"]), "round {round}");
        // Elements are compared as JSON values, so `1.0` equals `1`.
        let reply = cluster.at(round % 3).post(&format!("{path}/operations"), r#"{"remove":1.0}"#);
        assert_eq!(reply.is(200).document(), json!(["fig"]));
    }
}

#[test]
fn additions_at_all_nodes_are_all_there() {
    let cluster = cluster();
    const EACH: usize = 20;
    let path = item("tags", "busy");
    thread::scope(|scope| {
        for node in 0..3 {
            let (cluster, path) = (&cluster, &path);
            scope.spawn(move || {
                for round in 0..EACH {
                    let own = node * EACH + round;
                    let seen = cluster.at(node).operate(path, json!({"add_all": [own, "all"]}));
                    assert!(
                        seen.as_array().expect("an array").contains(&json!(own)),
                        "an operation sees itself"
                    );
                }
            });
        }
    });
    let mut expected: Vec<Value> = (0..3 * EACH).map(Value::from).collect();
    expected.push(json!("all"));
    assert_eq!(everywhere(&cluster, &path), Value::from(expected));
}

#[test]
fn fields_are_written_apart_and_an_unset_holds() {
    let cluster = cluster();
    for round in 0..6 {
        let path = item("people", format!("ada-{round}"));
        cluster
            .at(round % 3)
            .operate(&path, json!({"set": {"name": "Ada", "age": 36, "draft": true}}));
        at_once(
            &cluster,
            &path,
            &[
                ((round + 1) % 3, json!({"set": {"name": "Ada Lovelace"}})),
                ((round + 2) % 3, json!({"set": {"age": 37}})),
                (round % 3, json!({"unset": ["draft"]})),
            ],
        );
        assert_eq!(
            everywhere(&cluster, &path),
            json!({"age": 37, "name": "Ada Lovelace"}),
            "round {round}"
        );
    }
}

/// The module is the unmodified clang output for one C file without headers or libraries.
#[test]
fn a_guest_in_c_folds() {
    let cluster = cluster();
    let module =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("reconcilers/prebuilt/test/c-bitmap.wasm");
    let module = fs::read(module).expect("a prebuilt module");
    let told = cluster.at(0).put("/v1/reconcilers/bitmap", module.clone()).is(201).document();
    assert_eq!(told["laws"]["verdict"], "no counterexample", "{told}");
    assert_eq!(told["size_bytes"], module.len());
    let definition = json!({"reconciler": "bitmap"}).to_string();
    cluster.at(0).put("/v1/tables/days", definition).is(201);

    let path = item("days", "alice");
    for node in 0..3 {
        let url = &path;
        eventually("the table is known", || {
            let day = [0_u8, 1 << node, 0x80];
            let reply = cluster.at(node).put(url, day[..node + 1].to_vec());
            match reply.status.as_u16() {
                204 => Ok(()),
                status => Err(format!("{status}")),
            }
        });
    }
    for node in &cluster.nodes {
        eventually(&format!("{} folds", node.name), || {
            let reply = node.http().get(&format!("{path}?r=all"));
            match reply.status.as_u16() {
                200 => {
                    assert_eq!(reply.body, [0, 2 | 4, 0x80][..]);
                    // The header is absent if the eager module already merged the siblings during a
                    // write.
                    if let Some(by) = reply.header("kinfold-reconciler") {
                        assert!(by.starts_with("bitmap@sha256:"), "{by}");
                    }
                    Ok(())
                }
                status => Err(format!("{status}")),
            }
        });
    }
}
