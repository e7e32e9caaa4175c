//! Tests that data type operations are applied exactly once and to the latest state, across leader
//! changes.

use std::collections::BTreeSet;

use bytes::Bytes;
use kinfold_causality::id::Partition;
use kinfold_causality::planted_bugs::assert_found;

use super::clients::key;
use super::outages::{call_node, call_with_id, is_success, item_value, three_node_cluster};
use super::test_cluster::{SimulationConfig, TestCluster};
use crate::planted_bugs::PlantedBug;
use crate::request::{
    Condition, ExpiryPolicy, Request, RequestKind, Response, StrictRequestId, WriteOutcome,
};
use crate::tests::requests::{attempt, put};

pub fn add_request(number: i64) -> RequestKind {
    RequestKind::ApplyOperation {
        operation: number.to_string().into(),
        expiry: ExpiryPolicy::Unchanged,
        condition: Condition::None,
    }
}

/// Returns the counter value that an operation produced, or `None` if it did not succeed.
pub fn counter_value(response: &Response) -> Option<i64> {
    match response {
        Response::Written { outcome: WriteOutcome::OperationApplied { value, .. }, .. } => {
            std::str::from_utf8(value).ok()?.parse().ok()
        }
        _ => None,
    }
}

#[test]
fn rejected_operation_changes_nothing() {
    let mut cluster = three_node_cluster();
    let delete = RequestKind::Delete { condition: Condition::None };
    assert!(is_success(&call_node(&mut cluster, 1, &delete, 1_000)));
    assert_eq!(counter_value(&call_node(&mut cluster, 1, &add_request(2), 1_000)), Some(2));
    let request_id = StrictRequestId([9; 16]);
    let rejection = call_with_id(&mut cluster, 2, &add_request(-3), 1_000, (request_id, false));
    let rejection_reason_of = |response: &Response| match response {
        Response::Written {
            outcome: WriteOutcome::OperationRejected { reason: rejection_reason_of, .. },
            ..
        } => Some(rejection_reason_of.clone()),
        _ => None,
    };
    assert!(rejection_reason_of(&rejection).is_some(), "{rejection:?}");
    assert_eq!(counter_value(&call_node(&mut cluster, 0, &add_request(5), 1_000)), Some(7));
    let retry = call_with_id(&mut cluster, 1, &add_request(-3), 1_000, (request_id, false));
    assert_eq!(
        rejection_reason_of(&retry),
        rejection_reason_of(&rejection),
        "a retry gets the original rejection"
    );
    let current_value = item_value(call_node(&mut cluster, 1, &RequestKind::Get, 1_000));
    assert_eq!(current_value, Some(Bytes::from_static(b"7")));
}

/// Creates an attempt of a client's only request, which is for item 0.
fn client_request(client: u64, kind: RequestKind, is_first: bool) -> Request {
    let attempt = attempt(StrictRequestId(u128::from(client).to_be_bytes()), is_first);
    Request { partition: Partition(0), key: key(0), kind, attempt }
}

/// Runs concurrent increments while leaders crash. Fails unless each increment is applied exactly
/// once.
fn run_concurrent_increments(seed: u64) -> Result<(), String> {
    const CLIENTS: u64 = 40;
    let config = SimulationConfig { partitions: 1, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, seed);
    if seed % 2 == 1 {
        // A slow module lets the store apply all earlier operations while later ones are queued.
        cluster.operation_latency_ms = (0, 40);
    }
    cluster.run_until(500);
    let mut returned_sums = BTreeSet::new();
    let mut pending_clients: BTreeSet<u64> = (1..=CLIENTS).collect();
    for attempt in 0..20 {
        for client in pending_clients.clone() {
            let request = client_request(client, add_request(1), attempt == 0);
            cluster.submit((client % 3) as usize, 1_000 * (attempt + 1) + client, request, 2_000);
        }
        if attempt < 3 {
            let crash_ms = cluster.now_ms + cluster.rng.below(20);
            cluster.run_until(crash_ms);
            cluster.crash(attempt as usize);
            cluster.run_until(crash_ms + 700);
            cluster.start(attempt as usize);
        }
        cluster.run_until(cluster.now_ms + 2_500);
        for (request, response) in std::mem::take(&mut cluster.responses) {
            if let Some(sum) = counter_value(&response)
                && pending_clients.remove(&(request % 1_000))
                && !returned_sums.insert(sum)
            {
                return Err(format!("seed {seed}: two clients received {sum}"));
            }
        }
    }
    let final_sum = returned_sums.last().copied().unwrap_or_default();
    if pending_clients.is_empty() && final_sum == CLIENTS as i64 {
        Ok(())
    } else {
        Err(format!("seed {seed}: {pending_clients:?} still wait, and the sum is {final_sum}"))
    }
}

#[test]
fn each_operation_is_applied_exactly_once() {
    for seed in 0..10 {
        run_concurrent_increments(seed).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
#[ignore = "planted bug"]
fn detects_operation_that_misses_an_applied_entry() {
    assert_found(PlantedBug::StaleStoreReadUsed, "two clients received", 0..500, |seed| {
        run_concurrent_increments(seed).err()
    });
}

/// Returns true if a put that races with a running counter operation is serialized either before or
/// after that operation.
fn racing_put_is_preserved(seed: u64) -> bool {
    let mut cluster = three_node_cluster();
    cluster.rng.0 ^= seed;
    assert!(is_success(&call_node(&mut cluster, 1, &put("5"), 1_000)));
    for (index, kind) in [add_request(1), put("100")].into_iter().enumerate() {
        let client = 1 + index as u64;
        cluster.submit(0, client, client_request(client, kind, true), 1_000);
        cluster.run_until(cluster.now_ms + 1);
    }
    cluster.run_until(cluster.now_ms + 1_000);
    let sum = counter_value(&cluster.responses[&1]);
    let final_value = item_value(call_node(&mut cluster, 1, &RequestKind::Get, 1_000));
    match sum {
        Some(6) => final_value == Some(Bytes::from_static(b"100")),
        Some(101) => final_value == Some(Bytes::from_static(b"101")),
        _ => false,
    }
}

#[test]
fn operation_is_rerun_after_concurrent_write() {
    assert!((0..20).all(racing_put_is_preserved));
}

#[test]
#[ignore = "planted bug"]
fn detects_operation_on_stale_state() {
    assert_found(PlantedBug::OperationOnStaleState, "a write was lost", 0..20, |seed| {
        (!racing_put_is_preserved(seed)).then(|| "a write was lost".to_owned())
    });
}
