//! Tests that corrupt SQLite pages and files are detected, and quarantined at the next startup,
//! without losing other data or reusing dots.

use std::fs;
use std::path::PathBuf;

use bytes::Bytes;

use super::*;
use crate::protocol::effect::Leaf;
use crate::protocol::scan::Scan;

/// Number of items per partition. Partition 0 is in file 0, and partition 1 in file 1.
const ITEMS: u32 = 200;

fn name(number: u32) -> String {
    format!("item {number:03}0")
}

/// Creates and closes a two-file store with items and one metadata record.
fn filled() -> TempDir {
    let dir = dir();
    let store = open(&dir, 2);
    let (send, receive) = mpsc::channel();
    for number in 0..2 * ITEMS {
        let send = send.clone();
        let value = format!("{number}").repeat(200);
        store.submit(
            update(number % 2, &name(number / 2), write(&value, 1), vec![]),
            Box::new(move |reply| send.send(reply.is_ok()).expect("the test waits")),
        );
    }
    drop(send);
    assert!(receive.iter().all(|done| done));
    let record =
        StoreRequest::PutMeta { name: "record", bytes: Bytes::from_static(b"of the node") };
    ask(&*store, record).expect("keeps");
    // Run a no-op write, which indexes the rows of earlier transactions.
    for partition in 0..2 {
        let change = StoreRequest::ForgetDamaged { partition: Partition(partition), keys: vec![] };
        ask(&*store, change).expect("changes nothing");
    }
    store.close();
    dir
}

/// Reopens the store, offering 8 as the new incarnation.
fn reopen(dir: &TempDir) -> Arc<SqliteStore> {
    SqliteStore::open(options(dir.path(), 2, 8)).expect("opens")
}

fn path(dir: &TempDir, file: u32) -> PathBuf {
    file::path(dir.path(), file)
}

fn is_marked(dir: &TempDir, file: u32) -> bool {
    file::mark_path(dir.path(), file).exists()
}

/// Returns the sorted names of the quarantined files.
fn aside(dir: &TempDir) -> Vec<String> {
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
fn spoil(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("reads");
    change(&mut bytes);
    fs::write(path, bytes).expect("writes");
}

/// Returns the numbers of readable and corrupt items in a partition.
fn count(store: &SqliteStore, partition: u32) -> (u32, u32) {
    let mut counts = (0, 0);
    for number in 0..ITEMS {
        match read(store, partition, &name(number)) {
            Ok(row) => counts.0 += u32::from(row.is_some()),
            Err(StoreError::Corrupt(_)) => counts.1 += 1,
            Err(other) => panic!("{other}"),
        }
    }
    counts
}

fn derive(store: &SqliteStore, partition: u32) -> Result<Vec<Leaf>, StoreError> {
    let request =
        StoreRequest::Derive { partition: Partition(partition), after: None, limit: usize::MAX };
    ask(store, request).map(|reply| match reply {
        StoreReply::Leaves { leaves, done: true } => leaves,
        other => panic!("not all leaves: {other:?}"),
    })
}

/// Asserts that file 1 was replaced by an empty file and that all other data is intact.
fn assert_replaced(dir: &TempDir, store: &SqliteStore) {
    assert!(store.was_replaced());
    assert_eq!(store.incarnation(), 8);
    assert_eq!(count(store, 0), (ITEMS, 0));
    assert_eq!(count(store, 1), (0, 0));
    assert_eq!(store.meta("record"), Ok(Some(b"of the node".to_vec())));
    assert!(!is_marked(dir, 1));
    put(store, 1, "new", "x");
    assert_eq!(values(store, 1, "new"), ["x"]);
}

#[test]
fn pages_that_rot_are_noticed_and_the_file_is_set_aside_at_the_next_start() {
    let dir = filled();
    spoil(&path(&dir, 1), |bytes| {
        let middle = bytes.len() / 2 / 4096 * 4096;
        bytes[middle..middle + 5 * 4096].fill(0xa5);
    });
    let store = reopen(&dir);
    assert!(!store.was_replaced() && !is_marked(&dir, 1));
    let (read, corrupt) = count(&store, 1);
    assert!(read > 100 && corrupt > 5, "{read} and {corrupt}");
    assert!(is_marked(&dir, 1) && !is_marked(&dir, 0));
    // Scans continue past the corrupt rows.
    let leaves = derive(&store, 1).expect("the index is sound");
    assert_eq!(leaves.len() as u32, ITEMS);
    let lost = leaves.iter().filter(|leaf| leaf.hash.is_none()).count();
    assert_eq!(lost as u32, corrupt);
    let scan = StoreRequest::Scan {
        partition: Partition(1),
        scan: Scan::after(None, usize::MAX, usize::MAX),
    };
    let Ok(StoreReply::Rows { rows, done: true }) = ask(&*store, scan) else {
        panic!("no rows");
    };
    assert_eq!(rows.len() as u32, read);
    assert_eq!(count(&store, 0), (ITEMS, 0));
    store.close();
    drop(store);
    let store = reopen(&dir);
    assert_replaced(&dir, &store);
    assert_eq!(aside(&dir), ["items-01.db.damaged-0000000000000008"]);
    // The rebuild flag survives restarts until the store is marked as rebuilt.
    store.close();
    drop(store);
    let store = SqliteStore::open(options(dir.path(), 2, 9)).expect("opens");
    assert!(store.was_replaced());
    assert_eq!(store.incarnation(), 8);
    store.refilled().expect("notes it");
    assert!(!store.was_replaced());
    store.close();
    drop(store);
    assert!(!reopen(&dir).was_replaced());
}

#[test]
fn a_file_that_is_no_database_is_set_aside() {
    let spoilers: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes.clear(),
        |bytes| bytes[..100].fill(0),
        |bytes| bytes[..4096].fill(0x5a),
        |bytes| bytes.truncate(700),
    ];
    for (spoiler, number) in spoilers.into_iter().zip(1..) {
        let dir = filled();
        spoil(&path(&dir, 1), spoiler);
        let before = fs::read(path(&dir, 1)).expect("reads");
        let store = reopen(&dir);
        assert_replaced(&dir, &store);
        let names = aside(&dir);
        assert_eq!(names, ["items-01.db.damaged-0000000000000008"], "{number}");
        let kept = fs::read(dir.path().join(&names[0])).expect("reads");
        assert_eq!(kept, before);
    }
}

#[test]
fn without_its_first_file_a_store_keeps_the_others() {
    let spoilers: [fn(&mut Vec<u8>); 2] = [|bytes| bytes.clear(), |bytes| bytes[..100].fill(0)];
    for spoiler in spoilers {
        let dir = filled();
        spoil(&path(&dir, 0), spoiler);
        let store = SqliteStore::open(Options::new(dir.path(), 8)).expect("opens");
        assert!(store.was_replaced());
        assert_eq!(store.incarnation(), 8);
        assert_eq!(store.meta("record"), Ok(None), "the node's records are gone");
        assert_eq!(count(&store, 0), (0, 0));
        assert_eq!(count(&store, 1), (ITEMS, 0));
        put(&*store, 0, "new", "x");
        store.close();
        drop(store);
        let store = SqliteStore::open(Options::new(dir.path(), 9)).expect("opens");
        assert!(store.was_replaced());
        assert_eq!(store.incarnation(), 8);
        assert_eq!(values(&*store, 0, "new"), ["x"]);
        assert_eq!(count(&store, 1), (ITEMS, 0));
    }
}

#[test]
fn a_store_that_lost_every_file_begins_anew() {
    let dir = filled();
    for file in 0..2 {
        spoil(&path(&dir, file), |bytes| bytes[..100].fill(0));
    }
    let store = SqliteStore::open(Options::new(dir.path(), 8)).expect("opens");
    assert!(store.was_replaced());
    assert_eq!(aside(&dir).len(), 2);
    for partition in 0..2 {
        assert_eq!(count(&store, partition), (0, 0));
        put(&*store, partition, "new", "x");
    }
    store.close();
    drop(store);
    let store = reopen(&dir);
    assert_eq!(values(&*store, 1, "new"), ["x"]);
}

/// Returns a crash image of a store whose WAL holds uncheckpointed commits.
fn crashed() -> TempDir {
    let dir = filled();
    let store = open(&dir, 2);
    for number in 0..20 {
        put(&*store, 1, &format!("late {number}"), "x");
    }
    copy(&dir)
}

#[test]
fn a_log_that_lost_commits_renews_the_incarnation() {
    let log = |dir: &TempDir| dir.path().join("items-01.db-wal");
    let sound = crashed();
    let store = reopen(&sound);
    assert!(!store.was_replaced());
    assert_eq!(store.incarnation(), 7);
    assert_eq!(values(&*store, 1, "late 19"), ["x"]);
    type Spoiler = fn(&mut Vec<u8>);
    let spoilers: [(u32, Spoiler); 3] = [
        (0, |bytes| bytes.fill(0x3c)),
        (0, |bytes| bytes[17] ^= 1),
        (10, |bytes| {
            // Flip a bit in about the tenth of twenty commits, ignoring the preallocated zeros at
            // the end of the WAL.
            let room = bytes.iter().rev().take_while(|byte| **byte == 0).count();
            let middle = (bytes.len() - room) / 2;
            bytes[middle] ^= 1;
        }),
    ];
    for (most, spoiler) in spoilers {
        let dir = crashed();
        spoil(&log(&dir), spoiler);
        let store = reopen(&dir);
        assert!(store.was_replaced());
        assert_eq!(store.incarnation(), 8);
        // Checkpointed items are intact, but some of the commits in the WAL are lost.
        assert_eq!(count(&store, 1), (ITEMS, 0));
        let late =
            (0..20).filter(|number| !values(&*store, 1, &format!("late {number}")).is_empty());
        assert!(late.count() as u32 <= most);
        assert_eq!(aside(&dir), ["items-01.db-wal.damaged-0000000000000008"]);
    }
}

/// Flips a bit of an item's key in the key index of a closed database file.
fn rot_in_index(path: &Path, item: &str, at: usize) {
    spoil(path, |bytes| {
        // Corrupt every index leaf with the key, because a page split can leave a stale copy
        // behind.
        let mut hits = 0;
        for page in bytes.chunks_exact_mut(4096).filter(|page| page[0] == 0x0a) {
            let name = item.as_bytes();
            let found = page.windows(name.len()).position(|window| window == name);
            if let Some(found) = found {
                page[found + at] ^= 1;
                hits += 1;
            }
        }
        assert!(hits > 0, "it is in a leaf of the index");
    });
}

#[test]
fn an_index_that_rots_is_noticed_when_leaves_are_derived() {
    // A bit flip at the end of the key preserves the key order, and one at the start breaks it.
    for (at, in_order) in [(8, true), (0, false)] {
        let dir = filled();
        let rotten = name(77);
        rot_in_index(&path(&dir, 1), &rotten, at);
        let store = reopen(&dir);
        assert_eq!(read(&*store, 1, &rotten), Ok(None), "looked for in vain");
        assert!(!is_marked(&dir, 1));
        let leaves = derive(&store, 1).expect("derives");
        assert!(leaves.iter().all(|leaf| leaf.key != key(&rotten)));
        let strange = leaves.iter().filter(|leaf| leaf.hash.is_none()).count();
        assert_eq!(strange, usize::from(in_order));
        assert!(leaves.len() as u32 >= ITEMS - 1);
        assert!(is_marked(&dir, 1));
        store.close();
        drop(store);
        assert_replaced(&dir, &reopen(&dir));
    }
}

#[test]
fn a_mark_without_damage_is_taken_away() {
    let dir = filled();
    repair::mark(dir.path(), 1).expect("marks");
    let store = reopen(&dir);
    assert!(!store.was_replaced() && !is_marked(&dir, 1));
    assert_eq!(store.incarnation(), 7);
    assert_eq!(count(&store, 1), (ITEMS, 0));
}

#[test]
fn what_was_cut_short_goes_on_at_the_next_start() {
    for file in 0..2 {
        // Simulate a crash just after the file was quarantined.
        let dir = filled();
        repair::mark(dir.path(), file).expect("marks");
        repair::set_aside(dir.path(), file, 5, "for the test").expect("sets aside");
        let store = reopen(&dir);
        assert!(store.was_replaced() && !is_marked(&dir, file));
        assert_eq!(store.incarnation(), 8);
        assert_eq!(count(&store, file), (0, 0));
        assert_eq!(count(&store, 1 - file), (ITEMS, 0));
    }
}

#[test]
fn a_fresh_incarnation_is_taken_before_anything_is_set_aside() {
    let dir = filled();
    spoil(&path(&dir, 1), |bytes| bytes[..100].fill(0));
    // Make the quarantine fail by creating a directory at its target path.
    let in_the_way = dir.path().join("items-01.db.damaged-0000000000000008");
    fs::create_dir(&in_the_way).expect("makes");
    let refused = SqliteStore::open(options(dir.path(), 2, 8)).err();
    assert!(matches!(refused, Some(OpenError::Io { .. })), "{refused:?}");
    let number = |name| file::number(&tool(&dir, 0), name).expect("reads");
    assert_eq!(number("incarnation"), Some(8));
    assert_eq!(number("replaced"), Some(1));
    assert!(path(&dir, 1).exists() && is_marked(&dir, 1));
    let store = SqliteStore::open(options(dir.path(), 2, 9)).expect("opens");
    assert!(store.was_replaced());
    assert_eq!(store.incarnation(), 9);
    assert_eq!(count(&store, 1), (0, 0));
}

#[test]
fn a_file_that_cannot_be_used_is_no_damaged_one() {
    let dir = filled();
    let there = path(&dir, 1);
    let elsewhere = dir.path().join("elsewhere");
    fs::rename(&there, &elsewhere).expect("moves");
    repair::mark(dir.path(), 1).expect("marks");
    fs::create_dir(&there).expect("makes");
    let refused = SqliteStore::open(options(dir.path(), 2, 8)).err();
    let text = refused.expect("no file is there").to_string();
    assert!(text.contains("see to the disk"), "{text}");
    assert_eq!(aside(&dir), Vec::<String>::new());
    fs::remove_dir(&there).expect("removes");
    fs::rename(&elsewhere, &there).expect("moves back");
    let store = reopen(&dir);
    assert!(!store.was_replaced());
    assert_eq!(count(&store, 1), (ITEMS, 0));
}
