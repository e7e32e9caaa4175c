//! Tests Raft leader failover: clients of the other nodes see a delay but no errors.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use super::*;

/// Enough items that every node is the Raft leader for some of them.
const ITEM_COUNT: usize = 12;
/// Number of writes that must succeed between two faults.
const WRITES_BETWEEN_FAULTS: usize = 60;

/// Increments items with conditional writes through two nodes while `inject_faults` runs. Panics if
/// a request fails or an increment is lost or duplicated.
pub(super) fn increment_during_faults(
    cluster: &Cluster,
    client_nodes: [usize; 2],
    inject_faults: impl FnOnce(&dyn Fn()),
) {
    let stop = AtomicBool::new(false);
    let completed_writes = AtomicUsize::new(0);
    thread::scope(|scope| {
        let (stop, completed_writes) = (&stop, &completed_writes);
        let clients: Vec<_> = (0..ITEM_COUNT)
            .map(|number| {
                let node = cluster.client(client_nodes[number % 2]);
                scope.spawn(move || {
                    let path = item_url("locks", format!("item-{number}"));
                    let mut last_write = node.put(&path, "0").assert_status(204);
                    let mut count = 0_usize;
                    while !stop.load(Ordering::Relaxed) {
                        let read = node.get(&format!("{path}?timeout_ms=60000")).assert_status(200);
                        assert_eq!(read.text(), count.to_string());
                        assert_eq!(item_version(&read), item_version(&last_write));
                        count += 1;
                        let path = format!("{path}?timeout_ms=60000");
                        let next =
                            put_with_header(&path, &count.to_string(), "if-match", &etag(&read));
                        last_write = node.send(next).assert_status(204);
                        completed_writes.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        let wait_for_progress = || {
            let start_count = completed_writes.load(Ordering::Relaxed);
            wait_until("clients make progress", || {
                let has_failed = clients.iter().any(|client| client.is_finished());
                has_failed
                    || completed_writes.load(Ordering::Relaxed)
                        >= start_count + WRITES_BETWEEN_FAULTS
            });
        };
        wait_for_progress();
        inject_faults(&wait_for_progress);
        wait_for_progress();
        stop.store(true, Ordering::Relaxed);
    });
}

#[test]
fn leader_crash_causes_no_client_errors() {
    let cluster = start_replicated_cluster();
    increment_during_faults(&cluster, [0, 1], |wait_for_progress| {
        cluster.nodes[2].kill9();
        wait_for_progress();
        cluster.restart(2);
        wait_for_progress();
    });
}

#[test]
fn graceful_shutdown_transfers_leadership() {
    let cluster = start_replicated_cluster();
    increment_during_faults(&cluster, [1, 2], |wait_for_progress| {
        assert!(cluster.nodes[0].stop().success());
        wait_for_progress();
        cluster.restart(0);
        wait_for_progress();
    });
}
