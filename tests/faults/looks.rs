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

use crate::common::{Cluster, Expect, Plan, item};

/// Environment variable that makes this binary act as the external reader of the named directory.
const LOOKS_INTO: &str = "KINFOLD_TEST_LOOKS_INTO";
/// Number of large values to write: enough to trigger a WAL checkpoint.
const VALUES: usize = 48;
const LARGE: usize = 1_000_000;

/// Queries every database in a directory, once or (with `repeat`) until killed.
fn look(folder: &Path, again: bool) {
    loop {
        let entries = std::fs::read_dir(folder).expect("a folder").flatten();
        let paths = entries.map(|entry| entry.path());
        for path in paths.filter(|path| path.extension().is_some_and(|ending| ending == "db")) {
            // Open read-write like `sqlite3`, so that closing may checkpoint and delete the WAL.
            let flags = OpenFlags::SQLITE_OPEN_READ_WRITE;
            let counted = Connection::open_with_flags(&path, flags).and_then(|connection| {
                connection.query_row("SELECT count(*) FROM items", [], |row| row.get::<_, i64>(0))
            });
            assert!(counted.is_ok() || again, "{}: {counted:?}", path.display());
        }
        if !again {
            return;
        }
    }
}

/// Re-executes the named test as an external reader process. With `repeat`, it runs until it is
/// killed or the directory is removed.
fn look_from_outside(test: &str, folder: &Path, again: bool) -> Child {
    Command::new(env::current_exe().expect("this binary"))
        .args([test, "--exact"])
        .env(LOOKS_INTO, folder)
        .env("KINFOLD_TEST_LOOKS_AGAIN", if again { "1" } else { "" })
        .stdout(Stdio::null())
        .spawn()
        .expect("it was started before")
}

/// If this process is the external reader, runs its queries and returns true.
fn is_outside() -> bool {
    let Some(folder) = env::var_os(LOOKS_INTO) else {
        return false;
    };
    let again = env::var("KINFOLD_TEST_LOOKS_AGAIN").is_ok_and(|again| !again.is_empty());
    look(Path::new(&folder), again);
    true
}

/// The values that a single node has acknowledged, keyed by URL path.
#[derive(Default)]
struct Acknowledged(BTreeMap<String, String>);

impl Acknowledged {
    #[track_caller]
    fn put(&mut self, cluster: &Cluster, count: usize, bytes: usize) {
        for _ in 0..count {
            let number = self.0.len();
            let path = item("raw", format!("k{number}"));
            let value = format!("{number}-{}", "x".repeat(bytes));
            cluster.at(0).put(&path, value.clone()).is(204);
            self.0.insert(path, value);
        }
    }

    #[track_caller]
    fn check(&self, cluster: &Cluster) {
        for (path, value) in &self.0 {
            assert!(&cluster.at(0).get(path).is(200).text() == value, "{path}");
        }
    }
}

fn lone() -> Cluster {
    let cluster = Cluster::prepare(1, Plan::with("[tables.raw]\nn = 1\n"));
    cluster.start_all();
    cluster
}

#[test]
fn a_look_into_a_running_nodes_files_costs_no_write() {
    if is_outside() {
        return;
    }
    let cluster = lone();
    let node = &cluster.nodes[0];
    let mut acknowledged = Acknowledged::default();
    acknowledged.put(&cluster, 10, 100);
    let test = "looks::a_look_into_a_running_nodes_files_costs_no_write";
    let looked = look_from_outside(test, &node.data_dir(), false).wait();
    assert!(looked.expect("a child").success());
    acknowledged.put(&cluster, 50, 100);
    node.kill9();
    cluster.restart(0);
    acknowledged.check(&cluster);
}

#[test]
fn looks_while_a_node_starts_works_and_ends_cost_no_write() {
    if is_outside() {
        return;
    }
    let cluster = lone();
    let node = &cluster.nodes[0];
    let identity = || node.try_view().expect("it runs")["cluster"].clone();
    let mut acknowledged = Acknowledged::default();
    acknowledged.put(&cluster, 10, 100);
    let first = identity();
    let test = "looks::looks_while_a_node_starts_works_and_ends_cost_no_write";
    let mut looker = look_from_outside(test, &node.data_dir(), true);
    // These writes trigger a WAL checkpoint.
    acknowledged.put(&cluster, VALUES, LARGE);
    for is_killed in [true, false, true] {
        acknowledged.put(&cluster, 20, 100);
        if is_killed {
            node.kill9();
        } else {
            assert_eq!(node.stop().code(), Some(0));
        }
        cluster.restart(0);
        acknowledged.check(&cluster);
        assert_eq!(identity(), first, "it knows itself again");
    }
    looker.kill().expect("it looks until now");
    looker.wait().expect("a child");
}
