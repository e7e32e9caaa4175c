//! Tests witnesses (log-only voters) that replace unreachable nodes, and leader rebalancing after a
//! restart.

use std::ops::Range;

use kinfold_causality::id::Partition;

use super::clients::key;
use super::outages::{call_node, is_leader, is_success};
use super::run_simulation;
use super::status::run_status_check;
use super::test_cluster::{SimulationConfig, TestCluster, node_id};
use crate::entry::{Member, Membership, Term};
use crate::groups::Event;
use crate::groups::messages::SnapshotMessage;
use crate::request::{Request, Response};
use crate::storage::MissingState;
use crate::tests::requests::{attempt, put};
use crate::tests::seeded_tests;

const FIVE_NODE_CONFIG: SimulationConfig =
    SimulationConfig { nodes: 5, partitions: 5, ..SimulationConfig::NO_FAULTS };

/// Writes to every partition through `node`, and asserts that all writes succeed.
pub fn write_all_partitions(cluster: &mut TestCluster, node: usize) {
    let requests = start_writes(cluster, node);
    await_writes(cluster, &requests);
}

/// Sends one write per partition to `node`, and returns the request ids.
pub fn start_writes(cluster: &mut TestCluster, node: usize) -> Vec<u64> {
    (0..cluster.config.partitions)
        .map(|partition| {
            let client_request_id = cluster.rng.next_u64();
            let attempt = attempt(cluster.random_request_id(), true);
            let (key, kind) = (key(partition), put("a value"));
            let write = Request { partition: Partition(partition), key, kind, attempt };
            cluster.submit(node, client_request_id, write, 5_000);
            client_request_id
        })
        .collect()
}

/// Waits for the request timeout, and asserts that all the writes have succeeded.
pub fn await_writes(cluster: &mut TestCluster, requests: &[u64]) {
    cluster.run_until(cluster.now_ms + 5_200);
    for (request, partition) in requests.iter().zip(0..) {
        let response = cluster.responses.remove(request);
        let has_succeeded = response.as_ref().is_some_and(is_success);
        assert!(has_succeeded, "partition {partition}: {response:?}");
    }
}

/// Returns a Raft group's witnesses (log-only voters) according to the group's leader.
fn witnesses(cluster: &TestCluster, partition: u32) -> Vec<Member> {
    let groups = cluster.nodes.iter().filter_map(|node| node.groups.as_ref());
    let mut groups = groups.filter_map(|groups| groups.groups.running.get(&Partition(partition)));
    let leader = groups.find(|group| group.core.is_leader);
    leader.map_or_else(Vec::new, |group| group.core.raft.members().witnesses.clone())
}

/// Advances the simulation in 1 ms steps until the condition holds.
fn wait_until(cluster: &mut TestCluster, condition: impl Fn(&TestCluster) -> bool) {
    while !condition(cluster) {
        cluster.run_until(cluster.now_ms + 1);
        assert!(cluster.now_ms < 30_000, "timed out waiting for the condition");
    }
}

/// Returns the membership of partition 0 according to node 0.
fn members(cluster: &TestCluster) -> Membership {
    let groups = cluster.nodes[0].groups.as_ref().expect("the node is running");
    groups.groups.running[&Partition(0)].core.raft.members().clone()
}

#[test]
fn writes_continue_without_two_of_five_nodes() {
    let mut cluster = TestCluster::new(FIVE_NODE_CONFIG, 1);
    write_all_partitions(&mut cluster, 0);
    cluster.crash(2);
    cluster.run_until(cluster.now_ms + 9_000);
    // Partition 0 is placed on the first three nodes.
    let witness_counts = |cluster: &TestCluster| {
        [0, 1, 2, 3, 4].map(|partition| witnesses(cluster, partition).len())
    };
    assert_eq!(witness_counts(&cluster), [1, 1, 1, 0, 0]);
    let witness = witnesses(&cluster, 0)[0].node.0 as usize - 1;
    let status = run_status_check(&mut cluster, 4);
    assert!(
        status
            .iter()
            .all(|partition| partition.is_available && partition.down_nodes == [node_id(2)]),
        "{status:?}"
    );
    assert!(status.iter().all(|partition| partition.incomplete_nodes.is_empty()), "{status:?}");
    assert_eq!(status.len(), 3);
    write_all_partitions(&mut cluster, 4);
    let replica = &cluster.nodes[witness].store.groups[&Partition(0)];
    assert!(
        replica.items.is_empty() && replica.state.applied.0 > 0,
        "a witness stores only the log"
    );

    cluster.run_until(cluster.now_ms + 10_000);
    let messages_before = cluster.message_count;
    cluster.run_until(cluster.now_ms + 60_000);
    assert_eq!(cluster.message_count, messages_before, "quiescent groups send nothing");

    let second_victim = (0..2).find(|node| is_leader(&cluster, *node)).unwrap_or(0);
    cluster.crash(second_victim);
    write_all_partitions(&mut cluster, 4);
    let later_status = run_status_check(&mut cluster, 4);
    assert!(later_status.iter().all(|partition| partition.is_available), "{later_status:?}");

    cluster.start(2);
    cluster.start(second_victim);
    cluster.run_until(cluster.now_ms + 20_000);
    assert_eq!(witness_counts(&cluster), [0; 5]);
    assert_eq!(cluster.check_placement(), Ok(()));
    assert_eq!(run_status_check(&mut cluster, 4), []);
    write_all_partitions(&mut cluster, 4);
    cluster.run_until(cluster.now_ms + 10_000);
    let messages_before = cluster.message_count;
    cluster.run_until(cluster.now_ms + 60_000);
    assert_eq!(cluster.message_count, messages_before, "quiescent groups send nothing");
}

/// A witness (log-only voter) must still vote after crashing before it applied any membership
/// entry, although its store then looks like that of a removed member.
#[test]
fn witness_that_crashed_during_promotion_still_votes() {
    let mut cluster = TestCluster::new(FIVE_NODE_CONFIG, 1);
    // Crash node 2 before it has any log entries, so that the leader retains the whole log and the
    // new witness needs no snapshot.
    wait_until(&mut cluster, |cluster| !cluster.nodes[2].store.groups.is_empty());
    cluster.crash(2);
    assert!(is_success(&call_node(&mut cluster, 0, &put("first"), 3_000)));
    // Pause node 1, so that the witness receives the membership entry that adds the witness before
    // that entry commits.
    wait_until(&mut cluster, |cluster| !members(cluster).witnesses.is_empty());
    cluster.pause(1, 500);
    wait_until(&mut cluster, |cluster| !members(cluster).outgoing_voters.is_empty());
    let witness = members(&cluster).witnesses[0].node.0 as usize - 1;
    cluster.crash(witness);
    let replica = &cluster.nodes[witness].store.groups[&Partition(0)];
    assert_eq!(replica.state.members.voters, []);
    cluster.run_until(cluster.now_ms + 200);
    cluster.crash(0);
    cluster.start(witness);
    assert!(is_success(&call_node(&mut cluster, 1, &put("more"), 10_000)));
}

/// A witness (log-only voter) becomes a full replica while it waits for a metadata-only snapshot.
/// The node must not mistake that snapshot for one that includes the items.
#[test]
fn promoted_witness_is_not_complete_without_items() {
    for promotion_delay_ms in 0..150 {
        let mut cluster = TestCluster::new(FIVE_NODE_CONFIG, 1);
        write_all_partitions(&mut cluster, 0);
        cluster.crash(2);
        wait_until(&mut cluster, |cluster| !members(cluster).witnesses.is_empty());
        let witness = members(&cluster).witnesses[0].node.0 as usize - 1;
        wait_until(&mut cluster, |cluster| {
            let groups = cluster.nodes[witness].groups.as_ref();
            groups.is_some_and(|groups| groups.groups.contains(Partition(0)))
        });
        cluster.run_until(cluster.now_ms + promotion_delay_ms);
        let message = SnapshotMessage::NeedsSnapshot { applied: (99, 1), is_witness: false };
        let groups = cluster.nodes[witness].groups.as_mut().expect("the node is running");
        groups.with_group(Partition(0), |group, ctx| {
            group.on_snapshot_message(ctx, node_id(0), message);
        });
        let effects = std::mem::take(&mut groups.ctx.effects);
        cluster.execute_effects(witness, effects);
        cluster.run_until(cluster.now_ms + 1_500);
        let replica = &cluster.nodes[witness].store.groups[&Partition(0)];
        let is_consistent = replica.missing_state.is_some() || !replica.items.is_empty();
        assert!(is_consistent, "promoted after {promotion_delay_ms} ms");
    }
}

/// A re-added node must fetch its membership again if a delayed removal notice made the node
/// discard it. The leader cannot detect this case, because the node's log has no gap.
#[test]
fn member_that_discarded_its_membership_fetches_it_again() {
    let mut cluster = TestCluster::new(SimulationConfig::NO_FAULTS, 1);
    write_all_partitions(&mut cluster, 0);
    cluster.crash(2);
    let replica = cluster.nodes[2].store.groups.get_mut(&Partition(0));
    let replica = replica.expect("the node is a member");
    (replica.state.members, replica.missing_state) =
        (Membership::default(), Some(MissingState::Everything));
    cluster.start(2);
    write_all_partitions(&mut cluster, 0);
    assert_eq!(cluster.nodes[2].store.groups[&Partition(0)].missing_state, None);
    assert_eq!(cluster.check_placement(), Ok(()));
}

/// A former witness (log-only voter) that returns as a full replica must get a full snapshot,
/// although its own outdated log still lists it as a witness.
#[test]
fn former_witness_gets_full_snapshot() {
    let mut cluster = TestCluster::new(FIVE_NODE_CONFIG, 1);
    write_all_partitions(&mut cluster, 0);
    cluster.crash(2);
    cluster.run_until(cluster.now_ms + 9_000);
    let witness = witnesses(&cluster, 0)[0].node.0 as usize - 1;
    write_all_partitions(&mut cluster, 0);
    cluster.crash(witness);
    cluster.start(2);
    cluster.run_until(cluster.now_ms + 20_000);
    assert_eq!(witnesses(&cluster, 0), []);
    for _ in 0..3 {
        write_all_partitions(&mut cluster, 0);
    }

    cluster.layout_nodes = vec![0, 1, witness];
    cluster.start(witness);
    (0..FIVE_NODE_CONFIG.nodes).for_each(|node| cluster.send_layout(node));
    cluster.run_until(cluster.now_ms + 30_000);
    assert_eq!(cluster.check_placement(), Ok(()));
}

#[test]
fn no_witness_is_added_without_a_spare_node() {
    let mut cluster = TestCluster::new(SimulationConfig::NO_FAULTS, 1);
    write_all_partitions(&mut cluster, 0);
    cluster.crash(2);
    cluster.run_until(cluster.now_ms + 20_000);
    assert!(witnesses(&cluster, 0).is_empty() && witnesses(&cluster, 1).is_empty());
    write_all_partitions(&mut cluster, 0);
}

/// Returns the leader and term of each partition.
fn leaders(cluster: &TestCluster) -> Vec<Option<(usize, Term)>> {
    let leader_of = |partition: u32| {
        let mut nodes = cluster.nodes.iter().enumerate();
        nodes.find_map(|(node_index, node)| {
            let group = node.groups.as_ref()?.groups.running.get(&Partition(partition))?;
            group.core.is_leader.then(|| (node_index, group.core.raft.hard_state().term))
        })
    };
    (0..cluster.config.partitions).map(leader_of).collect()
}

#[test]
fn restarted_node_regains_leadership() {
    let config = SimulationConfig { partitions: 30, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    write_all_partitions(&mut cluster, 0);
    let preferred_leader_count = |cluster: &TestCluster| {
        let leaders = leaders(cluster).into_iter().zip(0..);
        let preferred_leaders = leaders
            .filter(|(leader, partition)| leader.map(|(node, _)| node) == Some(partition % 3));
        preferred_leaders.count()
    };
    assert_eq!(preferred_leader_count(&cluster), 30);
    for node in 0..3 {
        cluster.step(node, Event::Stopping);
        cluster.run_until(cluster.now_ms + 300);
        cluster.crash(node);
        write_all_partitions(&mut cluster, (node + 1) % 3);
        assert!(preferred_leader_count(&cluster) <= 20);
        cluster.start(node);
        cluster.run_until(cluster.now_ms + 8_000);
    }
    assert_eq!(preferred_leader_count(&cluster), 30);
    let leaders_before = leaders(&cluster);
    for _ in 0..5 {
        let response = call_node(&mut cluster, 1, &put("another"), 1_000);
        assert!(matches!(response, Response::Written { .. }));
        cluster.run_until(cluster.now_ms + 20_000);
    }
    assert_eq!(leaders(&cluster), leaders_before, "leadership should be stable");
}

/// A simulation configuration whose outages last long enough for witnesses (log-only voters) to
/// replace the failed nodes.
const LONG_OUTAGE_CONFIG: SimulationConfig = SimulationConfig {
    nodes: 5,
    item_count: 6,
    fault_interval_ms: 3_000,
    max_fault_duration_ms: 14_000,
    ..SimulationConfig::WITH_FAULTS
};

fn history_is_linearizable_under_long_outages(seeds: Range<u64>) {
    for seed in seeds {
        let config = SimulationConfig {
            nodes: 4 + (seed % 3) as usize,
            replicas: if seed % 4 == 0 { 5 } else { 3 },
            changes_membership: seed % 5 == 0,
            corrupts_rows: seed % 2 == 0,
            ..LONG_OUTAGE_CONFIG
        };
        let mut cluster =
            run_simulation(config, seed, 30_000).unwrap_or_else(|error| panic!("{error}"));
        if let Err(error) = cluster.check_placement() {
            println!("{}", cluster.trace.take().unwrap_or_default().join("\n"));
            panic!("seed {seed}: {error}");
        }
    }
}
seeded_tests!(history_is_linearizable_under_long_outages, quick: 2, full: 20);
