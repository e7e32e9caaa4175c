//! Tests the module lifecycle: durable upload, rollback, pinning, fetching missed versions,
//! quarantine and deletion.

use std::time::Duration;

use crate::common::{
    Cluster, ClusterConfig, ResponseExt, item_url, read_module, wait_for_response, wait_until,
};
use serde_json::{Value, json};

const TABLE_CONFIG: &str = r#"
[sandbox]
fuel = 10_000_000

[tables.raw]
"#;

fn create_table(cluster: &Cluster, node: usize, name: &str, definition: &Value) {
    let path = format!("/v1/tables/{name}?timeout_ms=60000");
    cluster.client(node).put(&path, definition.to_string()).assert_status(201);
}

/// Waits until a node returns an item's merged value. Returns the value and the
/// `Kinfold-Reconciler` header.
fn wait_for_merged_value(cluster: &Cluster, node: usize, path: &str) -> (String, String) {
    let reply = wait_for_response(200, || cluster.client(node).get(path));
    (reply.text(), reply.header("kinfold-reconciler").expect("reconciler header").to_owned())
}

/// Writes `value` twice without a context, creating two siblings.
fn write_siblings(cluster: &Cluster, node: usize, path: &str, value: &str) {
    for _ in 0..2 {
        wait_for_response(204, || cluster.client(node).put(path, value.to_owned()));
    }
}

fn module_status(cluster: &Cluster, node: usize, name: &str) -> Value {
    let path = format!("/v1/reconcilers/{name}");
    cluster.client(node).get(&path).assert_status(200).json_body()
}

#[test]
fn upload_survives_loss_of_receiving_node() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    create_table(&cluster, 0, "before", &json!({}));
    let response = cluster.client(0).upload_module("mine", "test/misbehave.wasm");
    create_table(&cluster, 0, "wishes", &json!({"reconciler": "mine"}));
    // Kill and wipe the node right after it acknowledges.
    cluster.nodes[0].kill9();
    cluster.nodes[0].wipe_data();
    for node in [1, 2] {
        let module_info =
            wait_for_response(200, || cluster.client(node).get("/v1/reconcilers/mine")).json_body();
        assert_eq!(module_info["digest"], response["digest"]);
    }
    let path = item_url("wishes", "k");
    write_siblings(&cluster, 1, &path, "x");
    for node in [1, 2] {
        let (value, reconciler) = wait_for_merged_value(&cluster, node, &path);
        assert_eq!(value, "xx");
        assert_eq!(reconciler, format!("mine@{}", response["digest"].as_str().expect("text")));
    }
    // The wiped node fetches the catalog, module and data from its peers.
    cluster.restart(0);
    assert_eq!(wait_for_merged_value(&cluster, 0, &path).0, "xx");
}

#[test]
fn catalog_changes_require_majority() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.client(0).upload_module("mine", "test/misbehave.wasm");
    cluster.nodes[1].pause();
    cluster.nodes[2].pause();
    let rejection = cluster.client(0).put("/v1/tables/t?timeout_ms=1000", "{}");
    assert!(rejection.header("retry-after").is_some());
    let detail = rejection.assert_error(503, "quorum_unmet");
    assert!(detail.contains("1 of the 2 nodes"), "{detail}");
    assert!(detail.contains("nothing was changed"), "{detail}");
    let other = "/v1/reconcilers/other?accept=unlawful&timeout_ms=1000";
    cluster
        .client(0)
        .put(other, read_module("test/misbehave.core.wasm"))
        .assert_error(503, "quorum_unmet");
    cluster.client(0).get("/v1/reconcilers/other").assert_error(404, "no_such_reconciler");
    cluster
        .client(0)
        .delete("/v1/reconcilers/mine?confirm=mine&timeout_ms=1000")
        .assert_error(503, "quorum_unmet");
    cluster.client(0).get("/v1/reconcilers/mine").assert_status(200);
    // With two of three nodes up, changes succeed again.
    cluster.nodes[1].resume();
    cluster.client(0).upload_module("other", "test/misbehave.core.wasm");
    create_table(&cluster, 0, "t", &json!({"reconciler": "other"}));
    cluster.nodes[2].resume();
    wait_for_response(200, || cluster.client(2).get("/v1/tables/t"));
}

#[test]
fn rollback_skips_pinned_tables_and_is_reversible() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let digest = |response: &Value| response["digest"].as_str().expect("a digest").to_owned();
    let first_digest = digest(&cluster.client(0).upload_module("mine", "test/misbehave.wasm"));
    let second_digest =
        digest(&cluster.client(1).upload_module("mine", "test/misbehave.core.wasm"));
    create_table(&cluster, 0, "follows", &json!({"reconciler": "mine"}));
    let pinned_definition = json!({"reconciler": "mine", "reconciler_digest": second_digest});
    create_table(&cluster, 0, "pinned", &pinned_definition);
    let active_digest = |node: usize, table: &str| {
        let reply = cluster.client(node).get(&format!("/v1/tables/{table}"));
        let document = reply.assert_status(200).json_body();
        document["folds_with"]["digest"].as_str().map(str::to_owned)
    };
    let roll_back = |node: usize, body: &Value| {
        let path = "/v1/reconcilers/mine/rollback?timeout_ms=60000";
        cluster.client(node).post(path, body.to_string())
    };
    let response = roll_back(2, &json!({})).assert_status(200).json_body();
    assert_eq!(
        response["rolled_back"],
        json!({"from": second_digest, "to": first_digest, "changed": true})
    );
    assert_eq!(active_digest(2, "follows"), Some(first_digest.clone()));
    assert_eq!(active_digest(2, "pinned"), Some(second_digest.clone()));
    // The rollback must survive the loss of the node that accepted it.
    cluster.nodes[2].kill9();
    cluster.nodes[2].wipe_data();
    for node in [0, 1] {
        wait_until("the other nodes have the rollback", || {
            active_digest(node, "follows").as_ref() == Some(&first_digest)
        });
        assert_eq!(active_digest(node, "pinned"), Some(second_digest.clone()));
    }
    let path = item_url("pinned", "k");
    write_siblings(&cluster, 0, &path, "y");
    assert_eq!(wait_for_merged_value(&cluster, 1, &path).1, format!("mine@{second_digest}"));
    let path = item_url("follows", "k");
    write_siblings(&cluster, 0, &path, "y");
    assert_eq!(wait_for_merged_value(&cluster, 1, &path).1, format!("mine@{first_digest}"));

    let document = module_status(&cluster, 0, "mine");
    assert_eq!(document["previous"], second_digest);
    let history: Vec<(&Value, &Value)> = document["history"]
        .as_array()
        .expect("a history")
        .iter()
        .map(|entry| (&entry["deed"], &entry["node"]))
        .collect();
    let (uploaded, rolled_back) = (json!("uploaded"), json!("rolled back"));
    let (a, b, c) = (json!("a"), json!("b"), json!("c"));
    assert_eq!(history, [(&uploaded, &a), (&uploaded, &b), (&rolled_back, &c)]);
    let pinned_version = document["versions"]
        .as_array()
        .expect("versions")
        .iter()
        .find(|version| version["digest"] == second_digest)
        .expect("the second");
    assert_eq!(pinned_version["pinned_by"], json!(["pinned"]));
    let response = roll_back(0, &json!({"digest": second_digest})).assert_status(200).json_body();
    assert_eq!(response["digest"], second_digest);
    let unknown_digest_body = json!({"digest": format!("sha256:{}", "0".repeat(64))});
    roll_back(0, &unknown_digest_body).assert_error(404, "no_such_reconciler");
    let path = "/v1/reconcilers/lww/rollback";
    cluster.client(0).post(path, "{}").assert_error(409, "no_earlier_version");
}

#[test]
fn module_deletion_is_blocked_while_in_use_and_then_permanent() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.client(0).upload_module("mine", "test/misbehave.wasm");
    create_table(&cluster, 0, "wishes", &json!({"reconciler": "mine"}));
    let path = "/v1/reconcilers/mine?confirm=mine&timeout_ms=60000";
    cluster.client(0).delete("/v1/reconcilers/mine").assert_error(400, "bad_request");
    let reply = cluster.client(0).delete(path);
    assert_eq!(reply.json_body()["tables"], json!(["wishes"]));
    let detail = reply.assert_error(409, "reconciler_in_use");
    assert!(detail.contains("the table wishes"), "{detail}");
    cluster.client(0).delete("/v1/reconcilers/lww?confirm=lww").assert_error(409, "built_in");
    // A node that is down during the deletion must not resurrect the module.
    cluster.nodes[2].kill9();
    let table = "/v1/tables/wishes?confirm=wishes&timeout_ms=60000";
    cluster.client(0).delete(table).assert_status(204);
    cluster.client(0).delete(path).assert_status(204);
    cluster.restart(2);
    for node in 0..3 {
        wait_for_response(404, || cluster.client(node).get("/v1/reconcilers/mine"));
    }
    // A new module with the same name starts with an empty history.
    cluster.client(2).upload_module("mine", "test/misbehave.core.wasm");
    let document = module_status(&cluster, 2, "mine");
    assert_eq!(document["versions"].as_array().map(Vec::len), Some(1));
    assert_eq!(document["history"].as_array().map(Vec::len), Some(1));
}

#[test]
fn failing_item_does_not_affect_other_items() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.client(0).upload_module("mine", "test/misbehave.wasm");
    let definition = json!({"reconciler": "mine", "n": 1, "r": 1, "w": 1});
    create_table(&cluster, 0, "t", &definition);
    let poison_item = item_url("t", "poison");
    write_siblings(&cluster, 0, &poison_item, "spin");
    // The fuel must run out before the request times out, even on a busy machine.
    let poison_read = format!("{poison_item}?timeout_ms=60000");
    for round in 0..40 {
        let reply = cluster.client(0).get(&poison_read).assert_status(300);
        let reason = reply.header("kinfold-reconcile-error").expect("a reason");
        assert!(reason.contains("ran out of fuel"), "{reason}");
        let healthy_item = item_url("t", format!("k{round}"));
        write_siblings(&cluster, 0, &healthy_item, "x");
        assert_eq!(wait_for_merged_value(&cluster, 0, &healthy_item).0, "xx");
    }
    let health = &module_status(&cluster, 0, "mine")["health"];
    assert_eq!(health["quarantined_since"], Value::Null);
    assert_eq!(health["failing_items"], 1);
    assert_eq!(health["last_failure"]["item"], poison_item);
    let failures = health["failures"].as_u64().expect("a count");
    assert!(failures < 20, "{failures} of 40 reads burnt their fuel");
    assert!(health["spared"].as_u64() > Some(20), "{health}");
    // Once a client overwrites the bad siblings, the item is merged again immediately.
    let token = cluster.client(0).get(&poison_read).assert_status(300);
    let token = token.header("kinfold-context").expect("a context").to_owned();
    cluster.client(0).put_with_context(&poison_item, "x", &token).assert_status(204);
    cluster.client(0).put(&poison_item, "x").assert_status(204);
    let reply = cluster.client(0).get(&poison_item).assert_status(200);
    assert_eq!(reply.text(), "xx");
}

#[test]
fn failing_module_is_quarantined_until_probe_or_rollback() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.client(0).upload_module("mine", "test/misbehave.core.wasm");
    cluster.client(0).upload_module("mine", "test/misbehave.wasm");
    let definition = json!({"reconciler": "mine", "n": 1, "r": 1, "w": 1});
    create_table(&cluster, 0, "t", &definition);
    for number in 0..16 {
        write_siblings(&cluster, 0, &item_url("t", format!("bad{number}")), "trap");
    }
    let is_quarantined =
        || module_status(&cluster, 0, "mine")["health"]["quarantined_since"].is_string();
    for number in 0..16 {
        cluster.client(0).get(&item_url("t", format!("bad{number}"))).assert_status(300);
    }
    assert!(is_quarantined());
    let gauge = "kinfold_reconciler_quarantined{name=\"mine\"}";
    assert_eq!(cluster.nodes[0].metric(gauge), 1.0);
    let healthy_item = item_url("t", "good");
    // Writes are still accepted during quarantine.
    write_siblings(&cluster, 0, &healthy_item, "x");
    let before = cluster.nodes[0].metric("kinfold_reconciler_runs_total{name=\"mine\"}");
    // Read two items, because the node may let one read run the quarantined module to probe for
    // recovery.
    let reason = ["bad3", "bad4"].map(|key| {
        let reply = cluster.client(0).get(&item_url("t", key)).assert_status(300);
        let reason = reply.header("kinfold-reconcile-error");
        reason.expect("a reason").to_owned()
    });
    assert!(reason.iter().any(|reason| reason.contains("quarantined")), "{reason:?}");
    let after = cluster.nodes[0].metric("kinfold_reconciler_runs_total{name=\"mine\"}");
    assert!(after <= before + 1.0, "one probe at most: {before}, then {after}");

    // The node periodically retries the quarantined module. Successful merges end the quarantine
    // automatically.
    wait_until("probes have ended the quarantine", || {
        std::thread::sleep(Duration::from_millis(20));
        cluster.client(0).get(&healthy_item);
        !is_quarantined()
    });
    assert_eq!(cluster.client(0).get_text(&healthy_item), "xx");
    assert_eq!(cluster.nodes[0].metric(gauge), 0.0);

    // Trigger the quarantine again; a rollback must end it immediately.
    wait_until("the module is quarantined again", || {
        for number in 0..16 {
            cluster.client(0).get(&item_url("t", format!("bad{number}")));
        }
        is_quarantined()
    });
    let path = "/v1/reconcilers/mine/rollback?timeout_ms=60000";
    let response = cluster.client(0).post(path, "{}").assert_status(200).json_body();
    assert_eq!(response["health"]["quarantined_since"], Value::Null);
    assert_eq!(cluster.client(0).get_text(&healthy_item), "xx");
}

#[test]
fn status_names_unmerged_items_until_a_remedy_is_applied() {
    let table = "[tables.t]\nreconciler = 'cart-union'\nn = 1\n";
    let limited = format!("{table}[sandbox]\nfuel = 100_000\n");
    let cluster = Cluster::start(1, ClusterConfig::from_toml(&limited));
    let (node, client) = (&cluster.nodes[0], cluster.client(0));
    let warnings = || node.try_cluster_status().expect("a status")["warnings"].to_string();
    let cart = Value::from_iter((0..10_000).map(|id| (format!("product-{id}"), 1))).to_string();
    let path = |key: &str| format!("{}?timeout_ms=60000", item_url("t", key));
    let [context, ..] = ["overwritten", "deleted", "kept"].map(|key| {
        for _ in 0..2 {
            client.put(&path(key), cart.clone()).assert_status(204);
        }
        let reply = wait_for_response(300, || client.get(&path(key)));
        assert!(warnings().contains(&format!("t/{key}")), "{}", warnings());
        reply.header("kinfold-context").expect("a context").to_owned()
    });

    client.put_with_context(&path("overwritten"), "{}", &context).assert_status(204);
    client.delete(&path("deleted")).assert_status(204);
    assert!(warnings().contains("cannot merge some items (t/kept)"), "{}", warnings());

    node.stop();
    node.configure(&cluster.seeds(), table);
    cluster.restart(0);
    assert!(wait_for_merged_value(&cluster, 0, &path("kept")).0 == cart);
    assert_eq!(warnings(), "null");
}
