//! Tests the upgrade of the provisional clusters of release 0.8.
//!
//! There, a first seed could bootstrap a cluster without the other seeds. If one of them belonged to
//! an earlier cluster, each member joined that cluster and imported its own items.

use std::fs;
use std::path::PathBuf;

use super::release::Release;
use crate::common::{Cluster, ClusterConfig, Node, ResponseExt, item_url, wait_until};
use crate::identity::{copy_dir, dir_contents};

/// An import into this table cannot finish while a node is down.
const TABLE_CONFIG: &str = "[tables.raw]\nw = 3\n";
const ITEM_COUNT: usize = 20;
const IMPORT_FINISHED: &str = "imported the items";

fn item_urls() -> impl Iterator<Item = String> {
    (0..ITEM_COUNT).map(|number| item_url("raw", number.to_string()))
}

fn write_items(node: &Node) {
    for url in item_urls() {
        node.http().put(&format!("{url}?w=1"), "v").assert_status(204);
    }
}

#[track_caller]
fn assert_has_items(node: &Node, r: usize) {
    for url in item_urls() {
        assert_eq!(node.http().get_text(&format!("{url}?r={r}")), "v");
    }
}

fn is_provisional(node: &Node) -> bool {
    node.try_cluster_status().expect("the node runs")["provisional"].is_object()
}

/// Stops a cluster of `release`, and lets its wiped first seed store items in a provisional one.
/// Returns with all nodes stopped, and also returns the provisional cluster's id.
fn split_cluster(release: &Release) -> (Cluster, String) {
    let cluster = release.start_cluster(ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.nodes.iter().for_each(|node| assert!(node.stop().success()));
    let first_seed = &cluster.nodes[0];
    first_seed.wipe_data();
    first_seed.start_and_wait();
    assert!(is_provisional(first_seed));
    write_items(first_seed);
    let status = first_seed.try_cluster_status().expect("the node runs");
    first_seed.kill9();
    (cluster, status["cluster"].as_str().expect("an id").to_owned())
}

/// Interrupts the first seed's import, while only the second seed runs. Returns the subdirectory
/// with the items.
fn interrupt_import(release: &Release) -> (Cluster, PathBuf) {
    let (cluster, id) = split_cluster(release);
    let first_seed = &cluster.nodes[0];
    cluster.nodes[1].start();
    first_seed.start();
    first_seed.wait_for_log("incomplete and will be retried");
    first_seed.kill9();
    let subdirectory = first_seed.data_dir().join(format!("left-cluster-{id}"));
    (cluster, subdirectory)
}

/// Asserts that the current build exits, names the remedy and leaves the directory unchanged.
#[track_caller]
fn assert_upgrade_is_refused(node: &Node) {
    Release::under_test().install_on(node);
    let files = dir_contents(&node.data_dir());
    node.start();
    assert!(!node.wait_for_exit().success());
    let log = node.log_text();
    assert!(log.contains("Run this node with the earlier release until"), "{log}");
    assert!(dir_contents(&node.data_dir()) == files, "the directory was changed");
}

/// Follows the remedy of a refused upgrade. The other nodes must be running.
fn finish_import_and_upgrade(cluster: &Cluster, release: &Release) {
    let node = &cluster.nodes[0];
    release.install_on(node);
    node.start();
    node.wait_for_log(IMPORT_FINISHED);
    assert!(node.stop().success());
    Release::under_test().install_on(node);
    node.start();
    assert!(cluster.wait_healthy());
    assert_has_items(node, 3);
}

#[test]
fn provisional_cluster_becomes_ordinary_with_its_first_upgraded_member() {
    let Some(release) = Release::previous() else {
        return;
    };
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let [a, b, _never_started] = &cluster.nodes[..] else { unreachable!("three nodes") };
    for node in [a, b] {
        release.install_on(node);
        node.start_and_wait();
    }
    write_items(a);
    assert!(is_provisional(a) && is_provisional(b));

    for next_release in [Release::under_test(), release] {
        assert!(a.stop().success());
        next_release.install_on(a);
        a.start_and_wait();
        assert_has_items(a, 2);
        assert!(!is_provisional(a), "{}", next_release.name);
        wait_until("the other member is no longer provisional", || !is_provisional(b));
    }
}

#[test]
fn upgraded_provisional_cluster_keeps_its_items_apart_from_the_earlier_cluster() {
    let Some(release) = Release::previous() else {
        return;
    };
    let (cluster, _) = split_cluster(&release);
    cluster.expect_errors(&["belongs to cluster"]);
    let [a, b, _] = &cluster.nodes[..] else { unreachable!("three nodes") };
    Release::under_test().install_on(a);
    a.start_and_wait();
    assert_has_items(a, 1);
    a.http().put("/v1/tables/locks", r#"{"consistency":"strict"}"#).assert_status(201);

    b.start();
    a.wait_for_readiness_error("Clusters never merge");
    assert!(a.stop().success());
    a.configure(&[], TABLE_CONFIG);
    a.start_and_wait();
    assert_has_items(a, 1);
}

#[test]
fn provisional_node_of_0_8_imports_its_items_into_an_upgraded_cluster() {
    let Some(release) = Release::previous() else {
        return;
    };
    let (cluster, _) = split_cluster(&release);
    for node in &cluster.nodes[1..] {
        Release::under_test().install_on(node);
        node.start();
    }
    cluster.nodes[1..].iter().for_each(Node::wait_ready);
    finish_import_and_upgrade(&cluster, &release);
}

#[test]
fn unfinished_import_prevents_the_upgrade_until_it_has_finished() {
    let Some(release) = Release::previous() else {
        return;
    };
    let (cluster, _) = interrupt_import(&release);
    assert_upgrade_is_refused(&cluster.nodes[0]);
    cluster.nodes[2].start();
    finish_import_and_upgrade(&cluster, &release);
}

#[test]
fn half_moved_store_prevents_the_upgrade_until_it_is_imported() {
    let Some(release) = Release::previous() else {
        return;
    };
    let (cluster, id) = split_cluster(&release);
    // Leave the files as a crash does while the store is being set aside.
    let data_dir = cluster.nodes[0].data_dir();
    let (subdirectory, wal) = (data_dir.join(format!("leaving-cluster-{id}")), "items-00.db-wal");
    fs::create_dir(&subdirectory).expect("a directory");
    fs::rename(data_dir.join(wal), subdirectory.join(wal)).expect("a file");

    assert_upgrade_is_refused(&cluster.nodes[0]);
    cluster.nodes[1..].iter().for_each(Node::start);
    finish_import_and_upgrade(&cluster, &release);
}

#[test]
fn items_of_an_unfinished_import_can_be_served_as_a_new_cluster() {
    let Some(release) = Release::previous() else {
        return;
    };
    let (cluster, subdirectory) = interrupt_import(&release);
    let rescue = Cluster::prepare(1, ClusterConfig::default());
    let (node, rescue_node) = (&cluster.nodes[0], &rescue.nodes[0]);
    fs::rename(subdirectory, rescue_node.data_dir()).expect("a directory");
    copy_dir(&node.data_dir().join("modules"), &rescue_node.data_dir().join("modules"));

    rescue_node.set_args(&["--as-new-cluster", "rescue"]);
    rescue_node.start_and_wait();
    assert_has_items(rescue_node, 1);

    Release::under_test().install_on(node);
    node.start();
    cluster.nodes[2].start();
    assert!(cluster.wait_healthy());
}
