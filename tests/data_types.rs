//! Tests that concurrent `or-set` and `lww-map` operations converge on all nodes, and that a module
//! written in C can be uploaded and used.

mod arrays;
mod clear;

use std::sync::Barrier;

use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, ResponseExt, SharedCluster, concurrently, eventually,
    item_url, read_module, wait_for_response,
};
use serde_json::{Value, json};

const TABLE_CONFIG: &str = r#"
[tables.tags]
reconciler = "or-set"

[tables.people]
reconciler = "lww-map"
"#;

/// Returns the three-node cluster shared by this file's tests, each of which uses its own keys.
fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG)))
}

/// Applies the operations concurrently, each through the given node.
fn apply_concurrently(cluster: &Cluster, path: &str, operations: &[(usize, Value)]) {
    let barrier = Barrier::new(operations.len());
    concurrently(operations, |(node, operation)| {
        barrier.wait();
        cluster.client(*node).apply_operation(path, operation.clone())
    });
}

/// Reads an item with `r=all` through every node, asserts that the values are equal, and returns
/// the value.
#[track_caller]
fn read_converged_value(cluster: &Cluster, path: &str) -> Value {
    let values: Vec<Value> = cluster
        .nodes
        .iter()
        .map(|node| node.http().get(&format!("{path}?r=all")).assert_status(200).json_body())
        .collect();
    for other in &values[1..] {
        assert_eq!(*other, values[0], "of {path}");
    }
    values[0].clone()
}

#[test]
fn or_set_merges_concurrent_adds_and_removes() {
    let cluster = shared_cluster();
    for round in 0..6 {
        let path = item_url("tags", format!("tags-{round}"));
        let initial_set = cluster
            .client(round % 3)
            .apply_operation(&path, json!({"add_all": ["pear", 1, {"b": [], "a": null}]}));
        assert_eq!(initial_set, json!([1, "pear", {"a": null, "b": []}]));
        apply_concurrently(
            &cluster,
            &path,
            &[
                ((round + 1) % 3, json!({"remove": "pear"})),
                ((round + 2) % 3, json!({"add": "fig"})),
                (round % 3, json!({"remove": {"a": null, "b": []}})),
            ],
        );
        assert_eq!(read_converged_value(&cluster, &path), json!([1, "fig"]), "round {round}");
        // Elements are compared as JSON values, so `1.0` equals `1`.
        let response =
            cluster.client(round % 3).post(&format!("{path}/operations"), r#"{"remove":1.0}"#);
        assert_eq!(response.assert_status(200).json_body(), json!(["fig"]));
    }
}

#[test]
fn or_set_keeps_concurrent_adds_from_all_nodes() {
    let cluster = shared_cluster();
    const ADDS_PER_NODE: usize = 20;
    let path = item_url("tags", "busy");
    concurrently(0..3, |node| {
        for round in 0..ADDS_PER_NODE {
            let element = node * ADDS_PER_NODE + round;
            let result =
                cluster.client(node).apply_operation(&path, json!({"add_all": [element, "all"]}));
            assert!(
                result.as_array().expect("an array").contains(&json!(element)),
                "the response must include the added element"
            );
        }
    });
    let mut expected: Vec<Value> = (0..3 * ADDS_PER_NODE).map(Value::from).collect();
    expected.push(json!("all"));
    assert_eq!(read_converged_value(&cluster, &path), Value::from(expected));
}

#[test]
fn lww_map_merges_concurrent_field_updates() {
    let cluster = shared_cluster();
    for round in 0..6 {
        let path = item_url("people", format!("ada-{round}"));
        cluster
            .client(round % 3)
            .apply_operation(&path, json!({"set": {"name": "Ada", "age": 36, "draft": true}}));
        apply_concurrently(
            &cluster,
            &path,
            &[
                ((round + 1) % 3, json!({"set": {"name": "Ada Lovelace"}})),
                ((round + 2) % 3, json!({"set": {"age": 37}})),
                (round % 3, json!({"unset": ["draft"]})),
            ],
        );
        assert_eq!(
            read_converged_value(&cluster, &path),
            json!({"age": 37, "name": "Ada Lovelace"}),
            "round {round}"
        );
    }
}

/// The module is the unmodified clang output for one C file without headers or libraries.
#[test]
fn c_module_merges_siblings() {
    let cluster = shared_cluster();
    let module = read_module("test/c-bitmap.wasm");
    let response = cluster
        .client(0)
        .put("/v1/reconcilers/bitmap", module.clone())
        .assert_status(201)
        .json_body();
    assert_eq!(response["laws"]["verdict"], "no counterexample", "{response}");
    assert_eq!(response["size_bytes"], module.len());
    cluster.client(0).create_table("days", json!({"reconciler": "bitmap"}));

    let path = item_url("days", "alice");
    for node in 0..3 {
        let url = &path;
        let day = [0_u8, 1 << node, 0x80];
        wait_for_response(204, || cluster.client(node).put(url, day[..node + 1].to_vec()));
    }
    for node in &cluster.nodes {
        eventually(&format!("{} returns the merged value", node.name), || {
            let response = node.http().get(&format!("{path}?r=all"));
            match response.status.as_u16() {
                200 => {
                    assert_eq!(response.body, [0, 2 | 4, 0x80][..]);
                    // Check the `Kinfold-Reconciler` header only if present: the header is absent
                    // if the siblings were already merged during a write.
                    if let Some(reconciler) = response.header("kinfold-reconciler") {
                        assert!(reconciler.starts_with("bitmap@sha256:"), "{reconciler}");
                    }
                    Ok(())
                }
                status => Err(format!("{status}")),
            }
        });
    }
}
