//! Tests a rolling upgrade and downgrade of eventual tables under client traffic.
//!
//! Nodes are restarted one at a time on their existing data, each once the cluster is healthy,
//! fully replicated and has no hints. Clients read and write through all nodes throughout. In each
//! mixed-version state, tables are created, updated and dropped through nodes of both releases. At
//! the end, no acknowledged write may be missing, no request may have failed its retry, all nodes
//! must agree, and no node may have logged an error.

use super::catalog::{self, ExpectedCatalog};
use super::clients::{self, CLIENT_COUNT, WorkloadProgress, run_workload};
use super::release::Release;
use crate::common::{
    Cluster, ClusterConfig, DEFAULT_PARTITIONS, ResponseExt, assert_no_logged_errors, item_url,
};
use crate::faults::heal;

/// Minimum number of client requests that must succeed after each node is restarted.
const MIN_REQUESTS_PER_STEP: usize = 200;

/// Restarts a node with another release's binary, and waits until the cluster is healthy and has no
/// hints.
#[track_caller]
pub fn restart_with_release(cluster: &Cluster, index: usize, release: &Release) {
    let node = &cluster.nodes[index];
    assert!(node.stop().success(), "node {} must exit cleanly", node.name);
    release.install_on(node);
    node.start();
    assert!(cluster.wait_healthy(), "another process took a node's port");
    cluster.wait_no_hints();
}

/// Restarts all nodes with release `to` in the given order. In each mixed-version state, changes
/// the catalog through a node of each release.
#[track_caller]
pub fn rolling_restart(
    cluster: &Cluster,
    order: [usize; 3],
    to: &Release,
    progress: &WorkloadProgress,
    catalog: &mut ExpectedCatalog,
) {
    for (step, index) in order.into_iter().enumerate() {
        restart_with_release(cluster, index, to);
        if let Some(other) = order.get(step + 1) {
            catalog.change_tables_on(cluster, *other);
            catalog.change_tables_on(cluster, index);
            if step == 0 {
                catalog.upload_module_on(cluster, index);
            }
        }
        progress.wait_for(MIN_REQUESTS_PER_STEP);
    }
}

/// Upgrades a three-node cluster under traffic, downgrades it again and checks the result.
#[track_caller]
pub fn upgrade_and_downgrade(from: &Release, to: &Release) {
    let tables = [clients::TABLE_CONFIG, catalog::TABLE_CONFIG].concat();
    let cluster =
        from.start_cluster(ClusterConfig::from_toml(&tables).with_partitions(DEFAULT_PARTITIONS));

    let mut catalog = ExpectedCatalog::from_cluster(&cluster);
    let history = run_workload(&cluster, |progress| {
        progress.wait_for(MIN_REQUESTS_PER_STEP);
        rolling_restart(&cluster, [0, 1, 2], to, progress, &mut catalog);
        rolling_restart(&cluster, [2, 0, 1], from, progress, &mut catalog);
    });
    println!(
        "{} → {} → {}: {} requests served, {} of them at the second node; {} indeterminate: {:?}",
        from.name,
        to.name,
        from.name,
        history.completed_requests,
        history.successful_retries,
        history.indeterminate_errors.len(),
        history.indeterminate_errors
    );
    // Each node shutdown may interrupt one in-flight request per client.
    let stops = 2 * cluster.nodes.len();
    assert!(history.indeterminate_errors.len() <= CLIENT_COUNT * stops);
    heal::wait_for_convergence(&cluster, history.items());
    history.assert_consistent(&cluster);
    catalog.wait_for_tables(&cluster);
    catalog.wait_for_modules(&cluster);
    assert_no_logged_errors(&cluster);
}

#[test]
fn rolling_upgrade_from_0_1_and_downgrade() {
    if let Some(release) = Release::earlier("0.1") {
        upgrade_and_downgrade(&release, &Release::under_test());
    }
}

#[test]
#[ignore = "long tier"]
fn rolling_upgrade_from_0_2_and_downgrade() {
    if let Some(release) = Release::earlier("0.2") {
        upgrade_and_downgrade(&release, &Release::under_test());
    }
}

#[test]
#[ignore = "long tier"]
fn rolling_upgrade_from_0_3_and_downgrade() {
    if let Some(release) = Release::earlier("0.3") {
        upgrade_and_downgrade(&release, &Release::under_test());
    }
}

#[test]
#[ignore = "long tier"]
fn rolling_upgrade_from_0_4_and_downgrade() {
    if let Some(release) = Release::earlier("0.4") {
        upgrade_and_downgrade(&release, &Release::under_test());
    }
}

#[test]
#[ignore = "long tier"]
fn rolling_upgrade_from_0_5_and_downgrade() {
    if let Some(release) = Release::earlier("0.5") {
        upgrade_and_downgrade(&release, &Release::under_test());
    }
}

#[test]
#[ignore = "long tier"]
fn rolling_upgrade_from_0_6_and_downgrade() {
    if let Some(release) = Release::earlier("0.6") {
        upgrade_and_downgrade(&release, &Release::under_test());
    }
}

#[test]
#[ignore = "long tier"]
fn rolling_upgrade_from_0_7_and_downgrade() {
    if let Some(release) = Release::earlier("0.7") {
        upgrade_and_downgrade(&release, &Release::under_test());
    }
}

#[test]
fn rolling_upgrade_from_0_8_and_downgrade() {
    if let Some(release) = Release::earlier("0.8") {
        upgrade_and_downgrade(&release, &Release::under_test());
    }
}

/// A rebuild waits until the catalogs are equal, which must also happen between releases.
#[test]
fn wiped_node_rebuilds_from_nodes_of_each_earlier_release() {
    for release in ["0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7", "0.8"]
        .into_iter()
        .filter_map(Release::earlier)
    {
        let cluster = release.start_cluster(ClusterConfig::default());
        let path = item_url("notes", "a");
        cluster.client(0).put("/v1/tables/notes", r#"{"reconciler":"lww"}"#).assert_status(201);
        cluster.client(0).put(&format!("{path}?w=all"), "kept").assert_status(204);
        for node in cluster.nodes.iter().rev() {
            node.kill9();
            node.wipe_data();
            Release::under_test().install_on(node);
            node.start();
            assert!(cluster.wait_healthy(), "another process took a node's port");
        }
        assert_eq!(cluster.client(0).get(&path).text(), "kept", "{}", release.name);
    }
}
