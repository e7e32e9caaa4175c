//! Tests clusters that are bootstrapped while some seeds are down.

use std::fs;

use serde_json::{Value, json};

use crate::common::{
    Cluster, ClusterConfig, Node, ResponseExt, item_url, wait_for_response, wait_until,
};

const TABLE_CONFIG: &str = "[tables.raw]\n[tables.latest]\nreconciler = \"lww\"\n";
const IMPORT_FINISHED: &str = "imported the items";
const STRICT_TABLE: &str = r#"{"consistency":"strict"}"#;

fn status(node: &Node) -> Value {
    node.try_cluster_status().unwrap_or_default()
}

/// Starts the nodes, and waits until they are ready and have finished rebalancing.
fn start_together(nodes: &[&Node]) {
    nodes.iter().for_each(|node| node.start());
    for node in nodes {
        wait_until("the nodes form a cluster", || {
            let status = status(node);
            node.readiness_error().is_none()
                && node.live_member_count() == Ok(nodes.len())
                && status["layout_read"] == status["layout_version"]
        });
    }
}

fn stop_all(nodes: &[&Node]) {
    nodes.iter().for_each(|node| assert!(node.stop().success()));
}

#[track_caller]
fn put(node: &Node, table: &str, key: &str, value: &str) {
    let url = format!("{}?w=1", item_url(table, key));
    node.http().put(&url, value.to_owned()).assert_status(204);
}

#[track_caller]
fn wait_for_value(node: &Node, table: &str, key: &str, value: &str) {
    wait_until(&format!("{table}/{key} is {value}"), || {
        let response = node.http().get(&format!("{}?r=all", item_url(table, key)));
        response.status == 200 && response.text() == value
    });
}

#[test]
fn all_members_rejoin_and_merge_their_writes() {
    // With few partitions, the import needs several pages for each.
    let cluster = Cluster::prepare(4, ClusterConfig::from_toml(TABLE_CONFIG).with_partitions(2));
    let [a, b, c, d] = [0, 1, 2, 3].map(|index| &cluster.nodes[index]);
    for node in [a, b, c] {
        node.configure(&cluster.seeds()[..3], TABLE_CONFIG);
    }
    d.configure(&[a.address()], TABLE_CONFIG);
    start_together(&[a, b, c]);
    assert_eq!(status(a)["provisional"], Value::Null);
    let original_id = status(a)["cluster"].clone();
    b.http().put("/v1/tables/differs", STRICT_TABLE).assert_status(201);
    put(b, "latest", "newer", "original");
    put(b, "raw", "conflict", "original");
    stop_all(&[a, b, c]);

    a.wipe_data();
    start_together(&[a, d]);
    let provisional_id = status(d)["cluster"].as_str().expect("an id").to_owned();
    assert_eq!(status(d)["provisional"]["missing_seeds"].as_array().map(Vec::len), Some(2));
    d.http().put("/v1/tables/locks?timeout_ms=500", STRICT_TABLE).assert_status(503);
    let module = fs::read("src/runtime/reconcile/prebuilt/counter.wasm").expect("a module");
    let upload_url = "/v1/reconcilers/custom?timeout_ms=60000";
    // An extra custom section gives the module a digest that the original cluster lacks.
    a.http().put(upload_url, [&module[..], b"\0\x02\x01x"].concat()).assert_status(201);
    a.http().put("/v1/tables/differs", "{}").assert_status(201);
    a.http().put("/v1/tables/single", r#"{"n":1}"#).assert_status(201);
    (0..200).for_each(|key| put(a, "single", &key.to_string(), "provisional"));
    for (table, key) in
        [("latest", "older"), ("latest", "newer"), ("raw", "conflict"), ("differs", "key")]
    {
        put(a, table, key, "provisional");
    }
    // Only d has the value of this item, and only a has its tombstone.
    put(d, "raw", "deleted", "provisional");
    // Wait until both nodes have the item.
    wait_for_response(200, || a.http().get(&format!("{}?r=1", item_url("raw", "deleted"))));
    stop_all(&[d]);
    a.http().delete(&format!("{}?r=1&w=1", item_url("raw", "deleted"))).assert_status(204);
    stop_all(&[a]);

    start_together(&[b, c]);
    put(b, "latest", "older", "original");
    for node in [a, d] {
        node.start();
        node.wait_for_log(IMPORT_FINISHED);
    }
    assert!(cluster.wait_healthy());
    assert!(cluster.nodes.iter().all(|node| status(node)["cluster"] == original_id));
    wait_for_value(b, "latest", "older", "original");
    wait_for_value(b, "latest", "newer", "provisional");
    wait_for_value(b, &format!("differs-from-{provisional_id}"), "key", "provisional");
    (0..200).for_each(|key| wait_for_value(b, "single", &key.to_string(), "provisional"));
    b.http().get(&format!("{}?r=3", item_url("raw", "conflict"))).assert_status(300);
    b.http().get(&format!("{}?r=3", item_url("raw", "deleted"))).assert_status(404);
    wait_until("the module reaches the original nodes", || {
        let mut files = fs::read_dir(b.data_dir().join("modules")).expect("modules").flatten();
        files.any(|file| fs::read(file.path()).is_ok_and(|bytes| bytes.ends_with(b"\0\x02\x01x")))
    });
}

#[test]
fn import_survives_crashes_and_a_missing_quorum() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml("[tables.raw]\nw = 3\n"));
    let [a, b, c] = [0, 1, 2].map(|index| &cluster.nodes[index]);
    stop_all(&[a, b, c]);
    a.wipe_data();
    start_together(&[a]);
    (0..20).for_each(|key| put(a, "raw", &key.to_string(), "value"));
    let id = status(a)["cluster"].as_str().expect("an id").to_owned();
    a.kill9();

    // Leave the files as a crash does while the store is being set aside.
    let archive = a.data_dir().join(format!("leaving-cluster-{id}"));
    fs::create_dir(&archive).expect("a directory");
    let wal = "items-00.db-wal";
    fs::rename(a.data_dir().join(wal), archive.join(wal)).expect("a file");
    b.start();
    a.start();
    a.wait_for_log("incomplete and will be retried");
    assert_eq!(status(a)["importing"], true);

    a.kill9();
    a.start();
    c.start();
    a.wait_for_log(IMPORT_FINISHED);
    (0..20).for_each(|key| wait_for_value(c, "raw", &key.to_string(), "value"));
    wait_until("the status shows no import", || status(a)["importing"].is_null());
}

#[test]
fn cluster_is_confirmed_once_each_seed_has_joined_or_is_unlisted() {
    let cluster = Cluster::prepare(3, ClusterConfig::default());
    let [a, b, c] = [0, 1, 2].map(|index| &cluster.nodes[index]);
    let seeds = [a.address(), b.address().replace("127.0.0.1", "localhost"), c.address()];
    a.configure(&seeds, "");
    start_together(&[a]);
    b.start();
    wait_until("only c is missing", || {
        status(b)["provisional"] == json!({"missing_seeds": [c.address()]})
    });

    stop_all(&[a]);
    a.configure(&seeds[..2], "");
    a.start();
    wait_until("the cluster is confirmed", || {
        b.try_cluster_status().is_ok_and(|status| status["provisional"].is_null())
    });
    b.http().put("/v1/tables/locks?timeout_ms=30000", STRICT_TABLE).assert_status(201);
}

#[test]
fn require_all_seeds_delays_only_the_bootstrap() {
    let cluster = Cluster::prepare(3, ClusterConfig::default());
    let [a, b, c] = [0, 1, 2].map(|index| &cluster.nodes[index]);
    a.set_args(&["--require-all-seeds"]);
    a.start();
    a.wait_for_readiness_error(&format!("start {}, {}, or", b.address(), c.address()));
    b.start();
    a.wait_for_readiness_error(&format!("start {}, or", c.address()));
    c.start();
    assert!(cluster.wait_healthy());
    let id = status(a)["cluster"].clone();

    stop_all(&[a, c]);
    a.wipe_data();
    a.start();
    wait_until("a joins through one seed", || status(a)["cluster"] == id);
}
