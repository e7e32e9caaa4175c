//! Tests modules in a real cluster: distribution of uploads, isolation of failing modules, and
//! built-in reconcilers under concurrent writes. Each module's merge rules are tested in its own
//! crate.

use std::fs;
use std::path::Path;
use std::thread;

use crate::common::http::with;
use crate::common::{Cluster, Expect, Plan, Request, Shared, SharedCluster, eventually, item};
use serde_json::{Value, json};

const SETTINGS: &str = r#"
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
fn cluster() -> Shared {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, Plan::with(SETTINGS)))
}

fn wasm(name: &str) -> Vec<u8> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("reconcilers/prebuilt");
    fs::read(folder.join(name)).expect("a prebuilt module")
}

/// Uploads the `misbehave` test module under `name`. An item's value selects how that module fails.
fn upload_misbehave(cluster: &Cluster, node: usize, name: &str) -> Value {
    let path = format!("/v1/reconcilers/{name}?accept=unlawful&timeout_ms=60000");
    cluster.at(node).put(&path, wasm("test/misbehave.wasm")).is(201).document()
}

/// Creates a table with this reconciler, and waits until every node merges with it.
fn make_table(cluster: &Cluster, node: usize, name: &str, reconciler: &str) {
    let definition = json!({"reconciler": reconciler}).to_string();
    cluster.at(node).put(&format!("/v1/tables/{name}"), definition).is(201);
    let probe = item(name, "probe");
    for _ in 0..2 {
        cluster.at(node).put(&probe, "probe").is(204);
    }
    for node in &cluster.nodes {
        eventually(&format!("{} folds with {reconciler}", node.name), || {
            let reply = node.http().get(&probe);
            match reply.status.as_u16() {
                200 => Ok(()),
                // A node returns siblings until it has fetched and compiled the module.
                300 => Err(reply.header("kinfold-reconcile-error").expect("a reason").to_owned()),
                404 => Err(reply.refused(404, "no_such_table")),
                _ => Err(reply.text()),
            }
        });
    }
}

/// Waits until a node has a module, and returns the module's bytes.
fn wait_module(http: &crate::common::Http, name: &str) -> Vec<u8> {
    eventually(&format!("{name} has arrived"), || {
        let request =
            with(Request::get(format!("/v1/reconcilers/{name}")), "accept", "application/wasm");
        let reply = http.send(request);
        match reply.status.as_u16() {
            200 => Ok(reply.body.to_vec()),
            status => Err(format!("{status}: {}", reply.problem().detail)),
        }
    })
}

#[test]
fn values_that_a_module_refuses_cost_their_own_items_only() {
    let cluster = cluster();
    let http = cluster.at(0);
    let conflict = |key: &str, one: &'static str, two: &'static str| {
        let path = item("baskets", key);
        http.put(&path, one).is(204);
        http.put(&path, two).is(204);
        http.get(&path)
    };
    for number in 0..20 {
        let key = format!("badly quoted {number}");
        let reply = conflict(&key, r#"{"apple":1.0}"#, r#"{"pear":1}"#).is(300);
        let reason = reply.header("kinfold-reconcile-error").expect("a reason");
        assert!(reason.starts_with("refused: "), "{reason}");
    }
    let healthy = conflict("healthy", r#"{"apple":1}"#, r#"{"pear":1}"#).is(200);
    assert_eq!(healthy.document(), json!({"apple": 1, "pear": 1}));
    let health = http.get("/v1/reconcilers/cart-union").is(200).document();
    assert_eq!(health["health"]["quarantined_since"], Value::Null);
    assert!(health["health"]["refusals"].as_u64() >= Some(20), "{health}");
}

#[test]
fn an_unlawful_module_is_refused_with_a_counterexample() {
    let cluster = cluster();
    let bytes = wasm("test/misbehave.wasm");
    let reply = cluster.at(0).put("/v1/reconcilers/lawless", bytes.clone()).is(422);
    let counterexample = reply.document()["counterexample"].clone();
    assert!(counterexample["law"].is_string(), "{counterexample}");
    let detail = reply.refused(422, "law_violated");
    assert!(detail.contains("not lawful"), "{detail}");
    cluster.at(0).get("/v1/reconcilers/lawless").refused(404, "no_such_reconciler");

    cluster
        .at(0)
        .put("/v1/reconcilers/lawless?accept=all", bytes.clone())
        .refused(400, "bad_request");
    let path = "/v1/reconcilers/lawless?accept=unlawful&timeout_ms=60000";
    let told = cluster.at(0).put(path, bytes.clone()).is(201).document();
    assert_eq!(told["name"], "lawless");
    assert_eq!(told["size_bytes"], bytes.len());
    assert_eq!(told["kind"], "reconciler");
    assert_eq!(told["laws"]["verdict"], "unlawful");
    let again = cluster.at(0).put(path, bytes.clone()).is(200).document();
    assert_eq!(again["digest"], told["digest"]);
    // Every node reports the module as unlawful.
    for node in &cluster.nodes {
        assert_eq!(wait_module(node.http(), "lawless"), bytes);
        let shown = node.http().get("/v1/reconcilers/lawless").is(200).document();
        assert_eq!(shown["digest"], told["digest"]);
        assert_eq!(shown["laws"]["verdict"], "unlawful");
        assert_eq!(shown["built_in"], false);
        let list = node.http().get("/v1/reconcilers").is(200).document();
        let names: Vec<&str> = list["reconcilers"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|one| one["name"].as_str().expect("a name"))
            .collect();
        for name in ["cart-union", "lawless", "lww", "or-cart", "pn-counter"] {
            assert!(names.contains(&name), "{names:?}");
        }
    }
}

#[test]
fn a_lawful_module_is_taken_and_may_come_as_a_core_module() {
    let cluster = cluster();
    let told =
        cluster.at(1).put("/v1/reconcilers/my-lww", wasm("released/lww.wasm")).is(201).document();
    assert_eq!(told["laws"]["verdict"], "no counterexample", "{told}");
    assert!(told["laws"]["cases"].as_u64() > Some(0), "{told}");
    let builtin = cluster.at(1).get("/v1/reconcilers/lww").is(200).document();
    assert_eq!(told["digest"], builtin["digest"], "a module is its bytes, whoever sent them");

    let core = wasm("test/misbehave.core.wasm");
    let path = "/v1/reconcilers/core?accept=unlawful&timeout_ms=60000";
    let told = cluster.at(1).put(path, core.clone()).is(201).document();
    assert_eq!(told["size_bytes"], core.len(), "known by the bytes that were uploaded");
    make_table(&cluster, 1, "cored", "core");
    let path = item("cored", "k");
    cluster.at(0).put(&path, "x").is(204);
    cluster.at(1).put(&path, "x").is(204);
    assert_eq!(cluster.at(2).get(&path).is(200).text(), "xx");
}

#[test]
fn a_module_that_fails_costs_its_own_request_and_nothing_else() {
    let cluster = cluster();
    upload_misbehave(&cluster, 0, "misbehave");
    make_table(&cluster, 0, "wild", "misbehave");
    // Write the same command twice, because the module obeys whichever sibling comes first.
    let conflict = |request: &'static str| {
        let path = item("wild", request);
        cluster.at(0).put(&path, request).is(204);
        cluster.at(1).put(&path, request).is(204);
        path
    };
    let deleted = conflict("delete");
    cluster.at(2).get(&deleted).is(404).token();
    let remember = conflict("remember");
    for _ in 0..3 {
        assert_eq!(cluster.at(2).get(&remember).is(200).text(), "0", "every fold is the first");
    }
    // An item without siblings is returned without calling the module.
    let lone = item("wild", "lone");
    cluster.at(0).put(&lone, "trap").is(204);
    assert_eq!(cluster.at(1).get(&lone).is(200).text(), "trap");

    // The error details of a failed merge are covered by the `explain` tests.
    let trapped = cluster.at(2).get(&conflict("trap")).is(300).token();
    let path = item("wild", "trap");
    cluster.at(2).put_with(&path, "settled", &trapped).is(204);
    assert_eq!(cluster.at(0).get(&path).is(200).text(), "settled");
    let health = cluster.at(2).get("/v1/reconcilers/misbehave").is(200).document();
    assert!(health["failures"].as_u64() >= Some(1), "{health}");
    assert!(health["folds"].as_u64() > Some(0), "{health}");
    let path = item("baskets", "beside");
    cluster.at(0).put(&path, r#"{"a":1}"#).is(204);
    cluster.at(1).put(&path, r#"{"b":1}"#).is(204);
    assert_eq!(cluster.at(2).get(&path).is(200).document(), json!({"a": 1, "b": 1}));
}

#[test]
fn lww_keeps_the_newest() {
    let cluster = cluster();
    let path = item("profiles", "alice");
    let mut last = String::new();
    for round in 0..12 {
        last = format!("{round}");
        cluster.at(round % 3).put(&path, last.clone()).is(204);
    }
    for node in &cluster.nodes {
        assert_eq!(node.http().get(&format!("{path}?r=all")).is(200).text(), last);
    }
    // `lww` merges eagerly, so blind writes do not accumulate siblings.
    assert!(cluster.at(0).siblings(&path).len() <= 3);
    // Under last-write-wins, a delete competes by timestamp like any other write.
    cluster.at(1).delete(&path).is(204);
    cluster.at(2).get(&path).refused(404, "not_found");
    cluster.at(0).put(&path, "again").is(204);
    assert_eq!(cluster.at(1).get(&path).is(200).text(), "again");
}

#[test]
fn a_remove_sees_every_acknowledged_add() {
    let cluster = cluster();
    let path = item("carts", "seen");
    for round in 0..30 {
        let thing = format!("thing-{round}");
        let added = cluster.at(round % 3).operate(&path, json!({"add": thing, "quantity": 2}));
        assert_eq!(added, json!({&thing: 2}));
        let removed = cluster.at((round + 1) % 3).operate(&path, json!({"remove": thing}));
        assert_eq!(removed, json!({}));
        assert_eq!(cluster.at((round + 2) % 3).get(&path).is(200).document(), json!({}));
    }
    assert_eq!(
        cluster.at(0).operate(&path, json!({"set": "apple", "quantity": 5})),
        json!({"apple": 5})
    );
    cluster
        .at(1)
        .post(&format!("{path}/operations"), r#"{"steal":"apple"}"#)
        .refused(400, "bad_operation");
}

#[test]
fn operations_at_different_nodes_all_count_once() {
    let cluster = cluster();
    const EACH: i64 = 25;
    let counter = item("counters", "busy");
    let cart = item("carts", "busy");
    thread::scope(|scope| {
        for node in 0..3 {
            let (cluster, counter, cart) = (&cluster, &counter, &cart);
            for step in [3, -1] {
                scope.spawn(move || {
                    for _ in 0..EACH {
                        cluster.at(node).operate(counter, json!({"add": step}));
                    }
                });
            }
            scope.spawn(move || {
                for round in 0..EACH {
                    let thing = format!("{node}-{round}");
                    cluster.at(node).operate(cart, json!({"add": thing}));
                    cluster.at(node).operate(cart, json!({"add": "shared"}));
                }
            });
        }
    });
    for node in &cluster.nodes {
        let total = node.http().get(&format!("{counter}?r=all")).is(200).document();
        assert_eq!(total, json!(3 * EACH * (3 - 1)), "at {}", node.name);
        let cart = node.http().get(&format!("{cart}?r=all")).is(200).document();
        assert_eq!(cart["shared"], json!(3 * EACH), "at {}", node.name);
        assert_eq!(cart.as_object().map(|cart| cart.len() as i64), Some(3 * EACH + 1));
    }
}
