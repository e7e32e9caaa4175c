//! Tests backup and restore under failures: killed processes, full disks, and corrupt or foreign
//! files.

use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::process::Command;

use kinfold_client::Request;
use rusqlite::Connection;
use serde_json::json;

use super::gate::Way;
use super::{Place, TABLES, items, query};
use crate::common::http::with;
use crate::common::{Cluster, Expect, KINFOLD, Plan, item, until, wait};

const ITEMS: usize = 400;

fn filled() -> (Cluster, Place) {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    for number in 0..ITEMS {
        let path = item("profiles", format!("p{number}"));
        cluster.at(number % 3).put(&path, vec![b'a'; 2_000]).is(204);
    }
    let place = Place::new(&cluster);
    (cluster, place)
}

#[test]
fn killed_runs_go_on_and_leave_a_whole_file() {
    let (cluster, place) = filled();
    let partial = place.dir.path().join("all.backup.partial");
    // Once the partial file is non-empty, the backup process holds its lock.
    let is_collecting = || fs::metadata(&partial).is_ok_and(|found| found.len() > 0);
    // Pause two primaries, so that the backup blocks and can be killed midway.
    let freeze = || [1, 2].map(|node| cluster.nodes[node].pause());
    let thaw = || [1, 2].map(|node| cluster.nodes[node].resume());
    freeze();
    let mut run = place.spawn(&["backup", "all.backup"]);
    until("it collects", is_collecting);
    place.fails(&["backup", "all.backup"], 5, "another run");
    run.kill().expect("it is killed");
    wait(&mut run);
    thaw();
    assert!(cluster.settle());
    assert!(!place.file().exists(), "there is no file that is not whole");
    place.run(&["backup", "all.backup"], 0);
    assert!(!partial.exists());
    let checked = place.run(&["backup", "verify", "all.backup"], 0);
    assert_eq!(checked["items"], json!(ITEMS));

    // Killing an incremental backup must leave the existing file unchanged.
    cluster.at(0).put(&item("profiles", "p0"), "changed").is(204);
    let before = fs::read(place.file()).expect("a file");
    freeze();
    let mut run = place.spawn(&["backup", "all.backup"]);
    until("it collects", is_collecting);
    run.kill().expect("it is killed");
    wait(&mut run);
    thaw();
    assert!(cluster.settle());
    assert_eq!(fs::read(place.file()).expect("a file"), before, "it was not touched");
    let ran = place.run(&["backup", "all.backup"], 0);
    assert_eq!(ran["changed"], 1);
}

#[test]
fn what_a_killed_run_left_stops_no_later_one() {
    let (cluster, mut place) = filled();
    let partial = place.dir.path().join("all.backup.partial");
    let half_way = |place: &mut Place| {
        place.killed_at(
            "GET /v1/tables/profiles/copies?segment=1%2F16",
            &cluster,
            &["backup", "all.backup"],
        );
        let noted = "INSERT OR REPLACE INTO progress (table_name, segment, cursor)
                     VALUES ('profiles', 1, 'a place that is none')";
        let left = Connection::open(&partial).expect("a database");
        left.execute(noted, []).expect("noted");
        let begun = query(&partial, "SELECT count(*) FROM notes WHERE name = 'run'");
        assert_eq!(begun, ["1"], "a later run may go on");
    };
    // If the saved cursor is invalid, the backup starts over.
    half_way(&mut place);
    let ran = place.run(&["backup", "all.backup"], 0);
    assert_eq!((&ran["items"], &ran["resumed"]), (&json!(ITEMS), &json!(false)));
    fs::remove_file(place.file()).expect("it goes");

    // If the table was dropped and recreated in the meantime, the backup starts over.
    half_way(&mut place);
    let table = "/v1/tables/profiles";
    let definition = cluster.at(0).get(table).document();
    cluster.at(0).delete(&format!("{table}?confirm=profiles")).is(204);
    let json = json!({"reconciler": definition["reconciler"]}).to_string();
    let request = with(Request::put(table, json), "content-type", "application/json");
    cluster.at(0).send(request).is(201);
    cluster.at(0).put(&item("profiles", "new"), "value").is(204);
    let ran = place.run(&["backup", "all.backup"], 0);
    assert_eq!((&ran["items"], &ran["resumed"]), (&json!(1), &json!(false)));

    // A partial file that is not a database, or is from a newer release, is discarded.
    let newer = fs::read(place.file()).expect("a file");
    for left in [&b"zeros, as a crash leaves them, or something else"[..], &newer] {
        fs::write(&partial, left).expect("written");
        if let Ok(left) = Connection::open(&partial) {
            // This fails for the first file, which is not a database.
            let _ = left.execute_batch("PRAGMA user_version = 99");
        }
        place.run(&["backup", "all.backup"], 0);
        assert!(!partial.exists());
    }
    place.run(&["backup", "verify", "all.backup"], 0);
}

#[test]
fn a_clock_that_is_wrong_once_takes_no_earlier_state_away() {
    let cluster = Cluster::start(1, Plan::with("[tables.raw]\nn = 1\nreconciler = \"lww\"\n"));
    let mut place = Place::new(&cluster);
    let path = item("raw", "k");
    cluster.at(0).put(&path, "good").is(204);
    place.run(&["backup", "all.backup", "--keep", "30d"], 0);
    let first = query(&place.file(), "SELECT finished_at FROM backups").remove(0);
    cluster.at(0).put(&path, "spoilt").is(204);
    place.run(&["backup", "all.backup"], 0);
    // Rewrite the Date header, so that the nodes appear decades ahead of the backup host.
    let later = Way {
        answers: |said| {
            let mut said = said.to_vec();
            let date = b"\r\ndate: Fri, 01 Jan 2100 00:00:00 GMT";
            let mut lines = said.windows(8).take_while(|_| said.starts_with(b"HTTP/1.1"));
            if let Some(at) = lines.position(|line| line == &date[..8]) {
                said[at..at + date.len()].copy_from_slice(date);
            }
            said
        },
        ..Way::default()
    };
    let direct = std::mem::replace(&mut place.endpoints, later.open(&cluster));
    place.run(&["backup", "all.backup"], 0);
    place.endpoints = direct;
    let newest = "SELECT max(finished_at) FROM backups";
    assert!(query(&place.file(), newest)[0].starts_with("2100-01-01"));
    let verify = ["backup", "verify", "all.backup", "--max-age", "26h"];
    place.fails(&verify, 1, "yet to come");
    let restore = ["restore", "all.backup", "--table", "raw", "--as", "then"];
    place.run(&[&restore[..], &["--at", &first]].concat(), 0);
    assert_eq!(cluster.at(0).get(&item("then", "k")).text(), "good");
    // The next backup has a correct timestamp again.
    place.run(&["backup", "all.backup"], 0);
    place.run(&verify, 0);
}

#[test]
fn a_killed_restore_leaves_a_closed_table_and_goes_on() {
    let (cluster, mut place) = filled();
    place.run(&["backup", "all.backup", "--keep", "30d"], 0);
    let first = query(&place.file(), "SELECT finished_at FROM backups").remove(0);
    let table = "/v1/tables/profiles?confirm=profiles";
    cluster.at(0).delete(table).is(204);
    let restore =
        ["restore", "all.backup", "--table", "profiles", "--as", "profiles", "--at", &first];
    place.killed_at("PUT /v1/tables/profiles/copies", &cluster, &restore);
    // A partially restored table rejects reads and writes.
    let path = item("profiles", "p0");
    cluster.at(0).get(&path).is(503);
    cluster.at(0).put(&path, "x").is(503);
    // A backup skips the partially restored table, keeps its earlier items, and does not block
    // resuming the restore.
    cluster.at(0).put(&item("raw", "new"), "x").is(204);
    // `restore --all` fails, because the table belongs to a different, unfinished restore.
    let all = ["restore", "all.backup", "--all", "--at", &first];
    place.fails(&all, 1, "profiles is being restored");
    let ran = place.run(&["backup", "all.backup"], 0);
    assert_eq!((&ran["missing"], &ran["items"]), (&json!([]), &json!(ITEMS + 1)));
    place.run(&restore, 0);
    assert_eq!(items(&cluster, "profiles").len(), 2 * ITEMS);
}

#[test]
fn a_restore_that_was_killed_as_it_replaced_an_empty_table_replaces_it() {
    let cluster = Cluster::start(3, Plan::with("[tables.raw]\n"));
    let mut place = Place::new(&cluster);
    let path = item("raw", "a");
    cluster.at(0).put(&path, "value").is(204);
    place.run(&["backup", "all.backup"], 0);
    cluster.at(0).delete(&path).is(204);
    let restore = ["restore", "all.backup", "--all"];
    place.killed_at("DELETE /v1/tables/raw", &cluster, &restore);
    cluster.at(0).get(&path).is(503);
    place.run(&restore, 0);
    // The restored value does not conflict with the tombstone, which was dropped with the old
    // table.
    assert_eq!(cluster.at(2).get(&path).is(200).text(), "value");
}

#[test]
fn without_a_majority_a_run_names_what_it_could_not_read() {
    let (cluster, place) = filled();
    cluster.nodes[1].kill9();
    place.run(&["backup", "all.backup"], 0);
    cluster.nodes[2].kill9();
    cluster.wait_seen(0, 2, false);
    place.fails(&["backup", "all.backup", "--full"], 5, "too few owners of table");
    place.run(&["backup", "verify", "all.backup"], 0);
    let taken = place.run(&["backup", "alone.backup", "--r", "1"], 0);
    assert_eq!(taken["items"], json!(ITEMS));
    let alone = place.dir.path().join("alone.backup");
    assert_eq!(query(&alone, "SELECT DISTINCT owners_read FROM tables"), ["1"]);
    // Checksums read from a single replica must not become the baseline for the next incremental
    // backup.
    assert_eq!(query(&alone, "SELECT value FROM notes WHERE name = 'sums_of'"), ["{}"]);
}

#[test]
fn what_is_damaged_is_named_and_not_restored() {
    let (cluster, place) = filled();
    place.run(&["backup", "all.backup"], 0);
    let whole = fs::read(place.file()).expect("a file");
    place
        .sql()
        .execute("UPDATE items SET value = 'b' || substr(value, 2) WHERE partition_key = 'p7'", [])
        .expect("changed");
    place.fails(&["backup", "verify", "all.backup"], 1, "damaged");
    let restore = ["restore", "all.backup", "--table", "profiles", "--as", "back"];
    place.fails(&restore, 1, "profiles/p7");
    cluster.at(0).get("/v1/tables/back").is(404);
    let restored = place.run(&[&restore[..], &["--skip-damaged"]].concat(), 0);
    assert_eq!(restored["damaged"][0]["name"], "profiles/p7");
    assert_eq!(restored["tables"][0]["items"], json!(ITEMS - 1));

    // A full backup replaces the corrupt item from the cluster; an incremental one does not.
    place.run(&["backup", "all.backup"], 0);
    place.fails(&["backup", "verify", "all.backup"], 1, "damaged");
    place.run(&["backup", "all.backup", "--full"], 0);
    place.run(&["backup", "verify", "all.backup"], 0);

    // Verification also detects corrupt modules, altered table definitions and extra rows.
    for damage in [
        "UPDATE modules SET module = zeroblob(length(module))",
        "UPDATE tables SET definition = replace(definition, '\"n\":3', '\"n\":1')",
        "INSERT INTO items SELECT 'profiles', 'new', NULL, 'v', 'text/plain', written_at, NULL, 1,
             NULL, NULL, NULL, NULL, backup, 999999 FROM items LIMIT 1",
    ] {
        fs::write(place.file(), &whole).expect("written");
        let changed = place.sql().execute(damage, []).expect(damage);
        assert!(changed > 0, "{damage}");
        place.fails(&["backup", "verify", "all.backup"], 1, "damaged");
    }
    // A restore detects an item whose rows are missing but whose key is still recorded.
    fs::write(place.file(), &whole).expect("written");
    let lost = "DELETE FROM stored WHERE id = (SELECT id FROM items WHERE partition_key = 'p7');
                DELETE FROM items WHERE partition_key = 'p7'";
    place.sql().execute_batch(lost).expect("changed");
    place.fails(&restore, 1, "profiles/p7");

    // A full backup discards a corrupt version instead of retaining it as history.
    fs::write(place.file(), &whole).expect("written");
    place.run(&["backup", "all.backup", "--keep", "1d"], 0);
    let change = "UPDATE items SET value = 'worse' WHERE partition_key = 'p7'";
    place.sql().execute(change, []).expect("changed");
    place.run(&["backup", "all.backup", "--full"], 0);
    place.run(&["backup", "verify", "all.backup"], 0);

    fs::write(place.file(), &whole).expect("written");
    let module = "UPDATE modules SET module = zeroblob(length(module))";
    place.sql().execute(module, []).expect("changed");
    let again = ["restore", "all.backup", "--table", "profiles", "--as", "again"];
    place.fails(&again, 1, "module");
    cluster.at(0).get("/v1/tables/again").is(404);

    // Even if SQLite cannot read a page, verification names the items that were on it.
    fs::write(place.file(), &whole).expect("written");
    place.run(&[&again[..], &["--expires", "never"]].concat(), 0);
    let page_bytes = 4096;
    let page = whole
        .chunks(page_bytes)
        .rposition(|page| page.windows(64).any(|bytes| bytes == [b'a'; 64]))
        .expect("a page with values");
    let mut file = fs::OpenOptions::new().write(true).open(place.file()).expect("a file");
    file.seek(SeekFrom::Start((page * page_bytes) as u64)).expect("found");
    file.write_all(&[0x5a; 4096]).expect("written");
    drop(file);
    let output = place.command(&["backup", "verify", "all.backup"]).output().expect("it runs");
    assert_eq!(output.status.code(), Some(1));
    let shown = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(shown.contains("profiles/p"), "{shown}");
}

#[test]
fn files_that_are_no_backups_stay_as_they_are() {
    let cluster = Cluster::start(1, Plan::default());
    let place = Place::new(&cluster);
    for (name, bytes) in
        [("notes.txt", &b"do not lose me, please, I am no database"[..]), ("short", b"x")]
    {
        fs::write(place.dir.path().join(name), bytes).expect("written");
        place.fails(&["backup", name], 1, "no backup");
        place.fails(&["backup", "verify", name], 1, "no backup");
        assert_eq!(fs::read(place.dir.path().join(name)).expect("a file"), bytes);
    }
    let other = place.dir.path().join("other.db");
    rusqlite::Connection::open(&other)
        .and_then(|other| other.execute_batch("CREATE TABLE t (a); INSERT INTO t VALUES (7);"))
        .expect("a database");
    place.fails(&["backup", "other.db"], 1, "no backup");
    assert_eq!(query(&other, "SELECT a FROM t"), ["7"]);
    place.fails(&["restore", "nowhere", "--all"], 1, "nowhere");
    place.run(&["backup", "all.backup"], 0);
    place.sql().execute_batch("PRAGMA user_version = 2").expect("set");
    place.fails(&["backup", "all.backup"], 1, "newer kinfold");
    place.fails(&["backup", "nowhere/all.backup"], 1, "nowhere");
}

#[test]
fn a_full_disk_costs_nothing_of_the_file() {
    let (cluster, place) = filled();
    place.run(&["backup", "all.backup"], 0);
    let before = fs::read(place.file()).expect("a file");
    for number in 0..ITEMS {
        let path = item("profiles", format!("new{number}"));
        cluster.at(0).put(&path, vec![b'b'; 2_000]).is(204);
    }
    // Simulate a full disk with a file size limit.
    let limit_kib = 600;
    let limited = format!(
        "trap '' XFSZ; ulimit -f {limit_kib}; exec {KINFOLD} --endpoint {} backup all.backup",
        place.endpoints
    );
    let mut shell = Command::new("bash");
    let output = shell.args(["-c", &limited]).current_dir(place.dir.path()).output().expect("runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(fs::read(place.file()).expect("a file"), before, "it was not touched");
    let ran = place.run(&["backup", "all.backup"], 0);
    assert_eq!(ran["items"], json!(2 * ITEMS));
    place.run(&["backup", "verify", "all.backup"], 0);
}
