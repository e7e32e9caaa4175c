//! Tests that writes to a contended item are served in order, and time out as `busy`.

use kinfold_causality::id::Partition;

use super::clients::key;
use super::operations::{add_request, counter_value};
use super::outages::{is_success, item_value};
use super::test_cluster::{SimulationConfig, TestCluster};
use crate::request::{
    Rejection, Request, RequestAttempt, RequestKind, Response, StallCause, StrictRequestId,
};
use crate::tests::requests::put;
use crate::transactions::{Transaction, TransactionPart};

/// Returns a cluster with two quiescent groups, in which items 0 and 1 hold "0". Node `n` leads
/// the group of item `n`.
pub fn idle_cluster(nodes: usize, replicas: usize) -> TestCluster {
    let mut cluster =
        TestCluster::new(SimulationConfig { nodes, replicas, ..SimulationConfig::NO_FAULTS }, 1);
    for item in 0..2 {
        assert!(is_success(&call(&mut cluster, 0, item, put("0"))));
    }
    cluster.run_until(cluster.now_ms + 20_000);
    cluster
}

pub fn transaction(parts: [(u32, RequestKind); 2]) -> RequestKind {
    let parts = parts.map(|(item, kind)| TransactionPart {
        partition: Partition(item % 2),
        key: key(item),
        kind,
    });
    RequestKind::Transact(Box::new(Transaction { parts: parts.into() }))
}

/// Sends a request without waiting, and returns the id of its response.
pub fn send(
    cluster: &mut TestCluster,
    node: usize,
    (item, kind): (u32, RequestKind),
    timeout_ms: u64,
    is_first: bool,
) -> u64 {
    let client_request_id = cluster.rng.next_u64();
    let request_id = StrictRequestId(u128::from(client_request_id).to_be_bytes());
    let attempt =
        RequestAttempt { request_id, digest: 1, sent_us: cluster.now(node).wall_us, is_first };
    let request = Request { partition: Partition(item % 2), key: key(item), kind, attempt };
    cluster.submit(node, client_request_id, request, timeout_ms);
    client_request_id
}

/// Sends a first attempt with a timeout of five seconds, and waits for the response.
pub fn call(cluster: &mut TestCluster, node: usize, item: u32, kind: RequestKind) -> Response {
    let id = send(cluster, node, (item, kind), 5_000, true);
    cluster.await_response(id, 10_000)
}

/// Returns a transaction that increments item 0 and writes an item of its own.
fn purchase(client: u32) -> (u32, RequestKind) {
    (0, transaction([(0, add_request(1)), (1 + client, put("order"))]))
}

/// Returns the value to which a purchase or an operation incremented item 0, if it succeeded.
fn ticket(response: &Response) -> Option<i64> {
    match response {
        Response::Transaction { is_committed: true, responses } => {
            counter_value(responses[0].as_ref()?)
        }
        response => counter_value(response),
    }
}

#[test]
fn waiters_are_served_in_order() {
    // Node 3 is not a replica of item 0.
    let mut cluster = idle_cluster(4, 3);
    let burst: Vec<u64> = (0..100)
        .map(|client| send(&mut cluster, client as usize % 4, purchase(client), 5_000, true))
        .collect();
    let mut latecomers = Vec::new();
    for client in 100..112 {
        cluster.run_until(cluster.now_ms + 150);
        let request = if client % 3 == 0 { purchase(client) } else { (0, add_request(1)) };
        latecomers.push(send(&mut cluster, client as usize % 4, request, 5_000, true));
    }
    let tickets = burst.into_iter().chain(latecomers).map(|id| {
        let response = cluster.await_response(id, 10_000);
        ticket(&response).unwrap_or_else(|| panic!("{response:?}"))
    });
    let mut tickets: Vec<i64> = tickets.collect();
    tickets[..100].sort_unstable();
    assert_eq!(tickets, (1..=112).collect::<Vec<i64>>());
}

#[test]
fn waiters_that_time_out_are_busy_and_not_applied() {
    for is_first in [true, false] {
        let mut cluster = idle_cluster(4, 3);
        let mut ids: Vec<u64> = (0..100)
            .map(|client| {
                send(&mut cluster, client as usize % 4, purchase(client), 1_600, is_first)
            })
            .collect();
        cluster.run_until(cluster.now_ms + 200);
        ids.extend((0..4).map(|node| send(&mut cluster, node, (0, add_request(1)), 900, is_first)));
        let mut failures: Vec<Response> =
            ids.iter().map(|id| cluster.await_response(*id, 10_000)).collect();
        assert!(
            failures[100..].iter().all(|late| ticket(late).is_none()),
            "a write overtook the queue"
        );
        failures.retain(|response| ticket(response).is_none());
        assert!((10..90).contains(&failures.len()), "{} failed", failures.len());
        let busy = if is_first {
            Rejection::TransactionConflict
        } else {
            Rejection::Indeterminate(StallCause::Contention)
        };
        for failure in &failures {
            assert_eq!(*failure, Response::Rejected(busy.clone()));
        }
        cluster.run_until(cluster.now_ms + 10_000);
        let total = item_value(call(&mut cluster, 0, 0, RequestKind::Get));
        assert_eq!(total, Some((ids.len() - failures.len()).to_string().into()));
    }
}

#[test]
fn operations_that_time_out_behind_other_operations_are_busy() {
    let mut cluster = idle_cluster(3, 3);
    let ids: Vec<u64> = (0..300)
        .map(|client| send(&mut cluster, client % 3, (0, add_request(1)), 300, true))
        .collect();
    let mut failures: Vec<Response> =
        ids.iter().map(|id| cluster.await_response(*id, 10_000)).collect();
    failures.retain(|response| ticket(response).is_none());
    failures.dedup();
    assert_eq!(failures, [Response::Rejected(Rejection::TransactionConflict)]);
}
