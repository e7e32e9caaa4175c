//! All clocks are stepped and later corrected. Writes must resume, and none may be applied twice.

use std::ops::Range;

use kinfold_causality::id::Partition;

use super::clients::key;
use super::outages::{call_node, is_success, item_value, three_node_cluster};
use super::test_cluster::{SimulationConfig, TestCluster};
use crate::request::{
    Condition, ExpiryPolicy, Rejection, Request, RequestAttempt, RequestKind, Response,
};
use crate::tests::requests::put;
use crate::tests::seeded_tests;
use crate::transactions::{Transaction, TransactionPart};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const YEAR_MS: u64 = 365 * 24 * HOUR_MS;

/// The retry information that a client sends besides its idempotency key.
#[derive(Clone, Copy, PartialEq)]
enum Headers {
    None,
    AttemptAndTime,
}

/// A cluster, and the writes that it has acknowledged.
struct Scenario {
    cluster: TestCluster,
    /// Each write with its response and the time at which it was sent.
    writes: Vec<(Request, Response, u64)>,
    /// The expected value of item 0, a counter.
    increment_count: u64,
}

impl Scenario {
    fn new(nodes: usize, seed: u64) -> Self {
        let config = SimulationConfig { nodes, replicas: nodes, ..SimulationConfig::NO_FAULTS };
        Scenario { cluster: TestCluster::new(config, seed), writes: Vec::new(), increment_count: 0 }
    }

    fn wait(&mut self, duration_ms: u64) {
        self.cluster.run_until(self.cluster.now_ms + duration_ms);
    }

    /// Restarts no node, the first leader or all nodes.
    fn restart_some(&mut self) {
        let count = [0, 1, self.cluster.config.nodes][self.cluster.rng.below(3) as usize];
        (0..count).for_each(|node| self.cluster.crash(node));
        self.wait(2_000);
        (0..count).for_each(|node| self.cluster.start(node));
        self.wait(3_000);
    }

    fn call(&mut self, request: &Request) -> Response {
        let node = self.cluster.rng.below(self.cluster.config.nodes as u64) as usize;
        let client_request_id = self.cluster.rng.next_u64();
        self.cluster.submit(node, client_request_id, request.clone(), 5_000);
        loop {
            self.wait(100);
            if let Some(response) = self.cluster.responses.remove(&client_request_id) {
                return response;
            }
        }
    }

    /// Sends a single write, a transaction in two groups and one in a single group. All must succeed.
    #[track_caller]
    fn write(&mut self, headers: Headers) {
        let increment = RequestKind::ApplyOperation {
            operation: "1".into(),
            expiry: ExpiryPolicy::Never,
            condition: Condition::None,
        };
        let transaction = |numbers: [u32; 2], kind: &RequestKind| {
            let part = |number| TransactionPart {
                partition: Partition(number % 2),
                key: key(number),
                kind: kind.clone(),
            };
            RequestKind::Transact(Box::new(Transaction { parts: numbers.map(part).into() }))
        };
        let put = put("value");
        for kind in [transaction([0, 1], &increment), transaction([2, 4], &put), increment] {
            let is_first = headers == Headers::AttemptAndTime;
            let attempt = RequestAttempt {
                request_id: self.cluster.random_request_id(),
                digest: 1,
                sent_us: if is_first { self.cluster.now(0).wall_us } else { 0 },
                is_first,
            };
            let request = Request { partition: Partition(0), key: key(0), kind, attempt };
            let sent_ms = self.cluster.now_ms;
            let response = self.call(&request);
            let is_committed = matches!(response, Response::Transaction { is_committed: true, .. });
            assert!(is_committed || is_success(&response), "{response:?} for {request:?}");
            self.writes.push((request, response, sent_ms));
        }
        self.increment_count += 2;
    }

    /// Retries every write that may be retried. For ten minutes, the outcome must be replayed.
    #[track_caller]
    fn retry_all(&mut self) {
        for (mut request, original, sent_ms) in self.writes.clone() {
            let is_recent = self.cluster.now_ms < sent_ms + 10 * MINUTE_MS;
            if !is_recent && request.attempt.sent_us == 0 {
                continue;
            }
            request.attempt.is_first = false;
            let response = self.call(&request);
            if is_recent || response != Response::Rejected(Rejection::DedupRecordExpired) {
                assert_eq!(without_items(response), without_items(original), "{request:?}");
            }
        }
        let counter = item_value(call_node(&mut self.cluster, 0, &RequestKind::Get, 5_000));
        assert_eq!(counter, Some(self.increment_count.to_string().into()));
    }
}

/// Removes the returned items, which a replayed response omits.
fn without_items(response: Response) -> Response {
    match response {
        Response::Written { outcome, .. } => Response::written(outcome),
        Response::Transaction { is_committed, responses } => {
            let responses = responses.into_iter().map(|part| part.map(without_items)).collect();
            Response::Transaction { is_committed, responses }
        }
        other => other,
    }
}

fn short_step_affects_no_write(seeds: Range<u64>) {
    for seed in seeds {
        println!("seed {seed}");
        let mut scenario = Scenario::new([3, 1][seed as usize % 2], seed);
        let step_ms = [HOUR_MS, YEAR_MS, 5 * MINUTE_MS][seed as usize % 3];
        let exercise = |scenario: &mut Scenario| {
            scenario.write(Headers::AttemptAndTime);
            scenario.write(Headers::None);
            scenario.retry_all();
        };
        // Otherwise the groups are created while the clocks are wrong.
        if seed % 5 != 4 {
            scenario.wait(15 * MINUTE_MS);
            exercise(&mut scenario);
        }

        scenario.cluster.advance_wall_clocks(step_ms);
        scenario.restart_some();
        exercise(&mut scenario);
        let duration_ms = scenario.cluster.rng.below(9 * MINUTE_MS);
        scenario.wait(duration_ms);
        exercise(&mut scenario);

        scenario.cluster.rewind_wall_clocks(step_ms);
        scenario.restart_some();
        for _ in 0..3 {
            exercise(&mut scenario);
            scenario.wait(13 * MINUTE_MS);
        }
    }
}
seeded_tests!(short_step_affects_no_write, quick: 6, full: 30);

fn writes_resume_after_a_long_step(seeds: Range<u64>) {
    for seed in seeds {
        println!("seed {seed}");
        let mut scenario = Scenario::new([3, 1][seed as usize % 2], seed);
        let step_ms = [HOUR_MS, YEAR_MS][seed as usize / 2 % 2];
        scenario.cluster.advance_wall_clocks(step_ms);
        for _ in 0..8 {
            scenario.wait(4 * MINUTE_MS);
            scenario.write(Headers::AttemptAndTime);
        }

        scenario.cluster.rewind_wall_clocks(step_ms);
        scenario.restart_some();
        scenario.wait(15_000);
        let replica = &scenario.cluster.nodes[0].store.groups[&Partition(0)];
        assert!(replica.state.dedup_horizon_us > scenario.cluster.now(0).wall_us);
        let first_new_write = scenario.writes.len();

        // After a step of an hour, the clocks pass the timestamps of the expired writes again.
        for round in 0..18 {
            scenario.write(Headers::AttemptAndTime);
            if round >= 3 {
                scenario.write(Headers::None);
            }
            scenario.retry_all();
            scenario.wait(4 * MINUTE_MS);
        }
        let request_id = scenario.writes[first_new_write].0.attempt.request_id;
        let replica = &scenario.cluster.nodes[0].store.groups[&Partition(0)];
        assert!(!replica.dedup_records.contains_key(&request_id), "records still expire");
    }
}
seeded_tests!(writes_resume_after_a_long_step, quick: 4, full: 12);

#[test]
fn idle_nodes_notice_the_correction() {
    let mut cluster = three_node_cluster();
    cluster.advance_wall_clocks(HOUR_MS);
    assert!(is_success(&call_node(&mut cluster, 0, &put("ahead"), 1_000)));
    cluster.run_until(cluster.now_ms + 30_000);
    cluster.rewind_wall_clocks(HOUR_MS);
    cluster.run_until(cluster.now_ms + 2_000);
    for (index, node) in cluster.nodes.iter().enumerate() {
        let time_us = node.groups.as_ref().expect("the node runs").ctx.cluster_time_us;
        assert!(time_us.abs_diff(cluster.now(index).wall_us) < 1_000_000, "node {index}");
    }
}
