//! Tests how a mistake that shows only on real data is reported, and how its author reproduces it.

use serde_json::json;

use super::write_siblings;
use crate::common::{
    Cluster, ClusterConfig, ResponseExt, eventually, item_url, prebuilt_module_path, read_module,
    run_offline,
};

/// Sums the field `refunded`, which its samples lack, and merges on write.
const ORDERS: &str = "test/mistakes/real_data.wasm";
const REFUNDS: [&str; 2] = [r#"{"step":1,"refunded":10}"#, r#"{"step":2,"refunded":10}"#];

#[test]
fn stored_conflict_stops_a_deployment() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml("[tables.orders]\nn = 1\n"));
    let (node, file) = (&cluster.nodes[0], prebuilt_module_path(ORDERS));
    for number in 0..40 {
        let values = if number == 33 { REFUNDS } else { [r#"{"step":1}"#, r#"{"step":2}"#] };
        write_siblings(&cluster, "orders", &format!("order{number}"), &values);
    }
    node.http().upload_module("orders", ORDERS);
    for candidate in [&file, "orders"] {
        let dry_run = node.cli(&["reconciler", "dry-run", candidate, "--table", "orders"]);
        assert!(dry_run.text().contains("order33"), "{}", dry_run.text());
        dry_run.assert_code_only(7).assert_stderr_contains("is not idempotent on the table orders");
    }
    let set = node.cli(&["table", "set", "orders", "--reconciler", "orders", "--yes"]);
    set.assert_code_only(1).assert_stderr_contains("idempotent");

    let dry_run = |options| {
        node.cli(&["reconciler", "dry-run", &file, "--table", "orders", "--options", options])
    };
    dry_run(r#"{"mistake":"none"}"#).assert_stderr_contains("does not accept the options");
    let report = dry_run(r#"{"mistake":"rare_panic"}"#).assert_code_only(7).text();
    assert!(report.contains("a title"), "{report}");
}

#[test]
fn audit_reports_a_violation_through_every_node_until_the_module_is_replaced() {
    const STOP: &str = "table set orders --reconciler none --reconciler-options none --yes";
    let cluster = Cluster::start(2, ClusterConfig::default());
    let (client, file) = (cluster.client(0), prebuilt_module_path(ORDERS));
    client.upload_module("orders", ORDERS);
    client.create_table(
        "orders",
        json!({"reconciler": "orders", "n": 1, "reconciler_options": {"mistake": "optional_sum"}}),
    );
    cluster.wait_for_table("orders", &json!({"n": 1}));
    write_siblings(&cluster, "orders", "ann", &REFUNDS);
    assert_eq!(client.siblings(&item_url("orders", "ann")).len(), 1, "the write has merged");

    let unlawful_tables = || {
        let series = r#"kinfold_reconciler_unlawful_tables{name="orders"}"#;
        cluster.nodes.iter().map(|node| node.metric(series)).sum::<f64>()
    };
    for node in &cluster.nodes {
        eventually("the status has a warning", || {
            let warnings = node.try_cluster_status()?["warnings"].to_string();
            warnings.contains("orders is not idempotent").then_some(()).ok_or(warnings)
        });
        assert!(node.cli(&["reconciler", "list"]).text().contains("VIOLATION: not idempotent"));
        let failures = node.cli(&["reconciler", "failures", "orders"]).assert_code_only(7);
        assert!(failures.text().contains(r#""refunded":20"#), "{}", failures.text());
        failures.assert_stderr_contains(&format!("`kinfold {STOP}`"));
        let replay = node.cli(&["reconciler", "replay", &file, "--violation", "orders"]);
        assert!(replay.text().contains("not idempotent"), "{}", replay.text());
        replay.assert_code_only(1);
    }
    assert!(unlawful_tables() > 0.0);
    assert_eq!(client.get(&item_url("orders", "ann")).assert_status(200).json_body()["step"], 2);

    // Another version ends the warning, and a rollback brings it back.
    let (node, other_version) =
        (&cluster.nodes[0], [&read_module(ORDERS)[..], b"\0\x02\x01v"].concat());
    client
        .put("/v1/reconcilers/orders?accept=unlawful&confirm=orders", other_version)
        .assert_status(201);
    assert!(!node.cli(&["reconciler", "list"]).text().contains("VIOLATION"));
    let rollback = node.cli(&["reconciler", "rollback", "orders", "--yes"]);
    rollback.assert_code_only(0).assert_stderr_contains("orders is not idempotent");

    node.cli(&Vec::from_iter(STOP.split(' '))).assert_code_only(0);
    cluster.wait_for_table("orders", &json!({"reconciler": "none"}));
    let status = node.try_cluster_status().expect("a status");
    assert!(!status["warnings"].to_string().contains("idempotent"), "{status}");
    assert_eq!(unlawful_tables(), 0.0);
    let failures = node.cli(&["reconciler", "failures", "orders"]).assert_code_only(0);
    assert!(failures.text().contains("earlier violation"), "{}", failures.text());
    cluster.nodes[1].kill9();
    let failures = node.cli(&["reconciler", "failures", "orders"]).assert_code_only(6);
    failures.assert_stderr_contains("node b is unreachable");
}

#[test]
fn replay_merges_many_value_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let replay = |module: &str, values: &[String]| {
        let mut arguments = ["reconciler", "replay"].map(str::to_owned).to_vec();
        arguments.extend([prebuilt_module_path(module), "--values".to_owned()]);
        for (number, value) in values.iter().enumerate() {
            let path = dir.path().join(format!("{number}.json"));
            std::fs::write(&path, value).expect("written");
            arguments.push(path.to_str().expect("text").to_owned());
        }
        run_offline(&Vec::from_iter(arguments.iter().map(String::as_str)))
    };
    let carts = Vec::from_iter((0..64).map(|number| format!("\u{feff}{{\"p{number}\":1}}\r\n")));
    let merged = replay("cart-union.wasm", &carts).assert_code_only(0).text();
    assert!(merged.contains(r#""p8":1,"p9":1}"#), "{merged}");
    replay("cart-union.wasm", &["[]".to_owned()]).assert_code_only(1);

    let mut orders = vec![r#"{"step":1}"#.to_owned(); 16];
    orders[7] = REFUNDS[0].to_owned();
    replay(ORDERS, &orders).assert_code_only(1).assert_stderr_contains("failed the law check");
}

#[test]
fn validator_receives_the_options_of_its_reconciler() {
    let cluster = Cluster::start(1, ClusterConfig::default());
    let (client, path) = (cluster.client(0), item_url("bids", "lamp"));
    client.upload_module("bids", "test/accounts/limited.wasm");
    client.create_table(
        "bids",
        json!({"n": 1, "reconciler": "bids", "reconciler_options": {"limit": 10}}),
    );
    client.put(&path, r#"{"amount":11}"#).assert_status(204);
    let set = |flags: &[&str]| {
        cluster.nodes[0].cli(&[&["table", "set", "bids", "--validator", "bids"], flags].concat())
    };
    set(&[]).assert_stderr_contains("the limit is 10");
    set(&["--yes"]).assert_exit_code(0);
    client.put(&path, r#"{"amount":10}"#).assert_status(204);
    client.put(&path, r#"{"amount":12}"#).assert_error(422, "value_refused");
    set(&["--reconciler-options", r#"{"limit":5}"#]).assert_stderr_contains("the limit is 5");
    let preview =
        ["reconciler", "dry-run", "bids", "--table", "bids", "--options", r#"{"limit":5}"#];
    cluster.nodes[0].cli(&preview).assert_code_only(7).assert_stderr_contains("fail validation");

    client.create_table("offers", json!({"n": 1, "validator": "bids"}));
    let failures = cluster.nodes[0].cli(&["reconciler", "failures", "bids", "--table", "offers"]);
    failures.assert_code_only(6).assert_stderr_contains("offers uses it only as a validator");
}
