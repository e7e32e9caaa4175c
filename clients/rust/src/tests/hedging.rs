//! Tests request hedging with a simulated clock and simulated nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use hyper::{HeaderMap, StatusCode};
use tokio::time::Instant;

use crate::Reply;
use crate::endpoint_health::{EndpointHealth, HEDGE_RATIO, MAX_HEDGE_TOKENS, RequestClass};
use crate::retry_policy::{
    AttemptKind, PROBE_INTERVAL, PROBE_TIMEOUT, RequestProfile, RetryState, WRITE_PROBE_TIMEOUT,
};

/// Response time of a healthy node.
const BASE_LATENCY: Duration = Duration::from_millis(1);

const READ_PROFILE: RequestProfile = RequestProfile {
    kind: RequestClass::Read,
    is_write: false,
    is_item_write: false,
    body_bytes: 0,
    long_poll: Duration::ZERO,
    timeout: Duration::from_secs(10),
    retry_transient: true,
};

/// Three simulated nodes, any of which can be made to hang.
struct SimulatedCluster {
    now: Instant,
    health: EndpointHealth,
    hung_nodes: BTreeSet<usize>,
    attempted_nodes: Vec<usize>,
    probe_count: usize,
}

impl SimulatedCluster {
    fn new() -> Self {
        SimulatedCluster {
            now: Instant::now(),
            health: EndpointHealth::new(3),
            hung_nodes: BTreeSet::new(),
            attempted_nodes: Vec::new(),
            probe_count: 0,
        }
    }

    /// Simulates one call in which healthy nodes respond after `latency`, and returns its duration.
    fn send(&mut self, profile: RequestProfile, latency: Duration, status: u16) -> Duration {
        let started_at = self.now;
        let mut retry_state = RetryState::new(&self.health, profile, started_at, || 1.0);
        let (mut pending_responses, mut attempt_index) = (Vec::new(), 0);
        let order = || {
            let mut order = vec![0, 1, 2];
            order.sort_by_key(|node| self.health.is_suspected(*node));
            order
        };
        while let Some(step) = retry_state.next_step(self.now, order) {
            if let Some((node, attempt_kind)) = step.send {
                let latency = match attempt_kind {
                    AttemptKind::Request => {
                        self.attempted_nodes.push(node);
                        latency
                    }
                    AttemptKind::HealthProbe => {
                        self.probe_count += 1;
                        BASE_LATENCY
                    }
                };
                if !self.hung_nodes.contains(&node) {
                    pending_responses.push((self.now + latency, attempt_index));
                }
                attempt_index += 1;
            }
            pending_responses.sort();
            match pending_responses.first().copied() {
                Some((arrival, attempt)) if arrival <= step.wait_until => {
                    pending_responses.remove(0);
                    self.now = self.now.max(arrival);
                    let reply = Reply {
                        status: status.try_into().expect("a status"),
                        headers: HeaderMap::new(),
                        body: "".into(),
                    };
                    if retry_state.on_result(attempt, Ok(reply), self.now) {
                        break;
                    }
                }
                _ => self.now = step.wait_until,
            }
        }
        self.now - started_at
    }
}

#[test]
fn hung_node_delays_request_by_small_multiple_of_latency() {
    for (kind, probe_timeout) in
        [(RequestClass::Read, Duration::ZERO), (RequestClass::Write, WRITE_PROBE_TIMEOUT)]
    {
        let is_write = kind == RequestClass::Write;
        let profile = RequestProfile { kind, is_write, ..READ_PROFILE };
        let mut cluster = SimulatedCluster::new();
        for _ in 0..30 {
            cluster.send(profile, BASE_LATENCY, 200);
        }
        cluster.hung_nodes.insert(0);
        cluster.attempted_nodes.clear();
        let elapsed = (0..30).map(|_| cluster.send(profile, BASE_LATENCY, 200));
        assert!(elapsed.max() <= Some(Duration::from_millis(5) + probe_timeout + 2 * BASE_LATENCY));
        let attempts_on_hung_node = cluster.attempted_nodes.iter().filter(|node| **node == 0);
        assert_eq!(
            attempts_on_hung_node.count(),
            1,
            "the hung node is avoided after the first timeout"
        );
    }
}

#[test]
fn hedging_budget_limits_extra_load_on_slow_cluster() {
    let (mut cluster, count) = (SimulatedCluster::new(), 200);
    for _ in 0..count {
        cluster.send(READ_PROFILE, BASE_LATENCY, 200);
    }
    cluster.attempted_nodes.clear();
    for iteration in 0..count {
        // Double the latency each time the client's estimate has adapted.
        cluster.send(READ_PROFILE, Duration::from_millis(50 << (iteration / 40)), 200);
    }
    assert!(cluster.attempted_nodes.len() > count, "some requests are hedged");
    let max_attempts = count as f64 * (1.0 + HEDGE_RATIO) + MAX_HEDGE_TOKENS;
    assert!(
        cluster.attempted_nodes.len() as f64 <= max_attempts,
        "{}",
        cluster.attempted_nodes.len()
    );
}

#[test]
fn long_poll_detects_hung_node() {
    let long_poll = RequestProfile {
        kind: RequestClass::Bulk,
        long_poll: Duration::from_secs(30),
        ..READ_PROFILE
    };
    let mut cluster = SimulatedCluster::new();
    cluster.send(long_poll, Duration::from_millis(29_500), 200);
    // A healthy node passes the probes during the long poll, so there is no failover.
    assert_eq!((cluster.attempted_nodes.len(), cluster.probe_count), (1, 29));
    cluster.hung_nodes.insert(0);
    let elapsed = cluster.send(long_poll, BASE_LATENCY, 200);
    assert_eq!(cluster.attempted_nodes, [0, 0, 1]);
    assert!(elapsed <= PROBE_INTERVAL + PROBE_TIMEOUT + 2 * BASE_LATENCY, "{elapsed:?}");
}

#[test]
fn slow_write_to_live_node_is_not_hedged() {
    for kind in [RequestClass::Write, RequestClass::Operate, RequestClass::Bulk] {
        let write = RequestProfile { kind, is_write: true, ..READ_PROFILE };
        let mut cluster = SimulatedCluster::new();
        for _ in 0..30 {
            cluster.send(write, BASE_LATENCY, 200);
        }
        cluster.attempted_nodes.clear();
        cluster.send(write, Duration::from_secs(5), 200);
        assert_eq!(cluster.attempted_nodes.len(), 1);
        cluster.hung_nodes.insert(0);
        assert!(cluster.send(write, BASE_LATENCY, 200) < Duration::from_secs(2));
    }
}

#[test]
fn late_response_of_a_starting_node_does_not_end_its_hedge() {
    let (health, now) = (EndpointHealth::new(2), Instant::now());
    let profile = RequestProfile { retry_transient: false, ..READ_PROFILE };
    let mut retry_state = RetryState::new(&health, profile, now, || 1.0);
    let hedge_at = retry_state.next_step(now, || vec![0, 1]).expect("an attempt").wait_until;
    let hedge = retry_state.next_step(hedge_at, Vec::new).and_then(|step| step.send);
    assert!(matches!(hedge, Some((1, AttemptKind::Request))));

    let reply = |status, headers| Ok(Reply { status, headers, body: "".into() });
    let mut starting = HeaderMap::new();
    starting.insert("kinfold-starting", "true".parse().expect("a header"));
    assert!(!retry_state.on_result(0, reply(StatusCode::SERVICE_UNAVAILABLE, starting), hedge_at));
    assert!(retry_state.next_step(hedge_at, Vec::new).is_some());
    assert!(retry_state.on_result(1, reply(StatusCode::OK, HeaderMap::new()), hedge_at));
}
