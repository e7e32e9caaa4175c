//! Tests the CLI against a real cluster: output, exit codes and error messages.

mod bulk_commands;
mod client_conformance;
mod config_reload;
mod contexts;
mod dev;
mod import_export;
mod monitoring;
mod rolling_restart;
mod serve;
mod simulate;
mod strict_tables;

use std::fs;
use std::io::Write;
use std::process::Stdio;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kinfold_reconcile::registry::built_ins;
use serde_json::{Value, json};

use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, CommandOutput, SharedCluster, cli_command, free_port,
    output_of, prebuilt_module_path, run_offline, wait_for_child,
};

const TABLE_CONFIG: &str = r#"
[tables.raw]

[tables.locks]
consistency = "strict"

[tables.sales]
consistency = "strict"
history = "1h"
indexes = { by_day = ["/email", "/day"] }

[tables.stock]
consistency = "strict"
reconciler = "counter"

[tables.feed]
changes = "1d"

[tables.sorted]
sort_keys = true

[tables.carts]
reconciler = "or-cart"
"#;

/// Returns the three-node cluster shared by the CLI tests, each of which uses its own names and
/// keys.
fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG)))
}

/// Runs a CLI command against one node of the cluster.
#[track_caller]
fn run_cli(cluster: &Cluster, node: usize, arguments: &[&str]) -> CommandOutput {
    cluster.nodes[node].cli(arguments)
}

/// Runs a CLI command that must succeed against one node of the cluster.
#[track_caller]
fn run_ok(cluster: &Cluster, node: usize, arguments: &[&str]) -> CommandOutput {
    run_cli(cluster, node, arguments).assert_exit_code(0)
}

#[test]
fn items_are_written_read_and_deleted() {
    let cluster = shared_cluster();
    run_cli(&cluster, 0, &["get", "raw", "note"]).assert_fails(3, "not_found");
    run_ok(&cluster, 0, &["put", "raw", "note", "{\"a\": 1}"]);
    assert_eq!(run_ok(&cluster, 1, &["get", "raw", "note"]).stdout, b"{\"a\": 1}");
    let output = run_ok(&cluster, 2, &["get", "raw", "note", "--json"]).json();
    assert_eq!(output["json"], json!({"a": 1}));
    assert_eq!(output["value"], STANDARD.encode("{\"a\": 1}"));
    assert_eq!(output["content_type"], "application/json");
    assert_eq!(output["siblings"], 1);
    let context = output["context"].as_str().expect("a context");
    let put = ["put", "raw", "note", "next", "--context", context, "--json", "--w", "all"];
    assert!(run_ok(&cluster, 0, &put).json()["context"].is_string());
    assert_eq!(run_ok(&cluster, 1, &["get", "raw", "note", "--r", "all"]).text(), "next");
    run_ok(&cluster, 1, &["delete", "raw", "note"]);
    run_cli(&cluster, 2, &["get", "raw", "note"]).assert_exit_code(3);
    run_cli(&cluster, 2, &["delete", "raw", "note"]).assert_exit_code(3);

    // Binary values can be supplied from a file or from stdin.
    let bytes: Vec<u8> = (0..=255).collect();
    let file = cluster.dir().join("bytes");
    fs::write(&file, &bytes).unwrap();
    let file = file.to_str().unwrap();
    run_ok(&cluster, 0, &["put", "raw", "a/b?c", "--file", file]);
    let read = run_ok(&cluster, 1, &["get", "raw", "a/b?c"]);
    assert_eq!(read.stdout, bytes);
    let endpoint = cluster.nodes[0].endpoint();
    let mut child = cli_command(&endpoint, &["put", "raw", "piped", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .expect("run command");
    child.stdin.take().expect("a pipe").write_all(b"from a pipe").unwrap();
    assert_eq!(wait_for_child(&mut child).code(), Some(0));
    assert_eq!(run_ok(&cluster, 2, &["get", "raw", "piped"]).text(), "from a pipe");

    run_ok(&cluster, 0, &["put", "sorted", "day", "1", "first"]);
    assert_eq!(run_ok(&cluster, 1, &["get", "sorted", "day", "1"]).text(), "first");
}

#[test]
fn op_command_prints_resulting_value() {
    let cluster = shared_cluster();
    let add = run_ok(&cluster, 0, &["op", "carts", "alice", r#"{"add":"apple","quantity":2}"#]);
    assert_eq!(add.json(), json!({"apple": 2}));
    let output =
        run_ok(&cluster, 1, &["op", "carts", "alice", r#"{"add":"fig"}"#, "--json"]).json();
    assert_eq!(output["json"], json!({"apple": 2, "fig": 1}));
    run_cli(&cluster, 2, &["op", "carts", "alice", r#"{"steal":"fig"}"#])
        .assert_fails(1, "bad_operation");
    run_cli(&cluster, 2, &["op", "carts", "alice", "not JSON"]).assert_fails(2, "not JSON");
    run_cli(&cluster, 2, &["put", "carts", "alice", "{}"]).assert_fails(1, "kinfold op");
}

#[test]
fn table_commands_create_show_update_and_delete() {
    // This test checks the complete table list, and other tests add tables to the shared cluster.
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let create = ["table", "set", "wishes", "--reconciler", "lww", "--max-value-bytes", "2KiB"];
    let output = run_ok(&cluster, 0, &create);
    assert_eq!(output.text(), "created table wishes (eventual)\n");
    let output = run_ok(&cluster, 0, &["table", "show", "wishes", "--json"]).json();
    assert_eq!(output["reconciler"], "lww");
    assert_eq!(output["max_value_bytes"], 2048);
    // `table set` preserves settings that are not given as flags.
    run_ok(&cluster, 0, &["table", "set", "wishes", "--w", "all", "--quorum", "strict"]);
    let output = run_ok(&cluster, 0, &["table", "show", "wishes", "--json"]).json();
    assert_eq!((&output["reconciler"], &output["w"]), (&json!("lww"), &json!("all")));
    assert_eq!(output["quorum"], "strict");
    let file = cluster.dir().join("wishes.json");
    fs::write(&file, output.to_string()).unwrap();
    let replace = ["table", "set", "wishes", "--file", file.to_str().unwrap()];
    run_ok(&cluster, 0, &replace);
    run_ok(&cluster, 0, &["table", "set", "wishes", "--changes", "1d"]);
    run_cli(&cluster, 0, &replace).assert_fails(4, "would reset changes; nothing was changed");
    run_ok(&cluster, 0, &[&replace[..], &["--yes"]].concat());
    let list = run_ok(&cluster, 0, &["table", "list", "--json"]).json();
    let names: Vec<&str> = list["tables"]
        .as_array()
        .expect("tables")
        .iter()
        .filter_map(|table| table["name"].as_str())
        .collect();
    assert_eq!(names, ["carts", "feed", "locks", "raw", "sales", "sorted", "stock", "wishes"]);
    let list = run_ok(&cluster, 0, &["table", "list"]).text();
    assert!(list.contains("wishes") && list.contains("or-cart"), "{list}");

    run_cli(&cluster, 0, &["table", "set", "wishes", "--n", "2", "--r", "3"])
        .assert_fails(1, "invalid_table");
    run_cli(&cluster, 0, &["table", "set", "wishes", "--reconciler", "nobody"])
        .assert_fails(1, "nobody");
    run_cli(&cluster, 0, &["table", "delete", "wishes"]).assert_fails(2, "--yes");
    run_ok(&cluster, 0, &["table", "delete", "wishes", "--yes"]);
    run_cli(&cluster, 0, &["table", "show", "wishes"]).assert_fails(3, "no_such_table");
}

#[test]
fn modules_are_checked_pushed_and_listed() {
    let cluster = shared_cluster();
    let misbehave = prebuilt_module_path("test/misbehave.wasm");
    let rejected_push =
        run_cli(&cluster, 0, &["reconciler", "push", &misbehave]).assert_exit_code(1);
    assert!(!rejected_push.stdout.is_empty(), "the counterexample is shown");
    rejected_push
        .assert_stderr_contains("misbehave failed the law check")
        .assert_stderr_contains("--accept-unlawful");
    run_ok(&cluster, 0, &["reconciler", "push", &misbehave, "--accept-unlawful"]);
    let push_output = run_cli(
        &cluster,
        0,
        &["reconciler", "push", &prebuilt_module_path("lww.wasm"), "--name", "mine", "--json"],
    );
    assert_eq!(push_output.assert_exit_code(0).json()["name"], "mine");
    run_cli(&cluster, 0, &["reconciler", "push", &prebuilt_module_path("test/imports.wasm")])
        .assert_fails(1, "bad:clock/wall");
    run_cli(&cluster, 0, &["reconciler", "push", "/nowhere/x.wasm"])
        .assert_fails(1, "/nowhere/x.wasm");
    let list = run_ok(&cluster, 0, &["reconciler", "list"]).text();
    for name in ["cart-union", "mine", "misbehave", "VIOLATED", "or-cart", "carts"] {
        assert!(list.contains(name), "{name} is not in {list}");
    }
    let list = run_ok(&cluster, 0, &["reconciler", "list", "--json"]).json();
    assert_eq!(list["reconcilers"].as_array().map(Vec::len), Some(built_ins().len() + 2), "{list}");

    // Push a second version, inspect it, roll back, and delete the module.
    let union_module_path = prebuilt_module_path("cart-union.wasm");
    run_ok(&cluster, 0, &["reconciler", "push", &union_module_path, "--name", "mine"]);
    let output = run_ok(&cluster, 0, &["reconciler", "show", "mine", "--json"]).json();
    let versions = output["versions"].as_array().expect("versions");
    assert_eq!(versions.len(), 2);
    let short_digest = |version: &Value| {
        let digest = version["digest"].as_str().expect("a digest");
        digest["sha256:".len()..][..12].to_owned()
    };
    let (first_digest, second_digest) = (short_digest(&versions[0]), short_digest(&versions[1]));
    let text = run_ok(&cluster, 0, &["reconciler", "show", "mine"]).text();
    for expected in [&first_digest[..], &second_digest, "no table uses it", "uploaded"] {
        assert!(text.contains(expected), "{expected} is not in {text}");
    }
    let rollback = run_cli(&cluster, 0, &["reconciler", "rollback", "mine"]);
    assert_eq!(
        rollback.assert_exit_code(0).text().trim(),
        format!("mine: {second_digest} → {first_digest}")
    );
    let repetition = run_ok(&cluster, 0, &["reconciler", "rollback", "mine"]).text();
    assert!(repetition.contains(&format!("already at version {first_digest}")), "{repetition}");
    run_ok(&cluster, 0, &["reconciler", "rollback", "mine", &second_digest[..8]]);
    run_cli(&cluster, 0, &["reconciler", "rollback", "mine", "zz"])
        .assert_fails(2, "kinfold reconciler show mine");
    run_cli(&cluster, 0, &["reconciler", "rollback", "lww"]).assert_fails(4, "no_earlier_version");
    run_cli(&cluster, 0, &["reconciler", "delete", "mine"]).assert_fails(2, "--yes");
    run_cli(&cluster, 0, &["reconciler", "delete", "cart-union", "--yes"])
        .assert_fails(4, "built in");
    run_ok(&cluster, 0, &["reconciler", "delete", "mine", "--yes"]);
    run_cli(&cluster, 0, &["reconciler", "show", "mine"]).assert_fails(3, "no_such_reconciler");

    // `reconciler check` works without a server.
    let check_output = run_offline(&[
        "reconciler",
        "check",
        &prebuilt_module_path("lww.wasm"),
        "--cases",
        "50",
        "--json",
    ]);
    assert_eq!(check_output.assert_exit_code(0).json()["verdict"], "no counterexample");
    run_offline(&["reconciler", "check", &misbehave, "--cases", "50"])
        .assert_fails(1, "failed the law check");
}

#[test]
fn cluster_status_and_ring_describe_members() {
    let cluster = shared_cluster();
    let status = run_ok(&cluster, 1, &["cluster", "status", "--json"]).json();
    assert_eq!(status["node"], "b");
    let members = status["members"].as_array().expect("members");
    assert_eq!(members.len(), 3);
    for (member, node) in members.iter().zip(&cluster.nodes) {
        assert_eq!(member["node"], *node.name);
        assert_eq!(member["address"], node.address());
        assert_eq!((&member["status"], &member["up"]), (&json!("up"), &json!(true)));
        assert_eq!(member["partitions"], crate::common::TEST_PARTITIONS);
    }
    let status = run_ok(&cluster, 1, &["cluster", "status"]).text();
    assert!(
        status.contains("seen from b") && status.contains(&cluster.nodes[2].address()),
        "{status}"
    );
    let ring = run_ok(&cluster, 1, &["cluster", "ring", "raw", "a/b", "--json"]).json();
    assert_eq!(ring["preference_list"].as_array().map(Vec::len), Some(3));
    let peer_ring = run_ok(&cluster, 2, &["cluster", "ring", "raw", "a/b", "--json"]).json();
    assert_eq!(ring, peer_ring, "all nodes must agree on placement");
    let ring = run_ok(&cluster, 1, &["cluster", "ring", "raw", "a/b"]).text();
    assert!(ring.contains("primary"), "{ring}");
    run_cli(&cluster, 1, &["cluster", "ring", "nowhere", "k"]).assert_fails(3, "no_such_table");
}

#[test]
fn errors_print_one_line_and_set_exit_code() {
    let cluster = shared_cluster();
    let dead_endpoint = format!("http://127.0.0.1:{}", free_port());
    let run_at =
        |endpoint: &str, arguments: &[&str]| output_of(&mut cli_command(endpoint, arguments));
    run_at(&dead_endpoint, &["get", "raw", "k"]).assert_fails(5, "kinfold dev");
    run_at("ftp://x", &["get", "raw", "k"]).assert_fails(2, "ftp://x");
    // The CLI fails over to the next endpoint if the first is unreachable.
    let endpoints = format!("{dead_endpoint},{}", cluster.nodes[0].endpoint());
    run_at(&endpoints, &["put", "raw", "spare", "v"]).assert_exit_code(0);
    let args_with_endpoint = ["get", "raw", "spare", "--endpoint", &cluster.nodes[1].endpoint()];
    assert_eq!(
        run_at(&dead_endpoint, &args_with_endpoint).assert_exit_code(0).text(),
        "v",
        "a flag wins over the variable"
    );
    run_cli(&cluster, 0, &["get", "nowhere", "k"]).assert_fails(3, "kinfold table list");
    // An unknown URL path has a different exit code from a missing item.
    let wrong_prefix = format!("{}/store", cluster.nodes[0].endpoint());
    run_at(&wrong_prefix, &["get", "raw", "k"]).assert_fails(8, "no_such_path");
    let mut command = cli_command(&cluster.nodes[0].endpoint(), &["get", "raw", "spare"]);
    let misspelt_env_output = output_of(command.env("KINFOLD_ENDPOINTS", &dead_endpoint));
    assert_eq!(
        misspelt_env_output
            .assert_exit_code(0)
            .assert_stderr_contains("unknown variable KINFOLD_ENDPOINTS")
            .text(),
        "v"
    );
    run_cli(&cluster, 0, &["get", "raw"]).assert_fails(2, "--help");
    run_cli(&cluster, 0, &["fetch"]).assert_fails(2, "fetch");
    run_cli(&cluster, 0, &["put", "raw", "k"]).assert_fails(2, "no value");
    run_cli(&cluster, 0, &["get", "raw", "k", "--r", "9"]).assert_fails(1, "invalid_quorum");
    assert_eq!(run_ok(&cluster, 0, &["--help"]).stderr, "");
    assert!(run_ok(&cluster, 0, &["--version"]).text().starts_with("kinfold "));
}
