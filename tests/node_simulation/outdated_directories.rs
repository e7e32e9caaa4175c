//! Nodes that start from an older copy of their data directory. They have lost writes, Raft votes and
//! log entries that they acknowledged, and may have items that the cluster has since deleted.

use std::time::Duration;

use anyhow::ensure;
use kinfold_simulated_host::Crash;
use serde_json::{Value, json};
use tokio::time::sleep;
use tracing::Level;

use crate::client::{Request, eventually};
use crate::cluster::{Cluster, Snapshot, simulate};
use crate::config_files;
use crate::site::Site;

/// Enough items for every node to be the first replica of some.
const ITEM_COUNT: u64 = 12;
/// Age at which a running node's snapshot lacks heartbeats that its peers have seen.
const SNAPSHOT_AGE: Duration = Duration::from_secs(15);
// Values of `reap_after`. Tombstone GC is a second reason to rebuild a node.
const FAST_GC: &str = "10s";
const NO_GC: &str = "1h";

async fn start_cluster(cluster: &Cluster, reap_after: &str, tables: Value) -> Site {
    cluster.keep_logs(Level::INFO);
    let site = Site::new(cluster.clone(), false);
    config_files::bootstrap_with(&site, 3, reap_after, tables).await;
    site
}

/// Returns the paths of a set of items. `items` is the table and a key prefix, as in `raw/items/old`.
fn paths(items: &str, query: &str) -> impl Iterator<Item = String> {
    (0..ITEM_COUNT).map(move |number| format!("/v1/tables/{items}{number}{query}"))
}

async fn write_all(site: &Site, node: usize, items: &str, query: &str, value: &'static str) {
    for path in paths(items, query) {
        site.wait_for_success(node, &Request::new("PUT", path).body("text/plain", value)).await;
    }
}

async fn wait_for_all(site: &Site, node: usize, items: &str, query: &str, value: &str) {
    for path in paths(items, query) {
        eventually(&path, async || {
            let response = site.send(node, &Request::get(&path)).await?;
            ensure!(response.status == 200 && response.body == value, "{response}");
            Ok(())
        })
        .await;
    }
}

async fn wait_for_log(cluster: &Cluster, node: usize, text: &str) {
    let prefix = format!("host {node} ");
    eventually(text, async || {
        ensure!(
            cluster.logs(text).iter().any(|line| line.starts_with(&prefix)),
            "it is not logged"
        );
        Ok(())
    })
    .await;
}

/// Asserts that all logged errors are expected, or report the nodes that the test has stopped.
fn assert_errors_only(cluster: &Cluster, expected: &[&str]) {
    let mut errors = cluster.error_logs();
    errors.retain(|line| {
        !line.contains("members are unreachable")
            && !expected.iter().any(|text| line.contains(text))
    });
    assert_eq!(errors, [""; 0]);
}

/// Stops a node, copies its directory, and starts it again.
async fn back_up(site: &Site, node: usize) -> Snapshot {
    site.cluster.stop(node).await;
    let snapshot = site.cluster.snapshot(node);
    site.cluster.start(node);
    site.wait_until_healthy(|_| ()).await;
    snapshot
}

/// Kills a node, and restores its directory.
fn roll_back(cluster: &Cluster, node: usize, snapshot: Snapshot) {
    cluster.crash(node, Crash::Process);
    cluster.restore(node, snapshot);
}

#[test]
fn restored_volume_snapshot_is_detected_and_rebuilt() {
    simulate(1, async |cluster| {
        let site = start_cluster(&cluster, NO_GC, json!({"raw": {}})).await;
        write_all(&site, 0, "raw/items/old", "?w=3", "v").await;
        let snapshot = cluster.snapshot(2);
        write_all(&site, 0, "raw/items/new", "?w=3", "v").await;
        sleep(SNAPSHOT_AGE).await;
        roll_back(&cluster, 2, snapshot);
        cluster.start(2);
        wait_for_log(&cluster, 2, "older copy").await;
        site.wait_until_healthy(|_| ()).await;
        wait_for_all(&site, 2, "raw/items/new", "?r=1", "v").await;
        assert_errors_only(&cluster, &[]);
    });
}

/// Deletes items, waits for tombstone GC, and leaves node 2 stopped with a directory that has them.
async fn restore_copy_older_than_gc(site: &Site) {
    write_all(site, 0, "raw/items/old", "?w=3", "v").await;
    let snapshot = back_up(site, 2).await;
    for path in paths("raw/items/old", "") {
        site.expect_success(&Request::new("DELETE", path)).await;
    }
    for node in site.nodes() {
        site.wait_for_metric(&[node], "kinfold_tombstones_reaped_total", ITEM_COUNT).await;
    }
    roll_back(&site.cluster, 2, snapshot);
}

#[test]
fn directory_older_than_tombstone_gc_resurrects_nothing_and_keeps_sole_replicas() {
    simulate(1, async |cluster| {
        let site = start_cluster(&cluster, FAST_GC, json!({"raw": {}, "single": {"n": 1}})).await;
        write_all(&site, 0, "single/items/k", "", "v").await;
        write_all(&site, 0, "raw/items/kept", "?w=3", "v").await;
        restore_copy_older_than_gc(&site).await;
        cluster.start(2);
        wait_for_log(&cluster, 2, "set aside").await;
        site.wait_until_healthy(|_| ()).await;
        wait_for_all(&site, 0, "single/items/k", "", "v").await;
        // The node cannot know whether it had later writes.
        let loss = json!({"node": "n2", "count": 0, "items": [], "tables": ["single"], "unknown": false, "certain": true});
        site.wait_for_status(0, "the loss is reported", |status| status["data_loss"][0] == loss)
            .await;
        wait_for_all(&site, 2, "raw/items/kept", "?r=1", "v").await;
        for path in paths("raw/items/old", "?r=3") {
            assert_eq!(site.retry(&Request::get(&path)).await.status, 404, "{path} is back");
        }
        let files = cluster.disk(2).files();
        assert!(files.iter().any(|(path, _)| path.to_string_lossy().contains("/outdated-")));
        assert_errors_only(&cluster, &["may have been purged", "data loss"]);
    });
}

#[test]
fn outdated_directory_whose_other_replica_is_down_needs_operator() {
    simulate(1, async |cluster| {
        let site = start_cluster(&cluster, FAST_GC, json!({"raw": {}, "pair": {"n": 2}})).await;
        restore_copy_older_than_gc(&site).await;
        cluster.stop(1).await;
        site.wait_for_peer(0, 1, false).await;
        let before = cluster.snapshot(2);
        cluster.start(2);
        eventually("the node asks for an operator", async || {
            let response = site.send(2, &Request::get("/readyz")).await?;
            ensure!(
                response.status == 503 && response.to_string().contains("restore a newer copy"),
                "{response}"
            );
            Ok(())
        })
        .await;
        cluster.stop(2).await;
        assert!(before == cluster.snapshot(2), "something changed");
        assert_errors_only(&cluster, &["may have been purged"]);
    });
}

#[test]
fn normal_restart_is_not_reported_as_outdated() {
    simulate(1, async |cluster| {
        let site = start_cluster(&cluster, FAST_GC, json!({"raw": {}})).await;
        write_all(&site, 0, "raw/items/old", "?w=3", "v").await;
        for round in 0..4 {
            match round % 2 {
                0 => cluster.stop(2).await,
                _ => cluster.crash(2, Crash::Process),
            }
            cluster.start(2);
            site.wait_until_healthy(|_| ()).await;
        }
        assert_eq!(cluster.logs("older copy"), [""; 0]);
        assert_errors_only(&cluster, &[]);
    });
}

#[test]
fn outdated_node_cannot_elect_leader_missing_committed_writes() {
    simulate(1, async |cluster| {
        let site = start_cluster(&cluster, NO_GC, json!({})).await;
        site.create_table("locks", json!({"consistency": "strict"})).await;
        write_all(&site, 0, "locks/items/i", "", "first").await;
        let snapshot = back_up(&site, 2).await;
        cluster.stop(1).await;
        write_all(&site, 0, "locks/items/i", "", "second").await;
        // Of the two nodes that have the second write, roll one back and pause the other.
        roll_back(&cluster, 2, snapshot);
        cluster.start(2);
        wait_for_log(&cluster, 2, "older copy").await;
        cluster.set_paused(0, true);
        cluster.start(1);
        site.wait_for_peer(1, 2, true).await;
        let read = Request::get("/v1/tables/locks/items/i0?timeout_ms=6000");
        let response = site.send(1, &read).await.expect("a response");
        assert!(response.status == 503 || response.body == "second", "{response}");
        cluster.set_paused(0, false);
        site.wait_until_healthy(|_| ()).await;
        cluster.crash(0, Crash::Process);
        wait_for_all(&site, 2, "locks/items/i", "", "second").await;
        assert_errors_only(&cluster, &[]);
    });
}

#[test]
fn restored_single_node_state_yields_to_grown_cluster() {
    restore_single_node_state(false);
}

/// The seeds reveal the old copy before the node starts, so it has no Raft state, and a layout of one node.
#[test]
fn restored_single_node_with_seeds_does_not_bootstrap_its_own_strict_tables() {
    restore_single_node_state(true);
}

/// Grows a cluster from one node to three, and restores the first node's directory from before.
fn restore_single_node_state(lists_peers_as_seeds: bool) {
    simulate(1, async |cluster| {
        cluster.keep_logs(Level::INFO);
        let site = Site::new(cluster.clone(), false);
        // The node is its own only seed, so it has no peer to consult at startup.
        let first = cluster.add_host();
        let file = json!({
            "node": {"seeds": [cluster.address(first)]},
            "cluster": {"partitions": 8},
            "tables": {"locks": {"consistency": "strict"}, "raw": {}},
        });
        config_files::start_from(&site, first, file.clone());
        write_all(&site, 0, "locks/items/i", "", "first").await;
        cluster.stop(0).await;
        let snapshot = cluster.snapshot(0);
        cluster.start(0);
        (0..2).for_each(|_| config_files::start_from(&site, cluster.add_host(), file.clone()));
        site.wait_until_healthy(|_| ()).await;
        write_all(&site, 1, "locks/items/i", "", "second").await;
        roll_back(&cluster, 0, snapshot);
        if lists_peers_as_seeds {
            let mut file = config_files::read(&site, 0);
            file["node"]["seeds"] = json!([0, 1, 2].map(|node| cluster.address(node)));
            config_files::write(&site, 0, &file);
        }
        cluster.start(0);
        wait_for_log(&cluster, 0, "strict tables is set aside").await;
        site.wait_until_healthy(|_| ()).await;
        cluster.crash(2, Crash::Process);
        wait_for_all(&site, 0, "locks/items/i", "", "second").await;
        assert_errors_only(&cluster, &[]);
    });
}

/// Grows a cluster without strict tables from one node to three, and creates the strict table `locks`. Then
/// restores the first node's directory from before, and leaves that node stopped. It is its own only seed.
///
/// Gossip reveals a copy after which the node was restarted. Otherwise only the admission check does.
async fn restore_node_without_strict_tables(cluster: &Cluster, restarts_after_copy: bool) -> Site {
    cluster.keep_logs(Level::INFO);
    let site = Site::new(cluster.clone(), false);
    let first = cluster.add_host();
    let file = json!({"node": {"seeds": [cluster.address(first)]}, "cluster": {"partitions": 8}});
    config_files::start_from(&site, first, file.clone());
    set_table(&site, 0, "raw", json!({"n": 1})).await;
    write_all(&site, 0, "raw/items/i", "", "first").await;
    let snapshot = cluster.snapshot(0);
    if restarts_after_copy {
        cluster.stop(0).await;
        cluster.start(0);
    }
    (0..2).for_each(|_| config_files::start_from(&site, cluster.add_host(), file.clone()));
    site.wait_until_healthy(|_| ()).await;

    set_table(&site, 1, "raw", json!({"n": 3})).await;
    set_table(&site, 1, "locks", json!({"consistency": "strict"})).await;
    write_all(&site, 1, "locks/items/i", "", "second").await;
    site.wait_until_healthy(|_| ()).await;
    sleep(SNAPSHOT_AGE).await;
    roll_back(cluster, 0, snapshot);
    site
}

async fn set_table(site: &Site, node: usize, name: &str, definition: Value) {
    let request = Request::new("PUT", format!("/v1/tables/{name}")).json(definition);
    site.wait_for_success(node, &request).await;
}

#[test]
fn restored_single_node_joins_strict_tables_that_were_created_later() {
    for restarts_after_copy in [false, true] {
        simulate(1, async |cluster| {
            let site = restore_node_without_strict_tables(&cluster, restarts_after_copy).await;
            cluster.start(0);
            wait_for_all(&site, 0, "locks/items/i", "", "second").await;
            wait_for_all(&site, 0, "raw/items/i", "", "first").await;
            site.wait_until_healthy(|_| ()).await;
            // The admission check discards any Raft state, but gossip only that of a second bootstrap.
            if restarts_after_copy {
                assert_eq!(cluster.logs("strict tables is set aside"), [""; 0]);
            }
            assert_errors_only(&cluster, &[]);
        });
    }
}

#[test]
fn restored_single_node_gives_up_its_own_strict_tables_and_reports_their_writes() {
    for restarts_after_copy in [false, true] {
        simulate(1, async |cluster| {
            let site = restore_node_without_strict_tables(&cluster, restarts_after_copy).await;
            (1..3).for_each(|peer| cluster.set_partitioned(0, peer, true));
            cluster.start(0);
            set_table(&site, 0, "locks", json!({"consistency": "strict"})).await;
            write_all(&site, 0, "locks/items/i", "", "alone").await;

            (1..3).for_each(|peer| cluster.set_partitioned(0, peer, false));
            wait_for_all(&site, 0, "locks/items/i", "", "second").await;
            let is_reported = |status: &Value| status["data_loss"][0]["tables"] == json!(["locks"]);
            site.wait_for_status(1, "the loss is reported", is_reported).await;
        });
    }
}
