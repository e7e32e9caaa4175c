//! SQLite-specific store tests: corruption, full disks, queue limits, clean and unclean shutdown,
//! and durability.

use std::path::Path;
use std::sync::mpsc;

use kinfold_causality::id::NodeId;
use kinfold_protocol::replica::MutationOutcome;
use rusqlite::Connection;
use tempfile::TempDir;

use super::files::{repair, wal};
use super::*;
use crate::tests::suite::{
    blind_write, execute, execute_pipelined, key, list_hints, open_store, put, read, read_request,
    store_options, update, values,
};

mod change_retention;
mod cold_reads;
mod corruption;
mod deferred_indexing;
mod disk_errors;
mod disk_space;
mod dropped_tables;
mod forward_compatibility;
mod key_index;
mod leaf_index;
#[cfg(target_os = "linux")]
mod read_costs;
mod strict;
mod wal_writes;

fn new_temp_dir() -> TempDir {
    TempDir::new().expect("a directory")
}

fn new_store(file_count: u32) -> (TempDir, Arc<SqliteStore>) {
    let dir = new_temp_dir();
    let store = open_store(&dir, file_count);
    (dir, store)
}

fn open_with_size_limit(dir: &TempDir, max_bytes: u64) -> Arc<SqliteStore> {
    let options = store_options(dir.path(), 1, 7);
    SqliteStore::open(StoreOptions { max_file_bytes: Some(max_bytes), ..options }).expect("opens")
}

/// Creates a database file without a store, and returns its writer connection.
fn create_database(dir: &TempDir) -> file::Database {
    let (connection, _) = file::open_writer(&file::path(dir.path(), 0), None).expect("opens");
    file::create_schema(&connection, &[]).expect("makes");
    connection
}

/// Opens a separate connection to a database file, as an external tool would.
fn external_connection(dir: &TempDir, file: u32) -> Connection {
    external_connection_at(dir.path(), file)
}

fn external_connection_at(dir: &Path, file: u32) -> Connection {
    let connection = Connection::open(file::path(dir, file)).expect("opens");
    // Use a long lock timeout, so that tests do not fail on slow machines.
    let timeout = std::time::Duration::from_secs(300);
    connection.busy_timeout(timeout).expect("sets");
    connection
}

impl SqliteStore {
    /// Returns the nested store for strict tables. Panics if there is none.
    pub fn strict_store(&self) -> &SqliteStore {
        self.strict_store.wait_until_created().expect("the strict store exists")
    }

    /// Flips one bit in the middle of a stored row.
    pub fn flip_row_bit(&self, partition: Partition, key: &ItemKey) {
        let file = file_for_partition(partition, self.write_queues.len());
        let connection = external_connection_at(&self.data_dir, file);
        let key_params = (partition.0, key.as_bytes());
        let select_sql = "SELECT row FROM items WHERE partition = ?1 AND key = ?2";
        let mut bytes: Vec<u8> = connection
            .query_row(select_sql, key_params, |row| row.get(0))
            .expect("the row is there");
        let middle_offset = bytes.len() / 2;
        bytes[middle_offset] ^= 1;
        let update_sql = "UPDATE items SET row = ?3 WHERE partition = ?1 AND key = ?2";
        let updated_row_count = connection.execute(update_sql, (key_params.0, key_params.1, bytes));
        assert_eq!(updated_row_count, Ok(1));
        // Invalidate the cached hash and the open snapshots, so that the next read sees the
        // corruption.
        self.shared.state_hash_cache.set(partition, key, None);
        self.inline_readers.suspend_snapshot_reuse(file);
        self.inline_readers.advance_epoch(file);
    }
}

/// Submits a request and returns a receiver for its reply.
fn submit_async(
    store: &SqliteStore,
    request: StoreRequest,
) -> mpsc::Receiver<Result<StoreReply, StoreError>> {
    let (sender, receiver) = mpsc::channel();
    let on_reply = move |reply| sender.send(reply).expect("the test waits");
    store.submit(request, Box::new(on_reply));
    receiver
}

/// Takes the SQLite write lock of the first database file, which blocks that file's writer thread
/// until the returned connection is dropped.
fn acquire_write_lock(dir: &TempDir) -> Connection {
    let connection = external_connection(dir, 0);
    connection.execute_batch("BEGIN IMMEDIATE").expect("locks");
    connection
}

/// Waits until the writer thread has dequeued all submitted writes. If the test holds the SQLite
/// write lock, the writer then blocks before executing those writes.
fn wait_until_dequeued(store: &SqliteStore) {
    while store.stats().write_queue_depth > 0 {
        std::thread::yield_now();
    }
}

#[test]
fn corrupt_row_is_an_error_and_does_not_affect_other_rows() {
    let (dir, store) = new_store(1);
    put(&*store, 0, "a", "one");
    put(&*store, 0, "b", "two");
    store.flip_row_bit(Partition(0), &key("a"));
    assert!(matches!(read(&*store, 0, "a"), Err(StoreError::Corrupt(_))));
    assert_eq!(values(&*store, 0, "b"), ["two"]);
    assert!(matches!(store.scan(Partition(0)), Err(StoreError::Corrupt(_))));
    // A write to the corrupt row fails without failing the other writes in its batch.
    let write_lock = acquire_write_lock(&dir);
    let first_reply = submit_async(&store, update(0, "c", blind_write("three", 1), vec![]));
    wait_until_dequeued(&store);
    let corrupt_row_reply =
        submit_async(&store, update(0, "a", blind_write("x", 1), vec![NodeId(2)]));
    let intact_row_reply = submit_async(&store, update(0, "b", blind_write("four", 1), vec![]));
    drop(write_lock);
    assert!(first_reply.recv().expect("a reply").is_ok());
    let rejected_result = corrupt_row_reply.recv().expect("a reply");
    assert!(matches!(rejected_result, Err(StoreError::Corrupt(_))));
    assert!(intact_row_reply.recv().expect("a reply").is_ok());
    assert_eq!(values(&*store, 0, "b"), ["four", "two"]);
    assert_eq!(list_hints(&*store, NodeId(2), 9), []);
    assert!(store.stats().corrupt_rows >= 2);
}

#[test]
fn sqlite_error_fails_only_the_affected_write() {
    let (dir, store) = new_store(1);
    // Simulate a corrupt page with an index whose expression overflows for one key. That fails the
    // insert and leaves the transaction partly applied.
    let index_sql = format!(
        "CREATE INDEX spoil ON items(abs(-9223372036854775807 - (key = x'{}')))",
        data_encoding::HEXLOWER.encode(key("bad").as_bytes())
    );
    external_connection(&dir, 0).execute_batch(&index_sql).expect("create index");
    let write_lock = acquire_write_lock(&dir);
    let first_write = submit_async(&store, update(0, "a", blind_write("1", 1), vec![]));
    wait_until_dequeued(&store);
    let target = NodeId(2);
    let earlier_write = submit_async(&store, update(0, "a", blind_write("2", 1), vec![]));
    let failing_write = submit_async(&store, update(0, "bad", blind_write("x", 1), vec![target]));
    let later_write = submit_async(&store, update(0, "b", blind_write("3", 1), vec![target]));
    drop(write_lock);
    for successful_write in [first_write, earlier_write, later_write] {
        assert!(successful_write.recv().expect("a reply").is_ok());
    }
    let rejected_result = failing_write.recv().expect("a reply");
    assert!(matches!(rejected_result, Err(StoreError::Io(_))), "{rejected_result:?}");
    assert_eq!(values(&*store, 0, "a"), ["1", "2"]);
    assert_eq!(values(&*store, 0, "b"), ["3"]);
    assert_eq!(read(&*store, 0, "bad"), Ok(None));
    assert_eq!(list_hints(&*store, target, 9).len(), 1, "only b has a hint");
    assert_eq!(store.stats().commits, 3);
}

#[test]
fn hints_are_listed_round_robin_across_files() {
    let (_dir, store) = new_store(3);
    let target = NodeId(2);
    for number in 0..12u32 {
        // Choose partitions so that most items land in the first database file.
        let partition = if number.is_multiple_of(4) { number / 4 % 3 } else { 0 };
        let name = format!("item {number}");
        execute(&*store, update(partition, &name, blind_write("x", 1), vec![target]))
            .expect("writes");
    }
    let listed_hints = list_hints(&*store, target, 6);
    assert_eq!(listed_hints.len(), 6);
    let files: std::collections::BTreeSet<u32> =
        listed_hints.iter().map(|hint| hint.id.file).collect();
    assert_eq!(files.len(), 3, "no file waits for another");
    let all_hints = list_hints(&*store, target, 99);
    assert_eq!(all_hints.len(), 12);
    let mut hints_by_file = vec![Vec::new(); 3];
    for hint in all_hints {
        let row = hint.row.expect("the row is there");
        let file = &mut hints_by_file[hint.id.file as usize];
        file.push((hint.id, hint.partition, hint.key, Some(row.set.hash())));
    }
    // The store rejects a `DropHints` request that spans several database files: each file has its
    // own writer, so a single reply could not be ordered with the writes of every file.
    let hints_from_all_files = hints_by_file.concat();
    let rejected_result = execute(&*store, StoreRequest::DropHints { hints: hints_from_all_files });
    assert!(matches!(rejected_result, Err(StoreError::Io(_))), "{rejected_result:?}");
    assert_eq!(list_hints(&*store, target, 99).len(), 12);
    for hints in hints_by_file {
        let count = hints.len();
        let drop_result = execute(&*store, StoreRequest::DropHints { hints });
        assert!(
            matches!(drop_result, Ok(StoreReply::RowsDeleted(removed)) if removed.len() == count)
        );
    }
    assert_eq!(list_hints(&*store, target, 99), []);
    for partition in 0..3 {
        assert_eq!(store.scan(Partition(partition)), Ok(vec![]));
    }
}

#[test]
fn full_write_queue_rejects_immediately() {
    let dir = new_temp_dir();
    let store =
        SqliteStore::open(StoreOptions { max_queued_writes: 2, ..store_options(dir.path(), 1, 7) })
            .expect("opens");
    let write_lock = acquire_write_lock(&dir);
    let first_write = submit_async(&store, update(0, "a", blind_write("1", 1), vec![]));
    wait_until_dequeued(&store);
    let second_write = submit_async(&store, update(0, "a", blind_write("2", 1), vec![]));
    let third_write = submit_async(&store, update(0, "a", blind_write("3", 1), vec![]));
    let fourth_result = execute(&*store, update(0, "a", blind_write("4", 1), vec![]));
    assert_eq!(fourth_result, Err(StoreError::Overloaded));
    assert_eq!(store.stats().write_queue_depth, 2);
    assert_eq!(read(&*store, 0, "a"), Ok(None), "reads still work");
    drop(write_lock);
    for pending_write in [first_write, second_write, third_write] {
        assert!(pending_write.recv().expect("a reply").is_ok());
    }
    assert_eq!(values(&*store, 0, "a"), ["1", "2", "3"]);
    let stats = store.stats();
    assert_eq!((stats.commits, stats.committed_writes), (2, 3));
    assert_eq!(stats.batch_size_histogram[..3], [1, 1, 0], "batches of one and two");
}

#[test]
fn full_disk_rejects_writes_and_serves_reads() {
    let dir = new_temp_dir();
    let store = open_with_size_limit(&dir, 256 * 1024);
    let value = "x".repeat(8 * 1024);
    let rejected_result = (0..100).find_map(|number| {
        let name = format!("item {number}");
        let reply = execute(&*store, update(0, &name, blind_write(&value, 1), vec![NodeId(2)]));
        reply.err().map(|error| (name, error))
    });
    let (name, error) = rejected_result.expect("100 items of 8 KiB do not fit 256 KiB");
    assert_eq!(error, StoreError::Full);
    assert_eq!(read(&*store, 0, &name), Ok(None));
    assert_eq!(values(&*store, 0, "item 0").len(), 1);
    // The rejected write stored no hint, and the same write succeeds once disk space is freed.
    let listed_hints = list_hints(&*store, NodeId(2), 999);
    assert!(listed_hints.iter().all(|hint| hint.row.is_some()));
    let all_hints = listed_hints
        .into_iter()
        .map(|hint| {
            let row = hint.row.expect("was asserted");
            (hint.id, hint.partition, hint.key, Some(row.set.hash()))
        })
        .collect();
    let drop_result = execute(&*store, StoreRequest::DropHints { hints: all_hints });
    assert!(matches!(drop_result, Ok(StoreReply::RowsDeleted(_))));
    assert!(matches!(put(&*store, 0, &name, &value), MutationOutcome::Written(_)));
}

#[test]
fn data_survives_clean_shutdown() {
    let (dir, store) = new_store(3);
    for number in 0..20u32 {
        put(&*store, number, &format!("item {number}"), "one");
    }
    execute(&*store, update(0, "hinted", blind_write("x", 1), vec![NodeId(2)])).expect("writes");
    store.renew_incarnation(11).expect("renews");
    store.close();
    assert!(
        !dir.path().join("items-00.db-wal").exists() || {
            let wal = std::fs::metadata(dir.path().join("items-00.db-wal"));
            wal.expect("is there").len() == 0
        }
    );
    // The configured file count is ignored when an existing store is opened.
    for file_count in [Some(1), None] {
        let store =
            SqliteStore::open(StoreOptions { file_count, ..StoreOptions::new(dir.path(), 99) })
                .expect("opens");
        assert_eq!(store.incarnation(), 11);
        for number in 0..20u32 {
            let name = format!("item {number}");
            assert_eq!(values(&*store, number, &name), ["one"]);
        }
        assert_eq!(list_hints(&*store, NodeId(2), 9).len(), 1);
        store.close();
    }
}

#[test]
fn unclean_shutdown_without_fsync_renews_incarnation() {
    let incarnation_after_reopen =
        |initial_durability: Durability, clean_shutdown: bool, reopen_durability: Durability| {
            let dir = new_temp_dir();
            let options_with = |durability, fresh_incarnation| StoreOptions {
                durability,
                ..store_options(dir.path(), 2, fresh_incarnation)
            };
            let store = SqliteStore::open(options_with(initial_durability, 7)).expect("opens");
            put(&*store, 1, "a", "one");
            if clean_shutdown {
                store.close();
            }
            drop(store);
            let store = SqliteStore::open(options_with(reopen_durability, 8)).expect("opens");
            assert_eq!(values(&*store, 1, "a"), ["one"]);
            store.incarnation()
        };
    use Durability::{Commit, Os};
    assert_eq!(incarnation_after_reopen(Commit, true, Commit), 7);
    assert_eq!(incarnation_after_reopen(Commit, false, Commit), 7);
    assert_eq!(incarnation_after_reopen(Commit, false, Os), 7);
    assert_eq!(incarnation_after_reopen(Os, true, Os), 7);
    assert_eq!(incarnation_after_reopen(Os, false, Os), 8);
    assert_eq!(incarnation_after_reopen(Os, false, Commit), 8);
}

/// Copies the store's files, including the WALs, as a crash would leave them.
pub fn crash_image(source_dir: &TempDir) -> TempDir {
    let image_dir = new_temp_dir();
    copy_files(source_dir.path(), image_dir.path());
    image_dir
}

/// Copies the files of one directory, except for subdirectories and WAL indexes.
fn copy_files(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).expect("lists") {
        let entry = entry.expect("an entry");
        let name = entry.file_name();
        if entry.path().is_dir() || name.to_string_lossy().ends_with("-shm") {
            continue;
        }
        std::fs::copy(entry.path(), to.join(name)).expect("copies");
    }
}

#[test]
fn acknowledged_writes_survive_crash() {
    let (dir, store) = new_store(2);
    // Write enough data to trigger WAL checkpoints.
    let value = "x".repeat(128 * 1024);
    let (sender, receiver) = mpsc::channel();
    let writer = {
        let store = store.clone();
        let value = value.clone();
        std::thread::spawn(move || {
            for number in 0..600u32 {
                put(&*store, number % 4, &format!("item {number}"), &value);
                if sender.send(number).is_err() {
                    break;
                }
            }
        })
    };
    let mut last_acked_item = 0;
    for crash_point in [50, 450, 560] {
        while last_acked_item < crash_point {
            last_acked_item = receiver.recv().expect("the writer is running");
        }
        // Hold the write locks to prevent commits and WAL restarts, which would tear the copy in
        // ways that a crash cannot. Concurrent checkpoints are harmless, because their pages stay
        // in the WAL.
        let write_lock = [external_connection(&dir, 0), external_connection(&dir, 1)];
        for connection in &write_lock {
            connection.execute_batch("BEGIN IMMEDIATE").expect("locks");
        }
        last_acked_item = receiver.try_iter().last().unwrap_or(last_acked_item);
        let crash_image_dir = crash_image(&dir);
        drop(write_lock);
        let recovered_store =
            SqliteStore::open(store_options(crash_image_dir.path(), 2, 8)).expect("opens");
        assert_eq!(recovered_store.incarnation(), 7);
        for number in 0..=last_acked_item {
            let name = format!("item {number}");
            assert_eq!(values(&*recovered_store, number % 4, &name).len(), 1, "{name}");
        }
    }
    let database_metadata = std::fs::metadata(file::path(dir.path(), 0)).expect("is there");
    assert!(database_metadata.len() > 8 << 20, "the WAL was never checkpointed");
    drop(receiver);
    writer.join().expect("the writer ends");
}

#[test]
fn startup_waits_for_an_external_write_lock() {
    let dir = new_temp_dir();
    open_store(&dir, 1).close();
    let connection = external_connection(&dir, 0);
    connection.execute_batch("BEGIN IMMEDIATE").expect("locks");
    std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(500));
        drop(connection);
    });
    assert_eq!(open_store(&dir, 1).incarnation(), 7);
}

#[test]
fn data_directory_is_locked_exclusively() {
    let (dir, store) = new_store(1);
    let second_open_result = SqliteStore::open(store_options(dir.path(), 1, 7));
    assert!(matches!(second_open_result, Err(OpenError::InUse { .. })));
    store.close();
    assert!(SqliteStore::open(store_options(dir.path(), 1, 7)).is_ok());
    // Dropping a store without closing it also releases the directory lock.
    assert!(SqliteStore::open(store_options(dir.path(), 1, 7)).is_ok());
}

#[test]
fn open_rejects_missing_mismatched_and_newer_files() {
    let open_error = |inject_fault: &dyn Fn(&TempDir)| {
        let (dir, store) = new_store(2);
        put(&*store, 1, "a", "one");
        store.close();
        drop(store);
        inject_fault(&dir);
        SqliteStore::open(store_options(dir.path(), 2, 8)).err()
    };
    let file = |dir: &TempDir, file| file::path(dir.path(), file);
    for file_index in 0..2 {
        let missing_file_error = open_error(&|dir| {
            std::fs::remove_file(file(dir, file_index)).expect("removes");
        });
        assert!(matches!(missing_file_error, Some(OpenError::MissingFile { .. })));
        let newer_schema_error = open_error(&|dir| {
            let connection = external_connection(dir, file_index);
            connection.execute_batch("PRAGMA user_version = 5").expect("sets");
        });
        assert!(
            matches!(newer_schema_error, Some(OpenError::NewerSchema { found: 5, known: 4, .. })),
            "{newer_schema_error:?}"
        );
    }
    let wrong_store_error = open_error(&|dir| {
        let other_store_dir = dir_with_store();
        std::fs::copy(file(&other_store_dir, 1), file(dir, 1)).expect("copies");
    });
    assert!(matches!(wrong_store_error, Some(OpenError::WrongStore { .. })));
    let foreign_database_error = open_error(&|dir| {
        std::fs::remove_file(file(dir, 1)).expect("removes");
        let connection = external_connection(dir, 1);
        connection.execute_batch("CREATE TABLE t(a)").expect("makes");
    });
    assert!(matches!(foreign_database_error, Some(OpenError::NotKinfoldDatabase { .. })));
    let dir = new_temp_dir();
    let zero_files_result = SqliteStore::open(store_options(dir.path(), 0, 7));
    assert!(matches!(zero_files_result, Err(OpenError::InvalidFileCount(0))));
}

fn dir_with_store() -> TempDir {
    let dir = new_temp_dir();
    let store = SqliteStore::open(store_options(dir.path(), 2, 1234)).expect("opens");
    store.close();
    dir
}

#[test]
fn interrupted_store_creation_is_completed() {
    let (dir, store) = new_store(3);
    store.close();
    drop(store);
    std::fs::remove_file(file::path(dir.path(), 2)).expect("removes");
    file::set_property(&external_connection(&dir, 0), "state", 0).expect("sets");
    let store = open_store(&dir, 3);
    put(&*store, 2, "a", "one");
    assert_eq!(values(&*store, 2, "a"), ["one"]);
}

#[test]
fn commit_failure_makes_file_read_only_and_invokes_callback() {
    let dir = new_temp_dir();
    let (failure_sender, failure_receiver) = mpsc::channel();
    let store = SqliteStore::open(StoreOptions {
        on_failed_commit: Some(Arc::new(move |error| {
            failure_sender.send(error.clone()).expect("the test waits");
        })),
        ..store_options(dir.path(), 1, 7)
    })
    .expect("opens");
    put(&*store, 0, "a", "one");
    // Make COMMIT fail by violating a deferred foreign key constraint.
    let (sender, receiver) = mpsc::channel();
    let connection = Connection::open_in_memory().expect("opens");
    file::create_schema(&connection, &[]).expect("makes");
    connection
        .execute_batch(
            "PRAGMA foreign_keys = ON;
             CREATE TABLE p(id INTEGER PRIMARY KEY);
             CREATE TABLE c(id REFERENCES p(id) DEFERRABLE INITIALLY DEFERRED);
             CREATE TRIGGER t AFTER INSERT ON items BEGIN INSERT INTO c VALUES(1); END;",
        )
        .expect("create constraint");
    let queue = Arc::new(Queue::new(9, usize::MAX));
    for name in ["b", "c"] {
        let sender = sender.clone();
        let write_op = WriteOp::Update {
            partition: Partition(0),
            key: key(name),
            mutation: blind_write("x", 1),
            hints: vec![],
        };
        let on_reply = move |reply| sender.send(reply).expect("the test waits");
        let responder = Responder(Some(Box::new(on_reply)));
        let request = WriterRequest::Write(write_op);
        assert!(queue.push(WriterJob { request, responder }, 0).is_ok());
    }
    queue.close();
    let open_result = Checkpointer::open(dir.path(), 1, Box::new(|_| {}));
    let checkpoints = open_result.expect("opens").1.pop();
    let ctx = WriterContext {
        checkpoint_pages: write_path::writer::CHECKPOINT_THRESHOLD_PAGES,
        file_index: 0,
        durability: Durability::Commit,
        queue,
        next_row_id: 1,
        last_change_sequence: 0,
        shared: store.shared.clone(),
        inline_readers: store.inline_readers.clone(),
        checkpoint_handle: checkpoints.expect("one handle per file"),
    };
    assert!(!block_on(Writer::new(ctx, &connection).run()), "the writer reports a fatal error");
    assert!(matches!(failure_receiver.try_recv(), Ok(StoreError::Io(_))));
    for _ in 0..2 {
        let reply = receiver.recv().expect("a reply");
        assert!(matches!(reply, Err(StoreError::Io(_))), "{reply:?}");
    }
    assert_eq!(store.stats().commits, 1, "the failed commit is not counted");
}

#[test]
fn store_can_be_dropped_on_its_own_thread() {
    let (dir, store) = new_store(1);
    let write_lock = acquire_write_lock(&dir);
    let (sender, receiver) = mpsc::channel();
    let last_reference = store.clone();
    store.submit(
        update(0, "a", blind_write("one", 1), vec![]),
        Box::new(move |reply| {
            drop(last_reference);
            sender.send(reply.is_ok()).expect("the test waits");
        }),
    );
    drop(store);
    drop(write_lock);
    assert_eq!(receiver.recv(), Ok(true));
}

#[test]
fn panic_on_a_store_thread_stops_the_process() {
    const DIR_ENV_VAR: &str = "KINFOLD_TEST_PANIC_DIR";
    if let Some(dir) = std::env::var_os(DIR_ENV_VAR) {
        let store = SqliteStore::open(store_options(dir.as_ref(), 1, 7)).unwrap();
        let request = read_request(0, "a");
        store.submit(request, Box::new(|_| panic!("planted panic")));
        return store.close();
    }
    let dir = new_temp_dir();
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "sqlite::tests::panic_on_a_store_thread_stops_the_process"])
        .env(DIR_ENV_VAR, dir.path())
        .output()
        .unwrap();
    let log = String::from_utf8_lossy(&child.stderr);
    assert_eq!(child.status.code(), Some(70), "{log}");
    assert!(log.contains("Restart the node"), "{log}");
}
