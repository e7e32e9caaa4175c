//! Tests that the background replica comparison (audit) reports replicas whose rows are readable
//! but differ. The other simulations check for false positives.

use kinfold_causality::id::Partition;
use kinfold_causality::planted_bugs::assert_found;

use super::clients::key;
use super::outages::{call_node, is_success, three_node_cluster};
use super::run_simulation;
use super::store::StoredReplica;
use super::test_cluster::{SimulationConfig, TestCluster};
use crate::planted_bugs::PlantedBug;
use crate::tests::requests::put;

/// Returns a three-node cluster with two extra items besides the one that clients write.
fn populated_cluster() -> TestCluster {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 1_000);
    for node in 0..3 {
        let replica = replica(&mut cluster, node);
        let item = replica.items[&key(0)].clone();
        replica.items.extend([1, 2].map(|n| (key(n), item.clone())));
    }
    cluster.allows_divergence = true;
    cluster
}

fn replica(cluster: &mut TestCluster, node: usize) -> &mut StoredReplica {
    let groups = &mut cluster.nodes[node].store.groups;
    groups.get_mut(&Partition(0)).expect("every node has a replica")
}

fn write_for(cluster: &mut TestCluster, duration_ms: u64) {
    let until_ms = cluster.now_ms + duration_ms;
    while cluster.now_ms < until_ms {
        assert!(is_success(&call_node(cluster, 1, &put("more"), 5_000)));
    }
}

#[test]
fn wrong_missing_or_extra_row_is_reported_under_load() {
    type Tampering = fn(&mut StoredReplica);
    let tamperings: [(u32, Tampering); 3] = [
        (1, |replica| {
            replica.items.get_mut(&key(1)).expect("the item exists").value = "wrong".into();
        }),
        (2, |replica| drop(replica.items.remove(&key(2)))),
        (3, |replica| {
            replica.items.insert(key(3), replica.items[&key(1)].clone());
        }),
    ];
    for (item_number, tamper) in tamperings {
        // Tamper with the leader (node 0), which then differs from both followers, or with one
        // follower (node 2), which causes one report.
        for (node, expected_reports) in [(0, 2), (2, 1)] {
            let mut cluster = populated_cluster();
            tamper(replica(&mut cluster, node));
            write_for(&mut cluster, 12_000);
            let mut reports = cluster.logged_faults.clone();
            reports.sort();
            reports.dedup();
            assert_eq!(reports.len(), expected_reports, "{item_number} on {node}: {reports:?}");
            let expected_key_text = format!("first {:?};", key(item_number));
            assert!(
                reports.iter().all(|report| report.contains(&expected_key_text)),
                "{reports:?}"
            );
            let leader = cluster.nodes[0].groups.as_ref().expect("the node is running");
            assert_eq!(leader.mismatched_row_count(), cluster.logged_faults.len() as u64);
        }
    }
}

#[test]
fn identical_replicas_are_not_reported() {
    let mut cluster = populated_cluster();
    write_for(&mut cluster, 12_000);
    assert_eq!(cluster.logged_faults, [""; 0]);
}

#[test]
#[ignore = "planted bug"]
fn detects_audit_that_ignores_concurrent_writes() {
    let bug = PlantedBug::AuditIgnoresConcurrentWrites;
    assert_found(bug, "replicas of strict items differ", 0..200, |seed| {
        run_simulation(SimulationConfig::WITH_FAULTS, seed, 12_000).err()
    });
}
