//! Tests that a failed read, a bad page or an old file costs no intact row, wherever it occurs.

use std::fs;
use std::path::PathBuf;

use kinfold_causality::planted_bugs::assert_detects;

use super::corruption::{
    ITEMS_PER_PARTITION, corrupt_file, count_items, item_name, path, populated_store_dir,
    quarantined_files, reopen,
};
use super::*;
use crate::planted_bugs::PlantedBug;
use crate::sqlite::files::vfs::read_errors::READS_UNTIL_FAILURE;
use crate::sqlite::strict::store_dir;
use crate::tests::suite::strict::{assert_committed, commit, put_entry, read_item, save_bootstrap};

const PAGE_BYTES: usize = 4096;
/// The most rows of these tests that one leaf page holds.
const ROWS_PER_PAGE: u32 = 16;
/// The first byte of a page that holds a table's rows.
const TABLE_LEAF: u8 = 0x0d;
/// The first byte of a page that points to such pages.
const TABLE_INTERIOR: u8 = 0x05;
const STRICT_ITEMS: u32 = 100;

/// Adds a Raft group with these members to a closed store, with items and a compacted log.
fn add_strict_items(dir: &TempDir, members: &[u64]) {
    let store = open_store(dir, 2);
    save_bootstrap(&*store, [0], members, 0);
    let entry = |number| put_entry(u64::from(number) + 1, &item_name(number), &"x".repeat(400));
    let log: Vec<_> = (0..STRICT_ITEMS).map(entry).collect();
    assert_committed(&*store, commit(0, &log, &log));
    store.close();
}

fn strict_path(dir: &TempDir) -> PathBuf {
    file::path(&store_dir(dir.path()), 0)
}

fn copy_of(dir: &TempDir) -> TempDir {
    let copy = crash_image(dir);
    if strict_path(dir).exists() {
        fs::create_dir_all(store_dir(copy.path())).expect("creates");
        copy_files(&store_dir(dir.path()), &store_dir(copy.path()));
    }
    copy
}

/// Returns the numbers of readable and corrupt strict items.
fn count_strict_items(store: &SqliteStore) -> (u32, u32) {
    let reads = (0..STRICT_ITEMS).map(|number| read_item(store, 0, &item_name(number), None));
    reads.fold((0, 0), |(readable, corrupt), read| match read {
        Ok((item, _)) => (readable + u32::from(item.is_some()), corrupt),
        Err(_) => (readable, corrupt + 1),
    })
}

#[test]
fn failed_read_at_any_point_of_the_startup_changes_nothing() {
    assert_detects(
        PlantedBug::ReadErrorTakenForCorruption,
        "a failed read hides the metadata",
        || {
            let dir = populated_store_dir();
            add_strict_items(&dir, &[1]);
            for successful_reads in 0.. {
                // Every other attempt includes the integrity check.
                if successful_reads % 2 == 1 {
                    repair::mark_suspect(dir.path(), 1).expect("marks");
                }
                READS_UNTIL_FAILURE.set(Some(successful_reads));
                let records = peek_metadata(dir.path());
                let store = SqliteStore::open(store_options(dir.path(), 2, 8));
                let has_failed = READS_UNTIL_FAILURE.take().is_none();
                assert!(
                    records.is_err() || records.is_ok_and(|records| records.contains_key("record")),
                    "a failed read hides the metadata"
                );
                let store = store.unwrap_or_else(|_| reopen(&dir));
                assert!(
                    !store.needs_rebuild() && !store.has_strict_loss(),
                    "read {successful_reads}"
                );
                assert_eq!(quarantined_files(&dir), [""; 0], "read {successful_reads}");
                assert_eq!(count_items(&store, 1), (ITEMS_PER_PARTITION, 0));
                assert_eq!(count_strict_items(&store), (STRICT_ITEMS, 0));
                store.close();
                if !has_failed && successful_reads % 2 == 1 {
                    return assert!(successful_reads > 20, "the reads are intercepted");
                }
            }
        },
    );
}

/// Calls `check` for each page but the first, with a copy of the store in which it is zeroed and the
/// file is due for a check. The last argument is false if other pages depend on it.
fn with_each_page_zeroed(
    dir: &TempDir,
    file: fn(&TempDir) -> PathBuf,
    check: impl Fn(&TempDir, usize, bool),
) {
    let bytes = fs::read(file(dir)).expect("reads");
    for (number, page) in bytes.chunks(PAGE_BYTES).enumerate().skip(1) {
        let copy = copy_of(dir);
        corrupt_file(&file(&copy), |bytes| bytes[number * PAGE_BYTES..][..PAGE_BYTES].fill(0));
        repair::mark_path_suspect(&file(&copy)).expect("marks");
        let is_schema = page.windows(6).any(|bytes| bytes == b"CREATE");
        check(&copy, number, page[0] != TABLE_INTERIOR && !is_schema);
    }
}

#[test]
fn bad_page_costs_only_its_rows_and_none_is_lost_silently() {
    assert_detects(PlantedBug::CorruptFileNotSalvaged, "intact rows are lost", || {
        let files: [fn(&TempDir) -> PathBuf; 2] = [|dir| path(dir, 0), |dir| path(dir, 1)];
        for (partition, file) in (0..).zip(files) {
            with_each_page_zeroed(&populated_store_dir(), file, |dir, page, is_leaf| {
                let store = reopen(dir);
                let (readable, corrupt) = count_items(&store, partition);
                assert!(
                    !is_leaf || readable >= ITEMS_PER_PARTITION - ROWS_PER_PAGE,
                    "intact rows are lost with page {page}"
                );
                assert!(
                    readable + corrupt == ITEMS_PER_PARTITION || store.needs_rebuild(),
                    "page {page}"
                );
                assert_eq!(count_items(&store, 1 - partition), (ITEMS_PER_PARTITION, 0));
                put(&*store, partition, "new", "x");
            });
        }
    });
}

#[test]
fn bad_page_of_the_only_strict_replica_costs_only_its_rows() {
    let dir = populated_store_dir();
    add_strict_items(&dir, &[1]);
    let refusals = std::cell::Cell::new(0);
    with_each_page_zeroed(&dir, strict_path, |dir, page, is_leaf| {
        let store = match SqliteStore::open(store_options(dir.path(), 2, 8)) {
            Err(OpenError::RaftStateLost { .. }) => return refusals.set(refusals.get() + 1),
            result => result.unwrap_or_else(|error| panic!("page {page}: {error}")),
        };
        let groups = store.load_strict_state().expect("loads").groups;
        assert!(groups.len() == 1 || !is_leaf && store.has_strict_loss(), "page {page}");
        let (readable, corrupt) = count_strict_items(&store);
        assert!(!is_leaf || readable >= STRICT_ITEMS - ROWS_PER_PAGE, "page {page}");
        assert!(readable + corrupt == STRICT_ITEMS || store.has_strict_loss(), "page {page}");
    });
    assert!(refusals.get() <= 3, "only the pages of the Raft state prevent a start");
}

#[test]
fn rows_on_a_bad_page_can_be_deleted_and_written_again_without_a_restart() {
    let dir = populated_store_dir();
    corrupt_file(&path(&dir, 1), |bytes| {
        let mut leaves = bytes.chunks_mut(PAGE_BYTES).filter(|page| page[0] == TABLE_LEAF);
        leaves.nth(20).expect("the rows fill more pages").fill(0);
    });
    let store = reopen(&dir);
    let names = (0..ITEMS_PER_PARTITION).map(item_name);
    let lost_names: Vec<String> = names.filter(|name| read(&*store, 1, name).is_err()).collect();
    assert!(!lost_names.is_empty() && store.stats().corrupt_files == 1);
    for name in &lost_names {
        let request =
            StoreRequest::DeleteCorruptRows { partition: Partition(1), keys: vec![key(name)] };
        execute(&*store, request).expect("deletes");
        put(&*store, 1, name, "new");
    }
    store.close();
    let store = reopen(&dir);
    assert_eq!(count_items(&store, 1), (ITEMS_PER_PARTITION, 0));
    assert!(lost_names.iter().all(|name| values(&*store, 1, name) == ["new"]));
    assert_eq!((store.needs_rebuild(), store.stats().corrupt_files), (false, 0));
}

/// A salvage takes an item's row with the highest id for its newest.
#[test]
fn salvage_prefers_a_repair_to_the_row_with_a_flipped_id() {
    let dir = populated_store_dir();
    corrupt_file(&path(&dir, 1), |bytes| {
        let leaves = bytes.chunks_mut(PAGE_BYTES).filter(|page| page[0] == TABLE_LEAF);
        let name = item_name(150);
        let mut leaves =
            leaves.filter(|page| page.windows(name.len()).any(|bytes| bytes == name.as_bytes()));
        let page = leaves.next().expect("the item has a row");
        // The page's first row starts with its size and its id, which take two bytes each here.
        let row = usize::from(u16::from_be_bytes([page[8], page[9]]));
        page[row + 2] ^= 0x40;
    });
    let store = reopen(&dir);
    let names = (0..ITEMS_PER_PARTITION).map(item_name);
    let lost_names: Vec<String> = names.filter(|name| read(&*store, 1, name).is_err()).collect();
    for name in &lost_names {
        let request =
            StoreRequest::DeleteCorruptRows { partition: Partition(1), keys: vec![key(name)] };
        execute(&*store, request).expect("deletes");
        put(&*store, 1, name, "new");
    }
    store.close();

    let victim = key(lost_names.first().expect("the flipped id hides its row"));
    let ids: Vec<i64> = external_connection(&dir, 1)
        .prepare("SELECT id FROM items NOT INDEXED WHERE key = ?1")
        .and_then(|mut select| select.query_map([victim.as_bytes()], |row| row.get(0))?.collect())
        .expect("reads");
    assert!(
        matches!(ids[..], [old, repair] if old > repair),
        "the old row must look newer: {ids:?}"
    );

    let store = reopen(&dir);
    assert!(!quarantined_files(&dir).is_empty(), "the file was not salvaged");
    for name in &lost_names {
        assert_eq!(values(&*store, 1, name), ["new"], "the repair of {name} was reverted");
    }
    assert_eq!(count_items(&store, 1), (ITEMS_PER_PARTITION, 0));
}

#[test]
fn old_copy_of_any_file_is_detected() {
    assert_detects(PlantedBug::OutdatedFileUndetected, "the old copy is not detected", || {
        for file in 0..2 {
            let dir = populated_store_dir();
            let old_bytes = fs::read(path(&dir, file)).expect("reads");
            let store = reopen(&dir);
            assert!(!store.needs_rebuild());
            put(&*store, file, "new", "x");
            store.close();
            fs::write(path(&dir, file), old_bytes).expect("writes");
            let store = reopen(&dir);
            assert!(
                store.needs_rebuild() && store.incarnation() == 8,
                "the old copy is not detected: {file}"
            );
            assert_eq!(count_items(&store, file), (ITEMS_PER_PARTITION, 0));
        }
    });
}

#[test]
fn rows_beside_a_bad_page_can_be_enlarged_and_deleted() {
    let dir = populated_store_dir();
    corrupt_file(&path(&dir, 1), |bytes| {
        let leaves = bytes.chunks_mut(PAGE_BYTES).filter(|page| page[0] == TABLE_LEAF);
        leaves.skip(8).step_by(16).take(2).for_each(|page| page.fill(0));
    });
    let store = reopen(&dir);
    let (names, lost_names): (Vec<String>, Vec<String>) =
        (0..ITEMS_PER_PARTITION).map(item_name).partition(|name| read(&*store, 1, name).is_ok());
    let (enlarged, deleted) = names.split_at(names.len() / 2);
    let value = "y".repeat(900);
    for name in enlarged {
        put(&*store, 1, name, &value);
    }
    for name in deleted {
        let row = read(&*store, 1, name).expect("reads").expect("exists");
        let (partition, items) = (Partition(1), vec![(key(name), row.set.hash())]);
        execute(&*store, StoreRequest::DeleteRows { partition, items, hints: false })
            .expect("deletes");
    }
    let check = |store: &SqliteStore| {
        assert!(enlarged.iter().all(|name| values(store, 1, name).iter().any(|it| *it == value)));
        assert_eq!(count_items(store, 1), (enlarged.len() as u32, lost_names.len() as u32));
    };
    check(&store);
    store.close();
    check(&reopen(&dir));
}

#[test]
fn copy_of_a_crashed_store_without_its_wal_is_incomplete() {
    let dir = populated_store_dir();
    let store = open_store(&dir, 2);
    put(&*store, 1, "late", "x");
    for omitted in [&[][..], &["db-wal"], &["db-wal", "db-shm"]] {
        let copy = crash_image(&dir);
        for extension in omitted {
            let _may_be_absent = fs::remove_file(path(&copy, 1).with_extension(extension));
        }
        assert_eq!(reopen(&copy).needs_rebuild(), !omitted.is_empty(), "{omitted:?}");
    }
}
