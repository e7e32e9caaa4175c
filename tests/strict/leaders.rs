//! Tests Raft leader failover: clients of the other nodes see a delay but no errors.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use super::*;

/// Enough items that every node is the Raft leader for some of them.
const ITEMS: usize = 12;
/// Number of writes that must succeed between two faults.
const BETWEEN: usize = 60;

/// Increments items with conditional writes through two nodes while `inject_faults` runs. Panics if
/// a request fails or an increment is lost or duplicated.
pub(super) fn count_up(cluster: &Cluster, through: [usize; 2], trouble: impl FnOnce(&dyn Fn())) {
    let is_over = AtomicBool::new(false);
    let done = AtomicUsize::new(0);
    thread::scope(|scope| {
        let (is_over, done) = (&is_over, &done);
        let clients: Vec<_> = (0..ITEMS)
            .map(|number| {
                let node = cluster.at(through[number % 2]);
                scope.spawn(move || {
                    let path = item("locks", format!("item-{number}"));
                    let mut last = node.put(&path, "0").is(204);
                    let mut count = 0_usize;
                    while !is_over.load(Ordering::Relaxed) {
                        let read = node.get(&format!("{path}?timeout_ms=60000")).is(200);
                        assert_eq!(read.text(), count.to_string());
                        assert_eq!(version(&read), version(&last));
                        count += 1;
                        let path = format!("{path}?timeout_ms=60000");
                        let next = put(&path, &count.to_string(), "if-match", &tag(&read));
                        last = node.send(next).is(204);
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        let wait = || {
            let from = done.load(Ordering::Relaxed);
            until("clients go on", || {
                let has_failed = clients.iter().any(|client| client.is_finished());
                has_failed || done.load(Ordering::Relaxed) >= from + BETWEEN
            });
        };
        wait();
        trouble(&wait);
        wait();
        is_over.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_killed_leader_is_a_pause() {
    let cluster = with_copies();
    count_up(&cluster, [0, 1], |wait| {
        cluster.nodes[2].kill9();
        wait();
        cluster.restart(2);
        wait();
    });
}

#[test]
fn a_leader_that_stops_hands_over() {
    let cluster = with_copies();
    count_up(&cluster, [1, 2], |wait| {
        assert!(cluster.nodes[0].stop().success());
        wait();
        cluster.restart(0);
        wait();
    });
}
