//! Measures failover time when a Raft leader shuts down, is killed or hangs.
//!
//! One client repeatedly writes an item through a follower. No write may fail; the latency of the
//! slowest write is the failover time.

use std::thread;
use std::time::Duration;

use tokio::time::Instant;

use crate::common::{Cluster, HttpClient, Node, ResponseExt, wait_fully_replicated};
use crate::harness::NODE_COUNT;

const ITEM_PATH: &str = "/v1/tables/strict/items/one";
const WRITE_TIME_BEFORE_FAULT: Duration = Duration::from_millis(300);
const WRITE_TIME_AFTER_FAULT: Duration = Duration::from_secs(2);

/// Writes the item repeatedly across the fault, and returns the highest latency.
fn max_write_latency(follower: &HttpClient) -> Duration {
    let (start, mut slowest) = (Instant::now(), Duration::ZERO);
    while start.elapsed() < WRITE_TIME_BEFORE_FAULT + WRITE_TIME_AFTER_FAULT {
        let sent_at = Instant::now();
        follower.put(&format!("{ITEM_PATH}?timeout_ms=20000"), "1").assert_status(204);
        slowest = slowest.max(sent_at.elapsed());
    }
    slowest
}

/// Injects a fault into the leader while a client writes, then restarts that node. Returns the
/// highest write latency in milliseconds.
fn measure_failover(cluster: &Cluster, inject_fault: fn(&Node)) -> u128 {
    let explanation = cluster.client(0).get(&format!("{ITEM_PATH}?explain=true")).json_body();
    let index = cluster.node_index(explanation["leader"].as_str().expect("a leader"));
    let leader = &cluster.nodes[index];
    let follower = cluster.nodes[(index + 1) % NODE_COUNT].http();
    let writer = thread::spawn(|| max_write_latency(follower));
    thread::sleep(WRITE_TIME_BEFORE_FAULT);
    inject_fault(leader);
    let pause = writer.join().expect("no write fails");

    if leader.is_started() {
        leader.kill9();
    }
    leader.start();
    assert!(cluster.wait_healthy());
    wait_fully_replicated(&cluster.nodes[0]);
    pause.as_millis()
}

/// Measures and prints the failover time for each kind of leader failure.
pub fn measure(rounds: usize, cluster: &Cluster) {
    let stop: fn(&Node) = |node| assert!(node.stop().success());
    for (fault, label) in [(stop, "stops"), (Node::kill9, "is killed"), (Node::pause, "hangs")] {
        let mut pauses: Vec<u128> = (0..rounds).map(|_| measure_failover(cluster, fault)).collect();
        pauses.sort_unstable();
        println!("when the leader {label}, writes pause for {pauses:?} ms");
    }
}
