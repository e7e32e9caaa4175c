//! Tests nodes with full disks and failing fsync.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use rusqlite::{Connection, OpenFlags};

use super::isolation::{isolated, loopback, run};
use super::shim::{Shim, available};
use super::workload::{TABLES, heal_and_judge, work_under};
use crate::common::{Cluster, Expect, Http, Plan, Request, eventually, item, until};

/// Number of operations that must succeed between two faults.
const BETWEEN: usize = 60;
/// Exit code of a node after an fsync failure.
const EXIT_FAILED_SYNC: i32 = 74;
/// Size of each value written to fill the disk.
const VALUE_BYTES: usize = 8 << 10;

/// A single-replica table, so that no other node can mask a disk fault.
const LONE: &str = "[tables.raw]\nn = 1\nr = 1\nw = 1\n";

/// Writes values and records which were acknowledged and which were rejected.
#[derive(Default)]
struct Told {
    stored: BTreeMap<String, String>,
    refused: Vec<String>,
    next: usize,
}

impl Told {
    /// Writes the next value. Returns false if it was rejected because the disk is full.
    #[track_caller]
    fn put(&mut self, http: &Http) -> bool {
        let path = item("raw", format!("k{}", self.next));
        let value = format!("{}-{}", self.next, "x".repeat(VALUE_BYTES));
        self.next += 1;
        let reply = http.put(&path, value.clone());
        if reply.status == 204 {
            self.stored.insert(path, value);
            return true;
        }
        let detail = reply.refused(507, "storage_full");
        assert!(detail.contains("full"), "{detail}");
        self.refused.push(path);
        false
    }

    /// Asserts that all acknowledged values are readable and that no rejected value was stored.
    #[track_caller]
    fn check(&self, http: &Http) {
        for (path, value) in &self.stored {
            assert_eq!(&http.get(path).is(200).text(), value, "{path}");
        }
        for path in &self.refused {
            http.get(path).refused(404, "not_found");
        }
    }
}

/// Runs SQLite's integrity check on each database in a data directory.
#[track_caller]
fn check_integrity(data_dir: &Path) {
    let mut files = 0;
    for entry in fs::read_dir(data_dir).expect("a data directory") {
        let path = entry.expect("an entry").path();
        if path.extension().is_some_and(|extension| extension == "db") {
            let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
            let connection = Connection::open_with_flags(&path, flags).expect("it opens");
            let said: String = connection
                .query_row("PRAGMA integrity_check", [], |row| row.get(0))
                .expect("it is checked");
            assert_eq!(said, "ok", "{}", path.display());
            files += 1;
        }
    }
    assert!(files > 0, "{} holds no database", data_dir.display());
}

/// Repeatedly fills and frees a single node's disk, and checks that it keeps its data and resumes
/// writing.
fn a_full_disk_comes_and_goes(cluster: &Cluster, set_full: impl Fn(bool)) {
    let http = cluster.at(0);
    let mut told = Told::default();
    for _ in 0..2 {
        for _ in 0..20 {
            assert!(told.put(http));
        }
        set_full(true);
        // Writes may still succeed while the database files have free pages.
        eventually("the disk is full", || {
            if told.put(http) {
                Err(format!("{} values were stored", told.stored.len()))
            } else {
                Ok(())
            }
        });
        for _ in 0..20 {
            told.put(http);
        }
        told.check(http);
        set_full(false);
        eventually("there is room again", || told.put(http).then_some(()).ok_or("507".to_owned()));
        told.check(http);
    }
    println!("a full disk: {} stored, {} refused with 507", told.stored.len(), told.refused.len());
    // A crash while the disk is full must not lose data either.
    set_full(true);
    eventually("the disk is full", || if told.put(http) { Err(String::new()) } else { Ok(()) });
    let node = &cluster.nodes[0];
    node.kill9();
    node.start();
    let serves = eventually("it serves from a full disk, or says that it cannot", || {
        match node.not_ready() {
            None => Ok(true),
            Some(_) if node.has_ended() => Ok(false),
            Some(reason) => Err(reason),
        }
    });
    println!("a restart on a full disk: the node serves: {serves}");
    if serves {
        told.check(http);
        set_full(false);
    } else {
        let said = node.said();
        let last = said.lines().last().unwrap_or_default();
        let says_why = last.contains("no room") || last.contains("full") || last.contains("items-");
        assert!(says_why, "it says why, or where: {last}");
        set_full(false);
        node.start();
        node.wait_ready();
    }
    eventually("there is room again", || told.put(http).then_some(()).ok_or("507".to_owned()));
    told.check(http);
    assert_eq!(node.stop().code(), Some(0));
    check_integrity(&node.data_dir());
}

#[test]
fn a_full_disk_refuses_writes_and_serves_reads() {
    if !available() {
        return;
    }
    let cluster = Cluster::prepare(1, Plan::with(LONE));
    let shim = Shim::under(&cluster.nodes[0], cluster.dir());
    cluster.start_all();
    a_full_disk_comes_and_goes(&cluster, |full| shim.no_space(full));
}

/// Fills a file system with a ballast file, or removes that file.
fn set_full(folder: &Path, full: bool) {
    let ballast = folder.join("ballast");
    if !full {
        fs::remove_file(ballast).expect("it goes");
        return;
    }
    let mut file = File::create(ballast).expect("a file");
    let zeros = vec![0; 64 << 10];
    // Finish with page-sized writes, so that no free page remains.
    for length in [zeros.len(), 4 << 10] {
        while file.write_all(&zeros[..length]).is_ok() {}
    }
}

#[test]
fn a_full_file_system_refuses_writes_and_serves_reads() {
    let name = "disks::a_full_file_system_refuses_writes_and_serves_reads";
    let mount = ["mount", "-t", "tmpfs", "none", "/mnt"];
    if !isolated(name, &[&mount, &["ip", "link"]]) {
        return;
    }
    loopback();
    let cluster = Cluster::prepare(1, Plan::with(LONE));
    let data_dir = cluster.nodes[0].data_dir();
    fs::create_dir_all(&data_dir).expect("a folder");
    let at = data_dir.to_str().expect("a path of text");
    run("mount", &["-t", "tmpfs", "-o", "size=64m", "none", at]);
    cluster.start_all();
    a_full_disk_comes_and_goes(&cluster, |full| set_full(&data_dir, full));
    run("umount", &[at]);
}

#[test]
fn a_disk_that_values_have_filled_is_emptied_by_deletions() {
    let name = "disks::a_disk_that_values_have_filled_is_emptied_by_deletions";
    let mount = ["mount", "-t", "tmpfs", "none", "/mnt"];
    if !isolated(name, &[&mount, &["ip", "link"]]) {
        return;
    }
    loopback();
    let toml = "reap_after = \"10s\"\n[tables.raw]\nn = 1\n[tables.other]\nn = 1\n";
    let cluster = Cluster::prepare(1, Plan::with(toml));
    let data_dir = cluster.nodes[0].data_dir();
    fs::create_dir_all(&data_dir).expect("a folder");
    let at = data_dir.to_str().expect("a path of text");
    run("mount", &["-t", "tmpfs", "-o", "size=80m", "none", at]);
    cluster.start_all();
    let http = cluster.at(0);
    let value = "x".repeat(100_000);
    let mut stored = 0;
    while http.put(&item("raw", format!("k{stored}")), value.clone()).status == 204 {
        stored += 1;
    }
    assert!(stored > 200, "{stored} values filled the disk");
    for key in 0..stored / 2 {
        http.delete(&item("raw", format!("k{key}"))).is(204);
    }
    let path = "/v1/tables/raw?confirm=raw";
    http.delete(path).is(204);
    // Write half of the original volume, which only fits if the freed space is reused.
    let mut again = 0;
    until("the room of what was deleted is there again", || {
        let path = item("other", format!("k{again}"));
        again += usize::from(http.put(&path, value.clone()).status == 204);
        again == stored / 2
    });
    run("umount", &["-l", at]);
}

#[test]
fn two_nodes_go_on_beside_a_full_one() {
    if !available() {
        return;
    }
    let cluster = Cluster::prepare(3, Plan::with(TABLES));
    let shim = Shim::under(&cluster.nodes[1], cluster.dir());
    cluster.start_all();
    let history = work_under(&cluster, |progress| {
        for _ in 0..2 {
            progress.wait_for(BETWEEN);
            shim.no_space(true);
            progress.wait_for(2 * BETWEEN);
            shim.no_space(false);
        }
        progress.wait_for(BETWEEN);
    });
    heal_and_judge("a full disk of three", &cluster, &history);
}

#[test]
fn a_failed_sync_ends_the_process() {
    if !available() {
        return;
    }
    let cluster = Cluster::prepare(1, Plan::with(LONE));
    let shim = Shim::under(&cluster.nodes[0], cluster.dir());
    let node = &cluster.nodes[0];
    cluster.start_all();
    let mut told = Told::default();
    assert!(told.put(node.http()));
    shim.fail_sync(true);
    let unsure = node.http().try_send(Request::put(item("raw", "unsure"), "v"));
    assert!(unsure.is_err(), "nobody is told anything: {unsure:?}");
    assert_eq!(node.wait_end().code(), Some(EXIT_FAILED_SYNC));
    let said = node.said();
    let last = said.lines().last().unwrap_or_default();
    assert!(last.starts_with("kinfold: node a ends"), "{last}");
    assert!(last.contains("its disk did not keep"), "{last}");
    // The node cannot start while fsync keeps failing.
    node.start();
    assert_ne!(node.wait_end().code(), Some(0));
    shim.fail_sync(false);
    cluster.restart(0);
    told.check(node.http());
    assert!(told.put(node.http()));
    assert_eq!(node.stop().code(), Some(0));
    check_integrity(&node.data_dir());
}

/// If a power failure lost the latest membership records, the node would consider its directory
/// outdated and discard its strict items.
#[test]
fn a_node_with_strict_tables_syncs_its_records_under_any_durability() {
    if !available() {
        return;
    }
    let tables = "[tables.locks]\nconsistency = \"strict\"\n";
    let cluster = Cluster::prepare(1, Plan::with(tables));
    let node = &cluster.nodes[0];
    let shim = Shim::under(node, cluster.dir());
    node.set_args(&["--durability", "os"]);
    cluster.start_all();
    // Once the Raft groups have finished their initial writes, only membership records are written.
    node.http().put(&format!("{}?timeout_ms=60000", item("locks", "k")), "v").is(204);
    let modified = || {
        ["items-00.db-wal", "strict/items-00.db-wal"].map(|file| {
            let metadata = std::fs::metadata(node.data_dir().join(file));
            metadata.and_then(|it| it.modified()).expect("a WAL")
        })
    };
    let (mut before, mut records) = (modified(), 0);
    until("two records are written while the groups write nothing", || {
        let now = modified();
        records = if now[1] == before[1] { records + u32::from(now[0] != before[0]) } else { 0 };
        before = now;
        records == 2
    });
    shim.fail_sync(true);
    assert_eq!(node.wait_end().code(), Some(EXIT_FAILED_SYNC));
}

#[test]
fn two_nodes_go_on_beside_one_whose_sync_failed() {
    if !available() {
        return;
    }
    let cluster = Cluster::prepare(3, Plan::with(TABLES));
    let shim = Shim::under(&cluster.nodes[2], cluster.dir());
    cluster.start_all();
    let history = work_under(&cluster, |progress| {
        progress.wait_for(BETWEEN);
        shim.fail_sync(true);
        assert_eq!(cluster.nodes[2].wait_end().code(), Some(EXIT_FAILED_SYNC));
        progress.wait_for(BETWEEN);
        shim.fail_sync(false);
        cluster.restart(2);
        progress.wait_for(BETWEEN);
    });
    heal_and_judge("a failed sync of three", &cluster, &history);
}

#[test]
fn a_program_that_reads_a_file_for_long_makes_nobody_wait() {
    let cluster = Cluster::prepare(1, Plan::with(LONE));
    cluster.start_all();
    let node = &cluster.nodes[0];
    node.http().put(&item("raw", "first"), "v").is(204);
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
    let path = node.data_dir().join("items-00.db");
    let reader = Connection::open_with_flags(path, flags).expect("it opens");
    reader.execute_batch("BEGIN").expect("it begins");
    let count = |reader: &Connection| -> i64 {
        let count = reader.query_row("SELECT count(*) FROM items", [], |row| row.get(0));
        count.expect("it reads")
    };
    let seen = count(&reader);
    // Grow the WAL beyond the size at which a checkpoint waits for readers.
    let value = "x".repeat(1 << 20);
    for number in 0..150 {
        let path = item("raw", format!("k{number}"));
        node.http().put(&path, value.clone()).is(204);
    }
    assert_eq!(count(&reader), seen, "it still reads what was there at first");
    let warning = "a program reads the file and does not finish";
    eventually("the log says who holds it", || {
        let said = node.said();
        said.contains(warning).then_some(()).ok_or(said)
    });
    reader.execute_batch("COMMIT").expect("it ends");
    drop(reader);
    eventually("the log is emptied again", || {
        node.http().put(&item("raw", "more"), value.clone()).is(204);
        let said = node.said();
        let is_emptied = said.contains("the log of a file is emptied again");
        is_emptied.then_some(()).ok_or(said)
    });
    assert_eq!(node.stop().code(), Some(0));
    check_integrity(&node.data_dir());
}

#[test]
fn a_node_with_a_full_disk_has_others_take_its_writes() {
    if !available() {
        return;
    }
    let cluster = Cluster::prepare(3, Plan::with("[tables.raw]\nchanges = \"1h\"\n"));
    let shims: Vec<Shim> =
        cluster.nodes[1..].iter().map(|node| Shim::under(node, cluster.dir())).collect();
    cluster.start_all();
    let changes = |cursor: &str| {
        let path = format!("/v1/tables/raw/changes?limit=1000&cursor={cursor}");
        let told = cluster.at(1).get(&path).is(200).document();
        let count = told["items"].as_array().expect("items").len();
        (count, told["cursor"].as_str().expect("a cursor").to_owned())
    };
    until("the table keeps its changes", || {
        let told = cluster.at(1).get("/v1/tables/raw/changes");
        told.status == 200
    });
    let (_, mut cursor) = changes("");
    shims[0].no_space(true);
    let mut told = Told::default();
    for _ in 0..50 {
        assert!(told.put(cluster.at(1)), "clients do not notice");
    }
    told.check(cluster.at(0));
    // The full node's change feed still returns the writes, by reading them from its peers.
    let mut heard = 0;
    until("who follows the table there is told of all", || {
        let (count, next) = changes(&cursor);
        (heard, cursor) = (heard + count, next);
        heard >= 50
    });
    let said = cluster.nodes[1].said();
    let times = said.matches("stores no writes until there is room").count();
    assert_eq!(times, 1, "the log tells it once, and not for each write");
    // With two of three disks full, `w = 2` cannot be met.
    shims[1].no_space(true);
    until("no write is taken", || {
        // The first writes may still fit into the allocated WAL.
        let reply = cluster.at(1).put(&item("raw", "late"), "x".repeat(VALUE_BYTES));
        !reply.status.is_success()
    });
    for shim in &shims {
        shim.no_space(false);
    }
    eventually("there is room again", || {
        let reply = cluster.at(1).put(&item("raw", "again"), "v");
        let status = reply.status.as_u16();
        (status == 204).then_some(()).ok_or(status.to_string())
    });
}

/// A node with a full disk cannot persist its latest heartbeats, so after a restart it resembles a
/// node restored from an old copy.
#[test]
fn strict_tables_go_on_when_nodes_are_started_again_after_their_disks_were_full() {
    if !available() {
        return;
    }
    let cluster = Cluster::prepare(3, Plan::default());
    let shim = |node| Shim::under(node, cluster.dir());
    let shims: Vec<Shim> = cluster.nodes.iter().map(shim).collect();
    cluster.start_all();
    let first = cluster.at(0);
    first.put("/v1/tables/locks", r#"{"consistency":"strict"}"#).is(201);
    let path = format!("{}?timeout_ms=30000", item("locks", "one"));
    first.put(&path, "kept").is(204);
    for shim in &shims[1..] {
        shim.no_space(true);
    }
    for node in &cluster.nodes[1..] {
        until("a record finds no room", || node.data_dir().join("was-full").exists());
    }
    // Keep the disks full until the nodes exceed the heartbeat counters reserved in their persisted
    // membership records.
    std::thread::sleep(std::time::Duration::from_secs(4));
    for node in 1..3 {
        cluster.nodes[node].kill9();
    }
    for (node, shim) in shims.iter().enumerate().skip(1) {
        shim.no_space(false);
        cluster.restart(node);
    }
    assert_eq!(first.get(&path).is(200).text(), "kept");
    first.put(&path, "more").is(204);
}
