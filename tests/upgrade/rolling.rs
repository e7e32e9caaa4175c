//! Tests a rolling upgrade and downgrade of eventual tables under client traffic.
//!
//! Nodes are restarted one at a time on their existing data, each once the cluster is healthy,
//! fully replicated and has no hints. Clients read and write through all nodes throughout. In each
//! mixed-version state, tables are created, updated and dropped through nodes of both releases. At
//! the end, no acknowledged write may be missing, no request may have failed its retry, all nodes
//! must agree, and no node may have logged an error.

use super::catalog::{self, Catalog};
use super::clients::{self, CLIENTS, Progress, work_under};
use super::release::Release;
use crate::common::{Cluster, Plan, assert_untroubled};
use crate::faults::heal;

/// Minimum number of client requests that must succeed after each node is restarted.
const SERVED: usize = 200;

/// Restarts a node with another release's binary, and waits until the cluster is healthy and has no
/// hints.
#[track_caller]
pub fn replace(cluster: &Cluster, index: usize, by: &Release) {
    let node = &cluster.nodes[index];
    assert!(node.stop().success(), "node {} ends well", node.name);
    by.takes(node);
    node.start();
    assert!(cluster.settle(), "ports stay theirs");
    cluster.wait_no_hints();
}

/// Restarts all nodes with release `to` in the given order. In each mixed-version state, changes
/// the catalog through a node of each release.
#[track_caller]
pub fn roll(
    cluster: &Cluster,
    order: [usize; 3],
    to: &Release,
    progress: &Progress,
    catalog: &mut Catalog,
) {
    for (turn, index) in order.into_iter().enumerate() {
        replace(cluster, index, to);
        if let Some(other) = order.get(turn + 1) {
            catalog.change_at(cluster, *other);
            catalog.change_at(cluster, index);
            if turn == 0 {
                catalog.upload_at(cluster, index);
            }
        }
        progress.wait_for(SERVED);
    }
}

/// Upgrades a three-node cluster under traffic, downgrades it again and checks the result.
#[track_caller]
pub fn there_and_back(from: &Release, to: &Release) {
    let tables = [clients::TABLES, catalog::TABLES].concat();
    let cluster = Cluster::prepare(3, Plan::with(&tables));
    for node in &cluster.nodes {
        from.takes(node);
        node.start();
    }
    assert!(cluster.settle(), "ports stay theirs");

    let mut catalog = Catalog::of(&cluster);
    let record = work_under(&cluster, |progress| {
        progress.wait_for(SERVED);
        roll(&cluster, [0, 1, 2], to, progress, &mut catalog);
        roll(&cluster, [2, 0, 1], from, progress, &mut catalog);
    });
    println!(
        "{} → {} → {}: {} requests served, {} of them at the second node; {} unclear: {:?}",
        from.name,
        to.name,
        from.name,
        record.served,
        record.cured,
        record.unclear.len(),
        record.unclear
    );
    // Each node shutdown may interrupt one in-flight request per client.
    let stops = 2 * cluster.nodes.len();
    assert!(record.unclear.len() <= CLIENTS * stops);
    heal::converge(&cluster, record.items());
    record.judge(&cluster);
    catalog.wait_seen(&cluster);
    catalog.wait_folded(&cluster);
    assert_untroubled(&cluster);
}

#[test]
fn from_0_1_and_back_under_traffic() {
    if let Some(first) = Release::earlier("0.1") {
        there_and_back(&first, &Release::under_test());
    }
}

#[test]
fn from_0_2_and_back_under_traffic() {
    if let Some(second) = Release::earlier("0.2") {
        there_and_back(&second, &Release::under_test());
    }
}

#[test]
fn from_0_3_and_back_under_traffic() {
    if let Some(release) = Release::earlier("0.3") {
        there_and_back(&release, &Release::under_test());
    }
}
