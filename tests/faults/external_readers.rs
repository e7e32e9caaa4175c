//! Tests that opening a running node's databases from another process, as operators do with
//! `sqlite3`, loses no writes.
//!
//! SQLite deletes the WAL when the last connection closes. A node must therefore hold its file
//! locks at all times; otherwise it would acknowledge writes into a deleted WAL.

use std::collections::BTreeMap;
use std::env;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rusqlite::{Connection, OpenFlags};

use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url};

/// Environment variable that makes this binary act as the external reader of the named directory.
const READER_DIR_ENV: &str = "KINFOLD_TEST_READER_DIR";
/// Number of large values to write: enough to trigger a WAL checkpoint.
const LARGE_VALUE_COUNT: usize = 48;
const LARGE_VALUE_BYTES: usize = 1_000_000;

/// Queries every database in a directory, once or (with `repeat`) until killed.
fn query_databases(dir: &Path, repeat: bool) {
    loop {
        let entries = std::fs::read_dir(dir).expect("a directory").flatten();
        let paths = entries.map(|entry| entry.path());
        for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "db"))
        {
            // Open read-write like `sqlite3`, so that closing may checkpoint and delete the WAL.
            let flags = OpenFlags::SQLITE_OPEN_READ_WRITE;
            let row_count = Connection::open_with_flags(&path, flags).and_then(|connection| {
                connection.query_row("SELECT count(*) FROM items", [], |row| row.get::<_, i64>(0))
            });
            assert!(row_count.is_ok() || repeat, "{}: {row_count:?}", path.display());
        }
        if !repeat {
            return;
        }
    }
}

/// Re-executes the current test as an external reader process. With `repeat`, it runs until it is
/// killed or the directory is removed.
fn spawn_external_reader(dir: &Path, repeat: bool) -> Child {
    let thread = std::thread::current();
    let test = thread.name().expect("the test runner names the thread after the test");
    Command::new(env::current_exe().expect("this binary"))
        .args([test, "--exact"])
        .env(READER_DIR_ENV, dir)
        .env("KINFOLD_TEST_READER_REPEATS", if repeat { "1" } else { "" })
        .stdout(Stdio::piped())
        .spawn()
        .expect("spawn reader")
}

/// If this process is the external reader, runs its queries and returns true.
fn run_if_reader_process() -> bool {
    let Some(dir) = env::var_os(READER_DIR_ENV) else {
        return false;
    };
    let repeat = env::var("KINFOLD_TEST_READER_REPEATS").is_ok_and(|repeat| !repeat.is_empty());
    query_databases(Path::new(&dir), repeat);
    true
}

/// The values that a single node has acknowledged, keyed by URL path.
#[derive(Default)]
struct AcknowledgedWrites(BTreeMap<String, String>);

impl AcknowledgedWrites {
    #[track_caller]
    fn put(&mut self, cluster: &Cluster, count: usize, bytes: usize) {
        for _ in 0..count {
            let number = self.0.len();
            let path = item_url("raw", format!("k{number}"));
            let value = format!("{number}-{}", "x".repeat(bytes));
            cluster.client(0).put(&path, value.clone()).assert_status(204);
            self.0.insert(path, value);
        }
    }

    #[track_caller]
    fn check(&self, cluster: &Cluster) {
        for (path, value) in &self.0 {
            assert!(&cluster.client(0).get_text(path) == value, "{path}");
        }
    }
}

fn single_node_cluster() -> Cluster {
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    cluster.start_all();
    cluster
}

#[test]
fn external_reader_causes_no_write_loss() {
    if run_if_reader_process() {
        return;
    }
    let cluster = single_node_cluster();
    let node = &cluster.nodes[0];
    let mut acknowledged_writes = AcknowledgedWrites::default();
    acknowledged_writes.put(&cluster, 10, 100);
    let reader = spawn_external_reader(&node.data_dir(), false).wait_with_output();
    let report = String::from_utf8(reader.expect("a child").stdout).expect("UTF-8 output");
    assert!(report.contains("ok. 1 passed"), "the reader did not query the databases: {report}");
    acknowledged_writes.put(&cluster, 50, 100);
    node.kill9();
    cluster.restart(0);
    acknowledged_writes.check(&cluster);
}

#[test]
fn external_reader_during_restarts_causes_no_write_loss() {
    if run_if_reader_process() {
        return;
    }
    let cluster = single_node_cluster();
    // A reader that closes the database of a killed node merges the WAL and deletes it. The node
    // cannot distinguish that from an incomplete copy, so it reports a possible loss.
    cluster.expect_errors(&["the WAL is missing after a crash", "data loss: "]);
    let node = &cluster.nodes[0];
    let cluster_id = || node.try_cluster_status().expect("the node is running")["cluster"].clone();
    let mut acknowledged_writes = AcknowledgedWrites::default();
    acknowledged_writes.put(&cluster, 10, 100);
    let original_id = cluster_id();
    let mut reader = spawn_external_reader(&node.data_dir(), true);
    // These writes trigger a WAL checkpoint.
    acknowledged_writes.put(&cluster, LARGE_VALUE_COUNT, LARGE_VALUE_BYTES);
    for is_killed in [true, false, true] {
        acknowledged_writes.put(&cluster, 20, 100);
        if is_killed {
            node.kill9();
        } else {
            assert_eq!(node.stop().code(), Some(0));
        }
        cluster.restart(0);
        acknowledged_writes.check(&cluster);
        assert_eq!(cluster_id(), original_id, "the cluster id must survive the restart");
    }
    assert_eq!(reader.try_wait().expect("a child"), None, "the reader exited early");
    reader.kill().expect("kill reader");
    reader.wait().expect("a child");
}
