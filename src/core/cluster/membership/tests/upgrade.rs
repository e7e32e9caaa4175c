//! Tests the rule of an upgrade: it completes once every member is up and runs this release, and not
//! before.

use std::collections::BTreeMap;

use kinfold_causality::planted_bugs::assert_detects;
use kinfold_causality::random::Rng;

use super::*;
use crate::format::{NEWEST, OLDEST_PEER};
use crate::planted_bugs::PlantedBug;

/// Enough time for gossip and failure detection to settle after a step.
const SETTLE_MS: u64 = 20_000;

fn cluster_of_the_previous_release(seed: u64) -> TestCluster {
    let faults = NetworkFaults { loss_percent: seed % 3 * 5, ..NetworkFaults::default() };
    let mut network = TestCluster::new(seed, faults);
    network.add_nodes(&THREE_NODES, &THREE_NODES);
    for name in THREE_NODES {
        network.set_release(name, OLDEST_PEER);
        network.start(name);
    }
    network.run_until_converged(&THREE_NODES, SETTLE_MS).expect("the nodes converge");
    network
}

/// Stops and starts random nodes with either release, until all run the new one together.
fn check_random_upgrade(seed: u64) {
    let (mut network, mut rng) = (cluster_of_the_previous_release(seed), Rng(seed));
    let mut running = BTreeMap::from(THREE_NODES.map(|name| (name, OLDEST_PEER)));
    loop {
        let name = THREE_NODES[rng.below(3) as usize];
        if running.remove(name).is_some() {
            network.stop(name);
        } else {
            let release = [OLDEST_PEER, NEWEST][rng.below(2) as usize];
            running.insert(name, release);
            network.set_release(name, release);
            network.start(name);
        }
        network.run_for(SETTLE_MS);

        let awaited = THREE_NODES.into_iter().filter(|name| running.get(name) != Some(&NEWEST));
        let awaited: BTreeSet<Arc<str>> = awaited.map(Arc::from).collect();
        let expected = (!awaited.is_empty()).then_some(awaited);
        for name in running.keys() {
            let reported = network.node(name).pending_upgrade().map(BTreeSet::from_iter);
            assert_eq!(reported, expected, "seed {seed}: wrong upgrade status on {name}");
        }
        if expected.is_none() {
            return;
        }
    }
}

#[test]
fn upgrade_completes_exactly_when_all_members_run_this_release() {
    (0..12).for_each(check_random_upgrade);
}

#[test]
fn detects_an_upgrade_that_trusts_stored_entries() {
    assert_detects(PlantedBug::UpgradeTrustsStoredEntries, "wrong upgrade status", || {
        (0..12).for_each(check_random_upgrade);
    });
}

#[test]
fn removing_the_last_old_member_opens_the_gate() {
    let mut network = cluster_of_the_previous_release(0);
    for name in THREE_NODES {
        network.stop(name);
        network.set_release(name, NEWEST);
    }
    ["a", "b"].into_iter().for_each(|name| network.start(name));
    network.run_for(SETTLE_MS);
    let error = network.node("a").require_upgrade("a feature").unwrap_err().to_string();
    assert!(error.contains("the upgrade waits for c:"), "{error}");
    network.remove("a", "c").expect("the member is down");
    network.run_for(SETTLE_MS);
    assert_eq!(network.node("b").require_upgrade("a feature"), Ok(()));
}

#[test]
fn new_node_does_not_cut_off_a_member_before_the_previous_release() {
    let network = cluster_of_the_previous_release(0);
    let mut delta = network.node("a").empty_delta(None, 0);
    delta.members = network.node("a").members().cloned().collect();
    delta.members[0].wire_version = OLDEST_PEER - 1;
    delta.catalog = Some(Catalog::default());
    let (cluster, mut node) = (ClusterId(7), network::joining_membership("d", 1));
    assert!(!node.join_cluster(cluster, &delta));
    let reason = node.is_ready(0).unwrap_err().to_string();
    assert!(reason.contains(&format!("the node {} at", delta.members[0].name)), "{reason}");

    // Once another node has raised the cluster's version, that member is refused anyway.
    delta.catalog = Some(network.node("a").catalog().clone());
    assert!(node.join_cluster(cluster, &delta));
}
