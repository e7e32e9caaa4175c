//! Conformance tests of strict-table storage: bootstrap, Raft logs, expiry and deduplication.

use std::collections::BTreeMap;

use kinfold_strict::entry::{
    Change, Command, DedupRecord, Entry, Index, Member, Membership, Write,
};
use kinfold_strict::request::{ChangeBatch, Item, StrictRequestId, Version, WriteOutcome};
use kinfold_strict::storage::{
    Commit, HardState, SnapshotCursor, SnapshotPage, StoredGroup, StrictStoreReply,
    StrictStoreRequest,
};

use super::*;

/// Difference between item versions and Raft log indexes in these tests.
pub const VERSION_OFFSET: u64 = 1_000;

pub fn members(nodes: &[u64]) -> Membership {
    let voters = nodes.iter().map(|node| Member { node: NodeId(*node), store_id: 7 * node });
    Membership { voters: voters.collect(), ..Membership::default() }
}

pub fn execute_strict(
    store: &impl Store,
    request: StrictStoreRequest,
) -> Result<StrictStoreReply, StoreError> {
    execute(store, StoreRequest::Strict(request)).map(|reply| match reply {
        StoreReply::Strict(reply) => reply,
        other => panic!("not the reply to a strict request: {other:?}"),
    })
}

/// Bootstraps Raft groups whose only member is node 1.
pub fn bootstrap_groups(store: &impl Store, groups: std::ops::Range<u32>) {
    save_bootstrap(store, groups, &[1], VERSION_OFFSET);
}

/// Bootstraps Raft groups with the given voters. A group without voters waits for a snapshot.
pub fn save_bootstrap(
    store: &impl Store,
    groups: impl IntoIterator<Item = u32>,
    voters: &[u64],
    version_offset: u64,
) {
    let request = StrictStoreRequest::SaveBootstrap {
        bootstrap_record: Bytes::from_static(b"founded"),
        groups: groups.into_iter().map(|group| (Partition(group), members(voters))).collect(),
        version_offset,
    };
    assert_eq!(execute_strict(store, request), Ok(StrictStoreReply::Done));
}

pub fn request_id(number: u64) -> StrictRequestId {
    StrictRequestId((u128::from(number) * 0x1_0000_0001).to_be_bytes())
}

pub fn entry(index: Index, command: Command) -> Arc<Entry> {
    Arc::new(Entry { term: 1 + index / 10, index, command })
}

/// Builds a log entry for a write, deriving its request id and timestamps from `index`.
pub fn write_entry(index: Index, item: &str, change: Change) -> Arc<Entry> {
    let write = Write {
        key: key(item),
        change,
        written_at_us: 5_000 + index,
        dedup_record: DedupRecord {
            request_id: request_id(index),
            digest: index,
            sent_us: index,
            outcome: WriteOutcome::Done { version: Version(index + VERSION_OFFSET) },
        },
    };
    entry(index, Command::Write(Arc::new(write)))
}

pub fn put_entry(index: Index, item: &str, value: &str) -> Arc<Entry> {
    let change = Change::Put {
        value: Bytes::copy_from_slice(value.as_bytes()),
        content_type: "text/plain".into(),
        expires_at_us: index.is_multiple_of(2).then_some(index),
        state: index.is_multiple_of(4).then(|| Bytes::from_static(b"state")),
    };
    write_entry(index, item, change)
}

pub fn commit(group: u32, append: &[Arc<Entry>], apply: &[Arc<Entry>]) -> Commit {
    Commit {
        group: Partition(group),
        sequence: 0,
        depends_on_previous: false,
        snapshot_update: None,
        hard_state: None,
        entries_to_append: append.to_vec(),
        entries_to_apply: apply.to_vec(),
        can_defer_sync: append.is_empty(),
        may_use_reserve: false,
        compact_before: 0,
    }
}

pub fn assert_committed(store: &impl Store, commit: Commit) {
    let reply = execute_strict(store, StrictStoreRequest::Commit(commit));
    assert_eq!(reply, Ok(StrictStoreReply::Done));
}

pub fn assert_rejected(store: &impl Store, commit: Commit) {
    let state_before = store.load_strict_state();
    let reply = execute_strict(store, StrictStoreRequest::Commit(commit));
    assert!(matches!(reply, Err(StoreError::Io(_))), "{reply:?}");
    assert_eq!(store.load_strict_state(), state_before);
}

pub fn read_item(
    store: &impl Store,
    group: u32,
    item: &str,
    id: Option<StrictRequestId>,
) -> Result<(Option<Item>, Option<DedupRecord>), StoreError> {
    let request =
        StrictStoreRequest::Read { group: Partition(group), key: key(item), request_id: id };
    execute_strict(store, request).map(|reply| match reply {
        StrictStoreReply::Item { item, dedup_record } => (item, dedup_record),
        other => panic!("not the reply to a read: {other:?}"),
    })
}

pub fn read_value(store: &impl Store, group: u32, item: &str) -> Option<Bytes> {
    let (item, _) = read_item(store, group, item, None).expect("reads");
    item.map(|item| item.value)
}

fn has_dedup_record(store: &impl Store, group: u32, number: u64) -> bool {
    let (_, response) = read_item(store, group, "none", Some(request_id(number))).expect("reads");
    response.is_some_and(|response| {
        assert_eq!((response.request_id, response.digest), (request_id(number), number));
        true
    })
}

pub fn stored_group(store: &impl Store, group: u32) -> StoredGroup {
    let stored_node = store.load_strict_state().expect("reads");
    let mut groups = stored_node.groups.into_iter();
    let matching_group = groups.find(|candidate_group| candidate_group.group == Partition(group));
    matching_group.expect("the group is there")
}

fn read_log_indexes(store: &impl Store, group: u32, from: Index, max_bytes: usize) -> Vec<Index> {
    let request = StrictStoreRequest::ReadEntries { group: Partition(group), from, max_bytes };
    match execute_strict(store, request) {
        Ok(StrictStoreReply::Entries(entries)) => entries.iter().map(|entry| entry.index).collect(),
        other => panic!("not entries: {other:?}"),
    }
}

pub fn read_snapshot_page(
    store: &impl Store,
    group: u32,
    from: SnapshotCursor,
    max_bytes: usize,
) -> Result<SnapshotPage, StoreError> {
    let request = StrictStoreRequest::ReadSnapshotPage { group: Partition(group), from, max_bytes };
    execute_strict(store, request).map(|reply| match reply {
        StrictStoreReply::SnapshotPage(page) => *page,
        other => panic!("not a page: {other:?}"),
    })
}

pub fn read_changes(
    store: &impl Store,
    group: u32,
    after: Option<Version>,
    limit: u32,
) -> Option<ChangeBatch> {
    let (group, table) = (Partition(group), key("a").table());
    let request = StrictStoreRequest::ReadChanges { group, table, after, limit, max_bytes: 10_000 };
    match execute_strict(store, request) {
        Ok(StrictStoreReply::Changes(changes)) => changes,
        other => panic!("not changes: {other:?}"),
    }
}

pub fn bootstrap_creates_raft_groups(store: &impl TestStore) {
    let initial_state = store.load_strict_state().expect("reads");
    assert_eq!((initial_state.bootstrap_record, initial_state.groups), (None, vec![]));
    let rejection = execute_strict(store, StrictStoreRequest::Commit(commit(0, &[], &[])));
    assert!(matches!(rejection, Err(StoreError::Io(_))), "{rejection:?}");
    assert!(read_item(store, 0, "a", None).is_err(), "never absent");
    bootstrap_groups(store, 0..3);
    let stored_node = store.load_strict_state().expect("reads");
    assert_eq!(stored_node.store_id, initial_state.store_id);
    assert_eq!(stored_node.bootstrap_record, Some(Bytes::from_static(b"founded")));
    let group = StoredGroup {
        group: Partition(2),
        hard_state: HardState::default(),
        members: members(&[1]),
        version_offset: VERSION_OFFSET,
        dedup_horizon_us: 0,
        applied: (0, 0),
        unapplied_entries: vec![],
        first_index: 1,
        missing_state: None,
        tracked_tables: Default::default(),
        dropped_tables: Default::default(),
        derivations: Default::default(),
    };
    assert_eq!(stored_node.groups.len(), 3);
    assert_eq!(stored_node.groups[2], group);
    // Bootstrapping again leaves existing Raft groups unchanged.
    let noop = [entry(1, Command::Noop)];
    assert_committed(store, commit(2, &noop, &noop));
    let second_bootstrap = StrictStoreRequest::SaveBootstrap {
        bootstrap_record: Bytes::from_static(b"again"),
        groups: vec![(Partition(2), members(&[2])), (Partition(3), members(&[2]))],
        version_offset: 9,
    };
    assert_eq!(execute_strict(store, second_bootstrap), Ok(StrictStoreReply::Done));
    let stored_node = store.load_strict_state().expect("reads");
    assert_eq!(stored_node.bootstrap_record, Some(Bytes::from_static(b"again")));
    let version_offsets: Vec<u64> =
        stored_node.groups.iter().map(|group| group.version_offset).collect();
    assert_eq!(version_offsets, [VERSION_OFFSET, VERSION_OFFSET, VERSION_OFFSET, 9]);
    assert_eq!(stored_group(store, 2).applied, (1, 1));
    assert_eq!(stored_group(store, 2).members, members(&[1]));
    // `LoadNode` returns the same stored Raft state as the blocking `load_strict_state` call used
    // at startup.
    let stored_node = store.load_strict_state().expect("reads");
    let response = execute_strict(store, StrictStoreRequest::LoadNode);
    assert_eq!(response, Ok(StrictStoreReply::StoredNode(Box::new(stored_node))));
}

pub fn strict_items_are_listed_by_expiry_time(store: &impl TestStore) {
    let expirations = |from_us: u64, limit: usize| -> Vec<(u64, u32, ItemKey)> {
        match execute_strict(store, StrictStoreRequest::NextExpiries { from_us, limit }) {
            Ok(StrictStoreReply::Expiries(expirations)) => expirations
                .into_iter()
                .map(|(expires_at_us, group, key)| (expires_at_us, group.0, key))
                .collect(),
            other => panic!("unexpected reply: {other:?}"),
        }
    };
    assert!(expirations(0, 9).is_empty());
    bootstrap_groups(store, 0..2);
    // Set up items with TTLs: `put_entry` gives an item an expiry time equal to its log index if
    // that index is even.
    let log = [
        put_entry(1, "stays", "one"),
        put_entry(2, "renewed", "two"),
        put_entry(3, "kept", "three"),
        put_entry(4, "b", "four"),
        put_entry(5, "c", "five"),
        put_entry(6, "a", "six"),
    ];
    assert_committed(store, commit(0, &log, &log));
    assert_committed(store, commit(1, &log[..4], &log[..4]));
    let expected = [
        (2, 0, key("renewed")),
        (2, 1, key("renewed")),
        (4, 0, key("b")),
        (4, 1, key("b")),
        (6, 0, key("a")),
    ];
    let sorted = |mut actual: Vec<(u64, u32, ItemKey)>| {
        actual.sort_unstable();
        actual
    };
    assert_eq!(sorted(expirations(0, 9)), expected);
    assert_eq!(sorted(expirations(4, 9)), expected[2..]);
    assert_eq!(sorted(expirations(3, 2)), expected[2..4]);
    let later_entries = [
        put_entry(7, "b", "does not end any more"),
        put_entry(8, "renewed", "ends later"),
        write_entry(9, "a", Change::Delete),
    ];
    assert_committed(store, commit(0, &later_entries, &later_entries));
    let expected = [(2, 1, key("renewed")), (4, 1, key("b")), (8, 0, key("renewed"))];
    assert_eq!(sorted(expirations(0, 9)), expected);
}

pub fn log_entries_are_applied_exactly_once(store: &impl TestStore) {
    bootstrap_groups(store, 0..2);
    let log = [
        entry(1, Command::Noop),
        put_entry(2, "a", "one"),
        put_entry(3, "b", "two"),
        put_entry(4, "a", "three"),
        write_entry(5, "b", Change::Delete),
        write_entry(6, "a", Change::Keep),
        entry(7, Command::SetMembership(members(&[1, 2]))),
    ];
    assert_committed(store, commit(0, &log, &log[..3]));
    assert_eq!(read_value(store, 0, "a"), Some("one".into()));
    assert_eq!(read_value(store, 0, "b"), Some("two".into()));
    assert_eq!(read_value(store, 1, "a"), None, "groups are isolated");
    assert_eq!(stored_group(store, 0).unapplied_entries.len(), 4);
    // Log entries that were already applied are ignored.
    assert_committed(store, commit(0, &[], &log[1..]));
    let (item, response) = read_item(store, 0, "a", Some(request_id(4))).expect("reads");
    let expected = Item {
        version: Version(4 + VERSION_OFFSET),
        value: "three".into(),
        content_type: "text/plain".into(),
        expires_at_us: Some(4),
        written_us: 5_004,
        state: Some("state".into()),
    };
    assert_eq!(item, Some(expected));
    assert_eq!(response.map(|response| response.digest), Some(4));
    assert_eq!(read_value(store, 0, "b"), None);
    assert_committed(store, commit(0, &[], &log[..3]));
    assert_eq!(read_value(store, 0, "a"), Some("three".into()));
    assert!((2..=6).all(|number| has_dedup_record(store, 0, number)));
    assert!(!has_dedup_record(store, 0, 1));
    assert!(!has_dedup_record(store, 1, 2), "groups are isolated");
    let group_state = stored_group(store, 0);
    assert_eq!((group_state.applied, group_state.unapplied_entries.len()), ((7, 1), 0));
    assert_eq!(group_state.members, members(&[1, 2]));
}

pub fn append_truncates_conflicting_log_suffix(store: &impl TestStore) {
    bootstrap_groups(store, 0..1);
    let log: Vec<_> = (1..=5).map(|index| put_entry(index, "a", "old")).collect();
    let hard_state = HardState { term: 3, voted_for: members(&[2]).voters.pop() };
    assert_committed(store, commit(0, &log, &log[..2]));
    let replacement_entries: Vec<_> = (4..=6).map(|index| put_entry(index, "a", "new")).collect();
    assert_committed(
        store,
        Commit { hard_state: Some(hard_state), ..commit(0, &replacement_entries[..1], &[]) },
    );
    assert_eq!(stored_group(store, 0).hard_state, hard_state);
    assert_eq!(read_log_indexes(store, 0, 1, usize::MAX), [1, 2, 3, 4]);
    assert_committed(store, commit(0, &replacement_entries[1..], &[]));
    let expected_unapplied: Vec<Entry> =
        [&log[2], &replacement_entries[0], &replacement_entries[1], &replacement_entries[2]]
            .map(|entry| Entry::clone(entry))
            .into();
    assert_eq!(stored_group(store, 0).unapplied_entries, expected_unapplied);
    // Each of these commits is invalid and must be rejected without side effects.
    assert_rejected(store, commit(0, &[put_entry(8, "a", "x")], &[]));
    assert_rejected(store, commit(0, &[put_entry(2, "a", "x")], &[]));
    assert_rejected(store, commit(0, &[put_entry(7, "a", "x"), put_entry(9, "a", "x")], &[]));
    assert_rejected(store, commit(0, &[], &[replacement_entries[0].clone()]));
    assert_rejected(store, commit(0, &[], &[log[2].clone(), replacement_entries[1].clone()]));
    assert_rejected(store, commit(7, &[], &[]));
    let next_entries =
        [log[2].clone(), replacement_entries[0].clone(), replacement_entries[1].clone()];
    assert_committed(store, commit(0, &[], &next_entries));
    assert_eq!(stored_group(store, 0).applied.0, 5);
}

pub fn pipelined_commit_requires_its_predecessor(store: &impl TestStore) {
    bootstrap_groups(store, 0..1);
    let pipelined_commit = |sequence, depends_on_previous| Commit {
        sequence,
        depends_on_previous,
        ..commit(0, &[put_entry(1, "a", "one")], &[])
    };
    for (commit_sequence, depends_on_previous) in [(5, false), (0, false), (6, true)] {
        assert_committed(store, pipelined_commit(commit_sequence, depends_on_previous));
    }
    assert_rejected(store, pipelined_commit(8, true));
    assert_committed(store, pipelined_commit(7, true));
}

pub fn raft_log_is_read_in_batches_and_compacted(store: &impl TestStore) {
    bootstrap_groups(store, 0..2);
    let long_value = "x".repeat(1_000);
    let log: Vec<_> = (1..=9).map(|index| put_entry(index, "a", &long_value)).collect();
    assert_committed(store, commit(0, &log, &log[..6]));
    assert_committed(store, commit(1, &log[..1], &[]));
    assert_eq!(read_log_indexes(store, 0, 3, 4_000), [3, 4, 5]);
    assert_eq!(read_log_indexes(store, 0, 3, 1), [3], "one at least");
    assert!(read_log_indexes(store, 0, 10, 1).is_empty());
    let compaction_commit = |compact_before| Commit { compact_before, ..commit(0, &[], &[]) };
    assert_committed(store, compaction_commit(4));
    assert!(read_log_indexes(store, 0, 3, usize::MAX).is_empty());
    assert_eq!(read_log_indexes(store, 0, 4, 1), [4]);
    assert_eq!(stored_group(store, 0).first_index, 4);
    // Log compaction never removes unapplied entries, even if requested.
    assert_committed(store, compaction_commit(99));
    assert_eq!(stored_group(store, 0).first_index, 7);
    assert_eq!(stored_group(store, 0).unapplied_entries.len(), 3);
    assert_committed(store, commit(0, &[], &log));
    assert_committed(store, compaction_commit(99));
    assert_eq!((stored_group(store, 0).first_index, stored_group(store, 0).applied.0), (10, 9));
    assert_committed(store, commit(0, &[put_entry(10, "a", "next")], &[]));
    assert_eq!(read_log_indexes(store, 0, 10, 1), [10]);
    assert_eq!(read_log_indexes(store, 1, 1, 1), [1]);
}

pub fn dedup_responses_expire_at_group_cutoff(store: &impl TestStore) {
    bootstrap_groups(store, 0..2);
    for group in 0..2 {
        for index in 1..=300 {
            let entry = [write_entry(index, "a", Change::Delete)];
            if index % 50 == 0 {
                assert_committed(store, commit(group, &entry, &entry));
            } else {
                let request =
                    StoreRequest::Strict(StrictStoreRequest::Commit(commit(group, &entry, &entry)));
                store.submit(request, Box::new(|reply| assert!(reply.is_ok())));
            }
        }
    }
    let expire_responses = |index, before_us| {
        let entry = [entry(index, Command::ExpireResponses { before_us })];
        assert_committed(store, commit(0, &entry, &entry));
    };
    expire_responses(301, 200);
    expire_responses(302, 100);
    assert_eq!(stored_group(store, 0).dedup_horizon_us, 200, "the cutoff is monotonic");
    let retained_requests =
        |group| (1..=300).filter(move |number| has_dedup_record(store, group, *number));
    assert!(retained_requests(0).eq(200..=300));
    assert!(retained_requests(1).eq(1..=300));
    // If a request id is stored twice, the latest response wins.
    let mut duplicate_entry = Entry::clone(&write_entry(303, "a", Change::Delete));
    let Command::Write(write) = &mut duplicate_entry.command else {
        unreachable!("it is a write");
    };
    let write = Arc::make_mut(write);
    (write.dedup_record.request_id, write.dedup_record.digest) = (request_id(250), 9);
    let duplicate_entry = [Arc::new(duplicate_entry)];
    assert_committed(store, commit(0, &duplicate_entry, &duplicate_entry));
    let (_, response) = read_item(store, 0, "a", Some(request_id(250))).expect("reads");
    assert_eq!(response.map(|response| response.digest), Some(9));
}

pub fn corrupt_strict_item_is_an_error_not_absent(store: &impl TestStore) {
    bootstrap_groups(store, 0..1);
    let log = [put_entry(1, "a", "one"), put_entry(2, "b", "two")];
    assert_committed(store, commit(0, &log, &log));
    store.corrupt_strict_row(Partition(0), &key("a"));
    let page = read_snapshot_page(store, 0, SnapshotCursor::Items { after: None }, 1_000);
    assert!(matches!(page, Err(StoreError::Corrupt(_))));
    let page = read_snapshot_page(store, 0, SnapshotCursor::IntactItems { after: None }, 1_000);
    assert!(page.expect("reads").items.iter().map(|(key, _)| key).eq([&key("b")]));
    let read_result = read_item(store, 0, "a", None);
    assert!(matches!(read_result, Err(StoreError::Corrupt(_))), "{read_result:?}");
    assert_eq!(read_value(store, 0, "b"), Some("two".into()));
    let overwrite_entries = [put_entry(3, "a", "three")];
    assert_committed(store, commit(0, &overwrite_entries, &overwrite_entries));
    assert_eq!(read_value(store, 0, "a"), Some("three".into()));
}

pub fn deferred_commits_are_acknowledged(store: &impl TestStore) {
    bootstrap_groups(store, 0..40);
    let log = [put_entry(1, "a", "one")];
    let commits = (0..40).flat_map(|group| [commit(group, &log, &[]), commit(group, &[], &log)]);
    let requests = commits.map(|commit| StoreRequest::Strict(StrictStoreRequest::Commit(commit)));
    for reply in execute_pipelined(store, requests) {
        assert_eq!(reply, Ok(StoreReply::Strict(StrictStoreReply::Done)));
    }
    let items: BTreeMap<u32, Option<Bytes>> =
        (0..40).map(|group| (group, read_value(store, group, "a"))).collect();
    assert!(items.values().all(|value| *value == Some("one".into())));
}
