//! Tests of the SQLite store for strict tables: lazy creation, durability, log compaction and
//! corruption.

use kinfold_strict::entry::{Change, Command, Entry};
use kinfold_strict::storage::{
    MissingState, SnapshotCursor, SnapshotUpdate, StrictStoreReply, StrictStoreRequest,
};

use super::*;
use crate::sqlite::files::open::OpenError;
use crate::sqlite::strict::store_dir;
use crate::tests::suite::strict::{
    assert_committed, bootstrap_groups, commit, entry, execute_strict, put_entry, read_changes,
    read_item, read_snapshot_page, request_id, save_bootstrap, write_entry,
};
use crate::tests::suite::strict_scans::{collect_all_garbage, drop_table_entry};

/// Returns the schema version of the main store, which older releases check on open.
fn schema_version(dir: &TempDir) -> i64 {
    file::schema_version(&external_connection(dir, 0)).expect("a number")
}

/// Opens a separate connection to the strict store's database file.
fn strict_connection(dir: &TempDir) -> Connection {
    external_connection_at(&store_dir(dir.path()), 0)
}

#[test]
fn strict_store_is_created_only_on_bootstrap() {
    let (dir, store) = new_store(2);
    put(&*store, 0, "a", "one");
    assert_eq!(store.load_strict_state().expect("reads").groups, []);
    assert!(read_item(&*store, 0, "a", None).is_err());
    assert!(!store_dir(dir.path()).exists());
    assert_eq!(schema_version(&dir), 2, "0.1 can open it");
    bootstrap_groups(&*store, 0..3);
    // Release 0.2 supports schema versions up to 3, so it rejects this store.
    assert_eq!(schema_version(&dir), 4);
    store.close();
    let store = open_store(&dir, 2);
    assert_eq!(store.load_strict_state().expect("reads").groups.len(), 3);
    assert_eq!(values(&*store, 0, "a"), ["one"]);
}

#[test]
fn change_feed_scans_only_as_far_as_the_page_requires() {
    let (_dir, store) = new_store(1);
    bootstrap_groups(&*store, 0..1);
    let table = key("a").table();
    let mut log = vec![entry(1, Command::TrackChanges(table)), put_entry(2, "a", "one")];
    log.extend((3..500).map(|index| put_entry(index, "hot", "two")));
    assert_committed(&*store, commit(0, &log, &log));
    let read_page = |after| read_changes(&*store, 0, after, 1).expect("a page");
    // The cursor passes every superseded record that was scanned.
    let first_page = read_page(None);
    assert!(first_page.cursor.0 - first_page.changes[0].version.0 < 50, "{first_page:?}");
    let second_page = read_page(Some(first_page.cursor));
    assert_eq!((&second_page.changes[0].key, second_page.is_caught_up), (&key("hot"), true));
}

#[test]
fn missing_strict_store_is_reported_and_replacement_gets_new_id() {
    let (dir, store) = new_store(1);
    bootstrap_groups(&*store, 0..1);
    store.close();
    let strict_dir = store_dir(dir.path());
    std::fs::rename(&strict_dir, dir.path().join("elsewhere")).expect("it moves");
    let marker_path = match SqliteStore::open(store_options(dir.path(), 1, 8)) {
        Err(OpenError::MissingFile { path, mark: marker_path }) => {
            assert!(path.starts_with(&strict_dir));
            marker_path
        }
        other => panic!("{:?}", other.map(drop)),
    };
    std::fs::create_dir(&strict_dir).expect("made");
    std::fs::write(marker_path, "").expect("made");
    let store = SqliteStore::open(store_options(dir.path(), 1, 8)).expect("opens");
    let stored_state = store.load_strict_state().expect("reads");
    assert_eq!(
        (stored_state.store_id, stored_state.groups, stored_state.bootstrap_record),
        (8, vec![], None)
    );
    assert_eq!(store.incarnation(), 7, "other tables lost nothing");
    assert!(!store.needs_rebuild());
}

#[test]
#[ignore = "full tier"]
fn acknowledged_strict_commits_survive_crash() {
    const GROUP_COUNT: u32 = 5;
    const MIN_ENTRY_COUNT: u64 = 1_500;
    let (dir, store) = new_store(1);
    bootstrap_groups(&*store, 0..GROUP_COUNT);
    let (sender, receiver) = mpsc::channel();
    let value = "x".repeat(5_000);
    let writer = std::thread::spawn(move || {
        for index in 1.. {
            for group in 0..GROUP_COUNT {
                let entry = [put_entry(index, &format!("item {}", index % 40), &value)];
                let mut commit = commit(group, &entry, &entry);
                commit.compact_before = index.saturating_sub(3);
                assert_committed(&*store, commit);
            }
            // Keep writing until the test has finished copying the store's files (to simulate
            // crashes) and the Raft log is long enough to be compacted.
            if sender.send(index).is_err() && index >= MIN_ENTRY_COUNT {
                break;
            }
        }
        store
    });
    for _ in 0..3 {
        let crash_point = receiver.recv().expect("the writer is running") + 300;
        while receiver.recv().expect("the writer is running") < crash_point {}
        // Hold the write lock, so that nothing commits while the files are copied.
        let write_lock = strict_connection(&dir);
        write_lock.execute_batch("BEGIN IMMEDIATE").expect("locks");
        let last_acked_index = receiver.try_iter().last().unwrap_or(crash_point);
        let crash_image_dir = crash_image(&dir);
        let strict_image_dir = store_dir(crash_image_dir.path());
        std::fs::create_dir(&strict_image_dir).expect("made");
        copy_files(&store_dir(dir.path()), &strict_image_dir);
        drop(write_lock);
        let recovered_store =
            SqliteStore::open(store_options(crash_image_dir.path(), 1, 8)).expect("opens");
        let stored_state = recovered_store.load_strict_state().expect("reads");
        assert_eq!(stored_state.store_id, 7);
        for stored_group in stored_state.groups {
            let applied_index = stored_group.applied.0;
            assert!(
                (last_acked_index..=last_acked_index + 1).contains(&applied_index),
                "{applied_index}"
            );
            assert!(
                stored_group.first_index <= applied_index
                    && stored_group.unapplied_entries.is_empty()
            );
            let last_item_name = format!("item {}", applied_index % 40);
            let request = Some(request_id(applied_index));
            let (item, response) =
                read_item(&*recovered_store, stored_group.group.0, &last_item_name, request)
                    .expect("reads");
            let version = item.expect("it is there").version.0;
            assert_eq!(version, applied_index + stored_group.version_offset);
            assert_eq!(response.expect("the response is stored").digest, applied_index);
        }
    }
    drop(receiver);
    let store = writer.join().expect("the writer ends");
    let log_entry_count: i64 = strict_connection(&dir)
        .query_row("SELECT count(*) FROM log", [], |row| row.get(0))
        .expect("counts");
    assert!(log_entry_count < 5_000, "{log_entry_count} entries were never compacted");
    store.close();
}

/// Covers both compaction strategies: rewriting the log table when few entries are live, and
/// deleting rows otherwise.
#[test]
fn compaction_preserves_other_groups_log_entries() {
    for live_entry_count in [40, 2_000] {
        let dir = new_temp_dir();
        let log: Vec<_> =
            (1..=live_entry_count).map(|index| put_entry(index, "a", "kept")).collect();
        let store = replicated_store(&dir, &[0, 1], &[]);
        for (round, chunk) in (0..).zip(log.chunks(log.len() / 10)) {
            assert_committed(&*store, commit(0, chunk, chunk));
            let other_group_entries =
                (1..=1_000).map(|index| put_entry(round * 1_000 + index, "b", "gone"));
            let other_group_entries: Vec<_> = other_group_entries.collect();
            let mut compaction_commit = commit(1, &other_group_entries, &other_group_entries);
            compaction_commit.compact_before = (round + 1) * 1_000;
            assert_committed(&*store, compaction_commit);
        }
        store.close();
        let store = open_store(&dir, 1);
        let stored_state = store.load_strict_state().expect("reads").groups;
        let first_indexes = (stored_state[0].first_index, stored_state[1].first_index);
        assert!(first_indexes.0 == 1 && first_indexes.1 > 8_000, "{first_indexes:?}");
        let entries = |group: u32, from: u64| {
            let (group, max_bytes) = (Partition(group), usize::MAX);
            let request = StrictStoreRequest::ReadEntries { group, from, max_bytes };
            match execute_strict(&*store, request) {
                Ok(StrictStoreReply::Entries(entries)) => entries,
                other => panic!("not entries: {other:?}"),
            }
        };
        assert!(entries(0, 1).iter().eq(log.iter().map(|index| &**index)));
        assert_eq!(entries(1, 10_000).len(), 1);
    }
}

#[test]
fn expired_responses_are_collected_during_writes() {
    let dir = new_temp_dir();
    let store = replicated_store(&dir, &[0], &[]);
    // Each commit adds one row to the deduplication table, with the log index as the request's send
    // time.
    for index in 1..=600 {
        let log = [match index % 50 {
            0 => entry(index, Command::ExpireResponses { before_us: index }),
            // Simulate a client whose clock is ahead. The deduplication record of that client must
            // not block garbage collection of later records.
            1 if index == 1 => entry(index, put_entry(9_999, "a", "value").command.clone()),
            _ => put_entry(index, "a", "value"),
        }];
        assert_committed(&*store, commit(0, &log, &log));
    }
    let count_sql = "SELECT count(*) FROM answers";
    let dedup_row_count =
        strict_connection(&dir).query_row(count_sql, [], |row| row.get::<_, i64>(0));
    assert_eq!(dedup_row_count, Ok(50));
}

#[test]
fn raft_storage_corruption_is_reported_not_ignored() {
    let (dir, store) = new_store(1);
    bootstrap_groups(&*store, 4..5);
    let log = [put_entry(1, "a", "one"), put_entry(2, "a", "two")];
    assert_committed(&*store, commit(4, &log, &log[..1]));
    let corrupt_with_sql = |sql: &str| {
        let updated_row_count = strict_connection(&dir).execute(sql, []);
        assert_eq!(updated_row_count, Ok(1), "{sql}");
    };
    let assert_corrupt =
        |store: &SqliteStore, expected_message: &str| match store.load_strict_state() {
            Err(StoreError::Corrupt(message)) => {
                assert!(message.contains(expected_message), "{message}")
            }
            other => panic!("{other:?}"),
        };
    corrupt_with_sql("UPDATE log SET entry = zeroblob(length(entry)) WHERE place = 2");
    assert_corrupt(&store, "entry 2 of Raft group 4");
    corrupt_with_sql("DELETE FROM log WHERE place = 2");
    assert_corrupt(&store, "entry 2 of Raft group 4");
    corrupt_with_sql("UPDATE answers SET answers = zeroblob(length(answers))");
    let rejected_result = read_item(&*store, 4, "a", Some(request_id(1)));
    assert!(matches!(rejected_result, Err(StoreError::Corrupt(_))), "{rejected_result:?}");
    assert!(read_item(&*store, 4, "a", None).is_ok());
    corrupt_with_sql("UPDATE groups SET state = zeroblob(length(state))");
    store.close();
    let store = open_store(&dir, 1);
    assert_corrupt(&store, "metadata of Raft group 4");
    let rejected_result = execute_strict(&*store, StrictStoreRequest::Commit(commit(4, &[], &log)));
    assert!(matches!(rejected_result, Err(StoreError::Corrupt(_))), "{rejected_result:?}");
    // Looking up an unknown request id also fails, because the corrupt deduplication row might hold
    // that request's response.
    assert!(read_item(&*store, 4, "a", Some(request_id(9))).is_err());
}

#[test]
fn corrupt_replicated_raft_log_resets_strict_store() {
    let (dir, store) = new_store(1);
    save_bootstrap(&*store, [4], &[1, 2], 0);
    let log = [put_entry(1, "a", "one")];
    assert_committed(&*store, commit(4, &log, &[]));
    let store_id = store.load_strict_state().expect("reads").store_id;
    let corrupt_sql = "UPDATE log SET entry = zeroblob(length(entry))";
    assert_eq!(strict_connection(&dir).execute(corrupt_sql, []), Ok(1));
    store.close();
    let store = SqliteStore::open(store_options(dir.path(), 1, 8)).expect("opens");
    let stored_state = store.load_strict_state().expect("reads");
    assert_eq!(
        (stored_state.store_id, stored_state.groups, stored_state.bootstrap_record),
        (8, vec![], None)
    );
    assert_ne!(stored_state.store_id, store_id);
}

/// Opens a store with the given two-member Raft groups, and applies `log` to each.
fn replicated_store(dir: &TempDir, groups: &[u32], log: &[Arc<Entry>]) -> Arc<SqliteStore> {
    let store = open_store(dir, 1);
    save_bootstrap(&*store, groups.iter().copied(), &[1, 2], 0);
    for group in groups {
        assert_committed(&*store, commit(*group, log, log));
    }
    store
}

#[test]
fn group_size_is_estimated_from_a_sample() {
    let dir = new_temp_dir();
    // Half of the values are ten times as large as the others.
    let value = |index| "x".repeat(if index <= 500 { 1_000 } else { 10_000 });
    let log: Vec<_> =
        (1..=1_000).map(|index| put_entry(index, &format!("{index:04}"), &value(index))).collect();
    let store = replicated_store(&dir, &[4], &log);
    save_bootstrap(&*store, [5], &[1, 2], 0);
    let estimate = |group, max_bytes| {
        let request = StrictStoreRequest::EstimateSize { group: Partition(group), max_bytes };
        match execute_strict(&*store, request) {
            Ok(StrictStoreReply::SizeEstimate { group_bytes, free_disk_bytes: 1.. }) => group_bytes,
            other => panic!("{other:?}"),
        }
    };
    assert!((5_300_000..5_700_000).contains(&estimate(4, u64::MAX)), "{}", estimate(4, u64::MAX));
    assert_eq!(estimate(4, 1_000_000), 1_000_000);
    assert_eq!(estimate(5, u64::MAX), 0);
}

#[test]
fn corrupt_strict_rows_are_listed_and_repaired() {
    let dir = new_temp_dir();
    let log: Vec<_> =
        (1..=30).map(|index| put_entry(index, &format!("item {index:02}"), "value")).collect();
    let store = replicated_store(&dir, &[4], &log);
    let read = |item: &str| read_item(&*store, 4, item, None);
    let (intact_item, _) = read("item 07").expect("reads");
    let corrupt_sql = "UPDATE items SET row = zeroblob(length(row)) WHERE id % 7 = 0";
    assert_eq!(strict_connection(&dir).execute(corrupt_sql, []), Ok(4));
    // Commit an empty write, so that readers drop their cached snapshots and see the corruption.
    assert_committed(&*store, commit(4, &[], &[]));
    let find_corrupt_keys = || {
        let request = StrictStoreRequest::FindCorruptRows { group: Partition(4), after: None };
        match execute_strict(&*store, request) {
            Ok(StrictStoreReply::CorruptRows { keys, resume_after: None, .. }) => keys,
            other => panic!("{other:?}"),
        }
    };
    let keys = find_corrupt_keys();
    assert_eq!(keys.len(), 4);
    for key in keys {
        let name = String::from_utf8_lossy(key.as_bytes()).into_owned();
        let offset = name.find("item").expect("it is one of these");
        let rejected_result = read(&name[offset..offset + 7]);
        assert!(matches!(rejected_result, Err(StoreError::Corrupt(_))), "{rejected_result:?}");
        let mut repair_commit = commit(4, &[], &[]);
        repair_commit.snapshot_update = Some(Box::new(SnapshotUpdate {
            items: vec![(key, intact_item.clone().expect("it is there"))],
            ..SnapshotUpdate::default()
        }));
        assert_committed(&*store, repair_commit);
        assert_eq!(read(&name[offset..offset + 7]).expect("reads").0, intact_item);
    }
    assert!(find_corrupt_keys().is_empty());
    assert_eq!(store.load_strict_state().expect("reads").groups[0].missing_state, None);
}

#[test]
fn corrupt_dedup_table_is_marked_for_transfer_from_peers() {
    let dir = new_temp_dir();
    let store = replicated_store(&dir, &[0, 4], &[put_entry(1, "a", "one")]);
    let corrupt_sql = "UPDATE answers SET answers = zeroblob(length(answers)) WHERE id = 1";
    assert_eq!(strict_connection(&dir).execute(corrupt_sql, []), Ok(1));
    store.close();
    let store = open_store(&dir, 1);
    for stored_group in store.load_strict_state().expect("reads").groups {
        assert_eq!(
            stored_group.missing_state,
            Some(MissingState::DedupRecords { catch_up_index: 1 })
        );
    }
    assert!(read_item(&*store, 4, "a", Some(request_id(9))).is_ok());
}

#[test]
fn full_disk_rejects_log_entries_and_serves_reads() {
    let dir = new_temp_dir();
    let store = open_with_size_limit(&dir, 512 * 1024);
    bootstrap_groups(&*store, 0..1);
    let value = "x".repeat(8 * 1024);
    let try_put = |index: u64| {
        let log = [put_entry(index, &format!("item {index}"), &value)];
        execute_strict(&*store, StrictStoreRequest::Commit(commit(0, &log, &log)))
    };
    let rejected_result = (1..100).find_map(|index| Some((index, try_put(index).err()?)));
    let (index, error) = rejected_result.expect("100 entries of 8 KiB do not fit 512 KiB");
    assert_eq!(error, StoreError::Full);
    let stored_group = store.load_strict_state().expect("reads").groups.remove(0);
    assert_eq!((stored_group.applied.0, stored_group.unapplied_entries), (index - 1, vec![]));
    let last_item_name = format!("item {}", index - 1);
    assert!(read_item(&*store, 0, &last_item_name, None).expect("reads").0.is_some());
    let rejected_item_read =
        read_item(&*store, 0, &format!("item {index}"), Some(request_id(index)));
    assert_eq!(rejected_item_read, Ok((None, None)));
}

#[test]
fn rollback_fails_next_pipelined_commit() {
    let dir = new_temp_dir();
    let store = open_with_size_limit(&dir, 256 * 1024);
    bootstrap_groups(&*store, 0..1);
    let send_commit = |sequence, value: &str| {
        let mut commit = commit(0, &[put_entry(1, "a", value)], &[]);
        (commit.sequence, commit.depends_on_previous) = (sequence, sequence > 1);
        execute_strict(&*store, StrictStoreRequest::Commit(commit))
    };
    assert!(send_commit(1, "small").is_ok());
    assert_eq!(send_commit(2, &"x".repeat(300 * 1024)), Err(StoreError::Full));
    assert!(matches!(send_commit(3, "small"), Err(StoreError::Io(_))));
}

#[test]
fn corrupt_dedup_row_is_deleted_after_its_responses_expire() {
    let (dir, store) = new_store(1);
    bootstrap_groups(&*store, 0..1);
    let log = [put_entry(1, "a", "one")];
    assert_committed(&*store, commit(0, &log, &log));
    let corrupt_sql = "UPDATE answers SET answers = zeroblob(length(answers))";
    assert_eq!(strict_connection(&dir).execute(corrupt_sql, []), Ok(1));
    store.close();
    let store = open_store(&dir, 1);
    let can_deduplicate = || read_item(&*store, 0, "a", Some(request_id(999))).is_ok();
    assert!(!can_deduplicate());
    let mut index = 1;
    let mut apply_next = |command: Option<Command>| {
        index += 1;
        let log = [match command {
            Some(command) => entry(index, command),
            None => put_entry(index, "a", "more"),
        }];
        assert_committed(&*store, commit(0, &log, &log));
    };
    (0..80).for_each(|_| apply_next(None));
    assert!(!can_deduplicate(), "the lost response has not expired yet");
    apply_next(Some(Command::ExpireResponses { before_us: 80 }));
    (0..160).for_each(|_| apply_next(None));
    assert!(can_deduplicate());
}

#[test]
fn dedup_snapshot_pages_contain_only_own_group() {
    let (dir, store) = new_store(1);
    bootstrap_groups(&*store, 0..2);
    // Committing requests one at a time creates one deduplication row per request.
    for (group, count) in [(0, 20), (1, 300)] {
        for index in 1..=count {
            let log = [write_entry(index, "a", Change::Delete)];
            assert_committed(&*store, commit(group, &log, &log));
        }
    }
    let read_page_sizes = |store: &SqliteStore, group, max_bytes| {
        let (mut next_cursor, mut page_sizes) =
            (Some(SnapshotCursor::DedupRecords { after: 0 }), Vec::new());
        while let Some(from) = next_cursor {
            let page = read_snapshot_page(store, group, from, max_bytes).expect("reads");
            page_sizes.push(page.dedup_records.len());
            next_cursor = page.next;
        }
        page_sizes
    };
    let page_sizes = read_page_sizes(&store, 1, 1_000);
    assert_eq!(page_sizes.iter().sum::<usize>(), 300);
    assert!(page_sizes.iter().all(|size| *size < 50), "{page_sizes:?}");
    store.close();
    let store = open_store(&dir, 1);
    assert_eq!(read_page_sizes(&store, 1, 1_000), page_sizes);
    // Corrupt the deduplication rows of Raft group 1, to prove that a snapshot of group 0 does not
    // read them.
    let corrupt_sql = "UPDATE answers SET answers = zeroblob(length(answers)) WHERE id > 20";
    assert_eq!(strict_connection(&dir).execute(corrupt_sql, []), Ok(300));
    assert_eq!(read_page_sizes(&store, 0, 4_000), [20]);
}

#[test]
fn dropped_strict_table_leaves_no_rows() {
    let (dir, store) = new_store(1);
    bootstrap_groups(&*store, 0..2);
    let table = key("a").table();
    // Write more change records and deduplication records than one garbage collection request
    // removes.
    let names: Vec<String> = (2..2_500).map(|index| format!("item {index}")).collect();
    let writes = (2..).zip(&names).map(|(index, name)| put_entry(index, name, "value"));
    let mut log = vec![entry(1, Command::TrackChanges(table))];
    log.extend(writes);
    for group in [0, 1] {
        for chunk in log.chunks(500) {
            assert_committed(&*store, commit(group, chunk, chunk));
        }
    }
    let count_rows = |name: &str| -> i64 {
        let count_sql = format!("SELECT count(*) FROM {name}");
        let row_count = strict_connection(&dir).query_row(&count_sql, [], |row| row.get(0));
        row_count.expect("it counts")
    };
    assert_eq!((count_rows("items"), count_rows("notes")), (2 * 2_498, 2 * 2_498));
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let final_entries = [
        drop_table_entry(2_500, &names, true),
        entry(2_501, Command::ExpireResponses { before_us: 9_999 }),
    ];
    assert_committed(&*store, commit(0, &final_entries, &final_entries));
    collect_all_garbage(&*store);
    let item_exists = |group: u32| {
        let (item, _) = read_item(&*store, group, "item 7", None).expect("reads");
        item.is_some()
    };
    assert_eq!((item_exists(0), item_exists(1)), (false, true));
}

#[test]
fn archiving_store_includes_strict_tables() {
    let (dir, store) = new_store(2);
    bootstrap_groups(&*store, 0..2);
    store.close();
    let archive_dir = archive_store(dir.path(), "old").expect("archive store");
    let store = SqliteStore::open(store_options(dir.path(), 2, 8)).expect("opens");
    assert_eq!(store.load_strict_state().expect("reads").groups, []);
    assert_eq!(schema_version(&dir), 2);
    store.close();
    let store = SqliteStore::open(store_options(&archive_dir, 2, 9)).expect("opens");
    let stored_state = store.load_strict_state().expect("reads");
    assert_eq!((stored_state.store_id, stored_state.groups.len()), (7, 2));
}

#[test]
fn strict_tables_can_be_restored_from_archive() {
    let (dir, store) = new_store(2);
    bootstrap_groups(&*store, 0..2);
    store.close();
    let archive_dir = archive_store(dir.path(), "old").expect("archive store");
    crate::sqlite::restore_strict_store(dir.path(), &archive_dir).expect("restore strict store");
    let store = SqliteStore::open(store_options(dir.path(), 2, 8)).expect("opens");
    let stored_state = store.load_strict_state().expect("reads");
    assert_eq!((stored_state.store_id, stored_state.groups.len()), (7, 2));
    store.close();
    let store = SqliteStore::open(store_options(&archive_dir, 2, 9)).expect("opens");
    assert_eq!(store.load_strict_state().expect("reads").groups, []);
}

#[test]
fn version_offset_from_write_batch_survives_restart() {
    let dir = new_temp_dir();
    let writes = ["a", "b", "c"].map(|item| put_entry(1, item, "one").command.writes()[0].clone());
    let store = replicated_store(&dir, &[4], &[entry(1, Command::WriteBatch(writes.into()))]);
    store.close();
    let store = open_store(&dir, 1);
    assert_eq!(store.load_strict_state().expect("reads").groups[0].version_offset, 2);
}

#[test]
fn dedup_response_is_found_for_never_indexed_item() {
    let dir = new_temp_dir();
    let store = replicated_store(&dir, &[4], &[put_entry(1, "a", "one")]);
    let log = [write_entry(2, "a", Change::Delete), put_entry(3, "b", "two")];
    assert_committed(&*store, commit(4, &log, &log));
    let read = |item: &str, request: u64| {
        let (group, key, request_id) = (Partition(4), key(item), Some(request_id(request)));
        let request = StoreRequest::Strict(StrictStoreRequest::Read { group, key, request_id });
        match store.try_read_inline(&request) {
            Some(Ok(StoreReply::Strict(StrictStoreReply::Item { item, dedup_record }))) => {
                (item.is_some(), dedup_record.is_some())
            }
            other => panic!("not an item: {other:?}"),
        }
    };
    assert_eq!(read("a", 2), (false, true));
    assert_eq!(read("a", 9), (false, false));
    assert_eq!(read("b", 9), (true, false));
}

#[test]
fn applied_indexes_of_many_groups_survive_restart() {
    let dir = new_temp_dir();
    let groups: Vec<u32> = (0..150).collect();
    let mut store = replicated_store(&dir, &groups, &[]);
    let mut expected_applied_indexes = vec![0; groups.len()];
    // Each pair is (stride between Raft group ids, number of groups updated before a restart). The
    // counts cover both fitting in and overflowing the SQLite row that holds recently changed
    // applied indexes.
    for (stride, group_count) in [(7, 10), (3, 40), (11, 30), (1, 150), (13, 5)] {
        for group in (0..group_count).map(|round| round * stride % 150) {
            expected_applied_indexes[group as usize] += 1;
            let log = [entry(expected_applied_indexes[group as usize], Command::Noop)];
            assert_committed(&*store, commit(group, &log, &log));
        }
        let applied_indexes = groups.iter().map(|group| {
            let page = read_snapshot_page(&*store, *group, SnapshotCursor::StateOnly, 0);
            page.expect("reads").state.applied.0
        });
        assert_eq!(applied_indexes.collect::<Vec<_>>(), expected_applied_indexes);
        store.close();
        store = open_store(&dir, 1);
        let stored_state = store.load_strict_state().expect("reads").groups;
        let stored_state: Vec<u64> = stored_state.iter().map(|group| group.applied.0).collect();
        assert_eq!(stored_state, expected_applied_indexes);
    }
}
