//! Tests that corrupt SQLite pages and files are detected, and salvaged or replaced at the next
//! startup, without losing other data or reusing dots.

use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use kinfold_protocol::effect::MerkleLeaf;
use kinfold_protocol::scan::StoreScan;

use super::*;

/// Number of items per partition. Partition 0 is in file 0, and partition 1 in file 1.
pub(super) const ITEMS_PER_PARTITION: u32 = 200;

pub(super) fn item_name(number: u32) -> String {
    format!("item {number:03}0")
}

/// Creates and closes a two-file store with items and one metadata record.
pub(super) fn populated_store_dir() -> TempDir {
    let (dir, store) = new_store(2);
    let requests = (0..2 * ITEMS_PER_PARTITION).map(|number| {
        let value = format!("{number}").repeat(200);
        update(number % 2, &item_name(number / 2), blind_write(&value, 1), vec![])
    });
    assert!(execute_pipelined(&*store, requests).iter().all(Result::is_ok));
    let put_metadata =
        StoreRequest::PutMeta { name: "record", bytes: Bytes::from_static(b"of the node") };
    execute(&*store, put_metadata).expect("write metadata");
    // Run a no-op write per partition, so that the writer adds the rows of earlier transactions to
    // the on-disk key index.
    for partition in 0..2 {
        let no_op_write =
            StoreRequest::DeleteCorruptRows { partition: Partition(partition), keys: vec![] };
        execute(&*store, no_op_write).expect("changes nothing");
    }
    store.close();
    dir
}

/// Reopens the store, which was created with incarnation id 7. The store switches to incarnation id
/// 8 if it detects data loss.
pub(super) fn reopen(dir: &TempDir) -> Arc<SqliteStore> {
    SqliteStore::open(store_options(dir.path(), 2, 8)).expect("opens")
}

pub(super) fn path(dir: &TempDir, file: u32) -> PathBuf {
    file::path(dir.path(), file)
}

fn is_marked_suspect(dir: &TempDir, file: u32) -> bool {
    file::suspect_marker_path(dir.path(), file).exists()
}

/// Returns the sorted names of the quarantined files.
pub(super) fn quarantined_files(dir: &TempDir) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(dir.path())
        .expect("lists")
        .map(|entry| entry.expect("an entry").file_name())
        .map(|name| name.to_string_lossy().into_owned())
        .filter(|name| name.contains(".damaged-"))
        .collect();
    names.sort();
    names
}

/// Modifies the bytes of a closed database or WAL file.
pub(super) fn corrupt_file(path: &Path, modify_bytes: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("reads");
    modify_bytes(&mut bytes);
    fs::write(path, bytes).expect("writes");
}

/// Returns the numbers of readable and corrupt items in a partition.
pub(super) fn count_items(store: &SqliteStore, partition: u32) -> (u32, u32) {
    let mut counts = (0, 0);
    for number in 0..ITEMS_PER_PARTITION {
        match read(store, partition, &item_name(number)) {
            Ok(row) => counts.0 += u32::from(row.is_some()),
            Err(StoreError::Corrupt(_)) => counts.1 += 1,
            Err(other) => panic!("{other}"),
        }
    }
    counts
}

fn scan_leaves(store: &SqliteStore, partition: u32) -> Result<Vec<MerkleLeaf>, StoreError> {
    let request = StoreRequest::ScanLeaves {
        partition: Partition(partition),
        after: None,
        table: None,
        limit: usize::MAX,
    };
    execute(store, request).map(|reply| match reply {
        StoreReply::MerkleLeaves { leaves, done: true } => leaves,
        other => panic!("not all leaves: {other:?}"),
    })
}

/// Asserts that database file 1 was replaced by an empty file and that all other data is intact.
fn assert_replaced(dir: &TempDir, store: &SqliteStore) {
    assert!(store.needs_rebuild());
    assert_eq!(store.incarnation(), 8);
    assert_eq!(count_items(store, 0), (ITEMS_PER_PARTITION, 0));
    assert_eq!(count_items(store, 1), (0, 0));
    assert_eq!(store.read_metadata("record"), Ok(Some(b"of the node".to_vec())));
    assert!(!is_marked_suspect(dir, 1));
    put(store, 1, "new", "x");
    assert_eq!(values(store, 1, "new"), ["x"]);
}

#[test]
fn corrupt_pages_are_detected_and_file_is_salvaged_on_restart() {
    let dir = populated_store_dir();
    corrupt_file(&path(&dir, 1), |bytes| {
        let middle_offset = bytes.len() / 2 / 4096 * 4096;
        bytes[middle_offset..middle_offset + 5 * 4096].fill(0xa5);
    });
    let store = reopen(&dir);
    assert!(!store.needs_rebuild() && !is_marked_suspect(&dir, 1));
    let (readable_count, corrupt_count) = count_items(&store, 1);
    assert!(readable_count > 100 && corrupt_count > 5, "{readable_count} and {corrupt_count}");
    assert!(is_marked_suspect(&dir, 1) && !is_marked_suspect(&dir, 0));
    // Scans continue past the corrupt rows.
    let leaves = scan_leaves(&store, 1).expect("the index is intact");
    assert_eq!(leaves.len() as u32, ITEMS_PER_PARTITION);
    let unreadable_leaf_count = leaves.iter().filter(|leaf| leaf.hash.is_none()).count();
    assert_eq!(unreadable_leaf_count as u32, corrupt_count);
    let scan = StoreRequest::Scan {
        partition: Partition(1),
        scan: StoreScan::after(None, usize::MAX, usize::MAX),
    };
    let Ok(StoreReply::Rows { rows, done: true }) = execute(&*store, scan) else {
        panic!("no rows");
    };
    assert_eq!(rows.len() as u32, readable_count);
    assert_eq!(count_items(&store, 0), (ITEMS_PER_PARTITION, 0));
    store.close();
    drop(store);
    let store = reopen(&dir);
    assert_eq!(count_items(&store, 1), (readable_count, corrupt_count));
    assert!(!store.needs_rebuild() && !is_marked_suspect(&dir, 1));
    assert_eq!(quarantined_files(&dir), ["items-01.db.damaged-0000000000000008"]);
}

#[test]
fn damaged_table_definition_costs_no_item() {
    // Each case flips one bit: in a column's definition, or in a copy of the table's name.
    for (intact, damaged) in [
        ("row BLOB", "rov BLOB"),
        ("items(\n        id", "items(J        id"),
        ("id INTEGER NOT NULL", "id INTEGEP NOT NULL"),
        ("bytes BLOB", "bytes BLOC"),
        ("number INTEGER", "numbes INTEGER"),
        ("entries BLOB", "entriec BLOB"),
        ("TABLE items", "TABLE itemc"),
        ("tableplacesplaces", "tableplacesplacec"),
        ("tablemetameta", "tablemetcmeta"),
    ] {
        let dir = populated_store_dir();
        corrupt_file(&path(&dir, 0), |bytes| {
            let offset = bytes.windows(intact.len()).position(|text| text == intact.as_bytes());
            bytes[offset.expect(intact)..][..intact.len()].copy_from_slice(damaged.as_bytes());
        });
        let damaged_bytes = fs::read(path(&dir, 0)).expect("reads");

        let store = reopen(&dir);
        assert_eq!(count_items(&store, 0), (ITEMS_PER_PARTITION, 0), "{damaged}");
        assert_eq!(store.read_metadata("record"), Ok(Some(b"of the node".to_vec())), "{damaged}");
        assert!(!store.needs_rebuild() && store.incarnation() == 7, "{damaged}");
        put(&*store, 0, "new", "x");
        store.close();
        drop(store);

        // The salvage has corrected the definition, and has not changed its source.
        reopen(&dir).close();
        let names = quarantined_files(&dir);
        assert_eq!(names, ["items-00.db.damaged-0000000000000008"], "{damaged}");
        assert!(fs::read(dir.path().join(&names[0])).expect("reads") == damaged_bytes, "{damaged}");
    }
}

#[test]
fn rebuild_flag_survives_restarts_until_the_store_is_rebuilt() {
    let dir = populated_store_dir();
    corrupt_file(&path(&dir, 1), Vec::clear);
    reopen(&dir).close();
    let store = SqliteStore::open(store_options(dir.path(), 2, 9)).expect("opens");
    assert!(store.needs_rebuild());
    assert_eq!(store.incarnation(), 8);
    store.mark_rebuilt().expect("mark as rebuilt");
    assert!(!store.needs_rebuild());
    store.close();
    drop(store);
    assert!(!reopen(&dir).needs_rebuild());
}

#[test]
fn invalid_database_file_is_quarantined() {
    let corruptions: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes.clear(),
        |bytes| bytes[..100].fill(0),
        |bytes| bytes[..4096].fill(0x5a),
        |bytes| bytes.truncate(700),
    ];
    for (corrupt_bytes, case_number) in corruptions.into_iter().zip(1..) {
        let dir = populated_store_dir();
        corrupt_file(&path(&dir, 1), corrupt_bytes);
        let bytes_before = fs::read(path(&dir, 1)).expect("reads");
        let store = reopen(&dir);
        assert_replaced(&dir, &store);
        let names = quarantined_files(&dir);
        assert_eq!(names, ["items-01.db.damaged-0000000000000008"], "{case_number}");
        let quarantined_bytes = fs::read(dir.path().join(&names[0])).expect("reads");
        assert_eq!(quarantined_bytes, bytes_before);
    }
}

#[test]
fn losing_first_file_preserves_other_files() {
    let corruptions: [fn(&mut Vec<u8>); 2] = [|bytes| bytes.clear(), |bytes| bytes[..100].fill(0)];
    for corrupt_bytes in corruptions {
        let dir = populated_store_dir();
        corrupt_file(&path(&dir, 0), corrupt_bytes);
        let store = SqliteStore::open(StoreOptions::new(dir.path(), 8)).expect("opens");
        assert!(store.needs_rebuild());
        assert_eq!(store.incarnation(), 8);
        assert_eq!(store.read_metadata("record"), Ok(None), "the node's records are gone");
        assert_eq!(count_items(&store, 0), (0, 0));
        assert_eq!(count_items(&store, 1), (ITEMS_PER_PARTITION, 0));
        put(&*store, 0, "new", "x");
        store.close();
        drop(store);
        let store = SqliteStore::open(StoreOptions::new(dir.path(), 9)).expect("opens");
        assert!(store.needs_rebuild());
        assert_eq!(store.incarnation(), 8);
        assert_eq!(values(&*store, 0, "new"), ["x"]);
        assert_eq!(count_items(&store, 1), (ITEMS_PER_PARTITION, 0));
    }
}

#[test]
fn store_restarts_empty_when_all_files_are_corrupt() {
    let dir = populated_store_dir();
    for file in 0..2 {
        corrupt_file(&path(&dir, file), |bytes| bytes[..100].fill(0));
    }
    let store = SqliteStore::open(StoreOptions::new(dir.path(), 8)).expect("opens");
    assert!(store.needs_rebuild());
    assert_eq!(quarantined_files(&dir).len(), 2);
    for partition in 0..2 {
        assert_eq!(count_items(&store, partition), (0, 0));
        put(&*store, partition, "new", "x");
    }
    store.close();
    drop(store);
    let store = reopen(&dir);
    assert_eq!(values(&*store, 1, "new"), ["x"]);
}

/// Returns a copy of a store's directory as a crash would leave it, with uncheckpointed commits in
/// the WAL.
fn crashed_store_dir() -> TempDir {
    let dir = populated_store_dir();
    let store = open_store(&dir, 2);
    for number in 0..20 {
        put(&*store, 1, &format!("late {number}"), "x");
    }
    crash_image(&dir)
}

#[test]
fn wal_corruption_renews_incarnation() {
    let wal_path = |dir: &TempDir| dir.path().join("items-01.db-wal");
    let intact_dir = crashed_store_dir();
    let store = reopen(&intact_dir);
    assert!(!store.needs_rebuild());
    assert_eq!(store.incarnation(), 7);
    assert_eq!(values(&*store, 1, "late 19"), ["x"]);
    type CorruptionFn = fn(&mut Vec<u8>);
    let corruptions: [(u32, CorruptionFn); 3] = [
        (0, |bytes| bytes.fill(0x3c)),
        (0, |bytes| bytes[17] ^= 1),
        (10, |bytes| {
            // Flip a bit in about the tenth of twenty commits, ignoring the preallocated zeros at
            // the end of the WAL.
            let preallocated_bytes = bytes.iter().rev().take_while(|byte| **byte == 0).count();
            let middle_offset = (bytes.len() - preallocated_bytes) / 2;
            bytes[middle_offset] ^= 1;
        }),
    ];
    for (max_surviving_writes, corrupt_bytes) in corruptions {
        let dir = crashed_store_dir();
        corrupt_file(&wal_path(&dir), corrupt_bytes);
        let store = reopen(&dir);
        assert!(store.needs_rebuild());
        assert_eq!(store.incarnation(), 8);
        // Checkpointed items are intact, but some of the commits in the WAL are lost.
        assert_eq!(count_items(&store, 1), (ITEMS_PER_PARTITION, 0));
        let surviving_writes =
            (0..20).filter(|number| !values(&*store, 1, &format!("late {number}")).is_empty());
        assert!(surviving_writes.count() as u32 <= max_surviving_writes);
        assert_eq!(quarantined_files(&dir), ["items-01.db-wal.damaged-0000000000000008"]);
    }
}

/// Flips a bit of an item's key in the key index of a closed database file.
fn corrupt_index_key(path: &Path, item: &str, offset: usize) {
    corrupt_file(path, |bytes| {
        // Corrupt every B-tree leaf page that contains the item key, because a page split can leave
        // a stale copy behind.
        let mut corrupted_page_count = 0;
        for page in bytes.as_chunks_mut::<4096>().0.iter_mut().filter(|page| page[0] == 0x0a) {
            let name = item.as_bytes();
            let key_start = page.windows(name.len()).position(|window| window == name);
            if let Some(key_start) = key_start {
                page[key_start + offset] ^= 1;
                corrupted_page_count += 1;
            }
        }
        assert!(corrupted_page_count > 0, "it is in a leaf of the index");
    });
}

#[test]
fn index_corruption_is_detected_by_merkle_scan() {
    // Test two bit flips in the item key: at the end, which preserves the index's sort order, and
    // at the start, which breaks the order.
    for (offset, preserves_order) in [(8, true), (0, false)] {
        let dir = populated_store_dir();
        let corrupt_name = item_name(77);
        corrupt_index_key(&path(&dir, 1), &corrupt_name, offset);
        let store = reopen(&dir);
        assert_eq!(read(&*store, 1, &corrupt_name), Ok(None), "the lookup misses the corrupt key");
        assert!(!is_marked_suspect(&dir, 1));
        let leaves = scan_leaves(&store, 1).expect("derives");
        assert!(leaves.iter().all(|leaf| leaf.key != key(&corrupt_name)));
        let unreadable_count = leaves.iter().filter(|leaf| leaf.hash.is_none()).count();
        assert_eq!(unreadable_count, usize::from(preserves_order));
        assert!(leaves.len() as u32 >= ITEMS_PER_PARTITION - 1);
        assert!(is_marked_suspect(&dir, 1));
        // Giving up the key that no replica has must not delete the row behind it.
        let keys = leaves.into_iter().filter(|leaf| leaf.hash.is_none()).map(|leaf| leaf.key);
        let request =
            StoreRequest::DeleteCorruptRows { partition: Partition(1), keys: keys.collect() };
        execute(&*store, request).expect("deletes");
        store.close();
        drop(store);
        assert_eq!(count_items(&reopen(&dir), 1), (ITEMS_PER_PARTITION, 0));
    }
}

#[test]
fn suspect_marker_is_cleared_for_intact_file() {
    let dir = populated_store_dir();
    repair::mark_suspect(dir.path(), 1).expect("marks");
    let store = reopen(&dir);
    assert!(!store.needs_rebuild() && !is_marked_suspect(&dir, 1));
    assert_eq!(store.incarnation(), 7);
    assert_eq!(count_items(&store, 1), (ITEMS_PER_PARTITION, 0));
}

#[test]
fn interrupted_quarantine_resumes_on_restart() {
    for file in 0..2 {
        // Simulate a crash just after the file was quarantined.
        let dir = populated_store_dir();
        repair::mark_suspect(dir.path(), file).expect("marks");
        repair::quarantine_file(dir.path(), file, 5, "for the test").expect("quarantine file");
        let store = reopen(&dir);
        assert!(store.needs_rebuild() && !is_marked_suspect(&dir, file));
        assert_eq!(store.incarnation(), 8);
        assert_eq!(count_items(&store, file), (0, 0));
        assert_eq!(count_items(&store, 1 - file), (ITEMS_PER_PARTITION, 0));
    }
}

#[test]
fn incarnation_is_renewed_before_quarantine() {
    let dir = populated_store_dir();
    corrupt_file(&path(&dir, 1), |bytes| bytes[..100].fill(0));
    // Make the quarantine fail by creating a directory at its target path.
    let blocking_dir = dir.path().join("items-01.db.damaged-0000000000000008");
    fs::create_dir(&blocking_dir).expect("makes");
    let open_error = SqliteStore::open(store_options(dir.path(), 2, 8)).err();
    assert!(matches!(open_error, Some(OpenError::Io { .. })), "{open_error:?}");
    let read_property =
        |name| file::get_property(&external_connection(&dir, 0), name).expect("reads");
    assert_eq!(read_property("incarnation"), Some(8));
    assert_eq!(read_property("replaced"), Some(1));
    assert!(path(&dir, 1).exists() && is_marked_suspect(&dir, 1));
    let store = SqliteStore::open(store_options(dir.path(), 2, 9)).expect("opens");
    assert!(store.needs_rebuild());
    assert_eq!(store.incarnation(), 9);
    assert_eq!(count_items(&store, 1), (0, 0));
}

#[test]
fn io_error_is_not_treated_as_corruption() {
    let dir = populated_store_dir();
    let original_path = path(&dir, 1);
    let backup_path = dir.path().join("elsewhere");
    fs::rename(&original_path, &backup_path).expect("moves");
    repair::mark_suspect(dir.path(), 1).expect("marks");
    fs::create_dir(&original_path).expect("makes");
    let open_error = SqliteStore::open(store_options(dir.path(), 2, 8)).err();
    let message = open_error.expect("no file is there").to_string();
    assert!(message.contains("check the disk"), "{message}");
    assert_eq!(quarantined_files(&dir), Vec::<String>::new());
    fs::remove_dir(&original_path).expect("removes");
    fs::rename(&backup_path, &original_path).expect("moves back");
    let store = reopen(&dir);
    assert!(!store.needs_rebuild());
    assert_eq!(count_items(&store, 1), (ITEMS_PER_PARTITION, 0));
}
