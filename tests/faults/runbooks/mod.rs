//! Follows the procedures of docs/cluster.md and docs/install.md on real processes, with network
//! latency and the settings of the Kubernetes manifest.
//!
//! The operator proceeds as soon as `/readyz` and the cluster status allow it. At that moment,
//! every item that was fully replicated before must be fully replicated again, and every table must
//! accept writes. Neither reads nor periodic anti-entropy repair a replica in the meantime.

mod application;
mod manifest;
mod operator;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use application::{
    EVENTUAL_TABLE, Item, TABLES, assert_none_lost, assert_replicated, create_tables,
    wait_replicated, write_during, write_items,
};
use operator::{INITIAL_NODES, Operator, machines};

use crate::common::{Cluster, StopOnDrop};

const REPLICAS: usize = 3;

/// Deploys a cluster, and fills `tables` with items that have `n` replicas.
fn deploy<'c>(
    cluster: &'c Cluster,
    tables: &[&'static str],
    n: usize,
) -> (Operator<'c>, Vec<Item>) {
    let operator = Operator::deploy(cluster);
    create_tables(&cluster.nodes[0], n);
    operator.wait_healthy(0);
    let items = write_items(&cluster.nodes[0], tables);
    wait_replicated(cluster, &items, n);
    (operator, items)
}

#[test]
fn rolling_restart_delivers_missed_writes() {
    let cluster = machines(INITIAL_NODES);
    let (operator, mut items) = deploy(&cluster, &TABLES, REPLICAS);
    for (index, node) in cluster.nodes.iter().enumerate().rev() {
        let peer = (index + 1) % INITIAL_NODES;
        assert!(node.stop().success());
        items.extend(write_items(&cluster.nodes[peer], &TABLES));
        operator.start(index);
        operator.wait_healthy(peer);
        // The status shows only the hints of the node that responds.
        cluster.wait_no_hints();
        assert_replicated(&cluster, &items, REPLICAS);
    }
    assert_none_lost(&cluster, &items);
}

/// Replaces every disk, and waits only for `/readyz`, as a PodDisruptionBudget does.
fn replace_disks(cluster: &Cluster, operator: &Operator, items: &[Item]) {
    for (index, node) in cluster.nodes.iter().enumerate().rev() {
        node.kill9();
        node.wipe_data();
        operator.start(index);
        node.wait_ready();
        assert_replicated(cluster, items, REPLICAS);
    }
}

#[test]
fn replacing_every_disk_loses_no_replica() {
    let cluster = machines(INITIAL_NODES);
    let (operator, mut items) = deploy(&cluster, &TABLES, REPLICAS);
    // In the first round, no request wakes an idle Raft group.
    replace_disks(&cluster, &operator, &items);
    let concurrent = write_during(&cluster, || replace_disks(&cluster, &operator, &items));

    operator.wait_healthy(0);
    items.extend(concurrent);
    items.extend(write_items(&cluster.nodes[0], &TABLES));
    assert_none_lost(&cluster, &items);
}

#[test]
fn replacing_every_machine_loses_no_replica() {
    let cluster = machines(2 * INITIAL_NODES);
    let (mut operator, items) = deploy(&cluster, &TABLES, REPLICAS);
    let mut later_items = Vec::new();
    let concurrent = write_during(&cluster, || {
        for old in 0..INITIAL_NODES {
            let (observer, new) = (old + 1, old + INITIAL_NODES);
            cluster.nodes[old].kill9();
            operator.seeds[old] = new;
            // The manual allows either order.
            if old % 2 == 0 {
                operator.remove(old, observer);
                operator.start(new);
            } else {
                operator.start(new);
                cluster.wait_for_peer_status(observer, new, true);
                operator.remove(old, observer);
            }
            operator.wait_healthy(observer);
            assert_replicated(&cluster, &items, REPLICAS);
            later_items.extend(write_items(&cluster.nodes[observer], &TABLES));
        }
    });
    for items in [items, later_items, concurrent] {
        assert_none_lost(&cluster, &items);
    }
}

#[test]
fn scaling_out_and_in_loses_no_replica() {
    let cluster = machines(INITIAL_NODES + 2);
    let (operator, items) = deploy(&cluster, &TABLES, REPLICAS);
    let added = INITIAL_NODES..cluster.nodes.len();
    let mut later_items = Vec::new();
    let mut finish_step = || {
        operator.wait_healthy(0);
        assert_replicated(&cluster, &items, REPLICAS);
        later_items.extend(write_items(&cluster.nodes[0], &TABLES));
    };
    let concurrent = write_during(&cluster, || {
        added.clone().for_each(|index| operator.start(index));
        finish_step();
        for index in added.rev() {
            operator.decommission(index, 0);
            finish_step();
        }
    });
    for items in [items, later_items, concurrent] {
        assert_none_lost(&cluster, &items);
    }
}

#[test]
fn changing_n_is_complete_when_the_status_is_healthy() {
    let cluster = machines(INITIAL_NODES);
    let (operator, mut items) = deploy(&cluster, &[EVENTUAL_TABLE], 1);
    for n in [3, 1, 2] {
        operator.set_n(EVENTUAL_TABLE, n);
        operator.wait_healthy(0);
        assert_replicated(&cluster, &items, n);
        items.extend(write_items(&cluster.nodes[0], &[EVENTUAL_TABLE]));
        wait_replicated(&cluster, &items, n);
    }
    assert_none_lost(&cluster, &items);
}

#[test]
fn raising_n_fails_no_read() {
    let cluster = machines(INITIAL_NODES);
    let (operator, items) = deploy(&cluster, &[EVENTUAL_TABLE], 1);
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        // Each node reads different items, so that read repair does not help the others.
        for (node, items) in cluster.nodes.iter().zip(items.chunks(items.len() / INITIAL_NODES)) {
            let reads = items.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
            scope.spawn(|| reads.for_each(|item| item.assert_readable(node, "")));
        }
        operator.set_n(EVENTUAL_TABLE, REPLICAS);
        (0..INITIAL_NODES).for_each(|index| operator.wait_healthy(index));
    });
    assert_none_lost(&cluster, &items);
}
