//! Tests of the store's change feed: returned items, retention and cursor expiry.

use kinfold_causality::context::ContextLimits;
use kinfold_protocol::changes::{
    ChangeBatch, ChangeLogPosition, ChangeLogRead, ChangeLogStart, ChangeRetention, LogSyncPoint,
};

use super::*;

const DAY_US: u64 = 86_400_000_000;

pub fn set_retention(store: &impl Store, now_us: u64, tables: &[u64]) -> ChangeLogPosition {
    let tables = tables.iter().map(|table| (TableId(*table), DAY_US));
    let retention = ChangeRetention {
        now_us,
        retention_us_by_table: tables.collect(),
        advances_sequence: false,
    };
    match execute(store, StoreRequest::SetChangeRetention(retention)) {
        Ok(StoreReply::RetentionApplied { position, .. }) => position,
        other => panic!("not the reply to retention: {other:?}"),
    }
}

pub fn read_feed(
    store: &impl Store,
    partitions: &[u32],
    start: ChangeLogStart,
    limit: u32,
) -> Option<ChangeBatch> {
    let feed_request = ChangeLogRead {
        table: TableId(1),
        partitions: partitions.iter().copied().map(Partition).collect(),
        start,
        subscribed_at_us: 2 * DAY_US,
        is_within_retention: true,
        limit,
    };
    execute_feed_request(store, feed_request)
}

fn read_after(store: &impl Store, cursor: &ChangeLogPosition) -> Option<ChangeBatch> {
    read_feed(store, &[0], ChangeLogStart::After(cursor.clone()), 9)
}

fn execute_feed_request(store: &impl Store, feed_request: ChangeLogRead) -> Option<ChangeBatch> {
    let request = StoreRequest::ReadChanges {
        params: feed_request,
        replication_factor: 3,
        max_bytes: usize::MAX,
    };
    match execute(store, request) {
        Ok(StoreReply::Changes(page)) => page,
        other => panic!("unexpected reply: {other:?}"),
    }
}

/// Returns the keys and sibling values in a change feed page.
fn page_items(page: &ChangeBatch) -> Vec<(ItemKey, Vec<Bytes>)> {
    let rows = page.rows.iter().map(|row| {
        let versions = row.set.siblings();
        let values = versions.filter_map(|(_, version)| version.value.clone());
        (row.key.clone(), values.collect())
    });
    rows.collect()
}

fn item_with_value(name: &str, value: &'static str) -> (ItemKey, Vec<Bytes>) {
    (key(name), vec![Bytes::from_static(value.as_bytes())])
}

pub fn change_feed_returns_latest_state_once(store: &impl TestStore) {
    set_retention(store, 1, &[1]);
    let initial_page = read_feed(store, &[0], ChangeLogStart::Now, 9).expect("it is kept");
    assert_eq!((initial_page.rows.len(), initial_page.done), (0, true));
    put(store, 0, "a", "old");
    put(store, 0, "b", "b");
    let overwrite = read(store, 0, "a").expect("reads").expect("a row");
    let overwrite = write_with_context(overwrite.set.context().clone(), "new", 5);
    execute(store, update(0, "a", overwrite, vec![])).expect("writes");
    put(store, 1, "elsewhere", "x");
    let page = read_after(store, &initial_page.position).expect("it is kept");
    assert_eq!(page_items(&page), [item_with_value("b", "b"), item_with_value("a", "new")]);
    assert!(page.done);
    let empty_page = read_after(store, &page.position).expect("kept");
    assert_eq!((page_items(&empty_page), empty_page.done), (vec![], true));
    // A background read on the writer thread does not move new cursors back.
    execute(store, StoreRequest::CountPartitionHints { partition: Partition(0) }).expect("counts");
    let new_cursor = read_feed(store, &[0], ChangeLogStart::Now, 9).expect("kept").position;
    assert_eq!(new_cursor, empty_page.position);
    // Writes replicated from a peer also appear in the change feed, and results are paginated.
    for (name, counter) in [("c", 1), ("d", 2)] {
        let sync =
            Mutation::Sync { set: peer_delta(counter, "theirs"), limits: ContextLimits::new(20) };
        execute(store, update(0, name, sync.clone(), vec![])).expect("syncs");
        execute(store, update(0, name, sync, vec![])).expect("changes nothing");
    }
    let first_page = read_feed(store, &[0], ChangeLogStart::After(page.position), 1).expect("kept");
    assert_eq!(
        (page_items(&first_page), first_page.done),
        (vec![item_with_value("c", "theirs")], false)
    );
    let second_page = read_after(store, &first_page.position).expect("kept");
    assert_eq!(
        (page_items(&second_page), second_page.done),
        (vec![item_with_value("d", "theirs")], true)
    );
    // A purged row appears in the change feed as a deletion.
    let items = vec![(key("d"), state_hash_of(store, 0, "d"))];
    let purge_request = StoreRequest::DeleteRows { partition: Partition(0), items, hints: false };
    execute(store, purge_request).expect("forgets");
    let full_page = read_feed(store, &[0, 1], ChangeLogStart::Start, 9).expect("kept");
    assert_eq!(full_page.rows.len(), 5);
    assert!(full_page.rows.iter().any(|row| row.key == key("d") && row.set.is_empty()));
}

pub fn disabled_change_feed_records_nothing(store: &impl TestStore) {
    assert_eq!(read_feed(store, &[0], ChangeLogStart::Now, 9), None);
    set_retention(store, 1, &[2]);
    let reply = execute(store, update(0, "a", blind_write("a", 1), vec![]));
    assert!(matches!(reply, Ok(StoreReply::Updated(_, Some(LeafChange { log_entry: None, .. })))));
    assert_eq!(read_feed(store, &[0], ChangeLogStart::Now, 9), None);
    // Disabling and re-enabling the change feed invalidates old cursors, which have missed changes.
    set_retention(store, 2, &[1]);
    let old_cursor = read_feed(store, &[0], ChangeLogStart::Now, 9).expect("kept").position;
    set_retention(store, 3, &[]);
    put(store, 0, "a", "unnoticed");
    set_retention(store, 3 * DAY_US, &[1]);
    assert_eq!(read_after(store, &old_cursor), None);
    put(store, 0, "a", "noticed");
    assert_eq!(read_feed(store, &[0], ChangeLogStart::Start, 9).expect("kept").rows.len(), 1);
}

pub fn changes_expire_after_retention_period(store: &impl TestStore) {
    set_retention(store, 1, &[1]);
    let initial_cursor = read_feed(store, &[0], ChangeLogStart::Now, 9).expect("kept").position;
    put(store, 0, "a", "a");
    set_retention(store, DAY_US / 2, &[1]);
    let later_cursor = read_feed(store, &[0], ChangeLogStart::Now, 9).expect("kept").position;
    put(store, 0, "b", "b");
    set_retention(store, DAY_US, &[1]);
    assert!(read_after(store, &initial_cursor).is_some());
    set_retention(store, 3 * DAY_US / 2, &[1]);
    assert_eq!(read_after(store, &initial_cursor), None);
    let page = read_after(store, &later_cursor).expect("kept");
    assert_eq!(page_items(&page), [item_with_value("b", "b")]);
    let oldest_page = read_feed(store, &[0], ChangeLogStart::Start, 9).expect("kept");
    assert_eq!(page_items(&oldest_page), [item_with_value("b", "b")]);
    set_retention(store, 9 * DAY_US, &[1]);
    set_retention(store, 10 * DAY_US, &[1]);
    assert_eq!(page_items(&read_feed(store, &[0], ChangeLogStart::Start, 9).expect("kept")), []);
    assert_eq!(read_after(store, &later_cursor), None);
    // Sequence numbers keep increasing after all change records have expired.
    let reply = execute(store, update(0, "c", blind_write("c", 1), vec![]));
    let Ok(StoreReply::Updated(_, Some(leaf_change))) = reply else {
        panic!("not a change: {reply:?}");
    };
    assert!(leaf_change.log_entry.is_some_and(|log_entry| log_entry.sequence > 2));
}

pub fn caught_up_cursor_outlives_retention_period(store: &impl TestStore) {
    set_retention(store, 1, &[1, 2]);
    put(store, 0, "a", "a");
    let caught_up_cursor = read_feed(store, &[0], ChangeLogStart::Start, 9).expect("kept").position;
    for day in 1..5 {
        // Writes to another table must not expire this table's cursor.
        let other_table_key = ItemKey::new(TableId(2), b"other", None);
        let put = StoreRequest::Update {
            partition: Partition(0),
            key: other_table_key,
            mutation: blind_write("x", day),
            hints: vec![],
        };
        execute(store, put).expect("writes");
        set_retention(store, day * DAY_US, &[1, 2]);
    }
    let empty_page = read_after(store, &caught_up_cursor).expect("nothing is missed");
    assert_eq!((page_items(&empty_page), empty_page.done), (vec![], true));
    put(store, 0, "b", "b");
    set_retention(store, 5 * DAY_US, &[1, 2]);
    let page = read_after(store, &caught_up_cursor).expect("it is kept");
    assert_eq!(page_items(&page), [item_with_value("b", "b")]);
    set_retention(store, 6 * DAY_US, &[1, 2]);
    set_retention(store, 7 * DAY_US, &[1, 2]);
    assert_eq!(read_after(store, &caught_up_cursor), None);
}

pub fn peer_cursor_resumes_at_sync_point(store: &impl TestStore) {
    // Write an item before enabling the change feed, so that the change log is incomplete.
    // Otherwise the store could serve any other replica's cursor by replaying the whole log.
    put(store, 0, "older", "x");
    set_retention(store, 3 * DAY_US, &[1]);
    put(store, 0, "a", "a");
    let cursor = set_retention(store, 3 * DAY_US + 1, &[1]);
    put(store, 0, "b", "b");
    let peer_cursor = |sequence| {
        ChangeLogStart::After(ChangeLogPosition { log_id: 99, last_read_sequences: vec![sequence] })
    };
    assert_eq!(read_feed(store, &[0], peer_cursor(50), 9), None);
    let sync_point = LogSyncPoint {
        partition: Partition(0),
        class: 3,
        peer_sequence: 40,
        local_sequence: cursor.sequence_for(Partition(0)),
    };
    let record_sync_point = StoreRequest::RecordSyncPoints {
        peer_log_id: 99,
        period_index: 100,
        sync_points: vec![sync_point],
    };
    assert_eq!(execute(store, record_sync_point), Ok(StoreReply::Done));
    let page = read_feed(store, &[0], peer_cursor(50), 9).expect("a sync point exists");
    assert_eq!(page_items(&page), [item_with_value("b", "b")]);
    assert_eq!(read_feed(store, &[0], peer_cursor(39), 9), None, "cursor precedes the sync point");
    assert_eq!(
        read_feed(store, &[0, 3], peer_cursor(50), 9),
        None,
        "every partition needs a sync point"
    );
}

pub fn new_replica_accepts_only_recent_peer_cursors(store: &impl TestStore) {
    set_retention(store, 3 * DAY_US, &[1]);
    put(store, 0, "a", "a");
    let feed_request = |is_within_retention| ChangeLogRead {
        table: TableId(1),
        partitions: [Partition(0)].into_iter().collect(),
        start: ChangeLogStart::After(ChangeLogPosition {
            log_id: 99,
            last_read_sequences: vec![50],
        }),
        subscribed_at_us: 2 * DAY_US,
        is_within_retention,
        limit: 9,
    };
    let page =
        execute_feed_request(store, feed_request(true)).expect("the log covers a recent cursor");
    assert_eq!(page_items(&page), [item_with_value("a", "a")]);
    assert_eq!(execute_feed_request(store, feed_request(false)), None);
}

pub fn recreated_item_is_not_reported_as_deleted(store: &impl TestStore) {
    set_retention(store, 1, &[1]);
    put(store, 0, "a", "old");
    let purge = StoreRequest::DeleteRows {
        partition: Partition(0),
        items: vec![(key("a"), state_hash_of(store, 0, "a"))],
        hints: false,
    };
    execute(store, purge).expect("forgets");
    put(store, 0, "other", "x");
    execute(store, update(0, "a", blind_write("new", 6), vec![])).expect("writes");
    let first_page = read_feed(store, &[0], ChangeLogStart::Start, 1).expect("kept");
    assert_eq!(page_items(&first_page), [item_with_value("other", "x")]);
    let second_page = read_after(store, &first_page.position).expect("kept");
    assert_eq!(page_items(&second_page), [item_with_value("a", "new")]);
}

pub fn restored_change_log_never_reuses_sequence_numbers(store: &impl TestStore) {
    set_retention(store, 3 * DAY_US, &[1]);
    // Simulate a cursor that is ahead of the log, as after restoring the disk from a backup.
    let mut future_cursor = read_feed(store, &[0], ChangeLogStart::Now, 9).expect("kept").position;
    future_cursor.last_read_sequences.iter_mut().for_each(|sequence| *sequence += 100);
    let retention_at_restart = ChangeRetention {
        now_us: 3 * DAY_US + 1_000_000,
        retention_us_by_table: vec![(TableId(1), DAY_US)],
        advances_sequence: true,
    };
    execute(store, StoreRequest::SetChangeRetention(retention_at_restart)).expect("keeps");
    put(store, 0, "a", "a");
    let page = read_after(store, &future_cursor).expect("kept");
    assert_eq!(page_items(&page), [item_with_value("a", "a")]);
}

pub fn rollback_with_a_clock_behind_the_log_skips_no_change(store: &impl TestStore) {
    let restart = |now_us| {
        let retention_us_by_table = vec![(TableId(1), DAY_US)];
        let retention = ChangeRetention { now_us, retention_us_by_table, advances_sequence: true };
        execute(store, StoreRequest::SetChangeRetention(retention)).expect("keeps");
    };
    restart(4 * DAY_US);
    let at_snapshot = read_feed(store, &[0], ChangeLogStart::Now, 9).expect("kept").position;
    restart(3 * DAY_US);
    put(store, 0, "a", "a");
    // The rollback has undone one write, or a restart that advanced the sequence.
    for lost_sequences in [1, DAY_US] {
        let mut cursor = at_snapshot.clone();
        cursor.last_read_sequences.iter_mut().for_each(|sequence| *sequence += lost_sequences);
        let page = read_after(store, &cursor).expect("kept");
        assert_eq!(page_items(&page), [item_with_value("a", "a")], "{lost_sequences}");
        assert_eq!(page_items(&read_after(store, &page.position).expect("kept")), []);
    }
}

pub fn clock_that_was_ahead_does_not_suspend_trimming(store: &impl TestStore) {
    set_retention(store, DAY_US, &[1]);
    set_retention(store, 400 * DAY_US, &[1]);
    put(store, 0, "a", "a");
    for (day, expected_count) in [(2, 1), (4, 0)] {
        set_retention(store, day * DAY_US, &[1]);
        let page = read_feed(store, &[0], ChangeLogStart::Start, 9).expect("a page");
        assert_eq!(page.rows.len(), expected_count);
    }
}
