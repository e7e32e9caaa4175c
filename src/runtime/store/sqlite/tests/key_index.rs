//! Tests of the key index and deferred indexing: schema migration, recovery, concurrent readers and
//! index corruption.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kinfold_causality::context::ContextLimits;
use kinfold_protocol::effect::{ALL_ROW_IDS, FileScan};

use super::*;

const ITEM_COUNT: usize = 400;

fn item_name(number: usize) -> String {
    // Spread item keys pseudo-randomly, as in real workloads, because the store indexes rows in key
    // order.
    format!("{:04x}", (number * 0x9e37) & 0xffff)
}

fn is_marked_suspect(dir: &TempDir) -> bool {
    file::suspect_marker_path(dir.path(), 0).exists()
}

fn query_integer(dir: &TempDir, sql: &str) -> i64 {
    external_connection(dir, 0).query_row(sql, [], |row| row.get(0)).expect("reads")
}

/// Creates a single-file store whose newest rows are still unindexed.
fn populated_store(dir: &TempDir) -> Arc<SqliteStore> {
    let store = open_store(dir, 1);
    (0..ITEM_COUNT).for_each(|number| {
        put(&*store, 0, &item_name(number), "x");
    });
    let indexed_count = query_integer(dir, "SELECT count(*) FROM places");
    assert!((300..400).contains(&indexed_count), "{indexed_count}");
    store
}

fn assert_all_items_readable(store: &SqliteStore) {
    for number in 0..ITEM_COUNT {
        assert_eq!(values(store, 0, &item_name(number)), ["x"], "{number}");
    }
    assert_eq!(store.scan(Partition(0)).map(|rows| rows.len()), Ok(ITEM_COUNT));
}

/// Converts the database file to schema 1, for testing the migration.
fn downgrade_to_schema_1(dir: &TempDir) {
    let sql = "CREATE UNIQUE INDEX items_by_key ON items(partition, key);
                 DROP TABLE places;
                 DELETE FROM store WHERE name = 'filed_below';
                 PRAGMA user_version = 1;";
    external_connection(dir, 0).execute_batch(sql).expect("changes");
}

#[test]
fn schema_1_is_migrated_on_open() {
    for is_empty in [false, true] {
        let dir = new_temp_dir();
        let store = if is_empty { open_store(&dir, 1) } else { populated_store(&dir) };
        store.close();
        drop(store);
        downgrade_to_schema_1(&dir);
        let store = open_store(&dir, 1);
        assert_eq!(query_integer(&dir, "PRAGMA user_version"), 2);
        if is_empty {
            (0..ITEM_COUNT).for_each(|number| {
                put(&*store, 0, &item_name(number), "x");
            });
        } else {
            let indexed_count = query_integer(&dir, "SELECT count(*) FROM places");
            assert_eq!(indexed_count, ITEM_COUNT as i64);
        }
        assert_all_items_readable(&store);
        put(&*store, 0, "new", "y");
        assert_eq!(values(&*store, 0, "new"), ["y"]);
    }
}

#[test]
fn migration_on_full_disk_leaves_file_unchanged() {
    let dir = new_temp_dir();
    populated_store(&dir).close();
    downgrade_to_schema_1(&dir);
    let page_count = query_integer(&dir, "PRAGMA page_count");
    external_connection(&dir, 0).execute_batch("VACUUM").expect("packs");
    let vacuumed_pages = query_integer(&dir, "PRAGMA page_count");
    assert!(vacuumed_pages < page_count);
    let full_disk_options = StoreOptions {
        max_file_bytes: Some(vacuumed_pages as u64 * file::PAGE_BYTES),
        ..store_options(dir.path(), 1, 8)
    };
    let error_message =
        SqliteStore::open(full_disk_options).err().expect("the disk is full").to_string();
    assert!(error_message.contains("free disk space, then start again"), "{error_message}");
    assert_eq!(query_integer(&dir, "PRAGMA user_version"), 1);
    assert_all_items_readable(&open_store(&dir, 1));
}

#[test]
fn recovery_scans_only_rows_above_watermark() {
    let dir = new_temp_dir();
    populated_store(&dir).close();
    let watermark = query_integer(&dir, "SELECT number FROM store WHERE name = 'filed_below'");
    let min_unindexed_sql = "SELECT min(id) FROM items i WHERE NOT EXISTS
                   (SELECT 1 FROM places p WHERE p.key = i.key)";
    assert!(watermark > 1 && watermark <= query_integer(&dir, min_unindexed_sql));
    let store = open_store(&dir, 1);
    assert_all_items_readable(&store);
    // Row ids continue from the previous maximum after a restart.
    let max_id = query_integer(&dir, "SELECT max(id) FROM items");
    put(&*store, 0, "new", "y");
    assert_eq!(query_integer(&dir, "SELECT max(id) FROM items"), max_id + 1);
}

#[test]
fn readers_see_acknowledged_writes_during_indexing() {
    let (_dir, store) = new_store(1);
    let acked_write_count = AtomicUsize::new(0);
    let writer_finished = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for reader_index in 0..3 {
            let (store, acked_write_count, writer_finished) =
                (&store, &acked_write_count, &writer_finished);
            scope.spawn(move || {
                let mut position = reader_index;
                while !writer_finished.load(Ordering::SeqCst) {
                    let written_count = acked_write_count.load(Ordering::SeqCst);
                    if written_count == 0 {
                        continue;
                    }
                    position = (position + 7) % written_count;
                    // Mostly read recent rows, which are moving from the in-memory to the on-disk
                    // index.
                    let number = if position % 4 == 0 {
                        position
                    } else {
                        written_count - 1 - position % 8.min(written_count)
                    };
                    let name = item_name(number);
                    let request = read_request(0, &name);
                    let found = match reader_index {
                        // Try to read on the calling thread, and fall back to the reader threads:
                        // the store suspends inline reads on a slow machine.
                        0 => match store.try_read_inline(&request) {
                            Some(reply) => reply,
                            None => execute(&**store, request),
                        },
                        1 => {
                            // Queue two reads together, so that they share a snapshot.
                            let first_reply = submit_async(store, request.clone());
                            let second_reply = submit_async(store, request);
                            assert!(matches!(
                                first_reply.recv().expect("a reply"),
                                Ok(StoreReply::Row(Some(_)))
                            ));
                            second_reply.recv().expect("a reply")
                        }
                        _ => {
                            let request = StoreRequest::ReadMany {
                                partition: Partition(0),
                                keys: vec![key(&name)],
                                max_bytes: usize::MAX,
                            };
                            match execute(&**store, request).expect("reads") {
                                StoreReply::Rows { rows, .. } => {
                                    assert_eq!(rows.len(), 1, "{number} of {written_count}");
                                    continue;
                                }
                                other => panic!("{other:?}"),
                            }
                        }
                    };
                    let found = matches!(found, Ok(StoreReply::Row(Some(_))));
                    assert!(found, "{number} of {written_count}");
                }
            });
        }
        for number in 0..2_000 {
            put(&*store, 0, &item_name(number), "x");
            acked_write_count.store(number + 1, Ordering::SeqCst);
        }
        writer_finished.store(true, Ordering::SeqCst);
    });
}

#[test]
fn loaded_bloom_filter_skips_index_lookup_for_new_keys() {
    let dir = new_temp_dir();
    drop(populated_store(&dir));
    let store = open_store(&dir, 1);
    // Insert three new items to load the Bloom filter: each index miss loads one batch of item
    // keys, and two batches cover the whole index.
    for new_key in ["new", "newer", "newest"] {
        put(&*store, 0, new_key, "y");
    }
    // Rename the index table, so that any index lookup would fail.
    let connection = external_connection(&dir, 0);
    connection.execute_batch("ALTER TABLE places RENAME TO gone").expect("changes");
    put(&*store, 0, "after", "y");
    connection.execute_batch("ALTER TABLE gone RENAME TO places").expect("changes");
    for number in 0..ITEM_COUNT {
        assert_eq!(values(&*store, 0, &item_name(number)), ["x"], "{number}");
    }
}

#[test]
fn stale_index_entry_is_replaced_and_file_marked_suspect() {
    let (dir, store) = new_store(1);
    put(&*store, 0, "b", "newer");
    let sql = "INSERT INTO items SELECT 0, partition, key, row FROM items;
                 INSERT INTO places SELECT partition, key, 0 FROM items WHERE id = 0;";
    external_connection(&dir, 0).execute_batch(sql).expect("corrupt index");
    assert!(!is_marked_suspect(&dir));
    for number in 0..9 {
        put(&*store, 0, &format!("a{number}"), "x");
        put(&*store, 0, &format!("c{number}"), "x");
    }
    assert_eq!(values(&*store, 0, "b"), ["newer"]);
    let row_id_sql = "SELECT p.id FROM places p JOIN items i ON i.id = 1 AND i.key = p.key";
    assert_eq!(query_integer(&dir, row_id_sql), 1);
    assert!(is_marked_suspect(&dir));

    // The replaced row must not reach a peer, which may have purged the item.
    let scan = StoreRequest::ScanFile(FileScan {
        partitions: [Partition(0)].into(),
        row_ids: ALL_ROW_IDS,
        max_rows: 99,
        max_bytes: usize::MAX,
        precedes_deletion: false,
    });
    assert!(matches!(execute(&*store, scan.clone()), Err(StoreError::Corrupt(_))));
    store.close();
    drop(store);
    let store = open_store(&dir, 1);
    assert!(!store.needs_rebuild());
    let Ok(StoreReply::FileRows(page)) = execute(&*store, scan) else { panic!("the scan fails") };
    assert_eq!(page.rows.iter().filter(|row| row.key == key("b")).count(), 1);
}

#[test]
fn integrity_check_detects_missing_index_entry() {
    let dir = new_temp_dir();
    populated_store(&dir).close();
    external_connection(&dir, 0)
        .execute("DELETE FROM places WHERE id = 77", [])
        .expect("corrupt index");
    assert!(!open_store(&dir, 1).needs_rebuild());
    repair::mark_suspect(dir.path(), 0).expect("marks");
    let store = open_store(&dir, 1);
    assert!(!store.needs_rebuild());
    assert_eq!(values(&*store, 0, &item_name(76)).len(), 1, "the salvage has indexed the row");
}

#[test]
fn dangling_index_entry_is_reported_as_corrupt_and_repaired() {
    let dir = new_temp_dir();
    let store = populated_store(&dir);
    let lost_item_name = item_name(77);
    let row_id = query_integer(&dir, "SELECT id FROM items ORDER BY id LIMIT 1 OFFSET 77");
    external_connection(&dir, 0)
        .execute("DELETE FROM items WHERE id = ?1", [row_id])
        .expect("delete row");
    store.inline_readers.advance_epoch(0);
    assert!(matches!(read(&*store, 0, &lost_item_name), Err(StoreError::Corrupt(_))));
    let write_result = execute(&*store, update(0, &lost_item_name, blind_write("y", 1), vec![]));
    assert!(matches!(write_result, Err(StoreError::Corrupt(_))), "{write_result:?}");
    assert!(is_marked_suspect(&dir));
    let repair = kinfold_protocol::replica::Mutation::Repair {
        set: crate::tests::suite::peer_delta(9, "x"),
        limits: ContextLimits::new(20),
    };
    execute(&*store, update(0, &lost_item_name, repair, vec![])).expect("repair row");
    assert_eq!(values(&*store, 0, &lost_item_name).len(), 1);
    assert_eq!(store.scan(Partition(0)).map(|rows| rows.len()), Ok(ITEM_COUNT));
}

#[test]
fn row_still_needs_repair_after_its_repair_was_rolled_back() {
    let dir = new_temp_dir();
    let store = populated_store(&dir);
    let run_sql = |sql| external_connection(&dir, 0).execute_batch(sql).expect("valid SQL");
    // The index expression fails for any row that is not truncated.
    run_sql(
        "UPDATE items SET row = CAST(substr(row, 1, 8) AS BLOB);
         CREATE INDEX fail ON items(json(iif(length(row) = 8, '1', 'invalid')))",
    );
    let repair = || {
        let set = crate::tests::suite::peer_delta(9, "x");
        let repair =
            kinfold_protocol::replica::Mutation::Repair { set, limits: ContextLimits::new(20) };
        execute(&*store, update(0, &item_name(77), repair, vec![]))
    };
    repair().expect_err("the index fails the transaction");
    assert_eq!(store.shared.unreadable_keys(Partition(0)).len(), 1);
    run_sql("DROP INDEX fail");
    repair().expect("repair row");
    assert_eq!(store.shared.unreadable_keys(Partition(0)), []);
}

#[test]
fn read_of_a_missing_item_needs_no_query() {
    let dir = new_temp_dir();
    let store = populated_store(&dir);
    // Any query fails on a database without tables.
    let empty = rusqlite::Connection::open_in_memory().expect("opens");
    let read = |name: &str| {
        let key = key(name);
        let row_id = store.shared.unindexed_rows[0].row_id(Partition(0), &key);
        store.shared.read_row(&empty, (Partition(0), &key, row_id), crate::row::state_hash)
    };
    assert_eq!(read("missing"), Ok(None));
    assert!((0..ITEM_COUNT).all(|number| read(&item_name(number)).is_err()));
}
