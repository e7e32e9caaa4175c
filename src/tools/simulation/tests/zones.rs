//! Tests one cluster across distant zones: routing, hedging and readiness.

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{RequestKind, Response as StrictResponse};

use crate::client_requests::put_text;
use crate::{RAW_TABLE, SimSettings, Simulation};

const NODE_COUNT: usize = 6;
const ROUND_TRIP_MS: u64 = 240;
/// Upper bound on the latency of a request that stays in its zone. Below every hedge delay.
const LOCAL_LATENCY_MS: u64 = 40;
const REQUEST_TIMEOUT_MS: u64 = 5_000;
/// Long enough for the failure detector to notice any change.
const DETECTION_MS: u64 = 10_000;
const GET: ItemOperation = ItemOperation::Get { raw: true };

/// Starts a cluster in which node `i` is in zone `i % zone_count`.
fn start_cluster(zone_count: usize) -> Simulation {
    let settings = SimSettings {
        zone_count,
        cross_zone_delay_ms: ROUND_TRIP_MS / 2,
        ..SimSettings::fault_free(NODE_COUNT)
    };
    let mut sim = Simulation::new(1, settings);
    assert!(sim.run_until(120_000, Simulation::is_stable));
    sim
}

fn put(key: u8) -> ItemOperation {
    put_text(Context::new(), key.to_string().into())
}

fn increment() -> ItemOperation {
    ItemOperation::ApplyOperation {
        operation: Bytes::from_static(b"1"),
        minimal_response: false,
        incarnation: None,
    }
}

/// Sends a request to node 0 with `r = w = quorum`, and returns its latency.
fn latency_ms(
    sim: &mut Simulation,
    table: &str,
    key: u8,
    operation: ItemOperation,
    quorum: u32,
) -> u64 {
    let started_ms = sim.now_ms;
    let id = sim.send_request(0, table, &[key], |request| ItemRequest {
        operation,
        r: quorum,
        w: quorum,
        timeout_ms: REQUEST_TIMEOUT_MS,
        ..request
    });
    assert!(sim.run_until(2 * REQUEST_TIMEOUT_MS, |sim| sim.responses.contains_key(&id)));
    assert!(!matches!(sim.responses[&id], Response::Rejected(_)), "{:?}", sim.responses[&id]);
    sim.now_ms - started_ms
}

/// Reads each item of the strict table through node 0, and returns the highest latency.
fn strict_latency_ms(sim: &mut Simulation, kind: &RequestKind) -> u64 {
    let mut max_latency_ms = 0;
    for (partition, key) in sim.strict_items.clone() {
        let started_ms = sim.now_ms;
        let request = StrictItemRequest {
            partition,
            key,
            kind: kind.clone(),
            attempt: None,
            timeout_ms: REQUEST_TIMEOUT_MS,
        };
        let id = sim.send_strict_request(0, request).unwrap();
        assert!(sim.run_until(REQUEST_TIMEOUT_MS, |sim| sim.strict_responses.contains_key(&id)));
        assert!(matches!(sim.strict_responses[&id], StrictResponse::Item(_)));
        max_latency_ms = max_latency_ms.max(sim.now_ms - started_ms);
    }
    max_latency_ms
}

fn hedge_count(sim: &Simulation) -> u64 {
    (0..NODE_COUNT).filter_map(|node| sim.machine(node)).map(|node| node.counters().hedged).sum()
}

fn isolate(sim: &mut Simulation, nodes: &[usize]) {
    for outside in (0..NODE_COUNT).filter(|node| !nodes.contains(node)) {
        for &inside in nodes {
            sim.cut_link(inside, outside);
            sim.cut_link(outside, inside);
        }
    }
}

/// Waits for failure detection, and returns the running nodes that are not ready for traffic.
fn unready_nodes(sim: &mut Simulation) -> Vec<usize> {
    sim.run(DETECTION_MS);
    let is_unready =
        |node: &usize| sim.machine(*node).is_some_and(|node| node.traffic_readiness().is_err());
    (0..NODE_COUNT).filter(is_unready).collect()
}

#[test]
fn requests_for_one_replica_stay_in_the_zone() {
    let mut sim = start_cluster(3);
    for key in 0..20 {
        for (table, operation) in
            [(RAW_TABLE, put(key)), (RAW_TABLE, GET), ("counter", increment())]
        {
            assert!(latency_ms(&mut sim, table, key, operation, 1) < LOCAL_LATENCY_MS);
        }
    }
}

#[test]
fn stale_reads_stay_in_the_zone_while_its_replica_is_up() {
    let mut sim = start_cluster(3);
    sim.create_strict_table().unwrap();
    strict_latency_ms(&mut sim, &RequestKind::Get);
    assert!(strict_latency_ms(&mut sim, &RequestKind::GetStale) < LOCAL_LATENCY_MS);
    // A linearizable read takes one round trip to the leader, and one for ReadIndex.
    assert!(strict_latency_ms(&mut sim, &RequestKind::Get) < 2 * ROUND_TRIP_MS + LOCAL_LATENCY_MS);
    sim.crash(3);
    assert!(strict_latency_ms(&mut sim, &RequestKind::GetStale) >= ROUND_TRIP_MS);
}

#[test]
fn requests_are_hedged_only_when_slower_than_the_measured_latency() {
    let mut sim = start_cluster(3);
    for (delay_ms, keys) in [(ROUND_TRIP_MS / 2, 0..5), (2 * ROUND_TRIP_MS, 5..10)] {
        sim.settings.cross_zone_delay_ms = delay_ms;
        sim.run(DETECTION_MS);
        for key in keys {
            for (table, operation) in
                [(RAW_TABLE, put(key)), (RAW_TABLE, GET), ("counter", increment())]
            {
                latency_ms(&mut sim, table, key, operation, 2);
            }
        }
        assert_eq!(hedge_count(&sim), 0, "at {delay_ms} ms each way");
    }
    // Only the fallback in node 0's zone can complete this write's quorum.
    let mut sim = start_cluster(3);
    let has_local_fallback =
        |key: &u8| sim.preference_list(RAW_TABLE, &[*key])[3..5].contains(&sim.node_id(3));
    let key = (0..u8::MAX).find(has_local_fallback).unwrap();
    isolate(&mut sim, &[0, 3]);
    assert!(latency_ms(&mut sim, RAW_TABLE, key, put(key), 2) < 4 * ROUND_TRIP_MS);
    assert_eq!(hedge_count(&sim), 1);
}

#[test]
fn isolated_zone_is_not_ready() {
    let mut sim = start_cluster(3);
    isolate(&mut sim, &[0, 3]);
    assert_eq!(unready_nodes(&mut sim), [0, 3]);
    sim.crash(3);
    sim.start(3);
    assert_eq!(unready_nodes(&mut sim), [0, 3], "after a restart during the partition");
    sim.restore_links();
    assert!(unready_nodes(&mut sim).is_empty());
}

#[test]
fn two_equal_zones_stay_ready_without_each_other() {
    let mut sim = start_cluster(2);
    isolate(&mut sim, &[0, 2, 4]);
    assert!(unready_nodes(&mut sim).is_empty());
}

#[test]
fn stopped_cluster_can_start_one_ready_node_at_a_time() {
    let mut sim = start_cluster(3);
    (0..NODE_COUNT).for_each(|node| sim.crash(node));
    for node in [0, 3, 1] {
        sim.start(node);
        assert!(unready_nodes(&mut sim).is_empty(), "after starting n{node}");
    }
}
