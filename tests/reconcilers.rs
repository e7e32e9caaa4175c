//! Tests modules in a real cluster: distribution of uploads, isolation of failing modules, and
//! built-in reconcilers under concurrent writes. Each module's merge rules are tested in its own
//! crate.

use std::thread;

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, Request, ResponseExt, SharedCluster, eventually,
    item_url, read_module, wait_for_response,
};
use serde_json::{Value, json};

const TABLE_CONFIG: &str = r#"
[sandbox]
fuel = 100_000_000

[tables.raw]

[tables.profiles]
reconciler = "lww"

[tables.baskets]
reconciler = "cart-union"

[tables.carts]
reconciler = "or-cart"

[tables.counters]
reconciler = "pn-counter"
"#;

/// Returns the three-node cluster shared by this file's tests, each of which uses its own names and
/// keys.
fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG)))
}

/// Uploads the `misbehave` test module under `name`. The module treats an item's value as a
/// command, for example `trap` or `spin`.
fn upload_misbehave(cluster: &Cluster, node: usize, name: &str) -> Value {
    cluster.client(node).upload_module(name, "test/misbehave.wasm")
}

/// Creates a table with this reconciler, and waits until every node merges with it.
fn create_table(cluster: &Cluster, node: usize, name: &str, reconciler: &str) {
    cluster.client(node).create_table(name, json!({"reconciler": reconciler}));
    let probe = item_url(name, "probe");
    for _ in 0..2 {
        cluster.client(node).put(&probe, "probe").assert_status(204);
    }
    for node in &cluster.nodes {
        eventually(&format!("{} merges with {reconciler}", node.name), || {
            let response = node.http().get(&probe);
            match response.status.as_u16() {
                200 => Ok(()),
                300 => panic!("{} reported a conflict: {}", node.name, response.text()),
                404 => Err(response.assert_error(404, "no_such_table")),
                _ => Err(response.text()),
            }
        });
    }
}

/// Waits until a node has a module, and returns the module's bytes.
fn wait_for_module(http: &crate::common::HttpClient, name: &str) -> Vec<u8> {
    let request = Request::get(format!("/v1/reconcilers/{name}"));
    let request = with_header(request, "accept", "application/wasm");
    wait_for_response(200, || http.send(request.clone())).body.to_vec()
}

#[test]
fn rejected_values_do_not_quarantine_module() {
    let cluster = shared_cluster();
    let http = cluster.client(0);
    let write_siblings = |key: &str, first: &'static str, second: &'static str| {
        let path = item_url("baskets", key);
        http.put(&path, first).assert_status(204);
        http.put(&path, second).assert_status(204);
        http.get(&path)
    };
    for number in 0..20 {
        let key = format!("badly quoted {number}");
        let response = write_siblings(&key, r#"{"apple":1.0}"#, r#"{"pear":1}"#).assert_status(300);
        let reason = response.header("kinfold-reconcile-error").expect("a reason");
        assert!(reason.starts_with("refused: "), "{reason}");
    }
    let healthy_response =
        write_siblings("healthy", r#"{"apple":1}"#, r#"{"pear":1}"#).assert_status(200);
    assert_eq!(healthy_response.json_body(), json!({"apple": 1, "pear": 1}));
    let health = http.get("/v1/reconcilers/cart-union").assert_status(200).json_body();
    assert_eq!(health["health"]["quarantined_since"], Value::Null);
    assert!(health["health"]["refusals"].as_u64() >= Some(20), "{health}");
}

#[test]
fn an_unlawful_module_is_rejected_with_a_counterexample() {
    let cluster = shared_cluster();
    let bytes = read_module("test/misbehave.wasm");
    let response =
        cluster.client(0).put("/v1/reconcilers/lawless", bytes.clone()).assert_status(422);
    let counterexample = response.json_body()["counterexample"].clone();
    assert!(counterexample["law"].is_string(), "{counterexample}");
    let detail = response.assert_error(422, "law_violated");
    assert!(detail.contains("failed the law check"), "{detail}");
    cluster.client(0).get("/v1/reconcilers/lawless").assert_error(404, "no_such_reconciler");

    cluster
        .client(0)
        .put("/v1/reconcilers/lawless?accept=all", bytes.clone())
        .assert_error(400, "bad_request");
    let path = "/v1/reconcilers/lawless?accept=unlawful&timeout_ms=60000";
    let upload = cluster.client(0).put(path, bytes.clone()).assert_status(201).json_body();
    assert_eq!(upload["name"], "lawless");
    assert_eq!(upload["size_bytes"], bytes.len());
    assert_eq!(upload["kind"], "reconciler");
    assert_eq!(upload["laws"]["verdict"], "unlawful");
    let repeated_upload = cluster.client(0).put(path, bytes.clone()).assert_status(200).json_body();
    assert_eq!(repeated_upload["digest"], upload["digest"]);
    // Every node reports that the module violates the merge laws.
    for node in &cluster.nodes {
        assert_eq!(wait_for_module(node.http(), "lawless"), bytes);
        let module_info = node.http().get("/v1/reconcilers/lawless").assert_status(200).json_body();
        assert_eq!(module_info["digest"], upload["digest"]);
        assert_eq!(module_info["laws"]["verdict"], "unlawful");
        assert_eq!(module_info["built_in"], false);
        let list = node.http().get("/v1/reconcilers").assert_status(200).json_body();
        let names: Vec<&str> = list["reconcilers"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|entry| entry["name"].as_str().expect("a name"))
            .collect();
        for name in ["cart-union", "lawless", "lww", "or-cart", "pn-counter"] {
            assert!(names.contains(&name), "{names:?}");
        }
    }
}

#[test]
fn lawful_component_and_core_module_are_accepted() {
    let cluster = shared_cluster();
    let upload = cluster
        .client(1)
        .put("/v1/reconcilers/my-lww", read_module("released/lww.wasm"))
        .assert_status(201)
        .json_body();
    assert_eq!(upload["laws"]["verdict"], "no counterexample", "{upload}");
    assert!(upload["laws"]["cases"].as_u64() > Some(0), "{upload}");
    let builtin = cluster.client(1).get("/v1/reconcilers/lww").assert_status(200).json_body();
    assert_eq!(upload["digest"], builtin["digest"], "identical bytes must have the same digest");

    let core_module = read_module("test/misbehave.core.wasm");
    let path = "/v1/reconcilers/core?accept=unlawful&timeout_ms=60000";
    let upload = cluster.client(1).put(path, core_module.clone()).assert_status(201).json_body();
    assert_eq!(upload["size_bytes"], core_module.len(), "the size must be that of the upload");
    create_table(&cluster, 1, "cored", "core");
    let path = item_url("cored", "k");
    cluster.client(0).put(&path, "x").assert_status(204);
    cluster.client(1).put(&path, "x").assert_status(204);
    assert_eq!(cluster.client(2).get_text(&path), "xx");
}

#[test]
fn module_failure_affects_only_its_request() {
    let cluster = shared_cluster();
    upload_misbehave(&cluster, 0, "misbehave");
    create_table(&cluster, 0, "wild", "misbehave");
    // Create two siblings with the same command as their value, because the `misbehave` module
    // executes the command in whichever sibling comes first.
    let write_siblings = |request: &'static str| {
        let path = item_url("wild", request);
        cluster.client(0).put(&path, request).assert_status(204);
        cluster.client(1).put(&path, request).assert_status(204);
        path
    };
    let deleted_item = write_siblings("delete");
    cluster.client(2).get(&deleted_item).assert_status(404).context_token();
    let stateful_item = write_siblings("remember");
    for _ in 0..3 {
        assert_eq!(
            cluster.client(2).get_text(&stateful_item),
            "0",
            "a module must not keep state between calls"
        );
    }
    // An item without siblings is returned without calling the module.
    let single_value_item = item_url("wild", "lone");
    cluster.client(0).put(&single_value_item, "trap").assert_status(204);
    assert_eq!(cluster.client(1).get_text(&single_value_item), "trap");

    // A merge that traps returns the siblings, which the client can then overwrite. The `explain`
    // tests cover the error details.
    let context = cluster.client(2).get(&write_siblings("trap")).assert_status(300).context_token();
    let path = item_url("wild", "trap");
    cluster.client(2).put_with_context(&path, "settled", &context).assert_status(204);
    assert_eq!(cluster.client(0).get_text(&path), "settled");
    let health = cluster.client(2).get("/v1/reconcilers/misbehave").assert_status(200).json_body();
    assert!(health["failures"].as_u64() >= Some(1), "{health}");
    assert!(health["folds"].as_u64() > Some(0), "{health}");
    let path = item_url("baskets", "beside");
    cluster.client(0).put(&path, r#"{"a":1}"#).assert_status(204);
    cluster.client(1).put(&path, r#"{"b":1}"#).assert_status(204);
    assert_eq!(
        cluster.client(2).get(&path).assert_status(200).json_body(),
        json!({"a": 1, "b": 1})
    );
}

#[test]
fn lww_keeps_the_newest() {
    let cluster = shared_cluster();
    let path = item_url("profiles", "alice");
    let mut last = String::new();
    for round in 0..12 {
        last = format!("{round}");
        cluster.client(round % 3).put(&path, last.clone()).assert_status(204);
    }
    for node in &cluster.nodes {
        assert_eq!(node.http().get_text(&format!("{path}?r=all")), last);
    }
    // `lww` merges eagerly, so blind writes do not accumulate siblings.
    assert!(cluster.client(0).siblings(&path).len() <= 3);
    // Under last-write-wins, a delete competes by timestamp like any other write.
    cluster.client(1).delete(&path).assert_status(204);
    cluster.client(2).get(&path).assert_error(404, "not_found");
    cluster.client(0).put(&path, "again").assert_status(204);
    assert_eq!(cluster.client(1).get_text(&path), "again");
}

#[test]
fn a_remove_sees_every_acknowledged_add() {
    let cluster = shared_cluster();
    let path = item_url("carts", "seen");
    for round in 0..30 {
        let product = format!("thing-{round}");
        let cart_after_add = cluster
            .client(round % 3)
            .apply_operation(&path, json!({"add": product, "quantity": 2}));
        assert_eq!(cart_after_add, json!({&product: 2}));
        let cart_after_remove =
            cluster.client((round + 1) % 3).apply_operation(&path, json!({"remove": product}));
        assert_eq!(cart_after_remove, json!({}));
        assert_eq!(
            cluster.client((round + 2) % 3).get(&path).assert_status(200).json_body(),
            json!({})
        );
    }
    assert_eq!(
        cluster.client(0).apply_operation(&path, json!({"set": "apple", "quantity": 5})),
        json!({"apple": 5})
    );
    cluster
        .client(1)
        .post(&format!("{path}/operations"), r#"{"steal":"apple"}"#)
        .assert_error(400, "bad_operation");
}

#[test]
fn concurrent_operations_are_each_applied_once() {
    let cluster = shared_cluster();
    const OPS_PER_THREAD: i64 = 25;
    let counter = item_url("counters", "busy");
    let cart = item_url("carts", "busy");
    thread::scope(|scope| {
        for node in 0..3 {
            let (cluster, counter, cart) = (&cluster, &counter, &cart);
            for increment in [3, -1] {
                scope.spawn(move || {
                    for _ in 0..OPS_PER_THREAD {
                        cluster.client(node).apply_operation(counter, json!({"add": increment}));
                    }
                });
            }
            scope.spawn(move || {
                for round in 0..OPS_PER_THREAD {
                    let product = format!("{node}-{round}");
                    cluster.client(node).apply_operation(cart, json!({"add": product}));
                    cluster.client(node).apply_operation(cart, json!({"add": "shared"}));
                }
            });
        }
    });
    for node in &cluster.nodes {
        let total = node.http().get(&format!("{counter}?r=all")).assert_status(200).json_body();
        assert_eq!(total, json!(3 * OPS_PER_THREAD * (3 - 1)), "at {}", node.name);
        let cart = node.http().get(&format!("{cart}?r=all")).assert_status(200).json_body();
        assert_eq!(cart["shared"], json!(3 * OPS_PER_THREAD), "at {}", node.name);
        assert_eq!(cart.as_object().map(|cart| cart.len() as i64), Some(3 * OPS_PER_THREAD + 1));
    }
}
