//! Tests a rolling restart behind a load balancer that runs health checks every two seconds, with
//! keep-alive clients that never retry.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use kinfold_client::Request;

use crate::common::{Cluster, Http, Plan, StopWhenDropped, item, until};

const LOOK: Duration = Duration::from_secs(2);
const CLIENTS: usize = 4;

/// A simulated load balancer: the health of each node, shared with the client threads.
struct Balancer {
    is_healthy: Vec<AtomicBool>,
    is_over: AtomicBool,
    served: AtomicU64,
}

impl Balancer {
    fn look(&self, nodes: &[Http]) {
        while !self.is_over.load(Ordering::Relaxed) {
            for (node, is_healthy) in nodes.iter().zip(&self.is_healthy) {
                let told = node.try_send(Request::get("/readyz"));
                let is_ready = told.is_ok_and(|told| told.status == 200);
                is_healthy.store(is_ready, Ordering::Relaxed);
            }
            thread::sleep(LOOK);
        }
    }

    fn is_healthy(&self, node: usize) -> bool {
        self.is_healthy[node].load(Ordering::Relaxed)
    }

    /// Sends requests until stopped, switching nodes only when the current one is unhealthy.
    /// Returns the errors.
    fn work(&self, client: usize, nodes: &[Http]) -> Vec<String> {
        let mut failures = Vec::new();
        let (mut node, mut round) = (client % nodes.len(), 0_u64);
        while !self.is_over.load(Ordering::Relaxed) {
            let others = (0..nodes.len()).map(|turn| (node + turn) % nodes.len());
            node = others.clone().find(|node| self.is_healthy(*node)).unwrap_or(node);
            round += 1;
            let path = item("raw", format!("{client}-{}", round % 50));
            for request in [Request::put(&path, round.to_string()), Request::get(&path)] {
                match nodes[node].try_send(request) {
                    Ok(reply) if reply.status.is_success() => {
                        self.served.fetch_add(1, Ordering::Relaxed);
                    }
                    Ok(reply) => failures.push(format!("{}: {}", reply.status, reply.problem())),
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
    let cluster = Cluster::start(3, Plan::with(settings));
    let balancer = Balancer {
        is_healthy: cluster.nodes.iter().map(|_| AtomicBool::new(true)).collect(),
        is_over: AtomicBool::new(false),
        served: AtomicU64::new(0),
    };
    let addresses = cluster.nodes.iter().map(|node| node.address());
    let addresses: Vec<String> = addresses.collect();
    // Each client has its own keep-alive connections.
    let connect = || -> Vec<Http> {
        let nodes = addresses.iter();
        nodes.map(|node| Http::at(std::slice::from_ref(node))).collect()
    };
    let failures: Vec<String> = thread::scope(|scope| {
        let _stop = StopWhenDropped(&balancer.is_over);
        scope.spawn(|| balancer.look(&connect()));
        let clients = (0..CLIENTS).map(|client| {
            let (balancer, connect) = (&balancer, &connect);
            scope.spawn(move || balancer.work(client, &connect()))
        });
        let clients: Vec<_> = clients.collect();
        for (index, node) in cluster.nodes.iter().enumerate() {
            assert_eq!(node.stop().code(), Some(0));
            cluster.restart(index);
            cluster.wait_no_hints();
            let served = balancer.served.load(Ordering::Relaxed);
            until("the load balancer sends clients there again, and they are served", || {
                balancer.is_healthy(index) && balancer.served.load(Ordering::Relaxed) > served + 100
            });
        }
        balancer.is_over.store(true, Ordering::Relaxed);
        let ended = clients.into_iter().map(|client| client.join());
        ended.flat_map(|failed| failed.expect("a client")).collect()
    });
    let served = balancer.served.load(Ordering::Relaxed);
    assert_eq!(failures, [""; 0], "of {served} requests");
    println!("{served} requests served");
}
