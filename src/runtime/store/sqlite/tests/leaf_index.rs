//! Tests that the leaf index never hides what has happened to a file: writes of other programs, lost
//! rows and keys, and damage to the index itself.

use bytes::Bytes;
use kinfold_protocol::effect::ScrubProgress;
use rusqlite::config::DbConfig;

use super::*;
use crate::LARGE_ROW_BYTES;
use crate::tests::suite::bucket_set;
use crate::tests::suite::leaf_index::{
    item_state, load_trees, repair_request, scan_trees, scrub_step,
};

const PARTITION: Partition = Partition(0);
const ITEM_COUNT: u64 = 200;

/// Writes the items `0..count` in the given version.
fn write_items(store: &SqliteStore, count: u64, version: u64) {
    let set = item_state(version, Some(Bytes::from_static(b"value")), None);
    for first in (0..count).step_by(10) {
        let numbers = first..count.min(first + 10);
        let requests =
            numbers.map(|number| repair_request(PARTITION, key(&number.to_string()), set.clone()));
        assert!(execute_pipelined(store, requests).iter().all(Result::is_ok));
    }
}

/// Returns the directory of a closed store whose index covers `ITEM_COUNT` items.
fn indexed_store_dir() -> TempDir {
    let (dir, store) = new_store(1);
    load_trees(&*store, PARTITION);
    write_items(&store, ITEM_COUNT, 1);
    write_items(&store, 4, 2);
    store.close();
    dir
}

/// Changes a file without firing its triggers, as a faulty disk would.
fn damage(dir: &TempDir, sql: &str) {
    let connection = external_connection(dir, 0);
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).expect("sets");
    connection.execute_batch(sql).expect("runs");
    assert!(connection.total_changes() > 0, "{sql}");
}

/// Scrubs until the pass ends or the index is reset. Returns which, and the number of rows read.
fn finish_scrub(store: &SqliteStore) -> (ScrubProgress, usize) {
    let mut rows_read = 0;
    loop {
        let report = scrub_step(store, 0, 64);
        rows_read += report.rows_read;
        if report.progress != ScrubProgress::Running {
            return (report.progress, rows_read);
        }
    }
}

fn item_count(store: &SqliteStore) -> u64 {
    load_trees(store, PARTITION).0[&TableId(1)].0
}

fn assert_trees_match_rows(store: &SqliteStore) {
    assert_eq!(load_trees(store, PARTITION).0, scan_trees(store, PARTITION));
}

#[test]
fn writes_of_another_program_rebuild_the_index() {
    let changes = [
        "DELETE FROM items WHERE id = 7; DELETE FROM places WHERE id = 7",
        "UPDATE items SET row = (SELECT row FROM old_row) WHERE id = 7",
        "INSERT INTO items SELECT 999, 1, key, row FROM items WHERE id = 7",
    ];
    for sql in changes {
        let dir = indexed_store_dir();
        let save_row = "CREATE TABLE old_row AS SELECT row FROM items WHERE id = 7";
        external_connection(&dir, 0).execute_batch(save_row).expect("runs");
        write_items(&open_store(&dir, 1), ITEM_COUNT, 3);
        external_connection(&dir, 0).execute_batch(sql).expect("runs");
        let store = open_store(&dir, 1);
        for partition in [PARTITION, Partition(1)] {
            assert_eq!(load_trees(&*store, partition).0, scan_trees(&*store, partition), "{sql}");
        }
    }
}

#[test]
fn scrub_finds_lost_and_reverted_rows() {
    let changes = [
        "DELETE FROM items WHERE id = 70; DELETE FROM places WHERE id = 70",
        "DELETE FROM items WHERE id BETWEEN 40 AND 100; DELETE FROM places WHERE id BETWEEN 40 AND 100",
        "UPDATE items SET row = (SELECT row FROM old_row) WHERE id = 70",
    ];
    for sql in changes {
        let dir = indexed_store_dir();
        let save_row = "CREATE TABLE old_row AS SELECT row FROM items WHERE id = 70";
        external_connection(&dir, 0).execute_batch(save_row).expect("runs");
        write_items(&open_store(&dir, 1), ITEM_COUNT, 3);
        damage(&dir, sql);
        let store = open_store(&dir, 1);
        assert_ne!(
            load_trees(&*store, PARTITION).0,
            scan_trees(&*store, PARTITION),
            "the damage is hidden"
        );
        assert_eq!(finish_scrub(&store).0, ScrubProgress::IndexRebuilding, "{sql}");
        assert_trees_match_rows(&store);
        assert_eq!(finish_scrub(&store).0, ScrubProgress::PassComplete, "{sql}");
    }
}

#[test]
fn scrub_excludes_a_row_that_reads_cannot_find() {
    let dir = indexed_store_dir();
    damage(&dir, "DELETE FROM places WHERE id = 70");
    let store = open_store(&dir, 1);
    assert_eq!((read(&*store, 0, "69"), item_count(&store)), (Ok(None), ITEM_COUNT));
    // Each pass checks other keys, and none mistakes the excluded row for a mismatch.
    for _ in 0..17 {
        assert_eq!(finish_scrub(&store).0, ScrubProgress::PassComplete);
    }
    assert_eq!(item_count(&store), ITEM_COUNT - 1);
    assert!(file::suspect_marker_path(dir.path(), 0).exists());
}

#[test]
fn corrupt_index_records_are_rebuilt() {
    let changes = [
        "UPDATE derived SET value = x'00' || value WHERE key = x'00'",
        "DELETE FROM derived WHERE key = x'00'",
        "UPDATE derived SET value = 7 WHERE key = x'01'",
        "UPDATE derived SET value = substr(value, 2) WHERE key > x'02' AND key < x'03'",
        "UPDATE derived SET value = zeroblob(40) WHERE key > x'03' AND key < x'04'",
        "UPDATE derived SET value = zeroblob(40) WHERE key > x'04'",
        "INSERT INTO leaf_journal(entries) VALUES('garbage')",
    ];
    for sql in changes {
        let dir = indexed_store_dir();
        damage(&dir, sql);
        let store = open_store(&dir, 1);
        // A request that finds the damage fails, and the following ones rebuild the index.
        let requests = [
            StoreRequest::LoadTree { partition: PARTITION, from: TableId(0), max_rows: 999 },
            StoreRequest::ReadChildHashes(bucket_set(0, 1, &[0])),
            StoreRequest::Scrub { file: 0, max_rows: 999 },
        ];
        for request in requests.iter().cycle().take(30) {
            let reply = execute(&*store, request.clone());
            assert!(matches!(reply, Ok(_) | Err(StoreError::Corrupt(_))), "{sql}: {reply:?}");
        }
        assert_trees_match_rows(&store);
        assert!(execute(&*store, requests[1].clone()).is_ok(), "{sql}");
        assert_eq!(finish_scrub(&store).0, ScrubProgress::PassComplete, "{sql}");
        assert!(!file::suspect_marker_path(dir.path(), 0).exists(), "no row is affected");
    }
}

#[test]
fn recovery_flushes_a_buffer_that_the_journal_has_filled() {
    let dir = new_temp_dir();
    let open = |max_buffered_leaves| {
        let options = StoreOptions { max_buffered_leaves, ..store_options(dir.path(), 1, 7) };
        SqliteStore::open(options).expect("opens")
    };
    let store = open(100);
    load_trees(&*store, PARTITION);
    write_items(&store, 100, 1);
    write_items(&store, 50, 2);
    store.close();
    drop(store);
    // With a lower limit, the journal is as full as after a crash that precedes a flush.
    assert_trees_match_rows(&open(8));
}

#[test]
fn scrub_resumes_after_a_crash() {
    let dir = new_temp_dir();
    let open = |dir: &TempDir| {
        let options = StoreOptions { max_buffered_leaves: 300, ..store_options(dir.path(), 1, 7) };
        let store = SqliteStore::open(options).expect("opens");
        load_trees(&*store, PARTITION);
        store
    };
    let store = open(&dir);
    write_items(&store, 2_500, 1);
    let mut rows_read = 0;
    while rows_read < 2_200 {
        rows_read += scrub_step(&*store, 0, 64).rows_read;
    }
    let image = crash_image(&dir);
    let store = open(&image);
    let (progress, rows_read) = finish_scrub(&store);
    assert!(
        progress == ScrubProgress::PassComplete && (200..500).contains(&rows_read),
        "{rows_read}"
    );
    assert_eq!(finish_scrub(&store), (ScrubProgress::PassComplete, 2_500));
}

#[test]
fn sizes_of_large_rows_are_known_after_a_restart() {
    let (dir, store) = new_store(1);
    load_trees(&*store, PARTITION);
    put(&*store, 0, "large", &"x".repeat(2 * LARGE_ROW_BYTES));
    write_items(&store, ITEM_COUNT, 1);
    let size_bytes = store.large_row_bytes(&key("large"));
    store.close();
    let store = open_store(&dir, 1);
    assert_eq!(store.large_row_bytes(&key("large")), 0);
    load_trees(&*store, PARTITION);
    assert!(size_bytes > 0 && store.large_row_bytes(&key("large")) == size_bytes);
}

#[test]
fn index_shrinks_with_the_rows() {
    let dir = indexed_store_dir();
    let index_bytes = || -> i64 {
        let sql =
            "SELECT ifnull(sum(length(value)), 0) FROM derived WHERE key > x'02' AND key < x'04'";
        external_connection(&dir, 0).query_row(sql, [], |row| row.get(0)).expect("counts")
    };
    let (full_bytes, store) = (index_bytes(), open_store(&dir, 1));
    load_trees(&*store, PARTITION);
    (3..10).for_each(|version| write_items(&store, ITEM_COUNT, version));
    assert!(
        index_bytes() < 4 * full_bytes,
        "updates leave {} of {full_bytes} bytes",
        index_bytes()
    );
    for (key, row) in store.scan(PARTITION).expect("reads") {
        let items = vec![(key, row.set.hash())];
        execute(&*store, StoreRequest::DeleteRows { partition: PARTITION, items, hints: false })
            .expect("deletes");
    }
    assert!(index_bytes() < full_bytes / 4, "{} of {full_bytes} bytes remain", index_bytes());
}
