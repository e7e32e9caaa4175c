//! Tests of WAL write buffering, preallocation and checkpointing.

use std::collections::BTreeSet;

use super::*;

/// Row size, large enough that test transactions span hundreds of pages.
const ROW_BYTES: usize = 10_000;

fn insert_rows(connection: &Connection, rows: std::ops::Range<i64>) -> rusqlite::Result<()> {
    let sql = "INSERT OR REPLACE INTO items(id, partition, key, row)
               VALUES(?1, 0, CAST(?1 AS BLOB), ?2)";
    for row in rows {
        let bytes = vec![row as u8; ROW_BYTES];
        connection.prepare_cached(sql)?.execute((row, bytes))?;
    }
    Ok(())
}

/// Counts the rows visible to the connection, reading each of them.
fn count_rows(connection: &Connection) -> i64 {
    let sql = "SELECT count(row) FROM items";
    let count = connection.query_row(sql, [], |row| row.get(0));
    count.expect("counts")
}

fn file_len(wal_path: &Path) -> u64 {
    std::fs::metadata(wal_path).expect("is there").len()
}

/// Verifies the rows through a separate connection that uses the default VFS.
fn assert_rows(dir: &TempDir, expected_row_count: i64) {
    let external_conn = external_connection(dir, 0);
    assert_eq!(count_rows(&external_conn), expected_row_count);
    let mut all_rows = external_conn.prepare("SELECT id, row FROM items").expect("prepares");
    let mut all_rows = all_rows.query([]).expect("reads");
    while let Some(row) = all_rows.next().expect("reads") {
        let (id, bytes): (i64, Vec<u8>) = (row.get(0).expect("id"), row.get(1).expect("row"));
        assert_eq!(bytes, vec![id as u8; ROW_BYTES]);
    }
    let integrity_result: String =
        external_conn.query_row("PRAGMA integrity_check", [], |row| row.get(0)).expect("checks");
    assert_eq!(integrity_result, "ok");
}

#[test]
fn commit_is_fully_in_wal_when_visible() {
    let dir = new_temp_dir();
    let connection = create_database(&dir);
    let wal_path = file::wal_path(dir.path(), 0);
    for durability in [Durability::Commit, Durability::Os] {
        file::set_durability(&connection, durability).expect("sets");
        connection.execute_batch("DELETE FROM items").expect("deletes");
        let mut committed_rows = 0;
        // Each number is the row count of one transaction. The 700-row transaction exceeds both the
        // page cache and the WAL buffer.
        for row_count in [1, 2, 7, 700, 3] {
            connection.execute_batch("BEGIN IMMEDIATE").expect("begins");
            insert_rows(&connection, committed_rows..committed_rows + row_count).expect("writes");
            assert_rows(&dir, committed_rows);
            connection.execute_batch("COMMIT").expect("commits");
            committed_rows += row_count;
            assert_rows(&dir, committed_rows);
            assert_eq!(wal::find_corruption(&wal_path).expect("reads"), None);
            // Rolled-back rows never reappear, even after another connection writes to the same WAL
            // offsets.
            connection.execute_batch("BEGIN IMMEDIATE").expect("begins");
            let wal_bytes = file_len(&wal_path);
            insert_rows(&connection, committed_rows..committed_rows + 700).expect("writes");
            assert_eq!(file_len(&wal_path), wal_bytes, "frames are written at commits only");
            connection.execute_batch("ROLLBACK").expect("rolls back");
            let external_conn = external_connection(&dir, 0);
            external_conn.execute_batch("BEGIN IMMEDIATE").expect("begins");
            insert_rows(&external_conn, committed_rows..committed_rows + row_count)
                .expect("writes");
            external_conn.execute_batch("COMMIT").expect("commits");
            committed_rows += row_count;
            assert_eq!(count_rows(&connection), committed_rows);
            assert_rows(&dir, committed_rows);
            assert_eq!(wal::find_corruption(&wal_path).expect("reads"), None);
        }
        file::checkpoint(&connection, durability == Durability::Os).expect("checkpoint");
        assert_rows(&dir, committed_rows);
    }
}

#[test]
fn fsynced_wal_is_preallocated_and_recoverable() {
    const COMMIT_COUNT: i64 = 200;
    let dir = new_temp_dir();
    let connection = create_database(&dir);
    let wal_path = file::wal_path(dir.path(), 0);
    let mut wal_sizes = BTreeSet::new();
    for row in 0..COMMIT_COUNT {
        insert_rows(&connection, row..row + 1).expect("writes");
        wal_sizes.insert(file_len(&wal_path));
    }
    // Preallocation doubles the WAL at first, then extends it by 1 MiB at a time.
    assert!(wal_sizes.len() < 20, "{wal_sizes:?}");
    let bytes = std::fs::read(&wal_path).expect("reads");
    let preallocated_bytes = bytes.iter().rev().take_while(|byte| **byte == 0).count();
    assert!(
        (1..=(1 << 20) + ROW_BYTES).contains(&preallocated_bytes),
        "{preallocated_bytes} bytes"
    );
    assert_eq!(wal::find_corruption(&wal_path).expect("reads"), None);
    // Crash recovery finds every commit in the preallocated WAL.
    let crash_image_dir = self::new_temp_dir();
    for name in ["items-00.db", "items-00.db-wal"] {
        std::fs::copy(dir.path().join(name), crash_image_dir.path().join(name)).expect("copies");
    }
    assert_rows(&crash_image_dir, COMMIT_COUNT);
    // Without fsync, preallocation has no benefit and is skipped.
    file::checkpoint(&connection, true).expect("checkpoint");
    assert_eq!(file_len(&wal_path), 0, "the WAL is truncated");
    file::set_durability(&connection, Durability::Os).expect("sets");
    for row in 0..COMMIT_COUNT {
        insert_rows(&connection, row..row + 1).expect("writes");
    }
    let bytes = std::fs::read(&wal_path).expect("reads");
    let preallocated_bytes = bytes.iter().rev().take_while(|byte| **byte == 0).count();
    assert!(preallocated_bytes < ROW_BYTES, "{preallocated_bytes} bytes");
}

/// The count decides when the writer checkpoints, and how much disk space it reserves for that.
#[test]
fn writer_counts_every_wal_page() {
    let (dir, store) = new_store(1);
    put(&*store, 0, "first", "x");
    let external_conn = external_connection(&dir, 0);
    file::checkpoint(&external_conn, true).expect("checkpoint");
    let bytes_before = store.shared.disk_space.wal_bytes();
    for length in [1, 900, 900, 900, 900, 900, 20_000] {
        put(&*store, 0, &format!("item {length}"), &"x".repeat(length));
    }
    let frames: u32 =
        external_conn.query_row("PRAGMA wal_checkpoint", [], |row| row.get(1)).expect("checkpoint");
    let counted_bytes = store.shared.disk_space.wal_bytes() - bytes_before;
    assert_eq!(counted_bytes / file::PAGE_BYTES, u64::from(frames));
}

#[test]
fn idle_reader_does_not_block_checkpoints() {
    let (dir, store) = new_store(1);
    if !store.inline_readers.is_enabled() {
        return;
    }
    put(&*store, 0, "a", "one");
    let external_conn = external_connection(&dir, 0);
    let remaining_pages =
        || file::checkpoint(&external_conn, false).expect("checkpoint").remaining_pages;
    let read_inline = || {
        let request = read_request(0, "a");
        assert!(store.try_read_inline(&request).expect("the read runs inline").is_ok());
    };
    read_inline();
    put(&*store, 0, "b", "two");
    assert!(remaining_pages() > 0, "a snapshot is kept");
    store.inline_readers.release_stale_snapshots(0);
    assert_eq!(remaining_pages(), 0);
    // A reader's SQLite snapshot is not released if no commit has happened since the snapshot was
    // taken.
    read_inline();
    store.inline_readers.release_stale_snapshots(0);
    put(&*store, 0, "b", "three");
    assert!(remaining_pages() > 0);
}

#[test]
fn stats_report_wal_size_and_unindexed_rows() {
    let (dir, store) = new_store(2);
    let initial_stats = store.stats();
    assert_eq!(initial_stats.unindexed_rows, 0);
    for (partition, item) in [(0, "a"), (1, "b"), (1, "c")] {
        put(&*store, partition, item, "x");
    }
    let stats = store.stats();
    assert_eq!(stats.unindexed_rows, 3, "one in one file and two in the other");
    let wal_sizes = [0, 1].map(|file_index| file_len(&file::wal_path(dir.path(), file_index)));
    assert!(wal_sizes.iter().all(|bytes| *bytes > 0));
    assert_eq!(stats.wal_bytes, wal_sizes.iter().sum::<u64>());
    store.close();
    assert_eq!(store.stats().wal_bytes, 0);
}

#[test]
fn stats_report_space_freed_by_deletions() {
    let dir = new_temp_dir();
    open_store(&dir, 1).close();
    let external_conn = external_connection(&dir, 0);
    insert_rows(&external_conn, 0..20).expect("writes");
    external_conn.execute_batch("DELETE FROM items").expect("deletes");
    drop(external_conn);
    let store = open_store(&dir, 1);
    // Perform one write and wait for it, which ensures that the writer thread has measured the free
    // space at startup.
    put(&*store, 0, "a", "x");
    let stats = store.stats();
    assert!(stats.reusable_bytes > 20 * ROW_BYTES as u64 / 2, "{stats:?}");
    assert!(stats.reusable_bytes < stats.file_bytes, "{stats:?}");
}

/// Fails if an update of SQLite changes how it writes frames, so that the buffer no longer applies.
#[test]
fn commit_takes_one_write_and_survives_an_abrupt_exit() {
    use crate::sqlite::files::vfs::wal_buffer::WRITE_COUNT;
    let dir = new_temp_dir();
    let connection = create_database(&dir);
    // An fsync would flush the buffer.
    file::set_durability(&connection, Durability::Os).expect("sets");
    for row in 0..20 {
        WRITE_COUNT.set(0);
        insert_rows(&connection, row..row + 1).expect("writes");
        assert_eq!(WRITE_COUNT.get(), 1);
        let image = new_temp_dir();
        for name in ["items-00.db", "items-00.db-wal"] {
            std::fs::copy(dir.path().join(name), image.path().join(name)).expect("copies");
        }
        assert_rows(&image, row + 1);
    }
}
