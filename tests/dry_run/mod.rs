//! Tests dry runs on real nodes. A dry run reports what a candidate module would return for a
//! table's stored items, without changing anything.

mod failures;
mod module_updates;
#[cfg(target_os = "linux")]
mod toolchains;
mod violations;

use std::fs;
use std::ops::Deref;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kinfold_cluster::catalog::Digest;
use serde_json::{Value, json};

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, Node, Request, ResponseExt, SharedCluster, eventually,
    item_url, prebuilt_module_path, read_module,
};

const TABLE_CONFIG: &str = r#"
[sandbox]
fuel = 100_000_000

[tables.wishes]
[tables.wild]
[tables.alone]
n = 1
[tables.pairs]
n = 2
r = 1
w = 1
[tables.empty]

[tables.baskets]
reconciler = "cart-union"

[tables.carts]
reconciler = "or-cart"

[tables.firm]
consistency = "strict"
"#;

/// Exclusive access to the shared cluster, needed because a node executes only one dry run at a
/// time.
struct ExclusiveCluster {
    shared: ClusterHandle,
    _guard: MutexGuard<'static, ()>,
}

impl Deref for ExclusiveCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.shared
    }
}

/// Locks and returns the three-node cluster shared by tests that do not stop nodes.
fn shared_cluster() -> ExclusiveCluster {
    static CLUSTER: SharedCluster = SharedCluster::new();
    static CLUSTER_LOCK: Mutex<()> = Mutex::new(());
    let guard = CLUSTER_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    ExclusiveCluster {
        shared: CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG))),
        _guard: guard,
    }
}

fn dry_run_path(table: &str) -> String {
    format!("/v1/tables/{table}/dry-run")
}

#[track_caller]
fn dry_run(node: &Node, table: &str, body: Value) -> Value {
    let response = node.http().post(&dry_run_path(table), body.to_string());
    response.assert_status(200).json_body()
}

fn upload_request(table: &str, query: &str, bytes: Vec<u8>) -> Request {
    Request::post(format!("{}{query}", dry_run_path(table)), bytes)
        .content_type("application/wasm")
        .expect("a header")
}

/// Writes the values without a causal context, so that they become siblings.
#[track_caller]
fn write_siblings(cluster: &Cluster, table: &str, key: &str, values: &[&str]) {
    for (index, value) in values.iter().enumerate() {
        let request = Request::put(item_url(table, key), value.as_bytes().to_vec())
            .content_type("application/json")
            .expect("a header");
        let node = &cluster.nodes[index % cluster.nodes.len()];
        node.http().send(request).assert_status(204);
    }
}

/// Waits until every replica of these items has all siblings. A write only waits for a quorum, but
/// a dry run reads a single replica.
fn wait_for_replication(cluster: &Cluster, table: &str, keys: &[String], siblings: usize) {
    for node in &cluster.nodes {
        for key in keys {
            eventually(&format!("{} has {key}", node.name), || {
                let explanation = node
                    .http()
                    .get(&format!("{}?explain=true&r=all", item_url(table, key)))
                    .assert_status(200)
                    .json_body();
                let replicas = explanation["replicas"].as_array().expect("replicas");
                let is_replicated = replicas.iter().all(|replica| {
                    let stored = replica["siblings"].as_array();
                    stored.is_some_and(|stored| stored.len() == siblings)
                });
                is_replicated.then_some(()).ok_or_else(|| explanation.to_string())
            });
        }
    }
}

fn numbered_keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

#[test]
fn dry_run_previews_merges_for_table_without_reconciler() {
    let cluster = shared_cluster();
    let conflicting_keys = numbered_keys("conflict", 5);
    for key in &conflicting_keys {
        write_siblings(&cluster, "wishes", key, &[r#"{"apple":1}"#, r#"{"apple":2,"pear":1}"#]);
    }
    let single_value_keys = numbered_keys("single", 3);
    for key in &single_value_keys {
        write_siblings(&cluster, "wishes", key, &[r#"{"plum":1}"#]);
    }
    wait_for_replication(&cluster, "wishes", &conflicting_keys, 2);
    wait_for_replication(&cluster, "wishes", &single_value_keys, 1);
    for node in &cluster.nodes {
        let report = dry_run(node, "wishes", json!({"reconciler": "cart-union"}));
        assert_eq!(report["items"], 8, "{report}");
        assert_eq!(report["sibling_sets"], 5);
        assert_eq!(report["states"], 3);
        assert_eq!(report["different"], 5);
        assert_eq!(report["newly_folded"], 5);
        assert_eq!(report["same"], 3);
        assert_eq!(report["failed"], 0);
        assert_eq!(report["complete"], true);
        assert_eq!(report["present"], Value::Null);
        assert_eq!(report["candidate"]["stored"], true);
        assert_eq!(report["candidate"]["laws"]["verdict"], "built in");
        assert!(report["costs"]["candidate"]["fuel"]["p50"].as_u64() > Some(0));
        let differences = report["differences"].as_array().expect("examples");
        assert_eq!(differences.len(), 5);
        for entry in differences {
            assert_eq!(entry["present"]["outcome"], "siblings");
            assert_eq!(entry["candidate"]["value"], json!({"apple": 2, "pear": 1}));
            assert_eq!(entry["candidate"]["content_type"], "application/json");
            assert_eq!(entry["siblings"].as_array().map(Vec::len), Some(2));
            let key = entry["key"].as_str().expect("a key");
            assert_eq!(entry["path"], item_url("wishes", key));
        }
    }
    // The dry run changed nothing: reads still return siblings.
    for key in &conflicting_keys {
        let response = cluster.client(1).get(&item_url("wishes", key)).assert_status(300);
        assert_eq!(response.siblings().len(), 2);
    }
    assert_eq!(
        cluster.client(0).get("/v1/tables/wishes").assert_status(200).json_body()["reconciler"],
        "none"
    );
}

#[test]
fn candidate_is_compared_with_current_module() {
    let cluster = shared_cluster();
    write_siblings(&cluster, "baskets", "alike", &[r#"{"apple":1}"#, r#"{"apple":1}"#]);
    write_siblings(&cluster, "baskets", "unlike", &[r#"{"apple":1}"#, r#"{"pear":1}"#]);
    let keys = ["alike".to_owned(), "unlike".to_owned()];
    wait_for_replication(&cluster, "baskets", &keys, 2);
    let report = dry_run(&cluster.nodes[0], "baskets", json!({"reconciler": "cart-union"}));
    assert_eq!((&report["same"], &report["different"]), (&json!(2), &json!(0)), "{report}");

    let digest = Digest::of(&read_module("released/lww.wasm")).to_string();
    let report = dry_run(&cluster.nodes[1], "baskets", json!({"digest": digest}));
    assert_eq!((&report["same"], &report["different"]), (&json!(1), &json!(1)), "{report}");
    assert_eq!(report["newly_folded"], 0);
    assert_eq!(report["present"]["name"], "cart-union");
    let difference = &report["differences"][0];
    assert_eq!(difference["key"], "unlike");
    assert_eq!(difference["present"]["value"], json!({"apple": 1, "pear": 1}));
    assert_eq!(difference["candidate"]["value"], json!({"pear": 1}));
    let call_count = |report: &Value, side: &str| report["costs"][side]["calls"].as_u64();
    assert_eq!(call_count(&report, "present"), Some(2));
    assert_eq!(call_count(&report, "candidate"), Some(2));
}

#[test]
fn dry_run_does_not_store_uploaded_module() {
    let cluster = shared_cluster();
    for request in ["trap", "spin", "unresolved", "fine"] {
        write_siblings(&cluster, "wild", request, &[request, request]);
    }
    let keys: Vec<String> = ["trap", "spin", "unresolved", "fine"].map(str::to_owned).into();
    wait_for_replication(&cluster, "wild", &keys, 2);
    let node = &cluster.nodes[0];
    let files = |dir: &str| {
        let entries = fs::read_dir(node.data_dir().join(dir)).expect("a directory");
        let mut names: Vec<String> = entries
            .map(|entry| entry.expect("an entry").file_name().into_string().expect("text"))
            .collect();
        names.sort();
        names
    };
    let files_before = (files("modules"), files("compiled"));
    let bytes = read_module("test/misbehave.wasm");
    let digest = Digest::of(&bytes).to_string();
    let report = node.http().send(upload_request("wild", "", bytes)).assert_status(200).json_body();
    assert_eq!(report["candidate"]["digest"], digest, "{report}");
    assert_eq!(report["candidate"]["stored"], false);
    assert_eq!(
        report["candidate"]["laws"]["verdict"], "unlawful",
        "a dry run reports law violations but still runs"
    );
    assert_eq!(report["sibling_sets"], 4);
    assert_eq!(report["failed"], 2);
    assert_eq!(report["unresolved"], 1);
    assert_eq!(report["different"], 1);
    let failures = report["failures"].as_array().expect("reasons");
    assert_eq!(failures.len(), 2, "{failures:?}");
    let fuel_failure = failures.iter().find(|entry| entry["limit"] == "fuel").expect("one spins");
    assert_eq!(fuel_failure["count"], 1);
    assert!(fuel_failure["fuel_max"].as_u64() >= Some(100_000_000), "{fuel_failure}");
    let trap_failure = failures.iter().find(|entry| entry["limit"].is_null()).expect("one traps");
    assert!(
        trap_failure["reason"].as_str().is_some_and(|reason| reason.contains("unreachable")),
        "{trap_failure}"
    );
    let examples = report["failed_examples"].as_array().expect("examples");
    assert_eq!(examples.len(), 2);

    assert_eq!((files("modules"), files("compiled")), files_before);
    for node in &cluster.nodes {
        let list = node.http().get_text("/v1/reconcilers");
        assert!(!list.contains(&digest), "{list}");
    }
    // An invalid module is rejected with the same error as in a normal upload.
    let rejection = node.http().send(upload_request("wild", "", b"garbage".to_vec()));
    rejection.assert_error(422, "invalid_module");
    node.http().send(upload_request("wild", "", Vec::new())).assert_error(422, "invalid_module");
    let imports_response =
        node.http().send(upload_request("wild", "", read_module("test/imports.wasm")));
    let detail = imports_response.assert_error(422, "invalid_module");
    assert!(detail.contains("bad:clock/wall"), "{detail}");
}

#[test]
fn dry_run_reports_states_that_candidate_cannot_read() {
    let cluster = shared_cluster();
    let keys = numbered_keys("cart", 4);
    for key in &keys {
        cluster.client(0).apply_operation(&item_url("carts", key), json!({"add": "apple"}));
    }
    wait_for_replication(&cluster, "carts", &keys, 1);
    let report = dry_run(&cluster.nodes[2], "carts", json!({"reconciler": "or-cart"}));
    assert_eq!(report["states"], 4, "{report}");
    assert_eq!(report["same"], 4);
    assert_eq!(report["unreadable"], 0);
    let notes = report["notes"].to_string();
    assert!(notes.contains("eagerly"), "{notes}");

    let report = dry_run(&cluster.nodes[2], "carts", json!({"reconciler": "pn-counter"}));
    assert_eq!(report["unreadable"], 4, "{report}");
    assert_eq!(report["same"], 0);
    let examples = report["unreadable_examples"].as_array().expect("examples");
    assert_eq!(examples.len(), 4);
    for entry in examples {
        assert_eq!(entry["present"]["outcome"], "value");
        assert_eq!(entry["candidate"]["outcome"], "failed");
        assert!(entry["candidate"]["reason"].is_string());
    }
    // The dry run must not have changed the stored carts.
    for key in &keys {
        let view = cluster.client(1).get(&item_url("carts", key)).assert_status(200).json_body();
        assert_eq!(view, json!({"apple": 1}));
    }
    cluster.client(0).delete(&item_url("carts", &keys[0])).assert_status(204);
    eventually("the deleted item is counted", || {
        let report = dry_run(&cluster.nodes[2], "carts", json!({"reconciler": "or-cart"}));
        match (&report["states"], &report["deleted"]) {
            (states, deleted) if *states == 4 && *deleted == 1 => Ok(()),
            _ => Err(report.to_string()),
        }
    });
}

#[test]
fn dry_run_counts_each_item_once_across_nodes() {
    let cluster = shared_cluster();
    let keys = numbered_keys("far", 60);
    for key in &keys {
        write_siblings(&cluster, "alone", key, &[r#"{"apple":1}"#, r#"{"pear":1}"#]);
    }
    wait_for_replication(&cluster, "alone", &keys, 2);
    for node in &cluster.nodes {
        let report = dry_run(node, "alone", json!({"reconciler": "cart-union"}));
        assert_eq!(report["items"], 60, "{report}");
        assert_eq!(report["sibling_sets"], 60);
        assert_eq!(report["different"], 60);
        let replicas = report["replicas"].as_array().expect("replicas");
        assert_eq!(replicas.len(), 3, "each item is stored on one node only");
        let partitions: u64 =
            replicas.iter().map(|replica| replica["partitions"].as_u64().expect("a count")).sum();
        assert_eq!(report["partitions"]["all"], partitions);
        assert_eq!(report["differences"].as_array().map(Vec::len), Some(10));
    }
    let report = dry_run(&cluster.nodes[0], "alone", json!({"reconciler": "lww", "limit": 7}));
    assert_eq!(report["sibling_sets"], 7, "{report}");
    assert_eq!(report["stopped"], "limit");
    assert_eq!(report["complete"], false);
    let report = dry_run(&cluster.nodes[0], "empty", json!({"reconciler": "lww"}));
    assert_eq!((&report["items"], &report["complete"]), (&json!(0), &json!(true)));
}

#[test]
fn invalid_dry_run_requests_are_rejected() {
    let cluster = shared_cluster();
    let post =
        |table: &str, body: &str| cluster.client(0).post(&dry_run_path(table), body.to_owned());
    post("nowhere", r#"{"reconciler":"lww"}"#).assert_error(404, "no_such_table");
    post("wishes", r#"{"reconciler":"nobody"}"#).assert_error(404, "no_such_reconciler");
    let unknown_digest_body = format!(r#"{{"digest":"{}"}}"#, Digest::of(b"unknown"));
    post("wishes", &unknown_digest_body).assert_error(404, "no_such_reconciler");
    let mismatched_digest = format!(
        r#"{{"reconciler":"lww","digest":"{}"}}"#,
        Digest::of(&read_module("or-cart.wasm"))
    );
    post("wishes", &mismatched_digest).assert_error(404, "no_such_reconciler");
    for (body, expected) in [
        ("{}", "reconciler"),
        ("[]", "object"),
        ("x", "JSON"),
        (r#"{"reconciler":7}"#, "reconciler"),
        (r#"{"digest":"7"}"#, "digest"),
        (r#"{"reconciler":"lww","limit":0}"#, "limit"),
        (r#"{"reconciler":"lww","limit":-1}"#, "limit"),
        (r#"{"reconciler":"lww","limit":100001}"#, "limit"),
        (r#"{"reconciler":"lww","limit":"7"}"#, "limit"),
        (r#"{"reconciler":"lww","table":"x"}"#, "table"),
    ] {
        let detail = post("wishes", body).assert_error(400, "bad_request");
        assert!(detail.contains(expected), "{body}: {detail}");
    }
    let request_with_query = |query: &str| upload_request("wishes", query, read_module("lww.wasm"));
    for query in ["?limit=0", "?limit=x", "?limit=100001", "?limit=", "?speed=1"] {
        cluster.client(0).send(request_with_query(query)).assert_error(400, "bad_request");
    }
    let query =
        Request::post(format!("{}?limit=7", dry_run_path("wishes")), r#"{"reconciler":"lww"}"#);
    cluster.client(0).send(query).assert_error(400, "bad_request");
    let text = Request::post(dry_run_path("wishes"), "lww").content_type("text/plain");
    let text = cluster.client(0).send(text.expect("a header"));
    text.assert_error(415, "unsupported_media_type");
    cluster.client(0).get(&dry_run_path("wishes")).assert_error(405, "method_not_allowed");
    let html = with_header(
        Request::post(dry_run_path("wishes"), r#"{"reconciler":"lww"}"#),
        "accept",
        "text/html",
    );
    cluster.client(0).send(html).assert_error(406, "not_acceptable");
}

#[test]
fn module_kind_incompatible_with_table_is_rejected() {
    let cluster = shared_cluster();
    let request_body = |name: &str| json!({ "reconciler": name }).to_string();
    let by_name = cluster.client(0).post(&dry_run_path("firm"), request_body("lww"));
    let by_upload = cluster.client(0).send(upload_request("firm", "", read_module("lww.wasm")));
    for rejection in [by_name, by_upload] {
        let detail = rejection.assert_error(422, "invalid_module");
        assert!(detail.contains("merges siblings"), "{detail}");
        assert!(detail.contains("a strict table takes data types"), "{detail}");
    }
    cluster.client(0).post(&dry_run_path("firm"), request_body("or-cart")).assert_status(200);
    let strict_module_response =
        cluster.client(0).post(&dry_run_path("carts"), request_body("counter"));
    let detail = strict_module_response.assert_error(422, "invalid_module");
    assert!(detail.contains("try it on a strict table"), "{detail}");
}

#[test]
fn dry_run_streams_progress_as_ndjson() {
    let cluster = shared_cluster();
    let request = Request::post(dry_run_path("empty"), r#"{"reconciler":"lww"}"#);
    let response = cluster.client(0).send(with_header(request, "accept", "application/x-ndjson"));
    let response = response.assert_status(200);
    assert_eq!(response.header("content-type"), Some("application/x-ndjson"));
    let text = response.text();
    let events: Vec<Value> =
        text.lines().map(|line| serde_json::from_str(line).expect("each line is JSON")).collect();
    let (last, progress) = events.split_last().expect("some lines");
    assert_eq!(last["event"], "report", "{text}");
    assert_eq!(last["report"]["complete"], true);
    assert!(!progress.is_empty());
    for event in progress {
        assert_eq!(event["event"], "progress");
        assert!(event["partitions_done"].as_u64() <= event["partitions"].as_u64());
    }
}

#[test]
fn dry_run_command_prints_differences_and_sets_exit_code() {
    let cluster = Cluster::start(
        1,
        ClusterConfig::from_toml("[tables.notes]\nn = 1\nreconciler = \"cart-union\"\n"),
    );
    let node = &cluster.nodes[0];
    write_siblings(
        &cluster,
        "notes",
        "shopping",
        &[r#"{"apple":1,"egg":6}"#, r#"{"pear":1,"egg":6}"#],
    );
    let same_module_output = node.cli(&["reconciler", "dry-run", "cart-union", "--table", "notes"]);
    assert_eq!(same_module_output.code, Some(0), "{}", same_module_output.stderr);
    assert!(same_module_output.text().contains("sibling sets"), "{}", same_module_output.text());
    assert!(!same_module_output.text().contains('≠'), "{}", same_module_output.text());

    let file = &prebuilt_module_path("lww.wasm");
    let output = node.cli(&["reconciler", "dry-run", file, "--table", "notes"]);
    assert_eq!(output.code, Some(7), "{}", output.stderr);
    assert!(output.stderr.contains("1 differ"), "{}", output.stderr);
    for text in ["not stored", "shopping", "≠   apple: 1", "    egg: 6", "fuel p50"] {
        assert!(output.text().contains(text), "{text} is not in\n{}", output.text());
    }
    let digest = Digest::of(&read_module("released/lww.wasm")).to_string();
    let arguments =
        ["reconciler", "dry-run", &digest, "--table", "notes", "--limit", "5", "--json"];
    let output = node.cli(&arguments);
    assert_eq!(output.code, Some(7), "{}", output.stderr);
    let report = output.json();
    assert_eq!((&report["different"], &report["limit"]), (&json!(1), &json!(5)));

    let output = node.cli(&["reconciler", "dry-run", "nobody", "--table", "notes"]);
    assert_eq!(output.code, Some(3), "{}", output.stderr);
    let output = node.cli(&["reconciler", "dry-run", "no/such.wasm", "--table", "notes"]);
    assert_eq!(output.code, Some(1), "{}", output.stderr);
}

/// Starts a node whose table `prefs` uses `reconciler`, and has 20 values that are no carts.
fn start_with_preferences(reconciler: &str) -> Cluster {
    let config = format!("[tables.prefs]\nn = 1\nreconciler = \"{reconciler}\"\n");
    let cluster = Cluster::start(1, ClusterConfig::from_toml(&config));
    for key in numbered_keys("user", 20) {
        write_siblings(&cluster, "prefs", &key, &[r#"{"currency":"CHF"}"#]);
    }
    cluster
}

#[test]
fn values_without_a_conflict_are_tested_before_and_after_a_deployment() {
    for (current, deployment_exit_code) in [("lww", 4), ("none", 0)] {
        let cluster = start_with_preferences(current);
        let run = |command: &str| cluster.nodes[0].cli(&Vec::from_iter(command.split(' ')));
        let report = run("reconciler dry-run cart-union --table prefs --json");
        let report = report.assert_code_only(7).json();
        assert_eq!(report["unreadable"], 20, "{report}");
        assert_eq!(report["rejection"].is_string(), deployment_exit_code != 0, "{report}");

        run("table set prefs --reconciler cart-union").assert_code_only(deployment_exit_code);
        run("table set prefs --reconciler cart-union --yes").assert_code_only(0);
        let failures = run("reconciler failures cart-union --json").assert_code_only(7).json();
        assert_eq!(failures["failed"], 20, "{failures}");
    }
}

#[test]
fn dry_run_finds_what_the_deployment_would_beyond_its_limit() {
    let config = "[tables.prefs]\nn = 1\nreconciler = \"lww\"\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(config));
    for key in numbered_keys("user", 50) {
        let value = if key == "user7" { r#"{"currency":"CHF"}"# } else { r#"{"fig":1}"# };
        write_siblings(&cluster, "prefs", &key, &[value]);
    }
    let file = prebuilt_module_path("cart-union.wasm");
    for module in ["cart-union", &file] {
        let arguments = ["reconciler", "dry-run", module, "--table", "prefs", "--limit", "1"];
        cluster.nodes[0]
            .cli(&arguments)
            .assert_code_only(7)
            .assert_stderr_contains("of 50 items tried in the table prefs, 1 could not be merged");
    }
}

#[test]
fn values_without_a_conflict_do_not_use_up_the_limit() {
    let cluster = start_with_preferences("none");
    for key in numbered_keys("conflict", 3) {
        write_siblings(&cluster, "prefs", &key, &["1", "2"]);
    }
    let report = dry_run(&cluster.nodes[0], "prefs", json!({"reconciler": "lww", "limit": 5}));
    assert_eq!([&report["sibling_sets"], &report["states"]], [3, 5], "{report}");
    assert_eq!(report["stopped"], "limit");
}

#[test]
fn dry_run_reports_a_change_of_data_type_that_reads_the_same() {
    let config = "[tables.carts]\nn = 1\nreconciler = \"or-cart\"\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(config));
    let node = &cluster.nodes[0];
    node.http().apply_operation(&item_url("carts", "ann"), json!({"add": "fig"}));
    node.http().upload_module("copy", "or-cart.wasm");
    let reason = "stored in the format of or-cart";
    let preview = node.cli(&["reconciler", "dry-run", "copy", "--table", "carts"]);
    preview.assert_code_only(7).assert_stderr_contains(reason);
    let change = node.cli(&["table", "set", "carts", "--reconciler", "copy"]);
    change.assert_code_only(4).assert_stderr_contains(reason);
}
