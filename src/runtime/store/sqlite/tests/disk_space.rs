//! Tests of returning disk space to the file system, in the background and offline.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use kinfold_base::clock::Stopwatch;
use kinfold_strict::storage::Commit;

use super::*;
use crate::sqlite::files::vacuum::vacuum_with_free_space;
use crate::sqlite::strict::store_dir;
use crate::tests::suite::strict::{
    assert_committed, bootstrap_groups, commit, put_entry, read_value, stored_group,
};

const MIB: u64 = 1 << 20;

/// Waits until the database files and their WALs occupy less than `max_bytes`.
pub(super) fn wait_until_smaller(store: &SqliteStore, max_bytes: u64) {
    let stopwatch = Stopwatch::start();
    loop {
        let stats = store.stats();
        if stats.file_bytes + stats.wal_bytes < max_bytes {
            return;
        }
        assert!(stopwatch.elapsed_ms() < 120_000, "the files did not shrink: {stats:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Writes 8 MB of items followed by the item `kept`, and then purges all but that one.
fn fill_and_purge(store: &SqliteStore) {
    let value = "x".repeat(200_000);
    let items = (0..40).map(|number| {
        let request = update(0, &format!("item {number}"), blind_write(&value, 1), vec![]);
        match execute(store, request) {
            Ok(StoreReply::Updated(_, Some(leaf))) => (leaf.key, leaf.new_hash.expect("a row")),
            other => panic!("unexpected reply: {other:?}"),
        }
    });
    let items = items.collect();
    put(store, 0, "kept", &"k".repeat(50_000));
    let (sender, receiver) = mpsc::channel();
    let purge = WriteOp::PurgeRows { partition: Partition(0), items, hints: false };
    store.enqueue_write(0, purge, Box::new(move |reply| drop(sender.send(reply))));
    receiver.recv().expect("a reply").expect("purge rows");
}

/// Returns a closed store with free pages, in files without incremental vacuum as in release 0.3.
fn legacy_store() -> TempDir {
    let (dir, store) = new_store(1);
    bootstrap_groups(&*store, 0..1);
    let log = [put_entry(1, "a", "strict")];
    assert_committed(&*store, commit(0, &log, &log));
    store.close();
    for dir in [dir.path(), &store_dir(dir.path())] {
        let connection = external_connection_at(dir, 0);
        connection.execute_batch("PRAGMA auto_vacuum = NONE; VACUUM").expect("rewrite");
    }
    let store = open_store(&dir, 1);
    fill_and_purge(&store);
    store.close();
    dir
}

#[test]
fn file_shrinks_without_further_writes() {
    let (_dir, store) = new_store(1);
    fill_and_purge(&store);
    wait_until_smaller(&store, 2 * MIB);
    assert_eq!(values(&*store, 0, "kept"), ["k".repeat(50_000)]);
}

#[test]
fn purge_waits_for_vacuum_to_catch_up() {
    let (dir, store) = new_store(1);
    let scan =
        StoreRequest::ScanLeaves { partition: Partition(0), after: None, table: None, limit: 1 };
    fill_and_purge(&store);
    execute(&*store, scan).expect("scan");
    let free_pages = file::free_pages(&external_connection(&dir, 0)).expect("count");
    assert!(free_pages * file::PAGE_BYTES <= 4 * MIB, "{free_pages} free pages");
}

#[test]
fn shrinking_resumes_after_restart() {
    let (dir, store) = new_store(1);
    fill_and_purge(&store);
    store.close();
    wait_until_smaller(&open_store(&dir, 1), 2 * MIB);
}

#[test]
fn compacted_log_entries_are_deleted_without_further_writes() {
    let (dir, store) = new_store(1);
    bootstrap_groups(&*store, 0..1);
    let value = "x".repeat(50_000);
    let log: Vec<_> = (1..=100).map(|index| put_entry(index, "a", &value)).collect();
    assert_committed(&*store, commit(0, &log, &log));
    assert_committed(&*store, Commit { compact_before: 100, ..commit(0, &[], &[]) });
    wait_until_smaller(store.strict_store(), 2 * MIB);
    store.close();
    let store = open_store(&dir, 1);
    assert_eq!(stored_group(&*store, 0).first_index, 100);
    assert_eq!(read_value(&*store, 0, "a"), Some(value.into()));
}

#[test]
fn vacuum_converts_legacy_files_and_preserves_data_and_identity() {
    let dir = legacy_store();
    let path = file::path(dir.path(), 0);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).expect("chmod");
    for is_first_run in [true, false] {
        fs::write(dir.path().join("items-00.db.vacuum"), "interrupted").expect("write");
        let mut files = Vec::new();
        vacuum_store(dir.path(), |file| files.push((file.is_converted, file.bytes_after < MIB)))
            .expect("vacuum");
        assert_eq!(files, [(is_first_run, true); 2]);
    }
    assert_eq!(fs::metadata(&path).expect("stat").permissions().mode() & 0o777, 0o640);
    let store = SqliteStore::open(store_options(dir.path(), 1, 8)).expect("open");
    assert_eq!((store.incarnation(), store.load_strict_state().expect("load").store_id), (7, 7));
    assert_eq!(values(&*store, 0, "kept"), ["k".repeat(50_000)]);
    assert_eq!(read_value(&*store, 0, "a"), Some("strict".into()));
    fill_and_purge(&store);
    wait_until_smaller(&store, 2 * MIB);
}

#[test]
fn vacuum_after_crash_keeps_commits_and_rejects_corrupt_wal() {
    let (dir, store) = new_store(1);
    put(&*store, 0, "a", "one");
    let (intact, corrupt) = (crash_image(&dir), crash_image(&dir));
    vacuum_store(intact.path(), drop).expect("vacuum");
    assert_eq!(values(&*open_store(&intact, 1), 0, "a"), ["one"]);

    let wal_path = file::wal_path(corrupt.path(), 0);
    let mut wal = fs::read(&wal_path).expect("read");
    wal[100] ^= 1;
    fs::write(&wal_path, &wal).expect("write");
    assert!(matches!(vacuum_store(corrupt.path(), drop), Err(VacuumError::Corrupt { .. })));
    assert!(fs::read(&wal_path).expect("read") == wal, "the node must still detect the loss");
}

#[test]
fn vacuum_needs_free_space_for_live_data_only() {
    let dir = legacy_store();
    let contents = || fs::read(file::path(dir.path(), 0)).expect("read");
    let original = contents();
    let result = vacuum_with_free_space(dir.path(), |_| Ok(MIB), drop);
    assert!(matches!(result, Err(VacuumError::NoSpace { .. })), "{result:?}");
    assert!(contents() == original && original.len() as u64 > 7 * MIB);
    vacuum_with_free_space(dir.path(), |_| Ok(2 * MIB), drop).expect("vacuum");
}

#[test]
fn vacuum_rejects_wrong_directory_and_open_store() {
    let dir = new_temp_dir();
    assert!(matches!(vacuum_store(dir.path(), drop), Err(VacuumError::NoStore { .. })));
    assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 0);
    let _store = open_store(&dir, 1);
    assert!(matches!(vacuum_store(dir.path(), drop), Err(VacuumError::InUse { .. })));
}

#[test]
fn startup_removes_copy_of_interrupted_vacuum() {
    let dir = new_temp_dir();
    open_store(&dir, 1).close();
    let copy_path = dir.path().join("items-00.db.vacuum");
    fs::write(&copy_path, "interrupted").expect("write");
    open_store(&dir, 1).close();
    assert!(!copy_path.exists());
}
