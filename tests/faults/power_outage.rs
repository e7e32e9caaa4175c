//! Tests a simultaneous power loss of all nodes while clients write to both table types.
//!
//! The disks fail first: no fsync completes any more, so a node that acknowledges a write too early
//! has time to do so. The nodes are then killed, and their SQLite files lose all unsynced writes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use super::shim::{FaultShim, Fsync, shim_available};
use super::stored_keys::{stored_keys, unique_key};
use super::undo_log::revert_unsynced_writes;
use crate::common::{
    Cluster, ClusterConfig, Node, Request, ResponseExt, StopOnDrop, item_url,
    wait_fully_replicated, wait_until,
};

/// The tables, each named after its consistency.
const TABLES: [&str; 2] = ["eventual", "strict"];
/// The default write quorum.
const WRITE_QUORUM: usize = 2;
/// Outages in a row. The later ones hit files that have been through crash recovery.
const OUTAGES: usize = 3;
/// Number of acknowledged writes per writer before an outage.
const WRITES_BEFORE_OUTAGE: usize = 25;

/// An acknowledged write, as its table and key.
type Write = (&'static str, String);

/// Returns the value of an item. It spans several database pages.
fn value(key: &str) -> String {
    key.to_uppercase().repeat(600)
}

/// A client that writes new items to one table through one node.
struct Writer<'c> {
    node: &'c Node,
    table: &'static str,
    attempts: AtomicUsize,
    successes: AtomicUsize,
}

impl<'c> Writer<'c> {
    fn new(node: &'c Node, table: &'static str) -> Self {
        Writer { node, table, attempts: AtomicUsize::new(0), successes: AtomicUsize::new(0) }
    }

    fn run(&self, stop: &AtomicBool) -> Vec<Write> {
        let mut writes = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let key = unique_key();
            let url = format!("{}?timeout_ms=1000", item_url(self.table, &key));
            let result = self.node.http().try_send(Request::put(url, value(&key)));
            if result.is_ok_and(|response| response.status == 204) {
                writes.push((self.table, key));
                self.successes.fetch_add(1, Ordering::Relaxed);
            }
            self.attempts.fetch_add(1, Ordering::Relaxed);
        }
        writes
    }
}

/// Waits until each counter has grown by `increase`.
fn wait_for_increase<'w>(counters: impl Iterator<Item = &'w AtomicUsize>, increase: usize) {
    let targets: Vec<_> =
        counters.map(|counter| (counter, counter.load(Ordering::Relaxed) + increase)).collect();
    wait_until("the writers make progress", || {
        targets.iter().all(|(counter, target)| counter.load(Ordering::Relaxed) >= *target)
    });
}

fn start_cluster() -> (Cluster, Vec<FaultShim>) {
    let cluster = Cluster::prepare(3, ClusterConfig::default());
    let disks: Vec<_> =
        cluster.nodes.iter().map(|node| FaultShim::attach(node, cluster.dir())).collect();
    disks.iter().for_each(FaultShim::track_unsynced_writes);
    cluster.start_all();
    for table in TABLES {
        let settings = format!(r#"{{"consistency":"{table}"}}"#);
        cluster.client(0).put(&format!("/v1/tables/{table}"), settings).assert_status(201);
    }
    cluster.nodes.iter().for_each(wait_fully_replicated);
    (cluster, disks)
}

/// Cuts the power under load, and returns the acknowledged writes.
fn write_until_outage(cluster: &Cluster, disks: &[FaultShim]) -> Vec<Write> {
    let nodes = cluster.nodes.iter();
    let writers: Vec<_> =
        nodes.flat_map(|node| TABLES.map(|table| Writer::new(node, table))).collect();
    let stop = AtomicBool::new(false);
    let writes = thread::scope(|scope| {
        let stop_writers = StopOnDrop(&stop);
        let threads: Vec<_> =
            writers.iter().map(|writer| scope.spawn(|| writer.run(&stop))).collect();
        wait_for_increase(writers.iter().map(|writer| &writer.successes), WRITES_BEFORE_OUTAGE);

        disks.iter().for_each(|disk| disk.set_fsync(Fsync::Hangs));
        // Each writer's second attempt starts after the disks have failed.
        wait_for_increase(writers.iter().map(|writer| &writer.attempts), 2);
        drop(stop_writers);
        cluster.nodes.iter().for_each(Node::kill9);
        threads.into_iter().flat_map(|thread| thread.join().expect("a writer")).collect()
    });
    let dropped: usize =
        disks.iter().map(|disk| revert_unsynced_writes(&disk.undo_log_path())).sum();
    assert!(dropped > 0, "the outage must interrupt some writes");
    disks.iter().for_each(|disk| disk.set_fsync(Fsync::Works));
    writes
}

/// Returns the writes that are on fewer disks than their quorum.
fn below_quorum<'w>(cluster: &Cluster, writes: &'w [Write]) -> Vec<&'w Write> {
    let disks: Vec<_> = cluster.nodes.iter().map(stored_keys).collect();
    let replicas = |key| disks.iter().filter(|keys| keys.contains(key)).count();
    writes.iter().filter(|(_, key)| replicas(key) < WRITE_QUORUM).collect()
}

/// Starts all nodes, and returns the writes that a read does not find.
fn missing_after_restart<'w>(cluster: &Cluster, writes: &'w [Write]) -> Vec<&'w Write> {
    cluster.start_all();
    cluster.nodes.iter().for_each(wait_fully_replicated);
    let is_missing = |(table, key): &&Write| {
        let response = cluster.client(0).get(&format!("{}?timeout_ms=60000", item_url(table, key)));
        response.status == 404 || response.assert_status(200).text() != value(key)
    };
    writes.iter().filter(is_missing).collect()
}

#[test]
fn power_loss_of_all_nodes_loses_no_acknowledged_write() {
    if !shim_available() {
        return;
    }
    let (cluster, disks) = start_cluster();
    let mut writes = Vec::new();
    for _ in 0..OUTAGES {
        writes.extend(write_until_outage(&cluster, &disks));
        assert_eq!(below_quorum(&cluster, &writes), Vec::<&Write>::new());
        assert_eq!(missing_after_restart(&cluster, &writes), Vec::<&Write>::new());
    }
}

/// The control: both checks detect the loss if nodes acknowledge writes that are not synced.
#[test]
fn power_loss_loses_writes_if_disks_ignore_fsync() {
    if !shim_available() {
        return;
    }
    let (cluster, disks) = start_cluster();
    disks.iter().for_each(|disk| disk.set_fsync(Fsync::IsIgnored));
    let writes = write_until_outage(&cluster, &disks);
    let tables: BTreeSet<&str> = writes.iter().map(|(table, _)| *table).collect();
    assert_eq!(tables, TABLES.into());
    assert_eq!(below_quorum(&cluster, &writes).len(), writes.len());
    assert_eq!(missing_after_restart(&cluster, &writes).len(), writes.len());
}
