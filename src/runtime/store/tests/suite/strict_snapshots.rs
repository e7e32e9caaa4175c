//! Tests of paged snapshot transfer between Raft groups.

use kinfold_strict::storage::{
    Commit, GroupState, HardState, MissingState, SnapshotCursor, SnapshotUpdate, StrictStoreReply,
    StrictStoreRequest,
};

use super::strict::*;
use super::*;

/// Transfers a Raft snapshot from `source_group` to `target_group` page by page, and returns the
/// number of pages.
pub fn transfer_snapshot(store: &impl Store, source_group: u32, target_group: u32) -> usize {
    let install = |install: SnapshotUpdate| {
        let install = Some(Box::new(install));
        assert_committed(
            store,
            Commit { snapshot_update: install, ..commit(target_group, &[], &[]) },
        );
    };
    loop {
        let keys = StrictStoreRequest::ListKeys { group: Partition(target_group), limit: 3 };
        match execute_strict(store, keys) {
            Ok(StrictStoreReply::Keys(keys)) if keys.is_empty() => break,
            Ok(StrictStoreReply::Keys(keys)) => install(SnapshotUpdate {
                deleted_keys: keys,
                missing_state: Some(MissingState::Everything),
                ..SnapshotUpdate::default()
            }),
            other => panic!("not keys: {other:?}"),
        }
    }
    let (mut cursor, mut page_count) = (Some(SnapshotCursor::Items { after: None }), 0);
    while let Some(page_start) = cursor {
        let page = read_snapshot_page(store, source_group, page_start, 500).expect("reads");
        assert_eq!(page.catch_up_index, page.state.applied.0);
        cursor = page.next;
        let (catch_up_index, change_feeds) =
            (page.catch_up_index, page.state.tracked_tables.clone());
        install(SnapshotUpdate {
            state: (page_count == 0).then_some((page.state, false)),
            deleted_keys: Vec::new(),
            items: page.items,
            dedup_records: page.dedup_records,
            change_records: page.change_records,
            tracked_tables: change_feeds,
            missing_state: cursor
                .is_some()
                .then_some(MissingState::DedupRecords { catch_up_index }),
        });
        page_count += 1;
    }
    page_count
}

pub fn snapshot_is_transferred_in_pages(store: &impl TestStore) {
    bootstrap_groups(store, 0..2);
    save_bootstrap(store, [2], &[], 0);
    assert_eq!(stored_group(store, 2).missing_state, Some(MissingState::Everything));
    let long_value = "x".repeat(200);
    let log: Vec<_> = (1..=30)
        .map(|index| put_entry(index, &format!("item {}", index % 12), &long_value))
        .collect();
    assert_committed(store, commit(0, &log, &log[..29]));
    // Give the receiving group stale items, and a log that ends before the snapshot.
    let stale_entries = [put_entry(1, "item 3", "old"), put_entry(2, "old", "old")];
    assert_committed(store, commit(1, &stale_entries, &stale_entries[..1]));
    store.corrupt_strict_row(Partition(1), &key("item 3"));
    for target_group in [1, 2] {
        assert!(transfer_snapshot(store, 0, target_group) > 4);
        for number in 0..12 {
            let item = format!("item {number}");
            let request = Some(request_id(number + 18));
            assert_eq!(
                read_item(store, target_group, &item, request),
                read_item(store, 0, &item, request)
            );
        }
        assert_eq!(read_value(store, target_group, "old"), None);
        let target = stored_group(store, target_group);
        let source = stored_group(store, 0);
        assert_eq!((target.applied, target.first_index), (source.applied, 30));
        assert_eq!((target.members, target.missing_state), (source.members, None));
        assert_rejected(store, commit(target_group, &[put_entry(31, "a", "x")], &[]));
        assert_committed(store, commit(target_group, &log[29..], &log[29..]));
    }
    // A removed member keeps its Raft hard state and its log position.
    let hard_state = HardState { term: 3, voted_for: None };
    let reset_snapshot = SnapshotUpdate {
        state: Some((GroupState { applied: (40, 9), ..GroupState::default() }, false)),
        missing_state: Some(MissingState::Everything),
        ..SnapshotUpdate::default()
    };
    let removal_commit = Commit {
        hard_state: Some(hard_state),
        snapshot_update: Some(Box::new(reset_snapshot)),
        ..commit(1, &[], &[])
    };
    assert_committed(store, removal_commit);
    let removed_member = stored_group(store, 1);
    assert_eq!(
        (removed_member.hard_state, removed_member.applied, removed_member.first_index),
        (hard_state, (40, 9), 41)
    );
    // A witness (a Raft member without item data) still appends and applies log entries.
    let next_entries = [put_entry(41, "a", "one")];
    assert_committed(store, commit(1, &next_entries, &next_entries));
    assert_eq!(read_value(store, 1, "a"), None);
    let page = read_snapshot_page(store, 1, SnapshotCursor::StateOnly, 1_000).expect("reads");
    assert_eq!((page.state.applied.0, page.items, page.next), (41, vec![], None));
}
