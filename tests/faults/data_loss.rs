//! Tests nodes with a bad page: they keep what is intact, and report the rest.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use crate::common::{
    Cluster, ClusterConfig, Node, ResponseExt, item_url, retry_server_errors, wait_until,
};

const ITEMS: usize = 200;
const PAGE_BYTES: usize = 4096;
/// The first byte of a page of rows, and of a page of index entries.
const TABLE_LEAF: u8 = 0x0d;
const INDEX_LEAF: u8 = 0x0a;

fn url(table: &str, number: usize) -> String {
    item_url(table, format!("k{number}"))
}

fn value(number: usize) -> String {
    format!("value {number:03} {}", "x".repeat(900))
}

/// Zeroes the B-tree pages of this type that contain `text`.
fn zero_pages(files: &[PathBuf], page_type: u8, text: &str) {
    for file in files {
        let mut bytes = fs::read(file).expect("a database file");
        let is_match = |page: &&mut [u8]| {
            page[0] == page_type && page.windows(text.len()).any(|part| part == text.as_bytes())
        };
        bytes.chunks_mut(PAGE_BYTES).filter(is_match).for_each(|page| page.fill(0));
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
    cluster.expect_errors(&["corrupt", "malformed", "fails its checksum"]);
    let (node, http) = (&cluster.nodes[0], cluster.client(0));
    (0..ITEMS).for_each(|number| drop(http.write(&url("t", number), value(number))));

    // A bad page of the key index hides rows until the next start, but costs none.
    node.stop();
    zero_pages(&files(node), INDEX_LEAF, "k70");
    node.start_and_wait();
    assert!(http.get(&url("t", 70)).status.is_server_error());
    assert!(node.cli(&["cluster", "status"]).text().contains("corrupt pages"));
    node.stop();
    node.start_and_wait();
    (0..ITEMS).for_each(|number| assert_eq!(http.get_text(&url("t", number)), value(number)));
    assert_eq!(node.metric("kinfold_data_loss"), 0.0);

    node.stop();
    zero_pages(&files(node), TABLE_LEAF, "value 070 ");
    node.start_and_wait();

    // A read of a lost item fails until the node has given it up.
    let is_lost = |number: &usize| {
        let status = retry_server_errors(|| http.get(&url("t", *number))).status;
        assert!(status == 200 || status == 404, "{status}");
        status == 404
    };
    let lost: BTreeSet<usize> = (0..ITEMS).filter(is_lost).collect();
    assert!(lost.contains(&70) && lost.len() < 10, "{lost:?}");
    assert_eq!(reported_items(node), lost);
    assert_eq!(node.metric("kinfold_rows_given_up_total"), lost.len() as f64);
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

#[test]
fn loss_is_reported_and_stays_restorable_until_it_is_acknowledged() {
    let toml = "exchange_interval = \"200ms\"\n[tables.t]\nn = 1\n";
    let cluster = Cluster::start(3, ClusterConfig::from_toml(toml).with_partitions(8));
    cluster.expect_errors(&["corrupt", "malformed", "fails its checksum", "data loss"]);
    let owner = cluster.preference_list("t", "k70")[0];
    let (node, peer) = (&cluster.nodes[owner], &cluster.nodes[(owner + 1) % 3]);
    (0..ITEMS).for_each(|number| drop(peer.http().write(&url("t", number), value(number))));
    let path = cluster.dir().join("all.backup");
    let copies_after_backups = |options: &[&str]| -> i64 {
        for _ in 0..2 {
            peer.cli(&[&["backup", path.to_str().expect("UTF-8")], options].concat())
                .assert_code_only(0);
        }
        let sql = "SELECT count(*) FROM (SELECT partition_key FROM items UNION ALL
                   SELECT partition_key FROM earlier_items) WHERE partition_key = 'k70'";
        let file = rusqlite::Connection::open(&path).expect("a backup");
        file.query_row(sql, [], |row| row.get(0)).expect("a count")
    };
    assert_eq!(copies_after_backups(&[]), 1);

    node.stop();
    zero_pages(&node.database_files(), TABLE_LEAF, "value 070 ");
    cluster.restart(owner);
    retry_server_errors(|| peer.http().get(&url("t", 70))).assert_status(404);
    // Wait until a peer has a copy of the report: it shows it while the node is down.
    wait_until("a peer has the report", || {
        node.stop();
        let has_report = reported_items(peer).contains(&70);
        cluster.restart(owner);
        has_report
    });
    node.stop();
    node.wipe_data();
    cluster.restart(owner);
    cluster.wait_healthy();
    wait_until("the new disk has the report", || reported_items(node).contains(&70));
    assert!(reported_items(peer).contains(&70));
    assert_eq!(node.metric("kinfold_data_loss"), 1.0);
    assert_eq!(copies_after_backups(&["--keep", "0s"]), 1);

    // A node that is down during the acknowledgement learns of it later.
    node.stop();
    assert!(peer.cli(&["cluster", "acknowledge-loss"]).text().contains("k70"));
    cluster.restart(owner);
    wait_until("the report is gone", || reported_items(node).is_empty());
    cluster.wait_healthy();
    peer.cli(&["cluster", "acknowledge-loss"]).assert_code_only(0);
    assert_eq!(copies_after_backups(&["--keep", "30d"]), 1);
    assert_eq!(copies_after_backups(&["--keep", "0s"]), 0);
}
