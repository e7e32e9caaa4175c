//! Tests `?explain=true` on real nodes. An explained read reports which replicas responded, which
//! siblings they held, and how the module merged them.

use std::fs;

use kinfold_cluster::catalog::Digest;
use serde_json::{Value, json};

use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, Node, Request, ResponseExt, SharedCluster, eventually,
    item_url, read_module,
};

const TABLE_CONFIG: &str = r#"
[sandbox]
fuel = 100_000_000

[tables.raw]

[tables.baskets]
reconciler = "cart-union"

[tables.counters]
reconciler = "pn-counter"
"#;

/// A long timeout, because a module that spins until it runs out of fuel takes seconds on a busy
/// machine.
const LONG_TIMEOUT_PARAM: &str = "timeout_ms=60000";

fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG)))
}

#[track_caller]
fn explain(node: &Node, item: &str, query: &str) -> Value {
    let response = node.http().get(&format!("{item}?explain=true{query}"));
    response.assert_status(200).json_body()
}

#[track_caller]
fn put_json(node: &Node, item: &str, value: Value) {
    let request = Request::put(item, value.to_string()).content_type("application/json");
    node.http().send(request.expect("a header")).assert_status(204);
}

fn array_field<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().expect("a list")
}

/// Asserts that an `?explain=true` response reports the same status, causal context and content
/// type as a normal read.
#[track_caller]
fn assert_matches_plain_read(node: &Node, item: &str, explanation: &Value) {
    let plain_read = node.http().get(&format!("{item}?{LONG_TIMEOUT_PARAM}"));
    assert_eq!(explanation["status"], plain_read.status.as_u16(), "{explanation}");
    assert_eq!(explanation["context"].as_str(), plain_read.context(), "{explanation}");
    let summary = explanation["story"].as_str().expect("a story");
    assert!(summary.ends_with('.'), "{summary}");
    if plain_read.status.as_u16() == 200 {
        assert_eq!(explanation["content_type"].as_str(), plain_read.header("content-type"));
    }
}

#[test]
fn explains_value_without_conflict() {
    let cluster = shared_cluster();
    let node = &cluster.nodes[0];
    let path = item_url("raw", "plain");
    // Use `w=all`, so that the third replica has the write before it is read.
    node.http().put(&format!("{path}?w=all"), "hello").assert_status(204);
    let explanation = explain(node, &path, "&r=all");
    assert_eq!(explanation["outcome"], "value", "{explanation}");
    assert_eq!(explanation["status"], 200);
    assert_eq!(
        (&explanation["value"], &explanation["value_base64"]),
        (&json!("aGVsbG8="), &json!(true))
    );
    assert_eq!((&explanation["fuel"], &explanation["reconciler"]), (&Value::Null, &Value::Null));
    let siblings = array_field(&explanation, "siblings");
    assert_eq!(siblings.len(), 1);
    assert_eq!(siblings[0]["size_bytes"], 5);
    assert_eq!(siblings[0]["deleted"], false);
    assert_eq!(siblings[0]["hash"], Digest::of(b"hello").to_string());
    assert_eq!(siblings[0]["held_by"].as_array().map(Vec::len), Some(3));
    let stored_siblings = node.http().siblings(&path);
    assert_eq!(siblings[0]["dot"], stored_siblings[0].dot);
    assert_eq!(siblings[0]["written_at"], stored_siblings[0].written_at);
    let replicas = array_field(&explanation, "replicas");
    assert_eq!(replicas.len(), 3);
    for replica in replicas {
        assert_eq!(replica["answered"], true);
        assert_eq!(replica["primary"], true);
        assert_eq!(replica["state"], replicas[0]["state"]);
    }
    assert_matches_plain_read(node, &path, &explanation);
}

#[test]
fn explains_merged_siblings() {
    let cluster = shared_cluster();
    let path = item_url("baskets", "folded");
    let baskets = [json!({"apple": 1}), json!({"apple": 3}), json!({"pear": 2})];
    for (node, basket) in cluster.nodes.iter().zip(&baskets) {
        put_json(node, &path, basket.clone());
    }
    for node in &cluster.nodes {
        let explanation = explain(node, &path, "&r=all&quorum=strict");
        assert_eq!(explanation["outcome"], "folded", "{explanation}");
        assert_eq!(explanation["value"], json!({"apple": 3, "pear": 2}));
        assert_eq!(explanation["value_base64"], false);
        assert!(
            explanation["fuel"].as_u64() > Some(0) && explanation["time_us"].as_u64() > Some(0)
        );
        let reconciler = format!(
            "{}@{}",
            explanation["reconciler"]["name"].as_str().expect("a name"),
            explanation["reconciler"]["digest"].as_str().expect("a digest")
        );
        let plain_read = node.http().get(&path).assert_status(200);
        assert_eq!(plain_read.header("kinfold-reconciler"), Some(&*reconciler));
        let siblings = array_field(&explanation, "siblings");
        assert_eq!(siblings.len(), 3);
        let mut writers: Vec<&str> =
            siblings.iter().map(|sibling| sibling["node"].as_str().expect("a name")).collect();
        writers.sort_unstable();
        assert_eq!(writers, ["a", "b", "c"], "each node coordinated its own write");
        let summary = explanation["story"].as_str().expect("a story");
        assert!(summary.contains("3 siblings") && summary.contains("cart-union"), "{summary}");
        assert_matches_plain_read(node, &path, &explanation);
    }
    // The merge must consume the same amount of WebAssembly fuel on every node.
    let fuel = |node: usize| explain(&cluster.nodes[node], &path, "")["fuel"].clone();
    assert_eq!(fuel(0), fuel(1));
}

#[test]
fn explains_missing_item() {
    let cluster = shared_cluster();
    let node = &cluster.nodes[2];
    let path = item_url("baskets", "never");
    let explanation = explain(node, &path, "&r=all");
    assert_eq!(
        (&explanation["outcome"], &explanation["status"]),
        (&json!("absent"), &json!(404)),
        "{explanation}"
    );
    assert_eq!(array_field(&explanation, "siblings").len(), 0);
    for replica in array_field(&explanation, "replicas") {
        assert_eq!(replica["saw"], "nothing");
        assert_eq!(replica["answered"], true);
    }
    assert_matches_plain_read(node, &path, &explanation);
}

#[test]
fn explains_rendered_data_type() {
    let cluster = shared_cluster();
    let path = item_url("counters", "visits");
    cluster.client(0).apply_operation(&path, json!({"add": 5}));
    let explanation = explain(&cluster.nodes[1], &path, "");
    assert_eq!(
        (&explanation["outcome"], &explanation["value"]),
        (&json!("rendered"), &json!(5)),
        "{explanation}"
    );
    assert!(explanation["fuel"].as_u64() > Some(0));
    assert_matches_plain_read(&cluster.nodes[1], &path, &explanation);
}

#[test]
fn explains_failed_merge_with_reason_and_fuel() {
    let cluster = shared_cluster();
    cluster.client(0).upload_module("misbehave", "test/misbehave.wasm");
    cluster.client(0).create_table("wild", json!({"reconciler": "misbehave"}));
    for (request, outcome, limit, expected_reason) in [
        ("spin", "failed", json!("fuel"), "fuel"),
        ("hog", "failed", json!("memory"), "memory"),
        ("huge", "failed", json!("output"), "bytes"),
        ("trap", "failed", Value::Null, "unreachable"),
        ("error", "failed", Value::Null, "asked to fail"),
        ("unresolved", "unresolved", Value::Null, "declines"),
    ] {
        let node = &cluster.nodes[0];
        let path = item_url("wild", request);
        for _ in 0..2 {
            node.http().put(&path, request).assert_status(204);
        }
        let explanation = explain(node, &path, &format!("&{LONG_TIMEOUT_PARAM}"));
        assert_eq!(explanation["outcome"], outcome, "{explanation}");
        assert_eq!(
            (&explanation["status"], &explanation["limit"]),
            (&json!(300), &limit),
            "{explanation}"
        );
        let reason = explanation["reason"].as_str().expect("a reason");
        assert!(reason.contains(expected_reason), "{reason}");
        assert_eq!(explanation["reconciler"]["name"], "misbehave");
        assert!(explanation["fuel"].as_u64() > Some(0), "{explanation}");
        if request == "spin" {
            assert!(explanation["fuel"].as_u64() >= Some(100_000_000), "{explanation}");
        }
        assert_eq!(array_field(&explanation, "siblings").len(), 2);
        assert_matches_plain_read(node, &path, &explanation);
        let plain_read = node.http().get(&format!("{path}?{LONG_TIMEOUT_PARAM}"));
        let reason = plain_read.header("kinfold-reconcile-error").expect("a reason");
        assert!(reason.contains(expected_reason), "{request}: {reason}");
        assert_eq!(plain_read.header("kinfold-reconciler"), None);
    }
}

#[test]
fn explains_missing_module() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    let bytes = read_module("test/misbehave.wasm");
    let file = Digest::of(&bytes).to_string().replace("sha256:", "");
    let file = node.data_dir().join("modules").join(format!("{file}.wasm"));
    node.http().put("/v1/reconcilers/gone?accept=unlawful", bytes).assert_status(201);
    node.http().create_table("bereft", json!({"reconciler": "gone", "n": 1}));
    let path = item_url("bereft", "k");
    for _ in 0..2 {
        node.http().put(&path, "x").assert_status(204);
    }
    node.stop();
    fs::remove_file(&file).expect("remove module file");
    node.start_and_wait();
    let explanation = explain(node, &path, "");
    assert_eq!(
        (&explanation["outcome"], &explanation["status"]),
        (&json!("missing"), &json!(503)),
        "{explanation}"
    );
    assert_eq!(explanation["fuel"], 0);
    assert!(
        explanation["reason"].as_str().is_some_and(|reason| reason.contains("not arrived")),
        "{explanation}"
    );
    // Only reads that bypass the module succeed.
    for path in [path.as_str(), "/v1/tables/bereft/items"] {
        node.http().get(path).assert_error(503, "not_ready");
        node.http().get(&format!("{path}?siblings=true")).assert_status(200);
    }
}

#[test]
fn explains_unreachable_replicas() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let node = &cluster.nodes[0];
    let path = item_url("raw", "lonely");
    node.http().put(&path, "x").assert_status(204);
    cluster.nodes[1].kill9();
    cluster.nodes[2].kill9();
    let explanation = explain(node, &path, "&r=1");
    assert_eq!(
        (&explanation["status"], &explanation["outcome"]),
        (&json!(200), &json!("value")),
        "{explanation}"
    );
    let explanation = explain(node, &path, "&r=all&quorum=strict&timeout_ms=10000");
    assert_eq!(
        (&explanation["status"], &explanation["outcome"]),
        (&json!(503), &json!("refused")),
        "{explanation}"
    );
    assert_eq!(explanation["code"], "quorum_unmet");
    assert!(explanation["detail"].is_string());
    let responders: Vec<&Value> = array_field(&explanation, "replicas")
        .iter()
        .filter(|replica| replica["answered"] == true)
        .map(|replica| &replica["node"])
        .collect();
    assert_eq!(responders, ["a"], "{explanation}");
}

#[test]
fn cli_prints_explanation() {
    let cluster = shared_cluster();
    let node = &cluster.nodes[0];
    let path = item_url("baskets", "told");
    for basket in [json!({"apple": 1}), json!({"pear": 2})] {
        put_json(node, &path, basket);
    }
    eventually("all replicas have both siblings", || {
        let explanation = explain(node, &path, "&r=all");
        let is_on_all_replicas =
            |entry: &Value| entry["held_by"].as_array().is_some_and(|holders| holders.len() == 3);
        let is_replicated = array_field(&explanation, "siblings").iter().all(is_on_all_replicas);
        is_replicated.then_some(()).ok_or_else(|| explanation.to_string())
    });
    let run = |arguments: &[&str]| node.cli(arguments).assert_exit_code(0);
    let stdout = run(&["get", "baskets", "told", "--explain", "--r", "all"]).text();
    let first = stdout.lines().next().expect("a line");
    assert!(first.contains("merged 2 siblings"), "{first}");
    for text in
        ["stored on", "a b c", "primary", "fuel", "cart-union@sha256:", r#"{"apple":1,"pear":2}"#]
    {
        assert!(stdout.contains(text), "{text} is not in\n{stdout}");
    }
    let explanation = run(&["get", "baskets", "told", "--explain", "--json"]).json();
    assert_eq!(explanation["outcome"], "folded");
    // `--explain` succeeds even if a normal read would fail.
    let stdout = run(&["get", "baskets", "nothing", "--explain"]).text();
    assert!(stdout.contains("404 not_found"), "{stdout}");
    node.cli(&["get", "baskets", "told", "--explain", "--siblings"]).assert_code_only(2);
}

#[test]
fn explains_unresponsive_replica() {
    let cluster =
        Cluster::start(3, ClusterConfig::from_toml("exchange_interval = \"1h\"\n\n[tables.raw]\n"));
    let path = item_url("raw", "lag");
    let (a, c) = (&cluster.nodes[0], &cluster.nodes[2]);
    a.http().put(&path, "one").assert_status(204);
    eventually("all replicas have the write", || {
        let explanation = explain(a, &path, "&r=all");
        let is_replicated =
            array_field(&explanation, "replicas").iter().all(|entry| entry["saw"] == "state");
        is_replicated.then_some(()).ok_or_else(|| explanation.to_string())
    });
    c.pause();
    let token = a.http().get(&path).assert_status(200).context_token();
    a.http().put_with_context(&path, "two", &token).assert_status(204);
    let explanation = explain(a, &path, "&r=2");
    let paused_replica =
        array_field(&explanation, "replicas").iter().find(|entry| entry["node"] == "c");
    assert!(paused_replica.is_none_or(|entry| entry["answered"] == false), "{explanation}");
    c.resume();
}
