//! Tests nodes with bad pages and outdated disks: they keep what is intact, and report the rest.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::isolation::run_command;
use crate::common::{Cluster, ClusterConfig, Node, ResponseExt, eventually, item_url, wait_until};

const ITEMS: usize = 200;
const PAGE_BYTES: usize = 4096;

fn url(table: &str, number: usize) -> String {
    item_url(table, format!("k{number}"))
}

fn value(number: usize) -> String {
    format!("value {number:03} {}", "x".repeat(900))
}

/// Zeroes the pages that contain an item's value.
fn zero_pages(files: &[PathBuf], number: usize) {
    let text = format!("value {number:03} ");
    for file in files {
        let mut bytes = fs::read(file).expect("a database file");
        let has_value =
            |page: &&mut [u8]| page.windows(text.len()).any(|part| part == text.as_bytes());
        bytes.chunks_mut(PAGE_BYTES).filter(has_value).for_each(|page| page.fill(0));
        fs::write(file, bytes).expect("a database file");
    }
}

/// Returns the numbers of the items that the status lists as lost.
fn reported_items(node: &Node) -> BTreeSet<usize> {
    let status = node.try_cluster_status().expect("the node runs");
    let items = status["data_loss"][0]["items"].as_array().into_iter().flatten();
    items
        .map(|item| item["partition_key"].as_str().expect("a key")[1..].parse().expect("a number"))
        .collect()
}

fn check_bad_page_on_a_single_node(settings: &str, files: fn(&Node) -> Vec<PathBuf>) {
    let toml = format!("exchange_interval = \"200ms\"\n[tables.t]\n{settings}\n");
    let cluster = Cluster::start(1, ClusterConfig::from_toml(&toml).with_partitions(4));
    cluster.expect_errors(&["corrupt"]);
    let (node, http) = (&cluster.nodes[0], cluster.client(0));
    (0..ITEMS).for_each(|number| drop(http.write(&url("t", number), value(number))));
    node.stop();
    zero_pages(&files(node), 70);
    node.start_and_wait();

    let scan = || http.get("/v1/tables/t/items?limit=1000");
    wait_until("the table can be scanned", || scan().status == 200);
    let lost = reported_items(node);
    assert!(lost.contains(&70) && lost.len() < 10, "{lost:?}");
    let backup = cluster.dir().join("all.backup");
    node.cli(&["backup", backup.to_str().expect("UTF-8")]).assert_code_only(0);
    for &number in &lost {
        http.get(&url("t", number)).assert_error(404, "not_found");
        http.write(&url("t", number), value(number));
    }

    // The restart salvages the file, and the report outlives it.
    node.stop();
    node.start_and_wait();
    (0..ITEMS).for_each(|number| assert_eq!(http.get_text(&url("t", number)), value(number)));
    assert_eq!((reported_items(node), node.metric("kinfold_data_loss")), (lost, 1.0));
    assert!(node.cli(&["cluster", "status"]).text().contains("t/k70"));
    assert!(node.cli(&["cluster", "acknowledge-loss"]).text().contains("data loss on a"));
    assert_eq!(node.metric("kinfold_data_loss"), 0.0);
    assert!(!node.cli(&["cluster", "status"]).text().contains("data loss"));
}

#[test]
fn bad_page_of_an_eventual_table_costs_a_single_node_only_its_rows() {
    check_bad_page_on_a_single_node("n = 1", Node::database_files);
}

#[test]
fn bad_page_of_a_strict_table_costs_a_single_node_only_its_rows() {
    let files = |node: &Node| vec![node.data_dir().join("strict/items-00.db")];
    check_bad_page_on_a_single_node("consistency = \"strict\"", files);
}

fn copy_dir(from: &Path, to: &Path) {
    run_command("cp", &["-aT", from.to_str().expect("UTF-8"), to.to_str().expect("UTF-8")]);
}

#[test]
#[ignore = "full tier"]
fn snapshot_older_than_reap_after_keeps_the_items_without_another_replica() {
    let toml = "reap_after = \"10s\"\n[tables.one]\nn = 1\n[tables.three]\n";
    let cluster = Cluster::start(3, ClusterConfig::from_toml(toml));
    cluster.expect_errors(&["data directory predates", "data loss"]);
    let (node, http) = (&cluster.nodes[2], cluster.client(0));
    (0..ITEMS).for_each(|number| drop(http.write(&url("one", number), value(number))));
    http.write(&format!("{}?w=3", url("three", 0)), value(0));
    let snapshot = cluster.dir().join("snapshot");
    node.stop();
    copy_dir(&node.data_dir(), &snapshot);
    node.start_and_wait();
    http.delete(&url("three", 0)).assert_status(204);
    wait_until("the tombstone is purged", || node.metric("kinfold_tombstones_reaped_total") > 0.0);

    node.stop();
    node.wipe_data();
    copy_dir(&snapshot, &node.data_dir());
    node.start_and_wait();
    cluster.wait_healthy();
    (0..ITEMS).for_each(|number| assert_eq!(http.get_text(&url("one", number)), value(number)));
    http.get(&format!("{}?r=3", url("three", 0))).assert_error(404, "not_found");
    let status = eventually("a peer has the report", || cluster.nodes[0].try_cluster_status());
    let loss = json!({"node": "c", "count": 0, "items": [], "tables": ["one"], "unknown": false});
    assert_eq!(status["data_loss"], json!([loss]));
}
