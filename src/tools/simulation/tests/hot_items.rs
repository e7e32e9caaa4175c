//! A model of group commit: many clients write one item through the real state machines and the
//! real built-in modules, while nodes crash and pause. Each safety check must find a planted bug.

use std::collections::BTreeMap;

use kinfold_causality::idempotency::MAX_IDEMPOTENCY_KEYS;
use kinfold_causality::planted_bugs::with_bug;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_protocol::effect::RequestId;
use kinfold_protocol::message::{ItemOperation, ItemRequest, MAX_GROUP_SIZE, Rejection, Response};
use kinfold_protocol::planted_bugs::PlantedBug;
use serde_json::json;

use super::item_cluster::{
    self, KEY, TIMEOUT_MS, add_one, final_value, operation, put, send, text, wait_for,
};
use crate::Simulation;
use crate::random::Choose;

const COUNTER: &str = "counter";
/// A counter whose schema allows at most [`CAPACITY`].
const BOUNDED: &str = "bounded";
const CAPACITY: u64 = 5;
const LWW: &str = "lww";
/// More operations than `pn-counter` remembers per actor.
const PAST_MODULE_WINDOW: u64 = 400;

fn start_cluster(seed: u64, node_count: usize) -> Simulation {
    let bounded = json!({"reconciler": "pn-counter", "json_schema": {"maximum": CAPACITY}});
    let tables = [
        (COUNTER, json!({"reconciler": "pn-counter"})),
        (BOUNDED, bounded),
        (LWW, json!({"reconciler": "lww"})),
    ];
    item_cluster::start(seed, item_cluster::settings(seed, node_count), &tables)
}

/// Sends one put per number at once, and waits until all have succeeded.
fn put_all(sim: &mut Simulation, node: usize, numbers: std::ops::Range<u64>, value: &str) {
    let ids: Vec<_> = numbers.map(|number| send(sim, node, LWW, number, put(value))).collect();
    assert_written(sim, ids);
}

fn assert_written(sim: &mut Simulation, ids: Vec<RequestId>) {
    for id in ids {
        let response = wait_for(sim, id);
        assert!(matches!(response, Response::Written { .. }), "{response:?}");
    }
}

/// Overwrites the item `count` times at once through node 0, whose messages are held for `stall_ms`.
/// Waits until all writes have succeeded.
fn put_during_stall(sim: &mut Simulation, count: u64, value: &str, stall_ms: u64) {
    put_all(sim, 0, 0..1, "first");
    sim.network.stall_link(0, 1);
    sim.network.stall_link(0, 2);
    let ids = (1..=count).map(|number| send(sim, 0, LWW, number, put(value))).collect();
    sim.run(stall_ms);
    for peer in [1, 2] {
        let frames = sim.network.resume_link(0, peer);
        sim.release_frames(frames);
    }
    assert_written(sim, ids);
}

/// Asserts that a check holds for every seed, and that it fails for one of them with `bug`.
fn assert_holds_and_detects(bug: PlantedBug, seeds: u64, holds: impl Fn(u64) -> bool) {
    for seed in 0..seeds {
        assert!(holds(seed), "seed {seed}");
    }
    assert!((0..seeds).any(|seed| !with_bug(bug, || holds(seed))), "{bug:?} was not detected");
}

#[test]
fn operations_share_commits_but_not_results() {
    let mut sim = start_cluster(0, 3);
    let count = 3 * MAX_GROUP_SIZE as u64;
    let ids: Vec<_> = (0..count).map(|n| send(&mut sim, 0, COUNTER, n, add_one())).collect();
    for (id, total) in ids.into_iter().zip(1..) {
        assert_eq!(text(wait_for(&mut sim, id)), total.to_string());
    }
    assert_eq!(final_value(&mut sim, COUNTER), count.to_string());
    assert!((4..10).contains(&(sim.row_writes / 3)), "{} row writes", sim.row_writes);
}

#[test]
fn groups_of_writes_are_bounded_in_size_and_bytes() {
    for (value, count, merges) in
        [("v".to_owned(), 2 * MAX_GROUP_SIZE + 2, 4), ("v".repeat(30_000), 9, 5)]
    {
        let mut sim = start_cluster(0, 3);
        put_during_stall(&mut sim, count as u64, &value, 150);
        assert_eq!(final_value(&mut sim, LWW), value);
        assert_eq!(sim.machine(0).unwrap().counters().write_merges, merges);
    }
}

#[test]
fn slow_lookups_do_not_exhaust_the_sibling_limit() {
    let mut sim = start_cluster(0, 3);
    let count = 2 * u64::from(TableDefinition::default().max_siblings);
    put_during_stall(&mut sim, count, "value", TIMEOUT_MS / 2);
    assert_eq!(final_value(&mut sim, LWW), "value");
}

#[test]
fn members_are_validated_and_deduplicated_separately() {
    let mut sim = start_cluster(0, 3);
    let minimal = ItemOperation::ApplyOperation {
        operation: r#"{"add":9}"#.into(),
        minimal_response: true,
        incarnation: None,
    };
    let requests = [
        (0, add_one()),
        (1, add_one()),
        (2, operation("nonsense")),
        (3, minimal),
        (4, operation(r#"{"add":3}"#)),
        (5, add_one()),
        (1, add_one()),
    ];
    let ids = requests.map(|(number, operation)| send(&mut sim, 0, BOUNDED, number, operation));
    let outcomes = ids.map(|id| match wait_for(&mut sim, id) {
        Response::Rejected(Rejection::BadOperation(_)) => "bad".to_owned(),
        Response::Rejected(Rejection::ValueRejected(_)) => "invalid".to_owned(),
        response => text(response),
    });
    assert_eq!(outcomes, ["1", "2", "bad", "invalid", "5", "invalid", "5"]);
    assert_eq!(final_value(&mut sim, BOUNDED), CAPACITY.to_string());
}

#[test]
fn member_keeps_its_own_write_quorum() {
    let mut sim = start_cluster(0, 3);
    sim.crash(2);
    let ids = [2, 2, 3, 2].map(|w| {
        sim.send_request(0, COUNTER, KEY, |request| ItemRequest {
            operation: add_one(),
            w,
            ..request
        })
    });
    let succeeded = ids.map(|id| matches!(wait_for(&mut sim, id), Response::Value(_)));
    assert_eq!(succeeded, [true, true, false, true]);
}

#[test]
fn member_that_timed_out_before_the_commit_is_not_stored() {
    assert_holds_and_detects(PlantedBug::GroupIgnoresDeadlines, 8, |seed| {
        let mut sim = start_cluster(seed, 3);
        let ids: Vec<_> = (0..40)
            .map(|number| {
                let timeout_ms = if number % 4 == 1 { 20 + sim.rng.below(60) } else { TIMEOUT_MS };
                let operation = add_one();
                sim.send_request(0, COUNTER, KEY, |request| ItemRequest {
                    operation,
                    timeout_ms,
                    ..request
                })
            })
            .collect();
        // Without faults, every write that was submitted to the store is stored.
        let mut stored = 0;
        for (number, id) in ids.into_iter().enumerate() {
            stored += match wait_for(&mut sim, id) {
                Response::Value(_) => 1,
                Response::Rejected(Rejection::QuorumUnmet { may_be_stored, .. })
                    if number % 4 == 1 =>
                {
                    u64::from(may_be_stored)
                }
                other => panic!("request {number}: {other:?}"),
            };
        }
        final_value(&mut sim, COUNTER) == stored.to_string()
    });
}

#[test]
fn operation_sees_writes_that_completed_before_it_arrived() {
    assert_holds_and_detects(PlantedBug::LateRequestSharesRead, 3, |seed| {
        let mut sim = start_cluster(seed, 3);
        // Node 0 reads node 1, whose response is delayed until node 2 has completed a write.
        sim.cut_link(2, 0);
        sim.network.stall_link(1, 0);
        send(&mut sim, 0, COUNTER, 0, add_one());
        sim.run(20);
        let id = send(&mut sim, 2, COUNTER, 1, operation(r#"{"add":10}"#));
        assert_eq!(text(wait_for(&mut sim, id)), "10");
        let id = send(&mut sim, 0, COUNTER, 2, add_one());
        let frames = sim.network.resume_link(1, 0);
        sim.release_frames(frames);
        text(wait_for(&mut sim, id)) == "12"
    });
}

#[test]
fn every_key_of_a_group_is_retained_by_the_other_replicas() {
    assert_holds_and_detects(PlantedBug::GroupKeysDropped, 3, |seed| {
        let mut sim = start_cluster(seed, 3);
        let count = 4 * MAX_IDEMPOTENCY_KEYS as u64;
        put_all(&mut sim, 0, 0..1, "old");
        send(&mut sim, 0, LWW, 1, put("old"));
        while sim.machine(0).unwrap().counters().write_merges == 0 {
            sim.run(1);
        }
        put_all(&mut sim, 0, 2..count, "old");
        put_all(&mut sim, 0, count..count + 1, "new");
        sim.crash(0);
        put_all(&mut sim, 1, 0..count, "old");
        final_value(&mut sim, LWW) == "new"
    });
}

/// The pause is too short for the node to notice, and it reads its clients before its peers.
#[test]
fn late_first_attempts_do_not_overwrite_a_later_write() {
    assert_holds_and_detects(PlantedBug::MergeSkipsKeyLookup, 12, |seed| {
        let mut sim = start_cluster(seed, 3);
        let count = [1, 2, 20, 70][seed as usize / 3];
        if seed % 2 == 0 {
            put_all(&mut sim, 0, 100..101, "initial");
        }
        sim.pause(2);
        for number in 0..count {
            send(&mut sim, 2, LWW, number, put("old"));
        }
        sim.network.stall_link(0, 2);
        put_all(&mut sim, 0, 0..count, "old");
        put_all(&mut sim, 0, count..count + 1, "new");
        sim.resume(2);
        sim.run(100);
        let frames = sim.network.resume_link(0, 2);
        sim.release_frames(frames);
        final_value(&mut sim, LWW) == "new"
    });
}

/// Clients that each add 1 in a loop, and retry on a random node until they succeed.
#[derive(Default)]
struct Clients {
    /// The operation number and send time of each request in flight.
    in_flight: BTreeMap<RequestId, (u64, u64)>,
    started: u64,
}

impl Clients {
    const COUNT: usize = 32;
    const RETRY_AFTER_MS: u64 = 600;

    /// Runs until `count` more operations have started.
    fn start(&mut self, sim: &mut Simulation, nodes: &[usize], count: u64) {
        let goal = self.started + count;
        while self.started < goal {
            if self.in_flight.len() < Self::COUNT {
                self.attempt(sim, nodes, self.started);
                self.started += 1;
            } else {
                self.step(sim, nodes);
            }
        }
    }

    /// Runs until all started operations have succeeded.
    fn finish(&mut self, sim: &mut Simulation, nodes: &[usize]) {
        while !self.in_flight.is_empty() {
            self.step(sim, nodes);
        }
    }

    fn attempt(&mut self, sim: &mut Simulation, nodes: &[usize], number: u64) {
        let node = sim.rng.choose(nodes);
        self.in_flight.insert(send(sim, node, COUNTER, number, add_one()), (number, sim.now_ms));
    }

    fn step(&mut self, sim: &mut Simulation, nodes: &[usize]) {
        assert!(sim.now_ms < 600_000, "the clients make no progress");
        sim.run(1);
        for (id, (number, sent_ms)) in std::mem::take(&mut self.in_flight) {
            match sim.responses.remove(&id) {
                Some(Response::Value(_)) => {}
                None if sim.now_ms < sent_ms + Self::RETRY_AFTER_MS => {
                    self.in_flight.insert(id, (number, sent_ms));
                }
                _ => self.attempt(sim, nodes, number),
            }
        }
    }
}

/// A primary stores a group but cannot replicate it, and returns only after the others have
/// applied far more operations than their modules remember.
fn total_is_exact_after_an_outage(seed: u64) -> bool {
    let node_count = if seed % 4 == 3 { 5 } else { 3 };
    let mut sim = start_cluster(seed, node_count);
    let nodes: Vec<usize> = (0..node_count).collect();
    let preference_list = sim.preference_list(COUNTER, KEY);
    let primary = sim.rng.choose(&preference_list[..3]);
    let victim = nodes.iter().position(|node| sim.node_id(*node) == primary).unwrap();
    let others: Vec<usize> = nodes.iter().copied().filter(|node| *node != victim).collect();
    let mut clients = Clients::default();
    let warm_up = 100 + sim.rng.below(100);
    clients.start(&mut sim, &nodes, warm_up);

    others.iter().for_each(|other| sim.cut_link(victim, *other));
    clients.start(&mut sim, &others, 60);
    match seed % 3 {
        0 => sim.crash(victim),
        1 => sim.pause(victim),
        _ => {}
    }
    clients.finish(&mut sim, &others);
    clients.start(&mut sim, &others, 2 * PAST_MODULE_WINDOW);
    sim.heal();
    sim.resume(victim);
    clients.start(&mut sim, &nodes, PAST_MODULE_WINDOW);
    clients.finish(&mut sim, &nodes);
    final_value(&mut sim, COUNTER) == clients.started.to_string()
}

#[test]
#[ignore = "full tier"]
fn hot_counter_is_exact_after_crashes_pauses_and_partitions() {
    let seeds = kinfold_test_support::runs().unwrap_or(12);
    let bug = PlantedBug::OperationStoredLocallyFirst;
    assert_holds_and_detects(bug, seeds, total_is_exact_after_an_outage);
}
