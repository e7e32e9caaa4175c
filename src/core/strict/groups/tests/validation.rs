//! Tests that validation is atomic with the write, and that retries get the original rejection.

use std::sync::Arc;

use kinfold_causality::id::Partition;

use super::clients::key;
use super::operations::{add_request, counter_value};
use super::outages::{call_node, call_with_id, is_success, three_node_cluster};
use super::test_cluster::TestCluster;
use crate::groups::Event;
use crate::request::{
    Request, RequestAttempt, RequestKind, Response, StrictRequestId, WriteOutcome,
};
use crate::validation::{ValidationResult, ValueChange, WriteRules};

#[derive(Debug)]
struct ValidatorOnly;

impl WriteRules for ValidatorOnly {
    fn validate_if_cheap(&self, _: &ValueChange) -> Option<ValidationResult> {
        None
    }
}

/// The simulated validator. It accepts only a write that increments the value by one.
pub fn validate(change: &ValueChange) -> ValidationResult {
    let number = |value: &[u8]| str::from_utf8(value).unwrap().parse::<u64>().unwrap();
    let expected = change.old.as_deref().map_or(0, number) + 1;
    match &change.new {
        Some((value, _)) if number(value) == expected => ValidationResult::Accepted,
        _ => ValidationResult::Rejected(format!("expected {expected}")),
    }
}

fn put(number: u64) -> RequestKind {
    crate::tests::requests::put(&number.to_string())
}

fn rejection(reason: &str) -> Response {
    Response::written(WriteOutcome::ValueRejected { reason: reason.into() })
}

fn validating_cluster() -> TestCluster {
    let mut cluster = three_node_cluster();
    assert!(is_success(&call_node(&mut cluster, 0, &put(0), 1_000)));
    for node in 0..3 {
        let rules: Arc<dyn WriteRules> = Arc::new(ValidatorOnly);
        cluster.step(node, Event::SetWriteRules([(key(0).table(), rules)].into()));
    }
    cluster
}

#[test]
fn concurrent_writes_are_validated_against_the_latest_value() {
    let mut cluster = validating_cluster();
    cluster.responses.clear();
    for client_request_id in 1_000..1_050_u64 {
        let request_id = StrictRequestId(u128::from(client_request_id).to_be_bytes());
        let attempt = RequestAttempt { request_id, ..RequestAttempt::WITHOUT_ID };
        let request = Request { partition: Partition(0), key: key(0), kind: put(1), attempt };
        cluster.submit(client_request_id as usize % 3, client_request_id, request, 2_000);
    }
    cluster.run_until(cluster.now_ms + 2_000);
    let (accepted, rejected): (Vec<_>, Vec<_>) =
        cluster.responses.values().cloned().partition(is_success);
    assert_eq!((accepted.len(), rejected), (1, vec![rejection("expected 2"); 49]));
}

#[test]
fn leader_accepts_no_write_until_it_knows_the_table() {
    let mut cluster = three_node_cluster();
    for table in [None, Some(key(0).table())] {
        for node in 0..3 {
            cluster.step(node, Event::SetKnownTables(table.into_iter().collect()));
        }
        assert_eq!(is_success(&call_node(&mut cluster, 1, &put(1), 1_000)), table.is_some());
    }
}

#[test]
fn delayed_attempt_of_a_rejected_write_is_not_applied() {
    let mut cluster = validating_cluster();
    let request_id = StrictRequestId([9; 16]);
    let retry = call_with_id(&mut cluster, 1, &put(2), 1_000, (request_id, false));
    assert_eq!(retry, rejection("expected 1"));
    assert_eq!(call_node(&mut cluster, 2, &add_request(2), 1_000), rejection("expected 1"));
    assert_eq!(counter_value(&call_node(&mut cluster, 2, &add_request(1), 1_000)), Some(1));
    assert_eq!(call_with_id(&mut cluster, 0, &put(2), 1_000, (request_id, true)), retry);
}
