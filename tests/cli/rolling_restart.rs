//! Tests a rolling restart behind a load balancer that runs health checks every two seconds, with
//! keep-alive clients that never retry.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use kinfold_client::Request;

use crate::common::{Cluster, ClusterConfig, HttpClient, StopOnDrop, item_url, wait_until};

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CLIENT_COUNT: usize = 4;

/// A simulated load balancer: the health of each node, shared with the client threads.
struct LoadBalancer {
    is_healthy: Vec<AtomicBool>,
    stop: AtomicBool,
    successful_requests: AtomicU64,
}

impl LoadBalancer {
    fn run_health_checks(&self, nodes: &[HttpClient]) {
        while !self.stop.load(Ordering::Relaxed) {
            for (node, is_healthy) in nodes.iter().zip(&self.is_healthy) {
                let response = node.try_send(Request::get("/readyz"));
                let is_ready = response.is_ok_and(|response| response.status == 200);
                is_healthy.store(is_ready, Ordering::Relaxed);
            }
            thread::sleep(HEALTH_CHECK_INTERVAL);
        }
    }

    fn is_healthy(&self, node: usize) -> bool {
        self.is_healthy[node].load(Ordering::Relaxed)
    }

    /// Sends requests until stopped, switching nodes only when the current one is unhealthy.
    /// Returns the errors.
    fn run_client(&self, client: usize, nodes: &[HttpClient]) -> Vec<String> {
        let mut failures = Vec::new();
        let (mut node, mut round) = (client % nodes.len(), 0_u64);
        while !self.stop.load(Ordering::Relaxed) {
            let candidates = (0..nodes.len()).map(|offset| (node + offset) % nodes.len());
            node = candidates.clone().find(|node| self.is_healthy(*node)).unwrap_or(node);
            round += 1;
            let path = item_url("raw", format!("{client}-{}", round % 50));
            for request in [Request::put(&path, round.to_string()), Request::get(&path)] {
                match nodes[node].try_send(request) {
                    Ok(response) if response.status.is_success() => {
                        self.successful_requests.fetch_add(1, Ordering::Relaxed);
                    }
                    Ok(response) => {
                        failures.push(format!("{}: {}", response.status, response.problem()))
                    }
                    Err(error) => failures.push(error.to_string()),
                }
            }
            thread::sleep(Duration::from_millis(5));
        }
        failures
    }
}

#[test]
fn a_rolling_restart_fails_no_request() {
    let settings = "[serving]\nstop_delay = \"8s\"\n[tables.raw]\nreconciler = \"lww\"\n";
    let cluster = Cluster::start(3, ClusterConfig::from_toml(settings));
    let balancer = LoadBalancer {
        is_healthy: cluster.nodes.iter().map(|_| AtomicBool::new(true)).collect(),
        stop: AtomicBool::new(false),
        successful_requests: AtomicU64::new(0),
    };
    let addresses = cluster.seeds();
    // Each client has its own keep-alive connections.
    let connect = || -> Vec<HttpClient> {
        let nodes = addresses.iter();
        nodes.map(|node| HttpClient::new(std::slice::from_ref(node))).collect()
    };
    let failures: Vec<String> = thread::scope(|scope| {
        let _stop = StopOnDrop(&balancer.stop);
        scope.spawn(|| balancer.run_health_checks(&connect()));
        let clients = (0..CLIENT_COUNT).map(|client| {
            let (balancer, connect) = (&balancer, &connect);
            scope.spawn(move || balancer.run_client(client, &connect()))
        });
        let clients: Vec<_> = clients.collect();
        for (index, node) in cluster.nodes.iter().enumerate() {
            assert_eq!(node.stop().code(), Some(0));
            cluster.restart(index);
            cluster.wait_no_hints();
            let successful_requests = balancer.successful_requests.load(Ordering::Relaxed);
            wait_until("the load balancer sends clients there again, and they are served", || {
                balancer.is_healthy(index)
                    && balancer.successful_requests.load(Ordering::Relaxed)
                        > successful_requests + 100
            });
        }
        balancer.stop.store(true, Ordering::Relaxed);
        let results = clients.into_iter().map(|client| client.join());
        results.flat_map(|failed| failed.expect("a client")).collect()
    });
    let successful_requests = balancer.successful_requests.load(Ordering::Relaxed);
    assert_eq!(failures, [""; 0], "of {successful_requests} requests");
    println!("{successful_requests} requests served");
}
