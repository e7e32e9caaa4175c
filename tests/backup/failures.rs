//! Tests backup and restore under failures: killed processes, full disks, and corrupt or foreign
//! files.

use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::process::Command;

use kinfold_client::Request;
use rusqlite::Connection;
use serde_json::json;

use super::proxy::TestProxy;
use super::{BackupFixture, TABLE_CONFIG, query, table_contents};
use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, KINFOLD_BIN, ResponseExt, item_url, wait_for_child, wait_until,
};

const ITEM_COUNT: usize = 400;

fn populated_cluster() -> (Cluster, BackupFixture) {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    for number in 0..ITEM_COUNT {
        let path = item_url("profiles", format!("p{number}"));
        cluster.client(number % 3).put(&path, vec![b'a'; 2_000]).assert_status(204);
    }
    let fixture = BackupFixture::new(&cluster);
    (cluster, fixture)
}

#[test]
fn killed_backup_resumes_and_never_leaves_incomplete_file() {
    let (cluster, fixture) = populated_cluster();
    let partial_file = fixture.dir.path().join("all.backup.partial");
    // Detect that the backup has started: once the partial file is non-empty, the backup process
    // holds the lock on that file.
    let has_started_writing =
        || fs::metadata(&partial_file).is_ok_and(|metadata| metadata.len() > 0);
    // Pause two primaries, so that the backup blocks and can be killed midway.
    let pause_peers = || [1, 2].map(|node| cluster.nodes[node].pause());
    let resume_peers = || [1, 2].map(|node| cluster.nodes[node].resume());
    pause_peers();
    let mut child = fixture.spawn(&["backup", "all.backup"]);
    wait_until("the backup has started", has_started_writing);
    fixture.assert_fails(&["backup", "all.backup"], 5, "another run");
    child.kill().expect("kill process");
    wait_for_child(&mut child);
    resume_peers();
    assert!(cluster.wait_healthy());
    assert!(
        !fixture.backup_path().exists(),
        "an incomplete backup must not exist under the final name"
    );
    fixture.run(&["backup", "all.backup"], 0);
    assert!(!partial_file.exists());
    let verification = fixture.run(&["backup", "verify", "all.backup"], 0);
    assert_eq!(verification["items"], json!(ITEM_COUNT));

    // Killing an incremental backup must leave the existing file unchanged.
    cluster.client(0).put(&item_url("profiles", "p0"), "changed").assert_status(204);
    let original_bytes = fs::read(fixture.backup_path()).expect("a file");
    pause_peers();
    let mut child = fixture.spawn(&["backup", "all.backup"]);
    wait_until("the backup has started", has_started_writing);
    child.kill().expect("kill process");
    wait_for_child(&mut child);
    resume_peers();
    assert!(cluster.wait_healthy());
    assert_eq!(
        fs::read(fixture.backup_path()).expect("a file"),
        original_bytes,
        "the backup file must be unchanged"
    );
    let report = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!(report["changed"], 1);
}

#[test]
fn unusable_partial_file_does_not_block_next_backup() {
    let (cluster, mut fixture) = populated_cluster();
    let partial_file = fixture.dir.path().join("all.backup.partial");
    let interrupt_backup = |fixture: &mut BackupFixture| {
        fixture.kill_at_request(
            "GET /v1/tables/profiles/copies?segment=2%2F16",
            &cluster,
            &["backup", "all.backup"],
        );
        let insert_bad_cursor = "INSERT OR REPLACE INTO progress (table_name, segment, cursor)
                     VALUES ('profiles', 1, 'a place that is none')";
        let leftover = Connection::open(&partial_file).expect("a database");
        leftover.execute(insert_bad_cursor, []).expect("insert cursor");
        let run_markers = query(&partial_file, "SELECT count(*) FROM notes WHERE name = 'run'");
        assert_eq!(run_markers, ["1"], "the partial file must be resumable");
    };
    // If the saved cursor is invalid, the backup starts over.
    interrupt_backup(&mut fixture);
    let report = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!((&report["items"], &report["resumed"]), (&json!(ITEM_COUNT), &json!(false)));
    fs::remove_file(fixture.backup_path()).expect("remove backup");

    // If the table was dropped and recreated in the meantime, the backup starts over.
    interrupt_backup(&mut fixture);
    let table = "/v1/tables/profiles";
    let definition = cluster.client(0).get(table).json_body();
    cluster.client(0).delete(&format!("{table}?confirm=profiles")).assert_status(204);
    let json = json!({"reconciler": definition["reconciler"]}).to_string();
    let request = with_header(Request::put(table, json), "content-type", "application/json");
    cluster.client(0).send(request).assert_status(201);
    cluster.client(0).put(&item_url("profiles", "new"), "value").assert_status(204);
    let report = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!((&report["items"], &report["resumed"]), (&json!(1), &json!(false)));

    // A partial file that is not a database, or is from a newer release, is discarded.
    let valid_backup = fs::read(fixture.backup_path()).expect("a file");
    for leftover in [&b"zeros, as a crash leaves them, or something else"[..], &valid_backup] {
        fs::write(&partial_file, leftover).expect("written");
        if let Ok(leftover) = Connection::open(&partial_file) {
            // Mark the file as having a future format version. Ignore the error for the test file
            // that is not a database.
            let _ = leftover.execute_batch("PRAGMA user_version = 99");
        }
        fixture.run(&["backup", "all.backup"], 0);
        assert!(!partial_file.exists());
    }
    fixture.run(&["backup", "verify", "all.backup"], 0);
}

#[test]
fn clock_jump_does_not_prune_earlier_backups() {
    let cluster =
        Cluster::start(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\nreconciler = \"lww\"\n"));
    let mut fixture = BackupFixture::new(&cluster);
    let path = item_url("raw", "k");
    cluster.client(0).put(&path, "good").assert_status(204);
    fixture.run(&["backup", "all.backup", "--keep", "30d"], 0);
    let first_backup_time =
        query(&fixture.backup_path(), "SELECT finished_at FROM backups").remove(0);
    cluster.client(0).put(&path, "spoilt").assert_status(204);
    fixture.run(&["backup", "all.backup"], 0);
    // Rewrite the Date header, so that the nodes appear decades ahead of the backup host.
    let future_date_proxy = TestProxy {
        rewrite_response: |bytes| {
            let mut bytes = bytes.to_vec();
            let date = b"\r\ndate: Fri, 01 Jan 2100 00:00:00 GMT";
            let mut lines = bytes.windows(8).take_while(|_| bytes.starts_with(b"HTTP/1.1"));
            if let Some(offset) = lines.position(|line| line == &date[..8]) {
                bytes[offset..offset + date.len()].copy_from_slice(date);
            }
            bytes
        },
        ..TestProxy::default()
    };
    let direct_endpoints =
        std::mem::replace(&mut fixture.endpoints, future_date_proxy.start(&cluster));
    fixture.run(&["backup", "all.backup"], 0);
    fixture.endpoints = direct_endpoints;
    let latest_backup_sql = "SELECT max(finished_at) FROM backups";
    assert!(query(&fixture.backup_path(), latest_backup_sql)[0].starts_with("2100-01-01"));
    let verify_args = ["backup", "verify", "all.backup", "--max-age", "26h"];
    fixture.assert_fails(&verify_args, 1, "in the future");
    let restore_args = ["restore", "all.backup", "--table", "raw", "--as", "then"];
    fixture.run(&[&restore_args[..], &["--at", &first_backup_time]].concat(), 0);
    assert_eq!(cluster.client(0).get(&item_url("then", "k")).text(), "good");
    // The next backup has a correct timestamp again.
    fixture.run(&["backup", "all.backup"], 0);
    fixture.run(&verify_args, 0);
}

#[test]
fn killed_restore_leaves_table_unavailable_and_can_resume() {
    let (cluster, mut fixture) = populated_cluster();
    fixture.run(&["backup", "all.backup", "--keep", "30d"], 0);
    let first_backup_time =
        query(&fixture.backup_path(), "SELECT finished_at FROM backups").remove(0);
    let table = "/v1/tables/profiles?confirm=profiles";
    cluster.client(0).delete(table).assert_status(204);
    let restore_args = [
        "restore",
        "all.backup",
        "--table",
        "profiles",
        "--as",
        "profiles",
        "--at",
        &first_backup_time,
    ];
    fixture.kill_at_request("PUT /v1/tables/profiles/copies", &cluster, &restore_args);
    // A partially restored table rejects reads and writes.
    let path = item_url("profiles", "p0");
    cluster.client(0).get(&path).assert_status(503);
    cluster.client(0).put(&path, "x").assert_status(503);
    // A backup skips the partially restored table and keeps that table's items from the previous
    // backup. The restore can still be resumed afterwards.
    cluster.client(0).put(&item_url("raw", "new"), "x").assert_status(204);
    // `restore --all` fails, because the table belongs to a different, unfinished restore.
    let restore_all_args = ["restore", "all.backup", "--all", "--at", &first_backup_time];
    fixture.assert_fails(&restore_all_args, 1, "profiles is being restored");
    let other_expiry_args = [&restore_args[..], &["--expires", "never"]].concat();
    fixture.assert_fails(&other_expiry_args, 1, "use the same --at and --expires");
    let report = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!((&report["missing"], &report["items"]), (&json!([]), &json!(ITEM_COUNT + 1)));
    fixture.run(&restore_args, 0);
    assert_eq!(table_contents(&cluster, "profiles").len(), 2 * ITEM_COUNT);
}

#[test]
fn restore_killed_while_replacing_empty_table_resumes() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml("[tables.raw]\n"));
    let mut fixture = BackupFixture::new(&cluster);
    let path = item_url("raw", "a");
    cluster.client(0).put(&path, "value").assert_status(204);
    fixture.run(&["backup", "all.backup"], 0);
    cluster.client(0).delete(&path).assert_status(204);
    let restore = ["restore", "all.backup", "--all"];
    fixture.kill_at_request("DELETE /v1/tables/raw", &cluster, &restore);
    cluster.client(0).get(&path).assert_status(503);
    fixture.run(&restore, 0);
    // The restored value does not conflict with the tombstone, which was dropped with the old
    // table.
    assert_eq!(cluster.client(2).get_text(&path), "value");
}

#[test]
fn backup_without_quorum_reports_unreadable_table() {
    let (cluster, fixture) = populated_cluster();
    cluster.nodes[1].kill9();
    fixture.run(&["backup", "all.backup"], 0);
    cluster.nodes[2].kill9();
    cluster.wait_for_peer_status(0, 2, false);
    fixture.assert_fails(&["backup", "all.backup", "--full"], 5, "too few primaries of table");
    fixture.run(&["backup", "verify", "all.backup"], 0);
    let report = fixture.run(&["backup", "alone.backup", "--r", "1"], 0);
    assert_eq!(report["items"], json!(ITEM_COUNT));
    let single_replica_backup = fixture.dir.path().join("alone.backup");
    assert_eq!(query(&single_replica_backup, "SELECT DISTINCT owners_read FROM tables"), ["1"]);
    // Checksums read from a single replica must not become the baseline for the next incremental
    // backup.
    assert_eq!(
        query(&single_replica_backup, "SELECT value FROM notes WHERE name = 'sums_of'"),
        ["{}"]
    );
}

#[test]
fn corrupt_backup_items_are_reported_and_not_restored() {
    let (cluster, fixture) = populated_cluster();
    fixture.run(&["backup", "all.backup"], 0);
    let intact_backup = fs::read(fixture.backup_path()).expect("a file");
    fixture
        .open_backup()
        .execute("UPDATE items SET value = 'b' || substr(value, 2) WHERE partition_key = 'p7'", [])
        .expect("changed");
    fixture.assert_fails(&["backup", "verify", "all.backup"], 1, "damaged");
    let restore = ["restore", "all.backup", "--table", "profiles", "--as", "back"];
    fixture.assert_fails(&restore, 1, "profiles/p7");
    cluster.client(0).get("/v1/tables/back").assert_status(404);
    let restore_report = fixture.run(&[&restore[..], &["--skip-damaged"]].concat(), 0);
    assert_eq!(restore_report["damaged"][0]["name"], "profiles/p7");
    assert_eq!(restore_report["tables"][0]["items"], json!(ITEM_COUNT - 1));

    // A full backup replaces the corrupt item from the cluster; an incremental one does not.
    fixture.run(&["backup", "all.backup"], 0);
    fixture.assert_fails(&["backup", "verify", "all.backup"], 1, "damaged");
    fixture.run(&["backup", "all.backup", "--full"], 0);
    fixture.run(&["backup", "verify", "all.backup"], 0);

    // Verification also detects corrupt modules, altered table definitions and extra rows.
    for corruption in [
        "UPDATE modules SET module = zeroblob(length(module))",
        "UPDATE tables SET definition = replace(definition, '\"n\":3', '\"n\":1')",
        "INSERT INTO items SELECT 'profiles', 'new', NULL, 'v', 'text/plain', written_at, NULL, 1,
             NULL, NULL, NULL, NULL, backup, 999999 FROM items LIMIT 1",
    ] {
        fs::write(fixture.backup_path(), &intact_backup).expect("written");
        let changed_rows = fixture.open_backup().execute(corruption, []).expect(corruption);
        assert!(changed_rows > 0, "{corruption}");
        fixture.assert_fails(&["backup", "verify", "all.backup"], 1, "damaged");
    }
    // A restore must report an item whose key is listed in the backup file but whose data rows are
    // missing.
    fs::write(fixture.backup_path(), &intact_backup).expect("written");
    let delete_sql =
        "DELETE FROM stored WHERE id = (SELECT id FROM items WHERE partition_key = 'p7');
                DELETE FROM items WHERE partition_key = 'p7'";
    fixture.open_backup().execute_batch(delete_sql).expect("changed");
    fixture.assert_fails(&restore, 1, "profiles/p7");

    // A full backup discards the corrupt copy of an item instead of retaining that copy as history.
    fs::write(fixture.backup_path(), &intact_backup).expect("written");
    fixture.run(&["backup", "all.backup", "--keep", "1d"], 0);
    let corrupt_item_sql = "UPDATE items SET value = 'worse' WHERE partition_key = 'p7'";
    fixture.open_backup().execute(corrupt_item_sql, []).expect("changed");
    fixture.run(&["backup", "all.backup", "--full"], 0);
    fixture.run(&["backup", "verify", "all.backup"], 0);

    fs::write(fixture.backup_path(), &intact_backup).expect("written");
    let corrupt_module_sql = "UPDATE modules SET module = zeroblob(length(module))";
    fixture.open_backup().execute(corrupt_module_sql, []).expect("changed");
    let restore_args = ["restore", "all.backup", "--table", "profiles", "--as", "again"];
    fixture.assert_fails(&restore_args, 1, "module");
    cluster.client(0).get("/v1/tables/again").assert_status(404);

    // Even if SQLite cannot read a page, verification names the items that were on it.
    fs::write(fixture.backup_path(), &intact_backup).expect("written");
    fixture.run(&[&restore_args[..], &["--expires", "never"]].concat(), 0);
    let page_bytes = 4096;
    let page = intact_backup
        .chunks(page_bytes)
        .rposition(|page| page.windows(64).any(|bytes| bytes == [b'a'; 64]))
        .expect("a page with values");
    let mut file = fs::OpenOptions::new().write(true).open(fixture.backup_path()).expect("a file");
    file.seek(SeekFrom::Start((page * page_bytes) as u64)).expect("found");
    file.write_all(&[0x5a; 4096]).expect("written");
    drop(file);
    let output =
        fixture.command(&["backup", "verify", "all.backup"]).output().expect("run command");
    assert_eq!(output.status.code(), Some(1));
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(stdout.contains("profiles/p"), "{stdout}");
}

#[test]
fn backup_never_overwrites_unrelated_files() {
    let cluster = Cluster::start(1, ClusterConfig::default());
    let fixture = BackupFixture::new(&cluster);
    for (name, bytes) in
        [("notes.txt", &b"do not lose me, please, I am no database"[..]), ("short", b"x")]
    {
        fs::write(fixture.dir.path().join(name), bytes).expect("written");
        fixture.assert_fails(&["backup", name], 1, "not a backup");
        fixture.assert_fails(&["backup", "verify", name], 1, "not a backup");
        assert_eq!(fs::read(fixture.dir.path().join(name)).expect("a file"), bytes);
    }
    let other = fixture.dir.path().join("other.db");
    rusqlite::Connection::open(&other)
        .and_then(|other| other.execute_batch("CREATE TABLE t (a); INSERT INTO t VALUES (7);"))
        .expect("a database");
    fixture.assert_fails(&["backup", "other.db"], 1, "not a backup");
    assert_eq!(query(&other, "SELECT a FROM t"), ["7"]);
    fixture.assert_fails(&["restore", "nowhere", "--all"], 1, "nowhere");
    fixture.run(&["backup", "all.backup"], 0);
    fixture.open_backup().execute_batch("PRAGMA user_version = 2").expect("set");
    fixture.assert_fails(&["backup", "all.backup"], 1, "newer kinfold");
    fixture.assert_fails(&["backup", "nowhere/all.backup"], 1, "nowhere");
}

#[test]
fn full_disk_leaves_existing_backup_intact() {
    let (cluster, fixture) = populated_cluster();
    fixture.run(&["backup", "all.backup"], 0);
    let original_bytes = fs::read(fixture.backup_path()).expect("a file");
    for number in 0..ITEM_COUNT {
        let path = item_url("profiles", format!("new{number}"));
        cluster.client(0).put(&path, vec![b'b'; 2_000]).assert_status(204);
    }
    // Simulate a full disk with a file size limit.
    let limit_kib = 600;
    let script = format!(
        "trap '' XFSZ; ulimit -f {limit_kib}; exec {KINFOLD_BIN} --endpoint {} backup all.backup",
        fixture.endpoints
    );
    let mut bash = Command::new("bash");
    let output = bash.args(["-c", &script]).current_dir(fixture.dir.path()).output().expect("runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(
        fs::read(fixture.backup_path()).expect("a file"),
        original_bytes,
        "the backup file must be unchanged"
    );
    let report = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!(report["items"], json!(2 * ITEM_COUNT));
    fixture.run(&["backup", "verify", "all.backup"], 0);
}
