//! Tests that replacing a module in use first triggers a dry run on the stored items.

use serde_json::{Value, json};

use super::{cluster, conflict, kinfold, settle, wasm, wasm_path};
use crate::common::{Cluster, Expect, Request, eventually, item};

fn push(cluster: &Cluster, name: &str, query: &str, module: &str) -> crate::common::Reply {
    let request = Request::put(format!("/v1/reconcilers/{name}{query}"), wasm(module));
    let request = request.content_type("application/wasm").expect("a header");
    cluster.at(0).send(request)
}

fn make_table(cluster: &Cluster, name: &str, reconciler: &str) {
    let definition = json!({ "reconciler": reconciler }).to_string();
    let path = format!("/v1/tables/{name}");
    cluster.at(0).put(&path, definition).is(201);
    for node in &cluster.nodes {
        eventually(&format!("{} has the table {name}", node.name), || {
            match node.http().get(&path).status.as_u16() {
                200 => Ok(()),
                status => Err(status.to_string()),
            }
        });
    }
}

fn current(cluster: &Cluster, name: &str) -> Value {
    let path = format!("/v1/reconcilers/{name}");
    cluster.at(0).get(&path).is(200).document()["digest"].clone()
}

#[test]
fn what_would_read_otherwise_is_shown_and_wants_a_confirmation() {
    let cluster = cluster();
    push(&cluster, "mine", "", "cart-union.wasm").is(201);
    make_table(&cluster, "changing", "mine");
    let both = [r#"{"apple":1}"#, r#"{"pear":1}"#];
    conflict(&cluster, "changing", "bob", &both);
    settle(&cluster, "changing", &["bob".to_owned()], 2);
    let first = current(&cluster, "mine");
    let read = || cluster.at(1).get(&item("changing", "bob")).is(200).document();
    assert_eq!(read(), json!({"apple": 1, "pear": 1}));

    let refused = push(&cluster, "mine", "", "lww.wasm");
    let told = refused.document();
    let detail = refused.refused(409, "needs_confirm");
    assert!(detail.contains("?confirm=mine"), "{detail}");
    let trial = &told["trials"][0];
    assert_eq!((&trial["table"], &trial["different"]), (&json!("changing"), &json!(1)));
    let difference = &trial["differences"][0];
    assert_eq!(difference["present"]["value"], json!({"apple": 1, "pear": 1}));
    assert_eq!(difference["candidate"]["value"], json!({"pear": 1}));
    assert_eq!(
        (current(&cluster, "mine"), read()),
        (first.clone(), json!({"apple": 1, "pear": 1}))
    );

    // Changing a table's reconciler and rolling back a module also require confirmation.
    let path = "/v1/tables/changing";
    for reconciler in ["lww", "none"] {
        let patch = Request::new(hyper::Method::PATCH, path)
            .body(json!({ "reconciler": reconciler }).to_string())
            .content_type("application/json");
        cluster.at(0).send(patch.expect("a header")).refused(409, "needs_confirm");
    }
    push(&cluster, "mine", "?confirm=mine", "lww.wasm").is(201);
    assert_ne!(current(&cluster, "mine"), first);
    cluster.at(0).post("/v1/reconcilers/mine/rollback", "{}").refused(409, "needs_confirm");
    cluster.at(0).post("/v1/reconcilers/mine/rollback?confirm=mine", "{}").is(200);
    assert_eq!(current(&cluster, "mine"), first);
    // An upload that changes no results needs no confirmation.
    push(&cluster, "mine", "", "cart-union.wasm").is(200);
}

#[test]
fn states_stay_well_whichever_version_wrote_them() {
    let cluster = cluster();
    push(&cluster, "bag", "", "or-cart.wasm").is(201);
    make_table(&cluster, "bags", "bag");
    let operate = |key: &str, operation: Value| {
        let path = format!("{}/operations", item("bags", key));
        cluster.at(0).post(&path, operation.to_string())
    };
    operate("old", json!({"add": "fig"})).is(200);
    settle(&cluster, "bags", &["old".to_owned()], 1);
    // Replace the module with a different data type, which cannot read the existing state.
    push(&cluster, "bag", "", "pn-counter.wasm").refused(409, "needs_confirm");
    push(&cluster, "bag", "?confirm=bag", "pn-counter.wasm").is(201);
    operate("new", json!({"add": 3})).is(200);
    assert_eq!(operate("old", json!({"add": "fig"})).is(200).document(), json!({"fig": 2}));
    for node in &cluster.nodes {
        let read = |key: &str| node.http().get(&item("bags", key)).is(200).document();
        assert_eq!((read("old"), read("new")), (json!({"fig": 2}), json!(3)));
    }
    // Although reads still work, the regression is reported, with a list of the affected items.
    let health = cluster.at(0).get("/v1/reconcilers/bag").is(200).document()["health"].clone();
    assert_eq!(health["regressed_items"], 1, "{health}");
    assert_eq!(health["last_regression"]["item"], item("bags", "old"));
    let metrics = cluster.at(0).get("/metrics").is(200).text();
    assert!(metrics.contains("kinfold_reconciler_regressed_items{name=\"bag\"} 1"), "{metrics}");
    let failures = kinfold(&cluster.nodes[2], &["reconciler", "failures", "bag"]);
    assert_eq!(failures.code, Some(7), "{}", failures.err);
    assert!(failures.out.contains("old") && !failures.out.contains("new"), "{}", failures.out);
    let listed = kinfold(&cluster.nodes[0], &["reconciler", "list"]).out;
    assert!(listed.contains("REFUSES 1 items"), "{listed}");

    cluster.at(0).post("/v1/reconcilers/bag/rollback?confirm=bag", "{}").is(200);
    for node in &cluster.nodes {
        let read = |key: &str| node.http().get(&item("bags", key)).is(200).document();
        assert_eq!((read("old"), read("new")), (json!({"fig": 2}), json!(3)));
    }
}

#[test]
fn a_conflict_is_folded_at_a_desk() {
    let cluster = cluster();
    make_table(&cluster, "desks", "cart-union");
    conflict(&cluster, "desks", "desk", &[r#"{"apple":1}"#, r#"{"pear":1}"#]);
    settle(&cluster, "desks", &["desk".to_owned()], 2);
    let file = wasm_path("cart-union.wasm");
    let file = file.to_str().expect("text");
    let node = &cluster.nodes[0];
    let replayed = kinfold(node, &["reconciler", "replay", file, "desks", "desk"]);
    assert_eq!(replayed.code, Some(0), "{}", replayed.err);
    assert!(replayed.out.contains(r#"{"apple":1,"pear":1}"#), "{}", replayed.out);
    let unlawful = wasm_path("test/mistakes/first_wins.wasm");
    let unlawful = unlawful.to_str().expect("text");
    let replayed = kinfold(node, &["reconciler", "replay", unlawful, "desks", "desk"]);
    assert_eq!(replayed.code, Some(1), "{}", replayed.out);
    assert!(replayed.out.contains("not order-free"), "{}", replayed.out);
}
