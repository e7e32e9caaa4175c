//! Tests nodes with full disks and failing fsync.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use rusqlite::{Connection, OpenFlags};

use super::isolation::{enable_loopback, enter_namespaces, run_command};
use super::shim::{DISK_FULL_ERRORS, FaultShim, shim_available};
use super::workload::{WORKLOAD_TABLES, converge_and_check, run_workload};
use crate::common::{
    Cluster, ClusterConfig, HttpClient, Request, ResponseExt, concurrently, eventually, item_url,
    wait_for_response, wait_until,
};

/// Number of operations that must succeed between two faults.
const OPS_BETWEEN_FAULTS: usize = 60;
/// Exit code of a node after an fsync failure.
const EXIT_FAILED_SYNC: i32 = 74;
/// Size of each value written to fill the disk.
const VALUE_BYTES: usize = 8 << 10;

/// A single-replica table, so that no other node can mask a disk fault.
const SINGLE_REPLICA_CONFIG: &str = "[tables.raw]\nn = 1\nr = 1\nw = 1\n";

/// Writes values and records which were acknowledged and which were rejected.
#[derive(Default)]
struct WriteTracker {
    stored_values: BTreeMap<String, String>,
    rejected_paths: Vec<String>,
    next_key: usize,
}

impl WriteTracker {
    /// Writes the next value. Returns false if it was rejected because the disk is full.
    #[track_caller]
    fn put(&mut self, http: &HttpClient) -> bool {
        let path = item_url("raw", format!("k{}", self.next_key));
        let value = format!("{}-{}", self.next_key, "x".repeat(VALUE_BYTES));
        self.next_key += 1;
        let response = http.put(&path, value.clone());
        if response.status == 204 {
            self.stored_values.insert(path, value);
            return true;
        }
        let detail = response.assert_error(507, "storage_full");
        assert!(detail.contains("full"), "{detail}");
        self.rejected_paths.push(path);
        false
    }

    /// Asserts that all acknowledged values are readable and that no rejected value was stored.
    #[track_caller]
    fn check(&self, http: &HttpClient) {
        for (path, value) in &self.stored_values {
            assert_eq!(&http.get_text(path), value, "{path}");
        }
        for path in &self.rejected_paths {
            http.get(path).assert_error(404, "not_found");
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
            let connection = Connection::open_with_flags(&path, flags).expect("open database");
            let result: String = connection
                .query_row("PRAGMA integrity_check", [], |row| row.get(0))
                .expect("run integrity check");
            assert_eq!(result, "ok", "{}", path.display());
            files += 1;
        }
    }
    assert!(files > 0, "{} holds no database", data_dir.display());
}

/// Repeatedly fills and frees a single node's disk, and checks that it keeps its data and resumes
/// writing.
fn check_full_disk_recovery(cluster: &Cluster, set_full: impl Fn(bool)) {
    let http = cluster.client(0);
    let mut writes = WriteTracker::default();
    for _ in 0..2 {
        for _ in 0..20 {
            assert!(writes.put(http));
        }
        set_full(true);
        // Keep writing until a write is rejected: writes succeed while the database files still
        // have free pages.
        eventually("the disk is full", || {
            if writes.put(http) {
                Err(format!("{} values were stored", writes.stored_values.len()))
            } else {
                Ok(())
            }
        });
        for _ in 0..20 {
            writes.put(http);
        }
        writes.check(http);
        set_full(false);
        eventually("writes succeed again", || {
            writes.put(http).then_some(()).ok_or("507".to_owned())
        });
        writes.check(http);
    }
    println!(
        "a full disk: {} stored, {} rejected with 507",
        writes.stored_values.len(),
        writes.rejected_paths.len()
    );
    // A crash while the disk is full must not lose data either.
    set_full(true);
    eventually("the disk is full", || if writes.put(http) { Err(String::new()) } else { Ok(()) });
    let node = &cluster.nodes[0];
    node.kill9();
    node.start();
    let is_serving =
        eventually("the node is ready or has exited", || match node.readiness_error() {
            None => Ok(true),
            Some(_) if node.has_exited() => Ok(false),
            Some(reason) => Err(reason),
        });
    println!("a restart on a full disk: the node serves: {is_serving}");
    if is_serving {
        writes.check(http);
        set_full(false);
    } else {
        let log = node.log_text();
        let last_line = log.lines().last().unwrap_or_default();
        let names_cause = last_line.contains("free disk space")
            || last_line.contains("full")
            || last_line.contains("items-");
        assert!(names_cause, "the error must name the cause or the file: {last_line}");
        set_full(false);
        node.start_and_wait();
    }
    eventually("writes succeed again", || writes.put(http).then_some(()).ok_or("507".to_owned()));
    writes.check(http);
    assert_eq!(node.stop().code(), Some(0));
    check_integrity(&node.data_dir());
}

#[test]
fn a_full_disk_rejects_writes_and_serves_reads() {
    if !shim_available() {
        return;
    }
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(SINGLE_REPLICA_CONFIG));
    let shim = FaultShim::attach(&cluster.nodes[0], cluster.dir());
    cluster.start_all();
    check_full_disk_recovery(&cluster, |full| shim.set_disk_full(full));
}

/// Mounts a small file system as a data directory. The cache of compiled modules gets its own, because
/// the harness copies in the modules of all earlier runs.
fn mount_small_disk(data_dir: &str, size_mib: u32) {
    run_command("mount", &["-t", "tmpfs", "-o", &format!("size={size_mib}m"), "none", data_dir]);
    let code_cache = format!("{data_dir}/compiled");
    fs::create_dir(&code_cache).expect("a directory");
    run_command("mount", &["-t", "tmpfs", "-o", "mode=700", "none", &code_cache]);
}

/// Fills a file system with a ballast file, or removes that file.
fn set_full(dir: &Path, full: bool) {
    let ballast = dir.join("ballast");
    if !full {
        fs::remove_file(ballast).expect("remove ballast");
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
fn full_file_system_rejects_writes_and_serves_reads() {
    let name = "disks::full_file_system_rejects_writes_and_serves_reads";
    let mount = ["mount", "-t", "tmpfs", "none", "/mnt"];
    if !enter_namespaces(name, &[&mount, &["ip", "link"]]) {
        return;
    }
    enable_loopback();
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(SINGLE_REPLICA_CONFIG));
    cluster.expect_errors(DISK_FULL_ERRORS);
    let data_dir = cluster.nodes[0].data_dir();
    fs::create_dir_all(&data_dir).expect("a directory");
    let mount_point = data_dir.to_str().expect("a UTF-8 path");
    mount_small_disk(mount_point, 64);
    cluster.start_all();
    check_full_disk_recovery(&cluster, |full| set_full(&data_dir, full));
    run_command("umount", &["--recursive", mount_point]);
}

#[test]
fn deletes_free_space_on_full_disk() {
    let name = "disks::deletes_free_space_on_full_disk";
    let mount = ["mount", "-t", "tmpfs", "none", "/mnt"];
    if !enter_namespaces(name, &[&mount, &["ip", "link"]]) {
        return;
    }
    enable_loopback();
    let toml = "reap_after = \"10s\"\n[tables.raw]\nn = 1\n[tables.other]\nn = 1\n";
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(toml));
    cluster.expect_errors(DISK_FULL_ERRORS);
    let data_dir = cluster.nodes[0].data_dir();
    fs::create_dir_all(&data_dir).expect("a directory");
    let mount_point = data_dir.to_str().expect("a UTF-8 path");
    mount_small_disk(mount_point, 80);
    cluster.start_all();
    let http = cluster.client(0);
    let value = "x".repeat(100_000);
    let mut stored_count = 0;
    while http.put(&item_url("raw", format!("k{stored_count}")), value.clone()).status == 204 {
        stored_count += 1;
    }
    assert!(stored_count > 200, "{stored_count} values filled the disk");
    for key in 0..stored_count / 2 {
        http.delete(&item_url("raw", format!("k{key}"))).assert_status(204);
    }
    let path = "/v1/tables/raw?confirm=raw";
    http.delete(path).assert_status(204);
    // Write half of the original volume, which only fits if the freed space is reused.
    let mut rewritten_count = 0;
    wait_until("the freed space is reused", || {
        let path = item_url("other", format!("k{rewritten_count}"));
        rewritten_count += usize::from(http.put(&path, value.clone()).status == 204);
        rewritten_count == stored_count / 2
    });
    run_command("umount", &["-l", mount_point]);
}

#[test]
fn strict_table_that_large_writes_have_filled_can_be_deleted() {
    let name = "disks::strict_table_that_large_writes_have_filled_can_be_deleted";
    let mount = ["mount", "-t", "tmpfs", "none", "/mnt"];
    if !enter_namespaces(name, &[&mount, &["ip", "link"]]) {
        return;
    }
    enable_loopback();
    let toml = "[tables.big]\nconsistency = \"strict\"\n[tables.other]\nn = 1\n";
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(toml));
    cluster.expect_errors(DISK_FULL_ERRORS);
    let data_dir = cluster.nodes[0].data_dir();
    fs::create_dir_all(&data_dir).expect("a directory");
    let mount_point = data_dir.to_str().expect("a UTF-8 path");
    mount_small_disk(mount_point, 64);
    cluster.start_all();
    let (http, value) = (cluster.client(0), "x".repeat(200_000));
    concurrently(0..32, |writer| {
        let put = |number| http.put(&item_url("big", format!("{writer}-{number}")), value.clone());
        (0..).take_while(|number| put(*number).status.is_success()).count()
    });
    http.delete("/v1/tables/big?confirm=big").assert_status(204);
    let mut rewritten_count = 0;
    wait_until("the freed space is reused", || {
        let path = item_url("other", format!("k{rewritten_count}"));
        rewritten_count += usize::from(http.put(&path, value.clone()).status == 204);
        rewritten_count == 100
    });
    run_command("umount", &["-l", mount_point]);
}

#[test]
fn cluster_stays_available_with_one_full_disk() {
    if !shim_available() {
        return;
    }
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let shim = FaultShim::attach(&cluster.nodes[1], cluster.dir());
    cluster.start_all();
    let history = run_workload(&cluster, |progress| {
        for _ in 0..2 {
            progress.wait_for(OPS_BETWEEN_FAULTS);
            shim.set_disk_full(true);
            progress.wait_for(2 * OPS_BETWEEN_FAULTS);
            shim.set_disk_full(false);
        }
        progress.wait_for(OPS_BETWEEN_FAULTS);
    });
    converge_and_check("a full disk of three", &cluster, &history);
}

#[test]
fn failed_fsync_terminates_process() {
    if !shim_available() {
        return;
    }
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(SINGLE_REPLICA_CONFIG));
    let shim = FaultShim::attach(&cluster.nodes[0], cluster.dir());
    let node = &cluster.nodes[0];
    cluster.start_all();
    let mut writes = WriteTracker::default();
    assert!(writes.put(node.http()));
    shim.set_fsync_failure(true);
    let result = node.http().try_send(Request::put(item_url("raw", "unsure"), "v"));
    assert!(result.is_err(), "the write must not get a response: {result:?}");
    assert_eq!(node.wait_for_exit().code(), Some(EXIT_FAILED_SYNC));
    let log = node.log_text();
    let last_line = log.lines().last().unwrap_or_default();
    assert!(last_line.starts_with("kinfold: node a is exiting"), "{last_line}");
    assert!(last_line.contains("its disk failed to persist"), "{last_line}");
    // The node cannot start while fsync keeps failing.
    node.start();
    assert_ne!(node.wait_for_exit().code(), Some(0));
    shim.set_fsync_failure(false);
    cluster.restart(0);
    writes.check(node.http());
    assert!(writes.put(node.http()));
    assert_eq!(node.stop().code(), Some(0));
    check_integrity(&node.data_dir());
}

/// Membership records must be fsynced even with `--durability os`. If a power failure lost them,
/// the node would consider its data directory outdated and discard its strict table items.
#[test]
fn node_with_strict_tables_always_fsyncs_membership_records() {
    if !shim_available() {
        return;
    }
    let tables = "[tables.locks]\nconsistency = \"strict\"\n";
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(tables));
    let node = &cluster.nodes[0];
    let shim = FaultShim::attach(node, cluster.dir());
    node.set_args(&["--durability", "os"]);
    cluster.start_all();
    // Once the Raft groups have finished their initial writes, only membership records are written.
    node.http()
        .put(&format!("{}?timeout_ms=60000", item_url("locks", "k")), "v")
        .assert_status(204);
    let wal_modified_times = || {
        ["items-00.db-wal", "strict/items-00.db-wal"].map(|file| {
            let metadata = std::fs::metadata(node.data_dir().join(file));
            metadata.and_then(|metadata| metadata.modified()).expect("a WAL")
        })
    };
    let (mut before, mut record_count) = (wal_modified_times(), 0);
    wait_until("two records are written while the groups write nothing", || {
        let now = wal_modified_times();
        record_count =
            if now[1] == before[1] { record_count + u32::from(now[0] != before[0]) } else { 0 };
        before = now;
        record_count == 2
    });
    shim.set_fsync_failure(true);
    assert_eq!(node.wait_for_exit().code(), Some(EXIT_FAILED_SYNC));
}

#[test]
fn cluster_stays_available_after_one_failed_fsync() {
    if !shim_available() {
        return;
    }
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let shim = FaultShim::attach(&cluster.nodes[2], cluster.dir());
    cluster.start_all();
    let history = run_workload(&cluster, |progress| {
        progress.wait_for(OPS_BETWEEN_FAULTS);
        shim.set_fsync_failure(true);
        assert_eq!(cluster.nodes[2].wait_for_exit().code(), Some(EXIT_FAILED_SYNC));
        progress.wait_for(OPS_BETWEEN_FAULTS);
        shim.set_fsync_failure(false);
        cluster.restart(2);
        progress.wait_for(OPS_BETWEEN_FAULTS);
    });
    converge_and_check("a failed sync of three", &cluster, &history);
}

#[test]
fn long_external_read_transaction_does_not_block_writes() {
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(SINGLE_REPLICA_CONFIG));
    cluster.start_all();
    let node = &cluster.nodes[0];
    node.http().put(&item_url("raw", "first"), "v").assert_status(204);
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
    let path = node.data_dir().join("items-00.db");
    let reader = Connection::open_with_flags(path, flags).expect("open database");
    reader.execute_batch("BEGIN").expect("it begins");
    let count = |reader: &Connection| -> i64 {
        let count = reader.query_row("SELECT count(*) FROM items", [], |row| row.get(0));
        count.expect("it reads")
    };
    let initial_count = count(&reader);
    // Grow the WAL beyond the size at which a checkpoint waits for readers.
    let value = "x".repeat(1 << 20);
    let mut paths = node.items_in_file("raw", 0);
    for path in paths.by_ref().take(150) {
        node.http().put(&path, value.clone()).assert_status(204);
    }
    assert_eq!(count(&reader), initial_count, "the reader must keep its snapshot");
    let warning = "another process holds a read transaction";
    node.wait_for_log(warning);
    reader.execute_batch("COMMIT").expect("commit");
    drop(reader);
    let path = paths.next().expect("a key");
    eventually("the WAL is truncated again", || {
        node.http().put(&path, value.clone()).assert_status(204);
        let log = node.log_text();
        let is_truncated = log.contains("WAL checkpoints have resumed");
        is_truncated.then_some(()).ok_or(log)
    });
    assert_eq!(node.stop().code(), Some(0));
    check_integrity(&node.data_dir());
}

#[test]
fn node_with_full_disk_forwards_writes_to_peers() {
    if !shim_available() {
        return;
    }
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml("[tables.raw]\nchanges = \"1h\"\n"));
    let shims: Vec<FaultShim> =
        cluster.nodes[1..].iter().map(|node| FaultShim::attach(node, cluster.dir())).collect();
    cluster.start_all();
    let changes = |cursor: &str| {
        let path = format!("/v1/tables/raw/changes?limit=1000&cursor={cursor}");
        let result = cluster.client(1).get(&path).assert_status(200).json_body();
        let count = result["items"].as_array().expect("items").len();
        (count, result["cursor"].as_str().expect("a cursor").to_owned())
    };
    wait_for_response(200, || cluster.client(1).get("/v1/tables/raw/changes"));
    let (_, mut cursor) = changes("");
    shims[0].set_disk_full(true);
    let mut result = WriteTracker::default();
    for _ in 0..50 {
        assert!(result.put(cluster.client(1)), "clients do not notice");
    }
    result.check(cluster.client(0));
    // The node with the full disk still returns the writes in its change feed, by reading them from
    // peers.
    let mut changes_seen = 0;
    wait_until("the change feed returns all writes", || {
        let (count, next_cursor) = changes(&cursor);
        (changes_seen, cursor) = (changes_seen + count, next_cursor);
        changes_seen >= 50
    });
    let log = cluster.nodes[1].log_text();
    let log_count = log.matches("rejects writes until space is freed").count();
    assert_eq!(log_count, 1, "the full disk must be logged once, not per write");
    // With two of three disks full, `w = 2` cannot be met.
    shims[1].set_disk_full(true);
    wait_until("writes are rejected", || {
        // The first writes may still fit into the allocated WAL.
        let response = cluster.client(1).put(&item_url("raw", "late"), "x".repeat(VALUE_BYTES));
        !response.status.is_success()
    });
    for shim in &shims {
        shim.set_disk_full(false);
    }
    wait_for_response(204, || cluster.client(1).put(&item_url("raw", "again"), "v"));
}

/// A node with a full disk cannot persist its latest heartbeats, so after a restart it resembles a
/// node restored from an old copy.
#[test]
fn strict_tables_recover_after_restart_from_full_disks() {
    if !shim_available() {
        return;
    }
    let cluster = Cluster::prepare(3, ClusterConfig::default());
    let shim = |node| FaultShim::attach(node, cluster.dir());
    let shims: Vec<FaultShim> = cluster.nodes.iter().map(shim).collect();
    cluster.start_all();
    let first = cluster.client(0);
    first.put("/v1/tables/locks", r#"{"consistency":"strict"}"#).assert_status(201);
    let path = format!("{}?timeout_ms=30000", item_url("locks", "one"));
    first.put(&path, "kept").assert_status(204);
    for shim in &shims[1..] {
        shim.set_disk_full(true);
    }
    for node in &cluster.nodes[1..] {
        wait_until("a membership record fails to persist", || {
            node.data_dir().join("was-full").exists()
        });
    }
    // Keep the disks full until the nodes' heartbeat counters pass the limits saved on disk. After
    // a restart, the data directories then look outdated.
    std::thread::sleep(std::time::Duration::from_secs(4));
    for node in &cluster.nodes[1..3] {
        node.kill9();
    }
    for (node, shim) in shims.iter().enumerate().skip(1) {
        shim.set_disk_full(false);
        cluster.restart(node);
    }
    assert_eq!(first.get_text(&path), "kept");
    first.put(&path, "more").assert_status(204);
}
