//! Smoke tests on real server processes: one for each main feature, plus compatibility with the
//! stored data and API surface of earlier releases. They need neither root nor a network.
//!
//! The thorough integration tests are in the `program` test target, which `scripts/test-all` runs.

#[path = "../common/mod.rs"]
mod common;
mod released_data;
mod released_formats;
mod released_in_progress;
mod released_replication;
mod released_surface;
// The smoke tests use only the shim's clock offset.
#[allow(dead_code)]
#[path = "../faults/shim.rs"]
mod shim;

use std::path::Path;

use serde_json::{Value, json};

use self::common::http::with_header;
use self::common::{
    Cluster, ClusterConfig, DEFAULT_PARTITIONS, HttpClient, Node, Request, ResponseExt, item_url,
    wait_until,
};
use crate::common::{
    DevCluster, cli_command, kinfold_command, output_of, read_module, wait_fully_replicated,
};

/// A request timeout that leaves time for a leader election on a busy machine.
const LONG_TIMEOUT_PARAM: &str = "timeout_ms=60000";

/// Runs a CLI command against the cluster and returns its stdout.
#[track_caller]
fn run_cli(cluster: &Cluster, arguments: &[&str]) -> String {
    common::use_batch_scheduling();
    output_of(&mut cli_command(&cluster.seeds().join(","), arguments)).assert_exit_code(0).text()
}

/// Starts three nodes, and waits until all hold a replica of the strict table `locks`.
fn cluster_with_strict_table() -> Cluster {
    let cluster = Cluster::start(3, ClusterConfig::default().with_partitions(DEFAULT_PARTITIONS));
    let definition = r#"{"consistency":"strict"}"#;
    cluster.client(0).put("/v1/tables/locks", definition).assert_status(201);
    wait_fully_replicated(&cluster.nodes[0]);
    cluster
}

#[test]
fn dev_cluster_merges_a_basket_and_removes_its_data_on_exit() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut dev = DevCluster::start(kinfold_command(&["dev"]).env("TMPDIR", dir.path()));
    let client =
        |node: &Value| HttpClient::new(&[node["endpoint"].as_str().expect("a URL").to_owned()]);
    let nodes: Vec<HttpClient> =
        dev.info["nodes"].as_array().expect("nodes").iter().map(client).collect();
    assert_eq!(nodes.len(), 3);
    let data_dir = Path::new(dev.info["data_dir"].as_str().expect("a path")).to_owned();
    assert!(data_dir.starts_with(dir.path()) && data_dir.exists());

    // These requests are the examples from the README and the introductory docs.
    nodes[0].put(&item_url("profiles", "alice"), "{}").assert_status(204);
    assert_eq!(nodes[1].get_text(&item_url("profiles", "alice")), "{}");
    let basket = item_url("baskets", "bob");
    nodes[0].put(&basket, r#"{"apple":1}"#).assert_status(204);
    nodes[1].put(&basket, r#"{"pear":2}"#).assert_status(204);
    for node in &nodes {
        assert_eq!(
            node.get(&basket).assert_status(200).json_body(),
            json!({"apple": 1, "pear": 2})
        );
    }
    let cart = nodes[2].apply_operation(&item_url("carts", "alice"), json!({"add": "apple"}));
    assert_eq!(cart, json!({"apple": 1}));
    assert_eq!(nodes[0].apply_operation(&item_url("counters", "c"), json!({"add": 2})), 2);
    nodes[0].put(&item_url("raw", "note"), "left").assert_status(204);
    nodes[1].put(&item_url("raw", "note"), "right").assert_status(204);
    nodes[2].get(&item_url("raw", "note")).assert_status(300);

    dev.stop();
    assert!(!data_dir.exists(), "the temporary directory is removed");
}

#[test]
fn an_uploaded_module_merges_siblings_on_every_node() {
    let cluster = Cluster::start(3, ClusterConfig::default().with_partitions(DEFAULT_PARTITIONS));
    let module = read_module("test/c-bitmap.wasm");
    let upload = format!("/v1/reconcilers/bitmap?{LONG_TIMEOUT_PARAM}");
    cluster.client(0).put(&upload, module).assert_status(201);
    run_cli(&cluster, &["table", "set", "flags", "--reconciler", "bitmap"]);
    let path = item_url("flags", "k");
    for bits in [0b001, 0b100] {
        cluster.client(0).put(&path, vec![bits]).assert_status(204);
    }
    for node in &cluster.nodes {
        wait_until("the node merges with the module", || {
            node.http().get(&path).body == [0b101][..]
        });
    }
}

#[test]
fn configured_write_quorum_determines_availability() {
    let cluster = Cluster::start(
        3,
        ClusterConfig::from_toml("[tables.majority]\n[tables.all]\nw = 3\n")
            .with_partitions(DEFAULT_PARTITIONS),
    );
    cluster.nodes[2].kill9();
    cluster.wait_for_peer_status(0, 2, false);
    let rejection = cluster.client(0).put(&item_url("all", "k"), "v");
    assert!(matches!(rejection.status.as_u16(), 503 | 504), "{rejection:?}");
    cluster.client(0).put(&item_url("majority", "k"), "v").assert_status(204);

    // After hinted handoff, the restarted node serves the write alone.
    cluster.restart(2);
    cluster.wait_no_hints();
    cluster.nodes[0].kill9();
    cluster.nodes[1].kill9();
    let read = cluster.client(2).get(&format!("{}?r=1", item_url("majority", "k")));
    assert_eq!(read.assert_status(200).text(), "v");
}

#[test]
fn acknowledged_writes_survive_killing_all_nodes() {
    let cluster = cluster_with_strict_table();
    run_cli(&cluster, &["table", "set", "notes"]);
    for table in ["notes", "locks"] {
        run_cli(&cluster, &["put", table, "k", table]);
    }
    cluster.nodes.iter().for_each(Node::kill9);
    cluster.start_all();
    for table in ["notes", "locks"] {
        let read = cluster.client(1).get(&format!("{}?{LONG_TIMEOUT_PARAM}", item_url(table, "k")));
        assert_eq!(read.assert_status(200).text(), table);
    }
}

#[test]
fn a_conditional_write_has_one_winner_after_leaders_fail() {
    // Enough keys that every node is the Raft leader for some of them.
    const KEY_COUNT: usize = 12;
    let cluster = cluster_with_strict_table();
    let create = |node: usize, key: usize| {
        let path = format!("{}?{LONG_TIMEOUT_PARAM}", item_url("locks", key.to_string()));
        cluster.client(node).send(with_header(Request::put(path, "mine"), "if-none-match", "*"))
    };
    for key in 0..KEY_COUNT {
        create(0, key).assert_status(204);
    }
    cluster.nodes[0].kill9();
    for key in 0..KEY_COUNT {
        create(1, key).assert_error(412, "precondition_failed");
        create(2, KEY_COUNT + key).assert_status(204);
    }
}

#[test]
fn a_backup_restores_a_deleted_item() {
    let cluster = Cluster::start(
        1,
        ClusterConfig::from_toml("[tables.notes]\nn = 1\n").with_partitions(DEFAULT_PARTITIONS),
    );
    let file = cluster.dir().join("all.backup");
    let file = file.to_str().expect("a UTF-8 path");
    run_cli(&cluster, &["put", "notes", "k", "kept"]);
    run_cli(&cluster, &["backup", file]);
    run_cli(&cluster, &["delete", "notes", "k"]);
    cluster.client(0).get(&item_url("notes", "k")).assert_status(404);
    run_cli(&cluster, &["restore", file, "--table", "notes", "--as", "restored"]);
    assert_eq!(run_cli(&cluster, &["get", "restored", "k"]), "kept");
}
