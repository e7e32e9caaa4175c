//! Tests that acknowledged writes survive, and that no dot is reused, when nodes are repeatedly
//! killed with writes in flight.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use crate::common::http::values;
use crate::common::{
    Cluster, ClusterConfig, HttpClient, Request, ResponseExt, item_url, wait_until,
};

const TABLE_CONFIG: &str = "[tables.raw]\nmax_siblings = 10000\n";
const KILL_COUNT: usize = 5;
/// Number of writes that must be acknowledged between two kills.
const WRITES_PER_KILL: usize = 40;
const WRITER_COUNT: usize = 4;
/// Number of items that all writers repeatedly write without a causal context.
const SHARED_ITEM_COUNT: usize = 3;

/// The (path, value) pairs of acknowledged writes.
type AcknowledgedWrites = Vec<(String, String)>;

/// Writes until stopped, alternating between unique items and blind writes to shared items. Returns
/// the acknowledged writes.
fn run_writer(
    http: &HttpClient,
    label: &str,
    w: usize,
    ack_count: &AtomicUsize,
    stop: &AtomicBool,
) -> AcknowledgedWrites {
    let mut acknowledged_writes = Vec::new();
    let mut round = 0;
    while !stop.load(Ordering::Relaxed) {
        let value = format!("{label} {round}");
        let path = match round % 2 {
            0 => item_url("raw", format!("{label}-{round}")),
            _ => item_url("raw", format!("blind-{}", round / 2 % SHARED_ITEM_COUNT)),
        };
        let request = Request::put(format!("{path}?w={w}"), value.clone());
        match http.try_send(request) {
            Ok(response) if response.status == 204 => {
                acknowledged_writes.push((path, value));
                ack_count.fetch_add(1, Ordering::Relaxed);
            }
            // A failed write has no durability guarantee, so it is not recorded.
            Ok(response) => {
                let status = response.status.as_u16();
                assert!(matches!(status, 503 | 504), "{}", response.problem().detail);
            }
            Err(_) => thread::yield_now(),
        }
        round += 1;
    }
    acknowledged_writes
}

/// Runs concurrent writers while calling `inject_fault` repeatedly. Returns all acknowledged
/// writes.
fn write_during_faults(
    targets: &[(HttpClient, usize)],
    mut inject_fault: impl FnMut(usize),
) -> AcknowledgedWrites {
    let (ack_count, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITER_COUNT)
            .map(|writer| {
                let (http, w) = &targets[writer % targets.len()];
                let (ack_count, stop) = (&ack_count, &stop);
                scope.spawn(move || {
                    run_writer(http, &format!("writer{writer}"), *w, ack_count, stop)
                })
            })
            .collect();
        for kill in 0..KILL_COUNT {
            let target = ack_count.load(Ordering::Relaxed) + WRITES_PER_KILL;
            wait_until("writes are acknowledged", || {
                ack_count.load(Ordering::Relaxed) >= target
                    || writers.iter().any(|w| w.is_finished())
            });
            inject_fault(kill);
        }
        stop.store(true, Ordering::Relaxed);
        let writer_results = writers.into_iter().map(|writer| writer.join().expect("a writer"));
        writer_results.flatten().collect()
    })
}

/// Asserts that every acknowledged value is stored exactly once, and that each item's dots are
/// unique.
fn assert_writes_durable(http: &HttpClient, query: &str, acknowledged_writes: &[(String, String)]) {
    let mut by_path: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (path, value) in acknowledged_writes {
        by_path.entry(path).or_default().push(value);
    }
    let mut items_with_siblings = 0;
    for (path, expected) in by_path {
        let response = http.get(&format!("{path}?siblings=true{query}")).assert_status(200);
        let siblings = response.siblings();
        let stored_values = values(&siblings);
        for value in &expected {
            let occurrences =
                stored_values.iter().filter(|stored| **stored == value.as_bytes()).count();
            assert_eq!(occurrences, 1, "{value:?} was acknowledged for {path}");
        }
        let mut dots: Vec<&str> = siblings.iter().map(|sibling| &*sibling.dot).collect();
        dots.sort_unstable();
        dots.dedup();
        assert_eq!(dots.len(), siblings.len(), "duplicate dot in {path}");
        items_with_siblings += usize::from(expected.len() > 1);
    }
    assert_eq!(items_with_siblings, SHARED_ITEM_COUNT, "every shared item must have siblings");
    assert!(acknowledged_writes.len() >= KILL_COUNT * WRITES_PER_KILL);
}

#[test]
fn single_node_keeps_acknowledged_writes_across_kills() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let acknowledged_writes = write_during_faults(&[(cluster.client(0).clone(), 1)], |_| {
        cluster.nodes[0].kill9();
        cluster.restart(0);
    });
    assert_writes_durable(cluster.client(0), "&r=1", &acknowledged_writes);
    // Restart once more, to show that the data is on disk and not only in memory.
    assert_eq!(cluster.nodes[0].stop().code(), Some(0));
    cluster.restart(0);
    assert_writes_durable(cluster.client(0), "&r=1", &acknowledged_writes);
}

#[test]
fn cluster_keeps_acknowledged_writes_across_kills() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let targets: Vec<(HttpClient, usize)> =
        [(0, 1), (1, 2), (2, 1), (0, 2)].map(|(node, w)| (cluster.client(node).clone(), w)).into();
    let acknowledged_writes = write_during_faults(&targets, |kill| {
        let node = kill % 3;
        cluster.nodes[node].kill9();
        cluster.restart(node);
    });
    // Kill all nodes at once, like a rack power failure except that unsynced writes survive.
    for node in &cluster.nodes {
        node.kill9();
    }
    cluster.start_all();
    cluster.wait_no_hints();
    for node in &cluster.nodes {
        assert_writes_durable(node.http(), "&r=all", &acknowledged_writes);
    }
}

#[test]
fn node_discards_corrupt_store_and_rejoins() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.expect_errors(&["file was quarantined", "corrupt WAL"]);
    let victim = &cluster.nodes[2];
    // With `w=2`, losing one replica loses no acknowledged write.
    let targets: Vec<(HttpClient, usize)> =
        [0, 1, 2].map(|node| (cluster.client(node).clone(), 2)).into();
    let acknowledged_writes = write_during_faults(&targets, |kill| {
        if kill % 2 == 0 {
            assert_eq!(victim.stop().code(), Some(0));
        } else {
            victim.kill9();
        }
        for entry in fs::read_dir(victim.data_dir()).expect("a data directory") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with("items-") && !name.contains(".damaged-") {
                let mut bytes = fs::read(&path).expect("reads");
                bytes.fill(0xa5);
                fs::write(&path, bytes).expect("writes");
            }
        }
        cluster.restart(2);
    });
    assert!(cluster.wait_healthy());
    cluster.wait_no_hints();
    let log = victim.log_text();
    assert_eq!(
        log.matches("file was quarantined").count(),
        KILL_COUNT * victim.database_files().len(),
        "{log}"
    );
    for node in &cluster.nodes {
        assert_writes_durable(node.http(), "&r=all", &acknowledged_writes);
    }
}

#[test]
fn node_exits_when_data_dir_disappears_and_rebuilds() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let victim = &cluster.nodes[2];
    let acknowledged_writes = write_during_faults(&[(cluster.client(2).clone(), 2)], |_| {
        // Rename the directory atomically; during a recursive delete, SQLite would recreate some
        // files.
        let moved_dir = cluster.dir().join("away");
        fs::rename(victim.data_dir(), &moved_dir).expect("move data directory");
        assert!(!victim.wait_for_exit().success(), "the node must exit with an error");
        fs::remove_dir_all(moved_dir).expect("remove data directory");
        cluster.restart(2);
    });
    cluster.wait_no_hints();
    for node in &cluster.nodes {
        assert_writes_durable(node.http(), "&r=all", &acknowledged_writes);
    }
}
