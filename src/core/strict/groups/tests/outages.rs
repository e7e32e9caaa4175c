//! Tests of client-visible behaviour during shutdowns, crashes, disk failures and network
//! partitions.

use std::ops::Range;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::planted_bugs;

use super::clients::key;
use super::test_cluster::{NodeEvent, SimulationConfig, TestCluster};
use crate::groups::{Event, RaftGroups};
use crate::planted_bugs::PlantedBug;
use crate::request::{
    Condition, Item, Rejection, Request, RequestKind, Response, StallCause, StrictRequestId,
    WriteOutcome,
};
use crate::tests::requests::{attempt, put, put_if};
use crate::tests::seeded_tests;

/// Returns a three-node cluster with one group, led by node 0.
pub fn three_node_cluster() -> TestCluster {
    let config = SimulationConfig { partitions: 1, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    assert!(is_success(&call_node(&mut cluster, 1, &put("first"), 5_000)));
    assert!(is_leader(&cluster, 0), "the preferred leader is elected");
    cluster
}

pub fn is_leader(cluster: &TestCluster, node: usize) -> bool {
    let groups = cluster.nodes[node].groups.as_ref();
    groups.is_some_and(|groups| groups.groups.running.values().any(|group| group.core.is_leader))
}

pub fn is_success(response: &Response) -> bool {
    matches!(
        response,
        Response::Written {
            outcome: WriteOutcome::Done { .. } | WriteOutcome::OperationApplied { .. },
            ..
        }
    )
}

/// Sends a request for item 0 to a node, and waits for the response.
pub fn call_node(
    cluster: &mut TestCluster,
    node: usize,
    kind: &RequestKind,
    timeout_ms: u64,
) -> Response {
    let request_id = cluster.random_request_id();
    call_with_id(cluster, node, kind, timeout_ms, (request_id, true))
}

pub fn call_with_id(
    cluster: &mut TestCluster,
    node: usize,
    kind: &RequestKind,
    timeout_ms: u64,
    attempt: (StrictRequestId, bool),
) -> Response {
    call_with_key(cluster, node, (&key(0), kind), timeout_ms, attempt)
}

/// Sends a request to a node without waiting. Returns its key in `cluster.responses`.
pub fn send(cluster: &mut TestCluster, node: usize, key: &ItemKey, kind: &RequestKind) -> u64 {
    let request_id = cluster.random_request_id();
    send_attempt(cluster, node, (key, kind), 5_000, (request_id, true))
}

fn send_attempt(
    cluster: &mut TestCluster,
    node: usize,
    (key, kind): (&ItemKey, &RequestKind),
    timeout_ms: u64,
    (request_id, is_first): (StrictRequestId, bool),
) -> u64 {
    let client_request_id = cluster.rng.next_u64();
    let request = Request {
        partition: Partition(0),
        key: key.clone(),
        kind: kind.clone(),
        attempt: attempt(request_id, is_first),
    };
    cluster.submit(node, client_request_id, request, timeout_ms);
    client_request_id
}

/// Sends a request with the given key and request id to a node, and waits for the response.
pub fn call_with_key(
    cluster: &mut TestCluster,
    node: usize,
    request: (&ItemKey, &RequestKind),
    timeout_ms: u64,
    attempt: (StrictRequestId, bool),
) -> Response {
    let client_request_id = send_attempt(cluster, node, request, timeout_ms, attempt);
    cluster.await_response(client_request_id, timeout_ms + 100)
}

pub fn item_value(response: Response) -> Option<Bytes> {
    match response {
        Response::Item(item) => item.map(|item: Item| item.value),
        other => panic!("{other:?}"),
    }
}

#[test]
fn leader_crash_delays_writes_only_briefly() {
    let mut cluster = three_node_cluster();
    cluster.crash(0);
    let start_ms = cluster.now_ms;
    assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 5_000)));
    assert!(cluster.now_ms < start_ms + 1_500, "{}", cluster.now_ms - start_ms);
    cluster.start(0);
    let read_response = call_node(&mut cluster, 0, &RequestKind::Get, 5_000);
    assert_eq!(item_value(read_response), Some(Bytes::from_static(b"second")));
}

#[test]
fn idle_group_elects_leader_on_next_request() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 600_000);
    let messages_before = cluster.message_count;
    cluster.crash(0);
    cluster.run_until(cluster.now_ms + 10_000);
    assert_eq!(cluster.message_count, messages_before, "an idle group holds no election");
    let start_ms = cluster.now_ms;
    let read_response = call_node(&mut cluster, 1, &RequestKind::Get, 5_000);
    assert_eq!(item_value(read_response), Some(Bytes::from_static(b"first")));
    assert!(cluster.now_ms < start_ms + 1_500, "{}", cluster.now_ms - start_ms);
}

#[test]
fn acknowledged_write_survives_power_loss() {
    let mut cluster = three_node_cluster();
    for node in 0..3 {
        cluster.crash(node);
    }
    for node in 0..3 {
        cluster.start(node);
    }
    let start_ms = cluster.now_ms;
    let read_response = call_node(&mut cluster, 2, &RequestKind::Get, 5_000);
    assert_eq!(item_value(read_response), Some(Bytes::from_static(b"first")));
    assert!(cluster.now_ms < start_ms + 1_500, "{}", cluster.now_ms - start_ms);
}

#[test]
fn graceful_shutdown_transfers_leadership_quickly() {
    let mut cluster = three_node_cluster();
    cluster.step(0, Event::Stopping);
    let start_ms = cluster.now_ms;
    assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 5_000)));
    assert!(cluster.now_ms < start_ms + 200, "{}", cluster.now_ms - start_ms);
    assert!(!is_leader(&cluster, 0));
    let stopping_groups = cluster.nodes[0].groups.as_ref();
    assert!(stopping_groups.is_some_and(RaftGroups::may_stop));
}

/// Repeatedly restarts the leader's node, as in a rolling upgrade, while a client writes through
/// another node.
fn write_latency_stays_low_during_rolling_restart(seeds: Range<u64>) {
    for seed in seeds {
        let config = SimulationConfig { partitions: 1, ..SimulationConfig::NO_FAULTS };
        let mut cluster = TestCluster::new(config, seed);
        assert!(is_success(&call_node(&mut cluster, 1, &put("first"), 5_000)));
        for restart_round in 0..6 {
            let leader =
                (0..3).find(|node| is_leader(&cluster, *node)).expect("the group has a leader");
            let client_node = (leader + 1 + cluster.rng.below(2) as usize) % 3;
            let write_for = |cluster: &mut TestCluster, duration_ms: u64| {
                let until_ms = cluster.now_ms + duration_ms;
                while cluster.now_ms < until_ms {
                    let start_ms = cluster.now_ms;
                    assert!(is_success(&call_node(cluster, client_node, &put("more"), 5_000)));
                    let latency_ms = cluster.now_ms - start_ms;
                    assert!(latency_ms < 300, "seed {seed}, turn {restart_round}: {latency_ms} ms");
                }
            };
            cluster.step(leader, Event::Stopping);
            write_for(&mut cluster, 500);
            assert!(!is_leader(&cluster, leader), "seed {seed}, turn {restart_round}");
            cluster.crash(leader);
            write_for(&mut cluster, 500);
            cluster.start(leader);
            write_for(&mut cluster, 300);
        }
    }
}
seeded_tests!(write_latency_stays_low_during_rolling_restart, quick: 2, full: 20);

#[test]
fn isolated_node_rejects_requests_with_quorum_error() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 500);
    for other in [0, 1] {
        cluster.blocked_links.extend([(2, other), (other, 2)]);
    }
    cluster.run_until(cluster.now_ms + 500);
    let rejection = call_node(&mut cluster, 2, &put("lost"), 1_000);
    let quorum_error =
        |may_have_applied| Response::Rejected(Rejection::QuorumUnmet { may_have_applied });
    assert_eq!(rejection, quorum_error(false));
    assert_eq!(call_node(&mut cluster, 2, &RequestKind::Get, 1_000), quorum_error(false));
    // The isolated node still serves stale reads of committed data.
    let stale_read = call_node(&mut cluster, 2, &RequestKind::GetStale, 1_000);
    assert_eq!(item_value(stale_read), Some(Bytes::from_static(b"first")));
    assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 1_000)));
    // An isolated leader may append the write before noticing the network partition, so the outcome
    // is unknown.
    cluster.blocked_links.clear();
    cluster.run_until(cluster.now_ms + 1_000);
    cluster.blocked_links.extend([(0, 1), (1, 0), (0, 2), (2, 0)]);
    assert_eq!(call_node(&mut cluster, 0, &put("third"), 500), quorum_error(true));
}

#[test]
fn single_node_with_full_disk_reports_storage_error() {
    let config =
        SimulationConfig { nodes: 1, replicas: 1, partitions: 1, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    assert!(is_success(&call_node(&mut cluster, 0, &put("first"), 1_000)));
    cluster.nodes[0].store.is_full = true;
    // Expect an unknown outcome for the first write on the full disk: the node may still persist
    // that write when it retries the commit.
    let unknown_outcome = Response::Rejected(Rejection::Indeterminate(StallCause::DiskFull));
    assert_eq!(call_node(&mut cluster, 0, &put("second"), 500), unknown_outcome);
    let rejection = call_node(&mut cluster, 0, &put("third"), 500);
    let disk_full_error = StallCause::DiskFull.into();
    assert_eq!(rejection, Response::Rejected(disk_full_error));
    cluster.nodes[0].store.is_full = false;
    cluster.run_until(cluster.now_ms + 2_000);
    let read_response = call_node(&mut cluster, 0, &RequestKind::Get, 1_000);
    assert_eq!(item_value(read_response), Some(Bytes::from_static(b"second")));
}

#[test]
fn request_is_relayed_when_leader_is_unreachable() {
    let mut cluster = three_node_cluster();
    cluster.blocked_links.extend([(0, 2), (2, 0)]);
    cluster.run_until(cluster.now_ms + 1_000);
    assert!(is_success(&call_node(&mut cluster, 2, &put("second"), 5_000)));
    let read_response = call_node(&mut cluster, 2, &RequestKind::Get, 5_000);
    assert_eq!(item_value(read_response), Some(Bytes::from_static(b"second")));
    assert!(is_leader(&cluster, 0), "the leader is unchanged");
}

/// Returns the value read through a deposed leader after its followers have elected a new leader.
fn read_from_deposed_leader() -> Option<Bytes> {
    let mut cluster = three_node_cluster();
    let read_response = call_node(&mut cluster, 0, &RequestKind::Get, 1_000);
    assert_eq!(item_value(read_response), Some(Bytes::from_static(b"first")));
    cluster.run_until(cluster.now_ms + 600_000);
    // Pause and isolate the leader, so that it misses the election.
    let until_ms = cluster.now_ms + 4_000;
    cluster.pause(0, 4_000);
    cluster.blocked_links.extend([(0, 1), (1, 0), (0, 2), (2, 0)]);
    assert!(is_success(&call_node(&mut cluster, 2, &put("second"), 3_900)));
    cluster.run_until(until_ms);
    cluster.blocked_links.clear();
    // Clear the deposed leader's suspected peers, as if its failure detector had not fired yet.
    let leader = cluster.nodes[0].groups.as_mut().expect("the node is running");
    leader.ctx.down_nodes.clear();
    item_value(call_node(&mut cluster, 0, &RequestKind::Get, 5_000))
}

#[test]
fn vote_for_new_leader_invalidates_batched_read_index() {
    assert_eq!(read_from_deposed_leader(), Some(Bytes::from_static(b"second")));
}

#[test]
#[ignore = "planted bug"]
fn detects_uncounted_term_changes() {
    assert_eq!(read_from_deposed_leader(), Some(Bytes::from_static(b"second")));
    let stale_value =
        planted_bugs::with_bug(PlantedBug::TermChangeIgnored, read_from_deposed_leader);
    assert_eq!(stale_value, Some(Bytes::from_static(b"first")));
}

#[test]
fn retry_gets_original_response() {
    let mut cluster = three_node_cluster();
    let request_id = StrictRequestId([7; 16]);
    let first_response = call_with_id(&mut cluster, 1, &put("second"), 1_000, (request_id, true));
    assert!(is_success(&call_node(&mut cluster, 1, &put("third"), 1_000)));
    let retry = call_with_id(&mut cluster, 2, &put("second"), 1_000, (request_id, false));
    assert_eq!(first_response, retry);
    let read_response = call_node(&mut cluster, 2, &RequestKind::Get, 1_000);
    assert_eq!(item_value(read_response), Some(Bytes::from_static(b"third")));
    // The rejection of a retried request is also recorded for deduplication.
    let request_id = StrictRequestId([8; 16]);
    let put_if_absent = put_if("", Condition::Absent);
    let rejection = call_with_id(&mut cluster, 1, &put_if_absent, 1_000, (request_id, false));
    let delete = RequestKind::Delete { condition: Condition::None };
    assert!(is_success(&call_node(&mut cluster, 1, &delete, 1_000)));
    let retry = call_with_id(&mut cluster, 1, &put_if_absent, 1_000, (request_id, false));
    match (rejection, retry) {
        (Response::Written { outcome, .. }, Response::Written { outcome: retry, .. }) => {
            assert_eq!(outcome, retry);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn full_disk_on_one_node_does_not_block_writes() {
    let mut cluster = three_node_cluster();
    cluster.nodes[0].store.is_full = true;
    assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 5_000)));
    assert!(is_success(&call_node(&mut cluster, 1, &put("third"), 5_000)));
    assert!(!is_leader(&cluster, 0), "the node transfers leadership");
    cluster.nodes[0].store.is_full = false;
    cluster.run_until(cluster.now_ms + 3_000);
    let read_response = call_node(&mut cluster, 0, &RequestKind::GetStale, 1_000);
    assert_eq!(item_value(read_response), Some(Bytes::from_static(b"third")));
    let replica = |node: usize| &cluster.nodes[node].store.groups[&Partition(0)];
    assert_eq!(replica(0).state.applied, replica(1).state.applied);
    assert_eq!(replica(0).dedup_records, replica(1).dedup_records);
}

#[test]
fn node_recovers_after_failed_commit_and_disk_stall() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 1_000);
    cluster.nodes[2].store.is_full = true;
    for (value, reply_count) in [("second", 0), ("third", 1)] {
        cluster.nodes[2].store.writes_until_stall = Some(reply_count);
        assert!(is_success(&call_node(&mut cluster, 0, &put(value), 5_000)));
    }
    // Let the time for retrying the failed store commit pass while another commit is still stalled.
    cluster.run_until(cluster.now_ms + 3_000);
    let store = &mut cluster.nodes[2].store;
    (store.is_full, store.writes_until_stall) = (false, None);
    cluster.schedule_event(1, 2, NodeEvent::FsyncDone);
    cluster.run_until(cluster.now_ms + 3_000);
    let read_response = call_node(&mut cluster, 2, &RequestKind::GetStale, 1_000);
    assert_eq!(item_value(read_response), Some(Bytes::from_static(b"third")));
}

#[test]
fn node_recovers_when_one_pipelined_commit_fails() {
    let config =
        SimulationConfig { nodes: 5, replicas: 5, partitions: 1, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    assert!(is_success(&call_node(&mut cluster, 1, &put("first"), 5_000)));
    cluster.run_until(cluster.now_ms + 1_000);
    // Fail node 4's store commit that persists its vote. The pipelined commits behind it, which
    // hold the new leader's entries, must then fail too, even though they would leave no log gap.
    cluster.nodes[4].store.writes_until_stall = Some(0);
    cluster.crash(0);
    assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 10_000)));
    cluster.run_until(cluster.now_ms + 1_000);
    for (is_full, stalls_after) in [(true, Some(1)), (false, None)] {
        let store = &mut cluster.nodes[4].store;
        (store.is_full, store.writes_until_stall) = (is_full, stalls_after);
        cluster.schedule_event(1, 4, NodeEvent::FsyncDone);
        cluster.run_until(cluster.now_ms + 10);
    }
    assert!(is_success(&call_node(&mut cluster, 1, &put("third"), 5_000)));
    cluster.run_until(cluster.now_ms + 5_000);
    let groups = cluster.nodes[4].groups.as_ref().expect("the node is running");
    assert!(groups.groups.running.values().all(|group| group.is_store_idle()));
    let replica = |node: usize| &cluster.nodes[node].store.groups[&Partition(0)];
    assert_eq!(replica(4).items, replica(1).items);
}

#[test]
fn quiescent_group_catches_up_member_after_undetected_restart() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 5_000);
    let old_store = cluster.nodes[2].store.clone();
    assert!(is_success(&call_node(&mut cluster, 0, &put("second"), 5_000)));
    cluster.run_until(cluster.now_ms + 5_000);
    cluster.crash(2);
    cluster.nodes[2].store = old_store;
    cluster.start(2);
    cluster.run_until(cluster.now_ms + 10_000);
    let replica = |node: usize| &cluster.nodes[node].store.groups[&Partition(0)];
    assert_eq!(replica(2).items, replica(0).items);
}

#[test]
fn quiescent_group_replaces_leader_that_lost_its_state() {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 5_000);
    cluster.crash(0);
    cluster.nodes[0].store.groups.clear();
    cluster.start(0);
    cluster.run_until(cluster.now_ms + 20_000);
    let items = |node: usize| Some(&cluster.nodes[node].store.groups.get(&Partition(0))?.items);
    assert_eq!(items(0), items(1));
}
