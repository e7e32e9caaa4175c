//! Programs that look into a node's files while it runs, as operators do with `sqlite3`.
//!
//! SQLite lets the last program that has a database open delete its write-ahead log. So a node
//! must be seen to have its files open at every moment, or what it acknowledges is in no file.

use std::collections::BTreeMap;
use std::env;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rusqlite::{Connection, OpenFlags};

use crate::common::{Cluster, Expect, Plan, item};

/// Names the folder to look into, where this program is the other one.
const LOOKS_INTO: &str = "KINFOLD_TEST_LOOKS_INTO";
/// Values of [`LARGE`] bytes: enough for the log to be moved into the databases.
const VALUES: usize = 48;
const LARGE: usize = 1_000_000;

/// Looks into all databases of a folder, once or until it is killed.
fn look(folder: &Path, again: bool) {
    loop {
        let entries = std::fs::read_dir(folder).expect("a folder").flatten();
        let paths = entries.map(|entry| entry.path());
        for path in paths.filter(|path| path.extension().is_some_and(|ending| ending == "db")) {
            // As `sqlite3` opens it: the log may be emptied and deleted at its end.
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

/// Has another process look, in a test of this name. One that looks again and again ends when it is
/// killed, or when the folder goes.
fn look_from_outside(test: &str, folder: &Path, again: bool) -> Child {
    Command::new(env::current_exe().expect("this binary"))
        .args([test, "--exact"])
        .env(LOOKS_INTO, folder)
        .env("KINFOLD_TEST_LOOKS_AGAIN", if again { "1" } else { "" })
        .stdout(Stdio::null())
        .spawn()
        .expect("it was started before")
}

/// Whether this process is the one that looks; then it has.
fn is_outside() -> bool {
    let Some(folder) = env::var_os(LOOKS_INTO) else {
        return false;
    };
    let again = env::var("KINFOLD_TEST_LOOKS_AGAIN").is_ok_and(|again| !again.is_empty());
    look(Path::new(&folder), again);
    true
}

/// What a node alone acknowledged.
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
    // The log is moved into the databases amid these.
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
