//! Tests of nodes that join, leave, lose their disks, or are restored from an old disk image.

use std::ops::Range;

use kinfold_causality::id::Partition;

use super::clients::ScenarioEvent;
use super::outages::is_leader;
use super::status::run_status_check;
use super::store::SimulatedStore;
use super::test_cluster::{SimulationConfig, TestCluster, node_id};
use super::witness::{await_writes, start_writes, write_all_partitions};
use super::{assert_breaks_linearizability, run_simulation};
use crate::entry::{Member, Membership};
use crate::groups::RaftGroups;
use crate::planted_bugs::PlantedBug;
use crate::tests::seeded_tests;

impl TestCluster {
    /// Picks a random new layout, which each node learns after a random delay.
    pub fn randomize_layout(&mut self) {
        // Keep at least three nodes if data can be lost: disk loss and corruption cannot be
        // repaired without other replicas.
        let has_data_loss = self.config.loses_disks || self.config.corrupts_rows;
        let min_nodes = if has_data_loss { 3 } else { 1 };
        let node_count = self.rng.between(min_nodes, self.config.nodes as u64) as usize;
        let first_node = self.rng.below(self.config.nodes as u64) as usize;
        let nodes = (0..self.config.nodes).cycle();
        self.layout_nodes = nodes.skip(first_node).take(node_count).collect();
        self.layout_nodes.sort_unstable();
        let layout = self.layout_nodes.clone();
        self.log_trace(|| format!("the layout has {layout:?} now"));
        for node in 0..self.config.nodes {
            let delay_ms = self.rng.below(500);
            self.schedule_action(delay_ms, ScenarioEvent::DeliverLayout(node));
        }
    }

    /// Returns true if every group would keep a majority of full replicas without this node's disk.
    fn can_lose_disk(&self, node: usize) -> bool {
        let is_lost = |partition: Partition, member: &Member| {
            let other = member.node.0 as usize - 1;
            let store = &self.nodes[other].store;
            let replica = store.groups.get(&partition);
            let has_full_state = replica.is_some_and(|replica| replica.missing_state.is_none());
            other == node || store.store_id != member.store_id || !has_full_state
        };
        let keeps_majority = |partition: Partition, voters: &[Member]| {
            let lost_voters = voters.iter().filter(|voter| is_lost(partition, voter));
            voters.is_empty() || lost_voters.count() * 2 < voters.len()
        };
        let survives_disk_loss = |partition: Partition, members: &Membership| {
            let is_learner = members.learners.iter().any(|element| element.node == node_id(node));
            let voter_sets = [&members.voters, &members.outgoing_voters];
            !is_learner && voter_sets.iter().all(|voters| keeps_majority(partition, voters))
        };
        self.nodes.iter().all(|other| {
            let groups = other.groups.iter().flat_map(|groups| groups.groups.running.iter());
            let mut running_memberships =
                groups.map(|(element, group)| (*element, group.core.raft.members()));
            let mut stored_replicas = other.store.groups.iter();
            running_memberships.all(|(partition, members)| survives_disk_loss(partition, members))
                && stored_replicas.all(|(partition, replica)| {
                    survives_disk_loss(*partition, &replica.state.members)
                })
        })
    }

    /// Replaces a node's disk with an empty one or an old image, under a new store id.
    pub fn lose_disk(&mut self, node: usize, duration_ms: u64) {
        // Skip the disk loss until all nodes have finished bootstrapping. Otherwise the initial
        // Raft membership could include the lost store.
        let is_bootstrapped = |groups: &RaftGroups| groups.not_ready_reason().is_none();
        let mut nodes = self.nodes.iter();
        let all_up = nodes.all(|node| node.groups.as_ref().is_some_and(is_bootstrapped));
        if !self.config.loses_disks || !all_up || !self.can_lose_disk(node) {
            return;
        }
        self.crash(node);
        let old_image = self.nodes[node].disk_snapshot.take();
        self.log_trace(|| {
            format!("node {node} loses its disk, and gets a copy: {}", old_image.is_some())
        });
        let store_id = self.rng.next_u64();
        let other = self.rng.below(self.config.nodes as u64) as usize;
        self.nodes[other].disk_snapshot = Some(self.nodes[other].store.clone());
        self.nodes[node].store = old_image.unwrap_or_default().with_store_id(store_id);
        self.schedule_action(duration_ms, ScenarioEvent::Restart(node));
    }

    /// Checks that each partition is held by exactly its primaries, and that their replicas are
    /// identical.
    pub fn check_placement(&self) -> Result<(), String> {
        for partition in 0..self.config.partitions {
            let group = Partition(partition);
            let primaries = self.primaries(partition);
            let mut first_replica_contents = None;
            for (node, node_state) in self.nodes.iter().enumerate() {
                let replica = node_state.store.groups.get(&group);
                let replica = replica.filter(|replica| !replica.state.members.voters.is_empty());
                if replica.is_some() != primaries.contains(&node_id(node)) {
                    return Err(format!("node {node} and partition {partition}: {replica:?}"));
                }
                let Some(replica) = replica else { continue };
                let contents = (
                    replica.state.applied,
                    &replica.items,
                    &replica.dedup_records,
                    &replica.missing_state,
                );
                if *first_replica_contents.get_or_insert(contents) != contents {
                    return Err(format!("partition {partition} differs on node {node}"));
                }
            }
        }
        Ok(())
    }
}

/// A simulation configuration with continuous layout changes and disk losses, in addition to the
/// default faults.
const CHURN_CONFIG: SimulationConfig = SimulationConfig {
    nodes: 5,
    item_count: 6,
    changes_membership: true,
    loses_disks: true,
    ..SimulationConfig::WITH_FAULTS
};

fn membership_churn_and_disk_loss_lose_no_data(seeds: Range<u64>) {
    for seed in seeds {
        let config = SimulationConfig {
            nodes: 3 + (seed % 4) as usize,
            loses_disks: seed % 3 > 0,
            ..CHURN_CONFIG
        };
        let mut cluster =
            run_simulation(config, seed, 8_000).unwrap_or_else(|error| panic!("{error}"));
        if let Err(error) = cluster.check_placement() {
            println!("{}", cluster.trace.take().unwrap_or_default().join("\n"));
            panic!("seed {seed}: {error}");
        }
    }
}
seeded_tests!(membership_churn_and_disk_loss_lose_no_data, quick: 2, full: 20);

/// The former leader restarts while a removed member with a full disk is deleting its replica.
#[test]
fn leaving_member_is_not_woken_by_a_restarted_leader() {
    const SEED: u64 = 1_799_407_902;
    membership_churn_and_disk_loss_lose_no_data(SEED..SEED + 1);
}

#[test]
#[ignore = "planted bug"]
fn planted_snapshot_bugs_are_detected() {
    use PlantedBug::{SnapshotKeepsOldItems, SnapshotOmitsDedupTable, StaleSnapshotPageApplied};
    for bug in [SnapshotKeepsOldItems, StaleSnapshotPageApplied, SnapshotOmitsDedupTable] {
        assert_breaks_linearizability(bug, CHURN_CONFIG, 200, 8_000);
    }
    assert_breaks_linearizability(
        PlantedBug::ServesWithoutFullState,
        LAGGING_FOLLOWER_CONFIG,
        200,
        8_000,
    );
}

/// A simulation configuration in which followers lag far enough to need large snapshots, and may be
/// elected before the transfer completes.
const LAGGING_FOLLOWER_CONFIG: SimulationConfig = SimulationConfig {
    nodes: 3,
    partitions: 1,
    item_count: 40,
    clients: 12,
    max_think_time_ms: 10,
    fault_interval_ms: 300,
    max_fault_duration_ms: 1_500,
    ..SimulationConfig::WITH_FAULTS
};

fn lagging_followers_catch_up_through_snapshots(seeds: Range<u64>) {
    for seed in seeds {
        let mut cluster = run_simulation(LAGGING_FOLLOWER_CONFIG, seed, 6_000)
            .unwrap_or_else(|error| panic!("{error}"));
        if let Err(error) = cluster.check_placement() {
            println!("{}", cluster.trace.take().unwrap_or_default().join("\n"));
            panic!("seed {seed}: {error}");
        }
    }
}
seeded_tests!(lagging_followers_catch_up_through_snapshots, quick: 2, full: 20);

#[test]
fn replicas_follow_cluster_growing_and_shrinking() {
    let config = SimulationConfig { partitions: 40, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    for layout in [vec![0], vec![0, 1, 2], vec![1, 2], vec![2]] {
        cluster.layout_nodes = layout;
        for node in 0..3 {
            cluster.send_layout(node);
        }
        let start_ms = cluster.now_ms;
        while cluster.check_placement().is_err() {
            cluster.run_until(cluster.now_ms + 10);
            let elapsed_ms = cluster.now_ms - start_ms;
            assert!(
                elapsed_ms < 20_000,
                "{:?}: {:?}",
                cluster.layout_nodes,
                cluster.check_placement()
            );
        }
        println!("{:?} after {} ms", cluster.layout_nodes, cluster.now_ms - start_ms);
        let may_leave = |node: usize| {
            let groups = cluster.nodes[node].groups.as_ref();
            groups.is_some_and(|groups| groups.may_leave())
        };
        for node in 0..3 {
            assert_eq!(may_leave(node), !cluster.layout_nodes.contains(&node));
        }
        cluster.run_until(cluster.now_ms + 10_000);
        let messages_before = cluster.message_count;
        cluster.run_until(cluster.now_ms + 60_000);
        assert_eq!(cluster.message_count, messages_before, "quiescent groups send nothing");
    }
}

impl TestCluster {
    /// Advances the simulation until the status reports no under-replicated partition.
    fn await_full_replication(&mut self, seed: u64) {
        let until_ms = self.now_ms + 60_000;
        while let Some(report) = run_status_check(self, 1).first() {
            let nodes = self.nodes.iter().filter_map(|node| node.groups.as_ref());
            let members = nodes.map(|groups| groups.groups.running.get(&report.partition));
            assert!(
                self.now_ms < until_ms,
                "seed {seed}: {report:?}: {:?}",
                members.collect::<Vec<_>>()
            );
            self.run_until(self.now_ms + 100);
        }
    }

    /// Asserts that writes succeed while a random one of three nodes is down.
    fn assert_tolerates_one_failure(&mut self) {
        let node = self.rng.below(3) as usize;
        self.crash(node);
        write_all_partitions(self, (node + 1) % 3);
        self.start(node);
    }

    /// Crashes and restarts a node twice, at random times.
    fn crash_twice(&mut self, node: usize) {
        for _ in 0..2 {
            let (uptime_ms, downtime_ms) = (self.rng.below(3_000), self.rng.below(2_500));
            self.run_until(self.now_ms + uptime_ms);
            self.crash(node);
            self.run_until(self.now_ms + downtime_ms);
            self.start(node);
        }
    }
}

/// Tests crashes with more Raft groups than may change membership or transfer snapshots at once, so
/// that some groups must queue.
fn membership_changes_of_many_groups_survive_crashes(seeds: Range<u64>) {
    let config = SimulationConfig {
        partitions: 48,
        max_delay_ms: 40,
        max_read_latency_ms: 40,
        ..SimulationConfig::NO_FAULTS
    };
    for seed in seeds {
        let mut cluster = TestCluster::new(config, seed);
        let victim = (seed % 3) as usize;
        for layout in [vec![0], vec![0, 1, 2]] {
            cluster.layout_nodes = layout;
            (0..3).for_each(|node| cluster.send_layout(node));
            cluster.run_until(cluster.now_ms + 500);
        }
        cluster.crash_twice(victim);
        cluster.await_full_replication(seed);
        cluster.assert_tolerates_one_failure();
        cluster.run_until(cluster.now_ms + 10_000);
        cluster.crash(2);
        cluster.nodes[2].store = SimulatedStore::new(cluster.rng.next_u64());
        cluster.start(2);
        cluster.crash_twice(victim);
        cluster.await_full_replication(seed);
        cluster.assert_tolerates_one_failure();
    }
}
seeded_tests!(membership_changes_of_many_groups_survive_crashes, quick: 2, full: 20);

impl TestCluster {
    /// Sets the cluster's nodes. Each node learns of the change after a random delay.
    fn set_cluster_nodes(&mut self, nodes: Vec<usize>) {
        (self.members, self.layout_nodes) = (nodes.clone(), nodes);
        for node in 0..self.config.nodes {
            let delay_ms = self.rng.below(300);
            self.schedule_action(delay_ms, ScenarioEvent::DeliverLayout(node));
        }
    }

    /// Partitions a node from all others for a random duration.
    fn isolate(&mut self, node: usize) {
        for other in (0..self.config.nodes).filter(|other| *other != node) {
            self.blocked_links.extend([(other, node), (node, other)]);
        }
        let duration_ms = self.rng.below(2_500);
        self.run_until(self.now_ms + duration_ms);
        self.blocked_links.clear();
    }
}

/// Models an operator who replaces nodes one by one, proceeding as soon as the status is healthy,
/// even if Raft groups are still moving to the last new node.
fn many_groups_recover_from_successive_disk_losses(seeds: Range<u64>) {
    let config = SimulationConfig {
        nodes: 4,
        partitions: 48,
        max_delay_ms: 30,
        max_read_latency_ms: 30,
        ..SimulationConfig::NO_FAULTS
    };
    for seed in seeds {
        let mut cluster = TestCluster::new(config, seed);
        write_all_partitions(&mut cluster, 0);
        for _ in 0..6 {
            let node = cluster.rng.below(4) as usize;
            let others: Vec<usize> = (0..4).filter(|other| *other != node).collect();
            let other = others[cluster.rng.below(3) as usize];
            if cluster.rng.chance(400) {
                cluster.set_cluster_nodes(others);
                cluster.members = (0..4).collect();
                cluster.isolate(other);
                let until_ms = cluster.now_ms + 60_000;
                while !cluster.nodes[node].groups.as_ref().is_some_and(RaftGroups::may_leave) {
                    assert!(cluster.now_ms < until_ms, "seed {seed}: {node} cannot leave");
                    cluster.run_until(cluster.now_ms + 100);
                }
                cluster.crash(node);
            } else {
                cluster.crash(node);
                cluster.isolate(other);
                cluster.set_cluster_nodes(others);
            }
            let pause_ms = cluster.rng.below(1_000);
            cluster.run_until(cluster.now_ms + pause_ms);
            cluster.nodes[node].store = SimulatedStore::new(cluster.rng.next_u64());
            cluster.set_cluster_nodes((0..4).collect());
            cluster.start(node);
            cluster.run_until(cluster.now_ms + 400);
            cluster.await_full_replication(seed);
            let pause_ms = cluster.rng.below(2_000);
            cluster.run_until(cluster.now_ms + pause_ms);
        }
        write_all_partitions(&mut cluster, 0);
    }
}
seeded_tests!(many_groups_recover_from_successive_disk_losses, quick: 2, full: 20);

#[test]
fn quiescent_groups_replace_a_removed_leader() {
    let config = SimulationConfig { nodes: 4, partitions: 8, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    write_all_partitions(&mut cluster, 0);
    cluster.run_until(cluster.now_ms + 600_000);
    cluster.crash(0);
    cluster.set_cluster_nodes(vec![1, 2, 3]);
    cluster.run_until(cluster.now_ms + 1_000);
    cluster.await_full_replication(1);
}

#[test]
fn write_is_rerouted_when_leader_leaves_group_during_store_read() {
    let config = SimulationConfig { nodes: 4, partitions: 1, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    write_all_partitions(&mut cluster, 0);
    assert!(is_leader(&cluster, 0));
    cluster.config.max_read_latency_ms = u32::MAX.into();
    let requests = start_writes(&mut cluster, 0);
    cluster.config = config;
    cluster.set_cluster_nodes(vec![1, 2, 3]);
    await_writes(&mut cluster, &requests);
}
