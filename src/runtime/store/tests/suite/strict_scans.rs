//! Tests of range scans, change feeds and table drops in strict-table storage.

use kinfold_protocol::scan::KeyRange;
use kinfold_strict::entry::{Change, Command, Entry, TableDrop};
use kinfold_strict::request::{
    ChangeBatch, ChangedItem, ItemAfterChange, RangeScan, RangeScanPage, ScanProjection, Version,
};
use kinfold_strict::storage::{StrictStoreReply, StrictStoreRequest};

use super::strict::*;
use super::strict_snapshots::transfer_snapshot;
use super::*;

pub fn strict_scan_returns_items_in_key_order(store: &impl TestStore) {
    bootstrap_groups(store, 0..2);
    let names = ["a", "b", "c", "d", "e"];
    let put = |(index, item): (u64, &&str)| put_entry(index, item, &format!("value of {item}"));
    let log: Vec<_> = (1..).zip(&names).map(put).collect();
    assert_committed(store, commit(0, &log, &log));
    let scan_request = |limit, reverse, projection| RangeScan {
        range: KeyRange::for_table(key("a").table()),
        reverse,
        limit,
        max_bytes: 10_000,
        projection,
        background: false,
    };
    let run_scan = |group, scan_request: RangeScan| {
        let request = StrictStoreRequest::Scan { group: Partition(group), scan: scan_request };
        match execute_strict(store, request) {
            Ok(StrictStoreReply::ScanPage(page)) => page,
            other => panic!("not a list: {other:?}"),
        }
    };
    let page_keys = |page: &RangeScanPage| -> Vec<ItemKey> {
        page.items.iter().map(|(key, _)| key.clone()).collect()
    };
    assert!(run_scan(1, scan_request(9, false, ScanProjection::Values)).items.is_empty());
    let full_page = run_scan(0, scan_request(9, false, ScanProjection::ValuesAndState));
    assert_eq!((page_keys(&full_page), &full_page.resume_after), (names.map(key).into(), &None));
    let (_, full_item) = &full_page.items[3];
    assert_eq!(full_item.value, "value of d");
    assert_eq!((full_item.state.is_some(), full_item.expires_at_us), (true, Some(4)));
    let last_two_items = run_scan(0, scan_request(2, true, ScanProjection::Metadata));
    assert_eq!(
        (page_keys(&last_two_items), &last_two_items.resume_after),
        (vec![key("e"), key("d")], &Some(key("d")))
    );
    assert!(last_two_items.items.iter().all(|(_, item)| item.value.is_empty()));
    let remaining_scan = RangeScan {
        range: scan_request(9, true, ScanProjection::Metadata).range.advance_past(&key("d"), true),
        ..scan_request(3, true, ScanProjection::Values)
    };
    let remaining_scan = run_scan(0, remaining_scan);
    assert_eq!(
        (page_keys(&remaining_scan), &remaining_scan.resume_after),
        (vec![key("c"), key("b"), key("a")], &None)
    );
    assert!(remaining_scan.items.iter().all(|(_, item)| item.state.is_none()));
    let tiny_request = RangeScan { max_bytes: 1, ..scan_request(9, false, ScanProjection::Values) };
    assert_eq!(page_keys(&run_scan(0, tiny_request)), [key("a")], "one at least");
    store.corrupt_strict_row(Partition(0), &key("c"));
    let corrupt_scan = StrictStoreRequest::Scan {
        group: Partition(0),
        scan: scan_request(9, false, ScanProjection::Metadata),
    };
    assert!(matches!(execute_strict(store, corrupt_scan), Err(StoreError::Corrupt(_))));
}

pub fn strict_change_feed_survives_snapshot_transfer(store: &impl TestStore) {
    let table = key("a").table();
    let changes = |group, after: Option<u64>, limit| {
        read_changes(store, group, after.map(|after| Version(after + VERSION_OFFSET)), limit)
    };
    let summarize = |page: &ChangeBatch| -> Vec<(ItemKey, u64, bool)> {
        let changes = page.changes.iter();
        let is_live = |change: &ChangedItem| matches!(change.new_state, ItemAfterChange::Item(_));
        changes
            .map(|change| (change.key.clone(), change.version.0 - VERSION_OFFSET, is_live(change)))
            .collect()
    };
    bootstrap_groups(store, 0..1);
    save_bootstrap(store, [1], &[], 0);
    let log = [
        put_entry(1, "a", "before"),
        entry(2, Command::TrackChanges(table)),
        put_entry(3, "a", "one"),
        put_entry(4, "b", "two"),
        put_entry(5, "a", "three"),
        write_entry(6, "b", Change::Delete),
        put_entry(7, "c", "four"),
        write_entry(8, "c", Change::Expire),
        write_entry(9, "a", Change::Keep),
    ];
    assert_committed(store, commit(0, &log, &log[..4]));
    assert_committed(store, commit(0, &[], &log[4..]));
    transfer_snapshot(store, 0, 1);
    for group in [0, 1] {
        let full_page = changes(group, None, 9).expect("changes are retained");
        let expected = [(key("a"), 5, true), (key("b"), 6, false), (key("c"), 8, false)];
        assert_eq!(summarize(&full_page), expected);
        assert_eq!((full_page.cursor, full_page.is_caught_up), (Version(9 + VERSION_OFFSET), true));
        assert_eq!(full_page.changes[2].new_state, ItemAfterChange::Expired);
        let first_page = changes(group, Some(2), 1).expect("changes are retained");
        assert_eq!(
            (summarize(&first_page), first_page.is_caught_up),
            (expected[..1].to_vec(), false)
        );
        let second_page = changes(group, Some(first_page.cursor.0 - VERSION_OFFSET), 9)
            .expect("changes are retained");
        assert_eq!(summarize(&second_page), expected[1..]);
        assert_eq!(changes(group, Some(1), 9), None, "the cursor predates the change feed");
    }
}

/// Builds a log entry that deletes these items as part of dropping their table.
pub fn drop_table_entry(index: u64, items: &[&str], is_last_batch: bool) -> Arc<Entry> {
    let table_drop = TableDrop {
        table: key("any").table(),
        dropped_at_us: 5_000 + index,
        keys: items.iter().map(|item| key(item)).collect(),
        is_last_batch,
    };
    entry(index, Command::DropTable(Arc::new(table_drop)))
}

/// Repeats `CollectGarbage` requests until the store reports no more garbage.
pub fn collect_all_garbage(store: &impl Store) {
    while execute_strict(store, StrictStoreRequest::CollectGarbage).expect("collect garbage")
        == StrictStoreReply::MoreGarbage
    {}
}

pub fn dropping_strict_table_removes_all_data(store: &impl TestStore) {
    collect_all_garbage(store);
    bootstrap_groups(store, 0..2);
    let table = key("a").table();
    let log = [
        entry(1, Command::TrackChanges(table)),
        put_entry(2, "a", "one"),
        put_entry(3, "b", "two"),
        put_entry(4, "c", "three"),
        drop_table_entry(5, &["a", "b"], false),
        drop_table_entry(6, &["c"], true),
    ];
    for group in [0, 1] {
        assert_committed(store, commit(group, &log[..4], &log[..4]));
    }
    let item_exists = |group, item| read_item(store, group, item, None).expect("reads").0.is_some();
    let dropped_tables = |group: usize| {
        store.load_strict_state().expect("reads").groups[group].dropped_tables.clone()
    };
    assert_committed(store, commit(0, &log[4..5], &log[4..5]));
    assert_eq!(["a", "b", "c"].map(|item| item_exists(0, item)), [false, false, true]);
    assert_eq!(dropped_tables(0).next_to_purge(), Some(table));
    assert_committed(store, commit(0, &log[5..], &log[5..]));
    assert!(!item_exists(0, "c"));
    assert!(dropped_tables(0).contains(table) && dropped_tables(0).next_to_purge().is_none());
    collect_all_garbage(store);
    assert_eq!(read_changes(store, 0, None, 9).expect("a page").changes, []);
    // The other Raft group has not applied the log entries that drop the table, so that group keeps
    // its items.
    assert!(item_exists(1, "a") && dropped_tables(1).is_empty());
}
