//! Dry run tests that need a dedicated cluster: failed nodes and disconnecting clients.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::json;

use super::{
    TABLE_CONFIG, dry_run, dry_run_path, numbered_keys, wait_for_replication, write_siblings,
};
use crate::common::{Cluster, ClusterConfig, HttpClient, ResponseExt, item_url, wait_for_response};

#[test]
fn dry_run_skips_unreachable_replica() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let keys = numbered_keys("twice", 30);
    for key in &keys {
        write_siblings(&cluster, "pairs", key, &[r#"{"apple":1}"#, r#"{"pear":1}"#]);
    }
    wait_for_replication(&cluster, "pairs", &keys, 2);
    // A paused node is considered up until a request to it times out.
    cluster.nodes[1].pause();
    let client = HttpClient::with_timeout(&cluster.nodes[0].address(), Duration::from_secs(90));
    let body = json!({"reconciler": "cart-union"}).to_string();
    let report = client.post(&dry_run_path("pairs"), body).assert_status(200).json_body();
    assert_eq!(report["sibling_sets"], 30, "{report}");
    assert_eq!(report["complete"], true);
    cluster.nodes[1].kill9();
    let report = dry_run(&cluster.nodes[0], "pairs", json!({"reconciler": "cart-union"}));
    assert_eq!(report["sibling_sets"], 30, "{report}");
    assert_eq!(report["complete"], true);
    let replicas_read = report["replicas"].to_string();
    assert!(!replicas_read.contains("\"b\""), "{replicas_read}");

    // Partitions whose only replica is down are reported as unread.
    let report = dry_run(&cluster.nodes[0], "alone", json!({"reconciler": "cart-union"}));
    assert_eq!(report["complete"], false, "{report}");
    assert!(report["partitions"]["unread"].as_u64() > Some(0), "{report}");
}

#[test]
fn dry_runs_are_exclusive_and_cancelled_on_disconnect() {
    // Each merge spins until it runs out of fuel, so the whole dry run would take minutes.
    let cluster = Cluster::start(
        1,
        ClusterConfig::from_toml("[sandbox]\nfuel = 2_000_000_000\n[tables.slow]\nn = 1\n"),
    );
    let node = &cluster.nodes[0];
    for key in numbered_keys("spin", 80) {
        write_siblings(&cluster, "slow", &key, &["spin", "spin"]);
    }
    node.http().upload_module("misbehave", "test/misbehave.wasm");
    let body = r#"{"reconciler":"misbehave"}"#;
    let mut first_connection = TcpStream::connect(node.address()).expect("a connection");
    write!(
        first_connection,
        "POST {} HTTP/1.1\r\nHost: x\r\nAccept: application/x-ndjson\r\nContent-Length: {}\r\n\r\n{body}",
        dry_run_path("slow"),
        body.len()
    )
    .expect("send request");
    let start_second_run = || node.http().post(&dry_run_path("slow"), r#"{"reconciler":"lww"}"#);
    // Wait for the first progress event, which shows that the dry run has started.
    let mut response_text = String::new();
    while !response_text.contains("progress") {
        let mut buffer = [0; 1024];
        let count = first_connection.read(&mut buffer).expect("read response");
        assert!(count > 0, "{response_text}");
        response_text.push_str(&String::from_utf8_lossy(&buffer[..count]));
    }
    let detail = start_second_run().assert_error(503, "overloaded");
    assert!(detail.contains("another dry run"), "{detail}");
    // Normal requests are still served during the dry run.
    node.http().put(&item_url("slow", "other"), "x").assert_status(204);
    node.http().get(&item_url("slow", "other")).assert_status(200);
    drop(first_connection);
    wait_for_response(200, start_second_run);
}
