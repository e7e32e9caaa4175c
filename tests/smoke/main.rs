//! Smoke tests on real server processes: one for each main feature, plus compatibility with the
//! stored data and API surface of earlier releases. They need neither root nor a network.
//!
//! The thorough integration tests are in the `program` test target, which `scripts/test-all` runs.

#[path = "../common/mod.rs"]
mod common;
mod released_data;
mod released_surface;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use self::common::http::with;
use self::common::{
    Cluster, Expect, Http, KINFOLD, Node, Plan, Request, forget, item, signals, until, wait, watch,
};

/// A request timeout that leaves time for a leader election on a busy machine.
const LONG_TIMEOUT: &str = "timeout_ms=60000";

/// Runs a CLI command against the cluster and returns its stdout.
#[track_caller]
fn kinfold(cluster: &Cluster, arguments: &[&str]) -> String {
    common::use_batch_scheduling();
    let mut command = Command::new(KINFOLD);
    command.env_clear().env("KINFOLD_ENDPOINT", cluster.seeds().join(","));
    let output = command.args(arguments).output().expect("the program runs");
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Starts three nodes, and waits until all hold a replica of the strict table `locks`.
fn cluster_with_strict_table() -> Cluster {
    let cluster = Cluster::start(3, Plan::default());
    let definition = r#"{"consistency":"strict"}"#;
    cluster.at(0).put("/v1/tables/locks", definition).is(201);
    until("the strict table is fully replicated", || {
        cluster.nodes[0].try_view().unwrap_or_default()["strict"]["says"] == json!([])
    });
    cluster
}

#[test]
fn dev_cluster_merges_a_basket_and_removes_its_data_on_exit() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut child = Command::new(KINFOLD)
        .args(["dev", "--port-base", "0", "--json"])
        .env_clear()
        .env("TMPDIR", dir.path())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program runs");
    watch(&child);
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    let ready = lines.next().expect("a line").expect("UTF-8");
    let ready: Value = serde_json::from_str(&ready).expect("JSON");
    let client = |node: &Value| Http::at(&[node["endpoint"].as_str().expect("a URL").to_owned()]);
    let nodes: Vec<Http> = ready["nodes"].as_array().expect("nodes").iter().map(client).collect();
    assert_eq!(nodes.len(), 3);
    let data_dir = Path::new(ready["data_dir"].as_str().expect("a path"));
    assert!(data_dir.starts_with(dir.path()) && data_dir.exists());

    // These requests are the examples from the README and the introductory docs.
    nodes[0].put(&item("profiles", "alice"), "{}").is(204);
    assert_eq!(nodes[1].get(&item("profiles", "alice")).is(200).text(), "{}");
    let basket = item("baskets", "bob");
    nodes[0].put(&basket, r#"{"apple":1}"#).is(204);
    nodes[1].put(&basket, r#"{"pear":2}"#).is(204);
    for node in &nodes {
        assert_eq!(node.get(&basket).is(200).document(), json!({"apple": 1, "pear": 2}));
    }
    let cart = nodes[2].operate(&item("carts", "alice"), json!({"add": "apple"}));
    assert_eq!(cart, json!({"apple": 1}));
    assert_eq!(nodes[0].operate(&item("counters", "c"), json!({"add": 2})), 2);
    nodes[0].put(&item("raw", "note"), "left").is(204);
    nodes[1].put(&item("raw", "note"), "right").is(204);
    nodes[2].get(&item("raw", "note")).is(300);

    signals::terminate(&child);
    assert_eq!(wait(&mut child).code(), Some(0));
    forget(&child);
    assert!(!data_dir.exists(), "the temporary directory is removed");
    assert!(lines.next().is_none(), "--json prints one line");
}

#[test]
fn an_uploaded_module_merges_siblings_on_every_node() {
    let cluster = Cluster::start(3, Plan::default());
    let module = concat!(env!("CARGO_MANIFEST_DIR"), "/reconcilers/prebuilt/test/c-bitmap.wasm");
    let module = std::fs::read(module).expect("a prebuilt module");
    let upload = format!("/v1/reconcilers/bitmap?{LONG_TIMEOUT}");
    cluster.at(0).put(&upload, module).is(201);
    kinfold(&cluster, &["table", "set", "flags", "--reconciler", "bitmap"]);
    let path = item("flags", "k");
    for bits in [0b001, 0b100] {
        cluster.at(0).put(&path, vec![bits]).is(204);
    }
    for node in &cluster.nodes {
        until("the node merges with the module", || node.http().get(&path).body == [0b101][..]);
    }
}

#[test]
fn quorums_of_the_config_file_decide_which_writes_survive_a_node_failure() {
    let cluster = Cluster::start(3, Plan::with("[tables.majority]\n[tables.all]\nw = 3\n"));
    cluster.nodes[2].kill9();
    cluster.wait_seen(0, 2, false);
    let rejected = cluster.at(0).put(&item("all", "k"), "v");
    assert!(matches!(rejected.status.as_u16(), 503 | 504), "{rejected:?}");
    cluster.at(0).put(&item("majority", "k"), "v").is(204);

    // After hinted handoff, the restarted node serves the write alone.
    cluster.restart(2);
    cluster.wait_no_hints();
    cluster.nodes[0].kill9();
    cluster.nodes[1].kill9();
    let read = cluster.at(2).get(&format!("{}?r=1", item("majority", "k")));
    assert_eq!(read.is(200).text(), "v");
}

#[test]
fn acknowledged_writes_survive_killing_all_nodes() {
    let cluster = cluster_with_strict_table();
    kinfold(&cluster, &["table", "set", "notes"]);
    for table in ["notes", "locks"] {
        kinfold(&cluster, &["put", table, "k", table]);
    }
    cluster.nodes.iter().for_each(Node::kill9);
    cluster.start_all();
    for table in ["notes", "locks"] {
        let read = cluster.at(1).get(&format!("{}?{LONG_TIMEOUT}", item(table, "k")));
        assert_eq!(read.is(200).text(), table);
    }
}

#[test]
fn a_conditional_write_has_one_winner_after_leaders_fail() {
    // Enough keys that every node is the Raft leader for some of them.
    const KEYS: usize = 12;
    let cluster = cluster_with_strict_table();
    let create = |node: usize, key: usize| {
        let path = format!("{}?{LONG_TIMEOUT}", item("locks", key.to_string()));
        cluster.at(node).send(with(Request::put(path, "mine"), "if-none-match", "*"))
    };
    for key in 0..KEYS {
        create(0, key).is(204);
    }
    cluster.nodes[0].kill9();
    for key in 0..KEYS {
        create(1, key).refused(412, "precondition_failed");
        create(2, KEYS + key).is(204);
    }
}

#[test]
fn a_backup_restores_a_deleted_item() {
    let cluster = Cluster::start(1, Plan::with("[tables.notes]\nn = 1\n"));
    let file = cluster.dir().join("all.backup");
    let file = file.to_str().expect("a UTF-8 path");
    kinfold(&cluster, &["put", "notes", "k", "kept"]);
    kinfold(&cluster, &["backup", file]);
    kinfold(&cluster, &["delete", "notes", "k"]);
    cluster.at(0).get(&item("notes", "k")).is(404);
    kinfold(&cluster, &["restore", file, "--table", "notes", "--as", "restored"]);
    assert_eq!(kinfold(&cluster, &["get", "restored", "k"]), "kept");
}
