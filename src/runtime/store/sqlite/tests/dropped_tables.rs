//! Tests that the rows of a dropped strict table are deleted after its purge, and only those.

use kinfold_causality::id::TableId;
use kinfold_strict::entry::{Command, Entry, Write};
use kinfold_strict::storage::Commit;

use super::disk_space::wait_until_smaller;
use super::*;
use crate::sqlite::strict::store_dir;
use crate::tests::suite::strict::{
    assert_committed, bootstrap_groups, commit, entry, put_entry, read_value,
};
use crate::tests::suite::strict_scans::drop_table_entry;

/// More than fit into one block of row ids.
const ITEMS: u64 = 5_000;
const VALUE_BYTES: usize = 2_000;
/// Every item with a multiple of this number belongs to a table that stays.
const KEPT_INTERVAL: u64 = 100;

fn apply(store: &SqliteStore, group: u32, entries: &[Arc<Entry>]) {
    let compact_before = entries.last().expect("an entry").index;
    assert_committed(store, Commit { compact_before, ..commit(group, entries, entries) });
}

fn put_in_other_table(index: u64, name: &str) -> Arc<Entry> {
    let write = Write::clone(&put_entry(index, name, "kept").command.writes()[0]);
    let key = ItemKey::new(TableId(2), name.as_bytes(), None);
    entry(index, Command::Write(Write { key, ..write }.into()))
}

fn count_rows(dir: &TempDir) -> u64 {
    let connection = external_connection_at(&store_dir(dir.path()), 0);
    let count = connection.query_row("SELECT count(*) FROM items", [], |row| row.get::<_, u32>(0));
    count.expect("a count").into()
}

/// Copies the files as a crash would leave them, and requests an integrity check on the next start.
fn strict_crash_image(dir: &TempDir) -> TempDir {
    let write_lock = external_connection_at(&store_dir(dir.path()), 0);
    write_lock.execute_batch("BEGIN IMMEDIATE").expect("the writer is locked out");
    let image = crash_image(dir);
    let strict_dir = store_dir(image.path());
    std::fs::create_dir(&strict_dir).expect("a directory");
    copy_files(&store_dir(dir.path()), &strict_dir);
    repair::mark_suspect(&strict_dir, 0).expect("a marker");
    image
}

#[test]
fn purge_unlinks_rows_which_stay_absent_after_a_crash_and_are_then_deleted() {
    // With the larger limit, the rows have not been added to the key index yet.
    for max_unindexed_rows in [64, 2 * ITEMS as usize] {
        let open = |dir: &TempDir| {
            let options = StoreOptions { max_unindexed_rows, ..store_options(dir.path(), 1, 7) };
            SqliteStore::open(options).expect("the store opens")
        };
        let dir = new_temp_dir();
        let store = open(&dir);
        bootstrap_groups(&*store, 0..2);
        let (names, value): (Vec<String>, _) =
            ((1..=ITEMS).map(|index| format!("item {index}")).collect(), "x".repeat(VALUE_BYTES));
        let log = (1..).zip(&names).map(|(index, name)| match index % KEPT_INTERVAL {
            0 => put_in_other_table(index, name),
            _ => put_entry(index, name, &value),
        });
        log.collect::<Vec<_>>().chunks(500).for_each(|entries| apply(&store, 0, entries));
        // This group has not applied the drop.
        apply(&store, 1, &[put_entry(1, "late", "kept")]);

        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let (first_names, last_names) = names.split_at(names.len() - 10);
        apply(&store, 0, &[drop_table_entry(ITEMS + 1, first_names, false)]);
        assert!(count_rows(&dir) > ITEMS * 9 / 10, "the rows were deleted in key order");

        let image = strict_crash_image(&dir);
        let store = open(&image);
        assert_eq!(store.load_strict_state().expect("the state").groups.len(), 2);
        assert!(first_names.iter().all(|name| read_value(&*store, 0, name).is_none()));
        assert!(read_value(&*store, 0, last_names[0]).is_some());

        apply(&store, 0, &[drop_table_entry(ITEMS + 2, last_names, true)]);
        let stopwatch = kinfold_base::clock::Stopwatch::start();
        while count_rows(&image) > ITEMS / KEPT_INTERVAL + 1 {
            assert!(stopwatch.elapsed_ms() < 120_000, "{} rows remain", count_rows(&image));
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        wait_until_smaller(store.strict_store(), ITEMS * VALUE_BYTES as u64 / 3);
        assert_eq!(count_rows(&image), ITEMS / KEPT_INTERVAL + 1);
        assert_eq!(read_value(&*store, 1, "late"), Some("kept".into()));
        let final_image = strict_crash_image(&image);
        let store = open(&final_image);
        assert_eq!(store.load_strict_state().expect("the state").groups.len(), 2);
    }
}
