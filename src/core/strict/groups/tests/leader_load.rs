//! Tests that leadership follows the load, and does not move while the load is steady.

use std::ops::Range;

use kinfold_causality::id::Partition;

use super::clients::key;
use super::outages::is_success;
use super::test_cluster::{SimulationConfig, TestCluster};
use super::witness::write_all_partitions;
use crate::request::{Request, RequestKind, Response};
use crate::tests::requests::{attempt, put};
use crate::tests::seeded_tests;

/// Eight partitions whose preferred leader is node 0.
const HOT_PARTITIONS: [u32; 8] = [0, 3, 6, 9, 12, 15, 18, 21];

fn start_cluster(seed: u64) -> TestCluster {
    let max_delay_ms = [3, 30][seed as usize % 2];
    let config = SimulationConfig { partitions: 24, max_delay_ms, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, seed);
    write_all_partitions(&mut cluster, 0);
    // Vary where in a rate window the load starts. Seeds can be as large as a Unix time.
    cluster.run_until(cluster.now_ms + 5_000 + 1_700 * (seed % 8));
    assert_eq!(hot_leader_counts(&cluster), [8, 0, 0]);
    cluster
}

/// Sends `rate` requests per second to random ones of `partitions`, through random nodes. Fails
/// unless all succeed.
fn run_load(cluster: &mut TestCluster, partitions: &[u32], rate: u64, seconds: u64) {
    let mut ids = Vec::new();
    for number in 0..rate * seconds {
        let partition = partitions[cluster.rng.below(partitions.len() as u64) as usize];
        let request = Request {
            partition: Partition(partition),
            key: key(partition),
            kind: if number % 10 == 0 { put("value") } else { RequestKind::Get },
            attempt: attempt(cluster.random_request_id(), true),
        };
        let (node, id) = (cluster.rng.below(3) as usize, cluster.rng.next_u64());
        cluster.submit(node, id, request, 2_000);
        ids.push(id);
        cluster.run_until(cluster.now_ms + 1_000 / rate);
    }
    for id in ids {
        let response = cluster.await_response(id, 3_000);
        assert!(is_success(&response) || matches!(response, Response::Item(_)), "{response:?}");
    }
}

fn hot_leader_counts(cluster: &TestCluster) -> [usize; 3] {
    [0, 1, 2].map(|node| {
        let groups = &cluster.nodes[node].groups.as_ref().expect("the node is up").groups.running;
        HOT_PARTITIONS.iter().filter(|group| groups[&Partition(**group)].core.is_leader).count()
    })
}

/// Returns the sum of all terms, which every change of a leader raises.
fn total_terms(cluster: &TestCluster) -> u64 {
    let groups = cluster.nodes[0].store.stored_node().groups;
    groups.iter().map(|group| group.hard_state.term).sum()
}

fn hot_partitions_spread_and_return_when_idle(seeds: Range<u64>) {
    for seed in seeds {
        let mut cluster = start_cluster(seed);
        let initial_terms = total_terms(&cluster);
        run_load(&mut cluster, &HOT_PARTITIONS, 100, 120);
        let (counts, terms) = (hot_leader_counts(&cluster), total_terms(&cluster));
        assert!(counts.iter().all(|count| *count < 4), "seed {seed}: {counts:?}");
        let metrics = cluster.nodes[0].groups.as_ref().expect("the node is up").metrics();
        assert!((5..=6).contains(&metrics.load_transfer_count), "seed {seed}: {metrics:?}");
        assert_eq!(terms - initial_terms, metrics.load_transfer_count, "seed {seed}: elections");

        run_load(&mut cluster, &HOT_PARTITIONS, 100, 180);
        assert_eq!(total_terms(&cluster), terms, "seed {seed}: steady load has moved a leader");

        cluster.run_until(cluster.now_ms + 90_000);
        assert_eq!(hot_leader_counts(&cluster), [8, 0, 0], "seed {seed}");
    }
}
seeded_tests!(hot_partitions_spread_and_return_when_idle, quick: 1, full: 4);

#[test]
fn node_rate_includes_fractional_rates_of_groups() {
    let mut cluster = start_cluster(0);
    run_load(&mut cluster, &HOT_PARTITIONS, 5, 25);
    let groups = cluster.nodes[0].groups.as_ref().expect("the node is up");
    assert_eq!(groups.ctx.leader_load.own_rate(), 5);
}

#[test]
fn leaders_stay_if_a_transfer_would_not_help() {
    let all_partitions: Vec<u32> = (0..24).collect();
    for (case, partitions, rate, seconds) in [
        ("light load", &HOT_PARTITIONS[..], 25, 60),
        ("a burst", &HOT_PARTITIONS, 100, 6),
        ("one hot partition", &[0], 100, 40),
        ("uniform load", &all_partitions, 250, 40),
    ] {
        let mut cluster = start_cluster(0);
        let terms = total_terms(&cluster);
        run_load(&mut cluster, partitions, rate, seconds);
        cluster.run_until(cluster.now_ms + 20_000);
        assert_eq!(total_terms(&cluster), terms, "{case}");
    }
}
