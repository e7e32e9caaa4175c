//! Simulation tests of whole nodes with concurrent clients in virtual time. Every history must be
//! linearizable.

use std::ops::Range;

use kinfold_causality::planted_bugs::assert_found;

mod admission;
mod apply_batch;
mod audit;
mod bootstrap;
mod clients;
mod clock_steps;
mod compaction;
mod contention;
mod corruption;
mod dedup;
mod derived;
mod drop_table;
mod expiry;
mod group_commit;
mod history_trim;
mod hot_item;
mod large_stores;
mod leader_load;
mod malformed;
mod membership;
mod merge;
mod operations;
mod outages;
mod point_in_time;
mod recovery;
pub(crate) mod samples;
mod scans;
mod standby;
mod status;
mod store;
mod test_cluster;
mod transactions;
mod validation;
mod witness;

use clients::key;
use test_cluster::{SimulationConfig, TestCluster};

use crate::linearizability;
use crate::planted_bugs::PlantedBug;
use crate::tests::seeded_tests;

/// Runs one simulation. Fails if a history is not linearizable or the replicas diverge.
fn run_simulation(
    config: SimulationConfig,
    seed: u64,
    duration_ms: u64,
) -> Result<TestCluster, String> {
    let mut cluster = TestCluster::new(config, seed);
    cluster.start_workload();
    cluster.run_until(duration_ms);
    cluster.heal_and_drain();
    cluster.read_all_items();
    check_consistency(cluster, seed)
}

fn check_consistency(mut cluster: TestCluster, seed: u64) -> Result<TestCluster, String> {
    let violation = (cluster.clients.histories.iter())
        .find_map(|(key, history)| Some((*key, linearizability::check(history).err()?)));
    let divergent_key = (0..cluster.config.item_count).find(|number| {
        let replicas = cluster.nodes.iter().flat_map(|node| node.store.groups.values());
        let mut items = replicas
            .filter(|replica| replica.state.applied.0 > 0 && replica.missing_state.is_none())
            .filter_map(|replica| replica.items.get(&key(*number)));
        let first_item = items.next();
        first_item.is_some_and(|first_item| items.any(|item| item != first_item))
    });
    let error = match (violation.clone(), divergent_key) {
        (Some((key, violation)), _) => format!("seed {seed}, item {key}: {violation}"),
        (None, Some(key)) => format!("seed {seed}: the replicas of item {key} differ"),
        (None, None) => return Ok(cluster),
    };
    if let (Some((key, _)), true) = (&violation, cluster.trace.is_some()) {
        println!("HISTORY {:#?}", cluster.clients.histories[key]);
    }
    if let Some(trace) = cluster.trace.take() {
        println!("{}", trace.join("\n"));
    }
    Err(error)
}

#[test]
fn single_node_serves_without_network_messages() {
    let config = SimulationConfig { nodes: 1, replicas: 1, ..SimulationConfig::NO_FAULTS };
    let cluster = run_simulation(config, 1, 500).unwrap();
    assert!(cluster.clients.completed_count > 20, "{}", cluster.clients.completed_count);
    assert_eq!(cluster.message_count, 0);
}

#[test]
fn three_nodes_converge_and_quiesce() {
    let mut cluster = run_simulation(SimulationConfig::NO_FAULTS, 2, 2_000).unwrap();
    assert!(cluster.clients.completed_count > 100, "{}", cluster.clients.completed_count);
    cluster.run_until(cluster.now_ms + 10_000);
    let messages_before = cluster.message_count;
    cluster.run_until(cluster.now_ms + 60_000);
    assert_eq!(cluster.message_count, messages_before, "quiescent groups send nothing");
}

#[test]
fn seed_replays_identically() {
    let trace_of = |seed| {
        let config = SimulationConfig { corrupts_rows: true, ..SimulationConfig::WITH_FAULTS };
        let mut cluster = TestCluster::new(config, seed);
        cluster.trace = Some(Vec::new());
        cluster.start_workload();
        cluster.run_until(3_000);
        assert!(cluster.clients.completed_count > 0);
        let mut trace = cluster.trace.expect("tracing is enabled");
        trace.extend(cluster.nodes.iter().map(|node| format!("{:?}", node.store)));
        trace.push(format!("{:?}", cluster.clients.histories));
        trace
    };
    let (first, second) = (trace_of(1), trace_of(1));
    assert_eq!(first.iter().zip(&second).find(|(first, second)| first != second), None);
    assert_eq!(first.len(), second.len());
    assert!(first != trace_of(2), "the trace depends on the seed");
}

fn history_is_linearizable_under_faults(seeds: Range<u64>) {
    let (mut completed_count, mut logged_fault_count) = (0, 0);
    for seed in seeds.clone() {
        let config = SimulationConfig {
            nodes: 3 + (seed % 3) as usize,
            replicas: if seed % 7 == 0 { 2 } else { 3 },
            ..SimulationConfig::WITH_FAULTS
        };
        let cluster = run_simulation(config, seed, 6_000).unwrap_or_else(|error| panic!("{error}"));
        completed_count += cluster.clients.completed_count;
        logged_fault_count += cluster.logged_faults.len();
    }
    println!("{logged_fault_count} reports");
    println!("{} responses per run", completed_count / seeds.count() as u64);
}
seeded_tests!(history_is_linearizable_under_faults, quick: 3, full: 20);

/// A part of the message of the linearizability check.
const NOT_LINEARIZABLE: &str = "no order of these requests explains their responses";

/// Asserts that one of the first `runs` seeds has a history that a planted bug makes non-linearizable.
fn assert_breaks_linearizability(
    bug: PlantedBug,
    config: SimulationConfig,
    runs: u64,
    duration_ms: u64,
) {
    assert_found(bug, NOT_LINEARIZABLE, 0..runs, |seed| {
        run_simulation(config, seed, duration_ms).err()
    });
}

#[test]
#[ignore = "planted bug"]
fn planted_bugs_are_detected() {
    use PlantedBug::{AnsweredUncommitted, LateFirstAttemptApplied, StaleStoreReadUsed};
    use PlantedBug::{ItemVersionRegresses, RejectionNotRecorded, RejectionSkipsReadIndex};
    for bug in [
        RejectionSkipsReadIndex,
        AnsweredUncommitted,
        RejectionNotRecorded,
        LateFirstAttemptApplied,
        StaleStoreReadUsed,
        ItemVersionRegresses,
    ] {
        assert_breaks_linearizability(bug, SimulationConfig::WITH_FAULTS, 500, 6_000);
    }
}

/// Slow clients, some of which retry after half an hour.
const LATE_RETRY_CONFIG: SimulationConfig = SimulationConfig {
    max_retry_delay_ms: 30 * 60 * 1_000,
    max_think_time_ms: 60_000,
    fault_interval_ms: 30_000,
    max_fault_duration_ms: 20_000,
    ..SimulationConfig::WITH_FAULTS
};

#[test]
fn retry_after_dedup_expiry_is_not_executed_again() {
    let cluster =
        run_simulation(LATE_RETRY_CONFIG, 1, 3_600_000).unwrap_or_else(|error| panic!("{error}"));
    println!(
        "{} messages {} moments {} ms",
        cluster.message_count, cluster.logical_time, cluster.now_ms
    );
}

#[test]
#[ignore = "planted bug"]
fn detects_dedup_expiry_without_log_entry() {
    assert_breaks_linearizability(
        PlantedBug::DedupExpiredLocally,
        LATE_RETRY_CONFIG,
        20,
        3_600_000,
    );
}
