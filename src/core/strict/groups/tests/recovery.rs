//! Tests of forced reconfiguration after the permanent loss of a majority, which must preserve all
//! data that a survivor has.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::planted_bugs::assert_found;

use super::outages::{call_node, is_success, item_value, three_node_cluster};
use super::test_cluster::{START_TIME_US, SimulationConfig, TestCluster, node_id};
use super::witness::write_all_partitions;
use crate::groups::Event;
use crate::linearizability::RegisterResponse;
use crate::planted_bugs::PlantedBug;
use crate::request::{RequestKind, Response, Version, WriteOutcome};
use crate::tests::requests::put;
use crate::tests::seeded_tests;

/// Runs a forced reconfiguration from `node`. Returns the reset partitions, or `None` if it does
/// not finish within 20 seconds.
pub(super) fn force_reconfiguration(
    cluster: &mut TestCluster,
    node: usize,
    lost_node_indexes: &[usize],
) -> Option<Vec<Partition>> {
    let lost_nodes = Some(lost_node_indexes.iter().copied().map(node_id).collect());
    cluster.step(node, Event::Recover { lost_nodes });
    (0..20_000).find_map(|_| {
        cluster.run_until(cluster.now_ms + 1);
        cluster.nodes[node].groups.as_ref()?.recovered_partitions()
    })
}

pub(super) fn item_version(response: &Response) -> u64 {
    match response {
        Response::Item(Some(item)) => item.version.0,
        Response::Written { outcome: WriteOutcome::Done { version: item_version }, .. } => {
            item_version.0
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn sole_survivor_serves_after_forced_reconfiguration() {
    let mut cluster = three_node_cluster();
    let initial_version = item_version(&call_node(&mut cluster, 1, &RequestKind::Get, 1_000));
    cluster.run_until(cluster.now_ms + 1_000);
    // Commit one more write that the future survivor does not receive.
    cluster.blocked_links.extend([(0, 1), (1, 0), (2, 1), (1, 2)]);
    let lost_version = item_version(&call_node(&mut cluster, 0, &put("lost"), 1_000));
    cluster.crash(0);
    cluster.crash(2);
    cluster.blocked_links.clear();
    cluster.run_until(cluster.now_ms + 2_000);
    assert!(!is_success(&call_node(&mut cluster, 1, &put("vain"), 1_000)));
    let start_ms = cluster.now_ms;
    let reset_partitions =
        force_reconfiguration(&mut cluster, 1, &[0, 2]).expect("recovery finishes");
    println!("after {} ms", cluster.now_ms - start_ms);
    assert_eq!(reset_partitions, [Partition(0)]);
    let read_response = call_node(&mut cluster, 1, &RequestKind::Get, 1_000);
    assert!(item_version(&read_response) > lost_version && lost_version > initial_version);
    assert_eq!(item_value(read_response.clone()), Some(Bytes::from_static(b"first")));
    let write_response = call_node(&mut cluster, 1, &put("second"), 1_000);
    assert!(item_version(&write_response) > item_version(&read_response));
    // The reconfiguration and the new write must survive a restart.
    cluster.crash(1);
    cluster.start(1);
    let read = call_node(&mut cluster, 1, &RequestKind::Get, 1_000);
    assert_eq!(item_version(&read), item_version(&write_response));
    assert_eq!(item_value(read), Some(Bytes::from_static(b"second")));
    // The lost nodes return, and must not bring back their old state.
    cluster.start(0);
    cluster.start(2);
    cluster.run_until(cluster.now_ms + 5_000);
    for node in 0..3 {
        let read = call_node(&mut cluster, node, &RequestKind::Get, 1_000);
        assert_eq!(item_version(&read), item_version(&write_response), "at node {node}");
    }
    assert_eq!(
        force_reconfiguration(&mut cluster, 1, &[]),
        Some(Vec::new()),
        "no group needs another reset"
    );
}

#[test]
fn versions_after_recovery_exceed_restored_versions() {
    const CLOCK_ADVANCE_MS: u64 = 10 * 86_400_000;
    let mut cluster = three_node_cluster();
    let Response::Item(Some(mut item)) = call_node(&mut cluster, 1, &RequestKind::Get, 1_000)
    else {
        panic!("the item exists");
    };
    cluster.advance_wall_clocks(CLOCK_ADVANCE_MS);
    cluster.run_until(cluster.now_ms + 1_000);
    // Give the item a version as if it came from the backup of a cluster whose clocks are half an
    // hour ahead (item versions start from wall-clock time).
    item.version = Version(START_TIME_US + CLOCK_ADVANCE_MS * 1_000 + 1_800_000_000);
    let restore = RequestKind::Restore { item: Box::new(item), keeps_version: true };
    let restored_version = item_version(&call_node(&mut cluster, 1, &restore, 1_000));
    cluster.run_until(cluster.now_ms + 1_000);
    cluster.crash(0);
    cluster.crash(2);
    cluster.run_until(cluster.now_ms + 2_000);
    assert_eq!(force_reconfiguration(&mut cluster, 1, &[0, 2]), Some(vec![Partition(0)]));
    let read_version = item_version(&call_node(&mut cluster, 1, &RequestKind::Get, 1_000));
    let written_version = item_version(&call_node(&mut cluster, 1, &put("next"), 1_000));
    assert!(
        restored_version < read_version && read_version < written_version,
        "{restored_version}, {read_version}, {written_version}"
    );
}

#[test]
fn recovery_waits_for_all_survivors() {
    let config = SimulationConfig { nodes: 5, partitions: 5, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    cluster.run_until(3_000);
    for node in 0..3 {
        cluster.crash(node);
    }
    assert_eq!(force_reconfiguration(&mut cluster, 3, &[0, 1]), None);
    cluster.step(3, Event::Recover { lost_nodes: None });
    assert_eq!(force_reconfiguration(&mut cluster, 4, &[0, 1]), None);
    cluster.start(2);
    let reset_partitions = force_reconfiguration(&mut cluster, 4, &[0, 1]);
    // Partition n is placed on nodes n, n + 1 and n + 2, modulo 5.
    assert_eq!(reset_partitions, Some(vec![Partition(0), Partition(4)]));
}

/// Returns all item versions that clients have observed.
fn observed_versions(cluster: &TestCluster) -> Vec<u64> {
    let histories = cluster.clients.histories.values().flatten();
    let versions = histories.filter_map(|operation| match &operation.response.as_ref()?.1 {
        RegisterResponse::Item(Some((version, _))) => Some(version.0),
        RegisterResponse::Write(WriteOutcome::Done { version }) => Some(version.0),
        _ => None,
    });
    versions.collect()
}

/// Returns the item values of the most up-to-date surviving replica of each group.
fn freshest_values(cluster: &TestCluster, survivors: &[usize]) -> BTreeMap<ItemKey, Bytes> {
    let mut values = BTreeMap::new();
    for partition in 0..cluster.config.partitions {
        let replicas = survivors.iter().map(|node| &cluster.nodes[*node].store.groups);
        let replicas = replicas.filter_map(|groups| groups.get(&Partition(partition)));
        let full_replicas = replicas.filter(|replica| replica.missing_state.is_none());
        let freshest_replica = full_replicas
            .map(|replica| replica.replay_log())
            .max_by_key(|(last_log_position, _)| *last_log_position);
        values.extend(freshest_replica.map(|(_, items)| items).unwrap_or_default());
    }
    values
}

/// Isolates two of five nodes under load, loses the other three, and checks data, versions and
/// availability after recovery.
fn run_recovery(seed: u64) -> Result<(), String> {
    let config = SimulationConfig {
        nodes: 5,
        replicas: 5,
        item_count: 6,
        fault_interval_ms: 0,
        ..SimulationConfig::WITH_FAULTS
    };
    let mut cluster = TestCluster::new(config, seed);
    cluster.start_workload();
    cluster.run_until(3_000);
    let lost_node_indexes: Vec<usize> = (0..3).map(|step| (seed as usize + step) % 5).collect();
    let survivors: Vec<usize> = (0..5).filter(|node| !lost_node_indexes.contains(node)).collect();
    // Isolate the survivors at different times, so that their logs differ.
    for node in &survivors {
        for other in (0..5).filter(|other| other != node) {
            cluster.blocked_links.extend([(*node, other), (other, *node)]);
        }
        cluster.run_until(cluster.now_ms + 200);
    }
    cluster.run_until(cluster.now_ms + 1_000);
    lost_node_indexes.iter().for_each(|node| cluster.crash(*node));
    cluster.clients.is_stopped = true;
    cluster.config.loss_per_mille = 0;
    cluster.run_until(cluster.now_ms + 20_000);
    cluster.blocked_links.clear();
    cluster.run_until(cluster.now_ms + 2_000);
    let expected_values = freshest_values(&cluster, &survivors);
    let highest_old_version = observed_versions(&cluster).into_iter().max().unwrap_or(0);
    // One survivor crashes, possibly in the middle of the recovery.
    let lost_ids = Some(lost_node_indexes.iter().copied().map(node_id).collect());
    cluster.step(survivors[0], Event::Recover { lost_nodes: lost_ids });
    let victim = survivors[cluster.rng.below(2) as usize];
    let delay_ms = cluster.rng.below(150);
    cluster.run_until(cluster.now_ms + delay_ms);
    cluster.crash(victim);
    cluster.start(victim);
    let reset_partitions = force_reconfiguration(&mut cluster, survivors[0], &lost_node_indexes)
        .ok_or("recovery did not finish")?;
    // The second recovery may reset fewer than both Raft groups, because it skips groups that the
    // interrupted recovery already reset.
    assert!(reset_partitions.len() <= 2, "{reset_partitions:?}");
    cluster.clients.histories.clear();
    cluster.read_all_items();
    let lowest_new_version = observed_versions(&cluster).into_iter().min().unwrap_or(u64::MAX);
    if lowest_new_version <= highest_old_version {
        return Err(format!("version {lowest_new_version} comes after {highest_old_version}"));
    }
    let histories = cluster.clients.histories.iter();
    let observed_values = histories.filter_map(|(key, history)| match &history[0].response {
        Some((_, RegisterResponse::Item(Some((_, value))))) => {
            Some((super::key(*key), value.clone()))
        }
        _ => None,
    });
    let observed_values: BTreeMap<ItemKey, Bytes> = observed_values.collect();
    if observed_values != expected_values {
        println!("{}", cluster.trace.take().unwrap_or_default().join("\n"));
        return Err(format!("the recovery kept {observed_values:?}, not {expected_values:?}"));
    }
    cluster.clients.is_stopped = false;
    cluster.start_workload();
    cluster.run_until(cluster.now_ms + 5_000);
    match observed_versions(&cluster).len() {
        count @ 0..50 => {
            println!("{}", cluster.trace.take().unwrap_or_default().join("\n"));
            Err(format!("only {count} responses have a version afterwards"))
        }
        _ => Ok(()),
    }
}

fn recovery_preserves_all_data_of_survivors(seeds: Range<u64>) {
    for seed in seeds {
        run_recovery(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
seeded_tests!(recovery_preserves_all_data_of_survivors, quick: 2, full: 20);

#[test]
#[ignore = "planted bug"]
fn planted_recovery_bugs_are_detected() {
    for (bug, check) in [
        (PlantedBug::RecoveryFromShorterLog, "the recovery kept"),
        (PlantedBug::RecoveryReusesVersions, "comes after"),
    ] {
        assert_found(bug, check, 0..50, |seed| run_recovery(seed).err());
    }
}

#[test]
fn cloned_disks_form_independent_cluster() {
    for starts_all_at_once in [true, false] {
        let mut cluster = three_node_cluster();
        cluster.run_until(cluster.now_ms + 1_000);
        let initial_version = item_version(&call_node(&mut cluster, 1, &RequestKind::Get, 1_000));
        let old_disk_image = cluster.nodes[0].store.clone();
        assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 1_000)));
        (0..3).for_each(|node| cluster.crash(node));
        // The image of the first disk is older than the others.
        cluster.nodes[0].store = old_disk_image;
        cluster.cluster_id = 2;
        let startup_stages: &[&[usize]] =
            if starts_all_at_once { &[&[0, 1, 2]] } else { &[&[0], &[0, 1], &[0, 1, 2]] };
        for nodes in startup_stages {
            (cluster.members, cluster.layout_nodes) = (nodes.to_vec(), nodes.to_vec());
            for node in *nodes {
                if cluster.is_up(*node) { cluster.send_layout(*node) } else { cluster.start(*node) }
            }
            cluster.run_until(cluster.now_ms + 5_000);
            let read_response =
                call_node(&mut cluster, nodes[nodes.len() - 1], &RequestKind::Get, 1_000);
            assert!(item_version(&read_response) > initial_version);
            let expected_value: &[u8] = if starts_all_at_once { b"second" } else { b"first" };
            assert_eq!(item_value(read_response), Some(Bytes::from_static(expected_value)));
        }
        assert!(is_success(&call_node(&mut cluster, 2, &put("third"), 1_000)));
        cluster.run_until(cluster.now_ms + 5_000);
        assert_eq!(cluster.check_placement(), Ok(()));
        let messages_before = cluster.message_count;
        cluster.run_until(cluster.now_ms + 60_000);
        assert_eq!(cluster.message_count, messages_before, "quiescent groups send nothing");
    }
}

/// Tests a cluster cloned from disk images taken at different times. The cloned nodes start in
/// quick succession, so several forced Raft reconfigurations overlap.
fn clones_started_in_succession_have_all_items(seeds: Range<u64>) {
    for seed in seeds {
        let node_count = 3 + 2 * (seed % 2) as usize;
        let config = SimulationConfig {
            nodes: node_count,
            partitions: 5,
            max_read_latency_ms: 30,
            ..SimulationConfig::NO_FAULTS
        };
        let mut cluster = TestCluster::new(config, seed);
        let mut disk_images = Vec::new();
        for node in 0..node_count {
            write_all_partitions(&mut cluster, node);
            cluster.crash(node);
            disk_images.push(cluster.nodes[node].store.clone());
            write_all_partitions(&mut cluster, (node + 1) % node_count);
            cluster.start(node);
        }
        (0..node_count).for_each(|node| cluster.crash(node));
        cluster.cluster_id = 2;
        for (node, replica) in disk_images.into_iter().enumerate() {
            cluster.nodes[node].store = replica;
            (cluster.members, cluster.layout_nodes) = ((0..=node).collect(), (0..=node).collect());
            cluster.start(node);
            (0..node).for_each(|other| cluster.send_layout(other));
            let pause_ms = cluster.rng.below(1_000);
            cluster.run_until(cluster.now_ms + pause_ms);
        }
        cluster.run_until(cluster.now_ms + 30_000);
        let groups = cluster.nodes.iter().flat_map(|node| &node.store.groups);
        let full_replicas = groups.filter(|(_, replica)| replica.missing_state.is_none());
        assert!(full_replicas.map(|(_, replica)| replica.items.len()).eq([1; 15]), "seed {seed}");
        // Write once more: a follower may not learn that its last entry is committed until the
        // group's next request.
        write_all_partitions(&mut cluster, 0);
        cluster.run_until(cluster.now_ms + 5_000);
        assert_eq!(cluster.check_placement(), Ok(()), "seed {seed}");
    }
}
seeded_tests!(clones_started_in_succession_have_all_items, quick: 2, full: 20);
