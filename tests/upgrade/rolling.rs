//! A cluster goes from one release to the next and back, and clients do not notice.
//!
//! Promises: nodes are replaced one after the other on their own data directories,
//! each when the one before it serves, everybody sees everybody, no hint is held and
//! no partition lacks a copy; clients read and write through all nodes all the while;
//! in each mixture, tables are made, changed and deleted at a node of either release.
//! In the end nothing that was acknowledged is missing, no request failed that another
//! node did not serve, all nodes answer alike, and none of them has logged trouble.

use super::catalog::{self, Catalog};
use super::clients::{self, CLIENTS, Progress, work_under};
use super::release::Release;
use crate::common::{Cluster, Plan, assert_untroubled};
use crate::faults::heal;

/// How many requests clients are served in each mixture at least.
const SERVED: usize = 200;

/// Replaces the program of a node, as the operator of a cluster would.
#[track_caller]
pub fn replace(cluster: &Cluster, index: usize, by: &Release) {
    let node = &cluster.nodes[index];
    assert!(node.stop().success(), "node {} ends well", node.name);
    by.takes(node);
    node.start();
    assert!(cluster.settle(), "ports stay theirs");
    cluster.wait_no_hints();
}

/// Replaces all nodes in this order. In each mixture the catalog changes at both ends.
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

/// Three nodes go from one release to another one and back.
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
    // What a client had under way when a node stopped may have been cut off.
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
