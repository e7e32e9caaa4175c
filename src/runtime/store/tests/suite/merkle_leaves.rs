//! Tests of the Merkle leaves that the store reports, and of multi-row reads.

use std::ops::Range;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::merkle;
use kinfold_protocol::effect::{ALL_ROW_IDS, FileScan, RowPlacement};
use kinfold_protocol::scan::StoreScan;

use super::*;

fn leaf_change_of(reply: Result<StoreReply, StoreError>) -> Option<LeafChange> {
    match reply {
        Ok(StoreReply::Updated(_, leaf)) => leaf,
        other => panic!("not the reply to an update: {other:?}"),
    }
}

fn sync_mutation(counter: u64) -> Mutation {
    Mutation::Sync { set: peer_delta(counter, "theirs"), limits: ContextLimits::new(20) }
}

fn delete_mutation(context: Context, fresh_epoch: u64) -> Mutation {
    match write_with_context(context, "", fresh_epoch) {
        Mutation::Write { mut write, mint_params, limits } => {
            write.value = None;
            Mutation::Write { write, mint_params, limits }
        }
        other => other,
    }
}

pub fn row_updates_report_merkle_leaf_changes(store: &impl TestStore) {
    let apply = |mutation| leaf_change_of(execute(store, update(0, "a", mutation, vec![])));
    let current_hash = || Some(state_hash_of(store, 0, "a"));
    let first_change = apply(blind_write("one", 1));
    let first_hash = current_hash();
    assert_eq!(first_change, Some(leaf_change("a", None, first_hash)));
    let second_change = apply(sync_mutation(1));
    let second_hash = current_hash();
    assert_eq!(second_change, Some(leaf_change("a", first_hash, second_hash)));
    assert_eq!(apply(sync_mutation(1)), None, "no new data");
    let stale_replace = Mutation::Replace { expected: StateHash([0; 16]), row: Row::default() };
    assert_eq!(apply(stale_replace), None, "the replace was rejected");
    let row = read(store, 0, "a").expect("reads").expect("is there");
    let replacement = Row { set: peer_delta(9, "folded"), ..row };
    let replace = |row| Mutation::Replace { expected: state_hash_of(store, 0, "a"), row };
    let third_change = apply(replace(replacement.clone()));
    let third_hash = current_hash();
    assert_eq!(third_change, Some(leaf_change("a", second_hash, third_hash)));
    let without_dot_counter = Row { last_minted: None, ..replacement };
    assert_eq!(apply(replace(without_dot_counter)), None, "the state is the same");
    let repair =
        || Mutation::Repair { set: peer_delta(10, "more"), limits: ContextLimits::new(20) };
    let fourth_change = apply(repair());
    assert_eq!(
        fourth_change,
        Some(leaf_change("a", third_hash, current_hash())),
        "repairing an intact row merges"
    );
    assert_eq!(apply(repair()), None);
}

pub fn batched_writes_report_individual_leaf_changes(store: &impl TestStore) {
    let write =
        |number: usize| update(0, ["a", "b"][number % 2], blind_write("x", number as u64), vec![]);
    let replies = execute_pipelined(store, (0..40).map(write));
    let mut last_hashes = std::collections::BTreeMap::new();
    for reply in replies {
        let leaf = leaf_change_of(reply).expect("it changed");
        let previous_hash = last_hashes.insert(leaf.key, leaf.new_hash).flatten();
        assert_eq!(leaf.old_hash, previous_hash);
    }
    for name in ["a", "b"] {
        assert_eq!(last_hashes[&key(name)], Some(state_hash_of(store, 0, name)));
    }
}

pub fn corrupt_row_rejects_writes_until_repaired(store: &impl TestStore) {
    let target = NodeId(2);
    put(store, 0, "a", "one");
    let original_hash = state_hash_of(store, 0, "a");
    store.corrupt_row(Partition(0), &key("a"));
    let repair = |set| Mutation::Repair { set, limits: ContextLimits::new(20) };
    let replace = Mutation::Replace { expected: original_hash, row: Row::default() };
    let empty_repair = repair(SiblingSet::new());
    for rejected_mutation in [blind_write("two", 1), sync_mutation(1), replace, empty_repair] {
        let reply = execute(store, update(0, "a", rejected_mutation, vec![target]));
        assert!(matches!(reply, Err(StoreError::Corrupt(_))), "{reply:?}");
    }
    let purge_request = StoreRequest::DeleteRows {
        partition: Partition(0),
        items: vec![(key("a"), original_hash)],
        hints: true,
    };
    assert_eq!(execute(store, purge_request), Ok(StoreReply::RowsDeleted(vec![])));
    assert!(matches!(read(store, 0, "a"), Err(StoreError::Corrupt(_))));
    assert_eq!(list_hints(store, target, 9), []);
    let corrupt_count = store.stats().corrupt_rows;
    assert!(corrupt_count >= 6, "{corrupt_count}");
    let reply = execute(store, update(0, "a", repair(peer_delta(3, "theirs")), vec![target]));
    let leaf = LeafChange {
        replaced_corrupt_row: true,
        ..leaf_change("a", None, Some(state_hash_of(store, 0, "a")))
    };
    let outcome = MutationOutcome::Synced { changed: true };
    assert_eq!(reply, Ok(StoreReply::Updated(outcome, Some(leaf))));
    assert_eq!(values(store, 0, "a"), ["theirs"]);
    assert_eq!(list_hints(store, target, 9).len(), 1);
    // The corrupt row's write counter was lost, so the next write uses a new actor id and restarts
    // at counter 1.
    assert!(
        matches!(put(store, 0, "a", "two"), MutationOutcome::Written(applied_write) if applied_write.dot.counter == 1)
    );
}

pub fn file_scan_returns_intact_rows_in_storage_order_and_ends(store: &impl TestStore) {
    // These partitions share a file in a store with up to four files.
    for (partition, name, size) in
        [(12, "z", 1), (24, "y", 1), (0, "x", 9_000), (0, "w", 1), (0, "v", 1)]
    {
        put(store, partition, name, &"v".repeat(size));
    }
    store.corrupt_row(Partition(0), &key("w"));
    let scan = |row_ids, max_rows, max_bytes| {
        let [page, same_page] = [false, true].map(|precedes_deletion| {
            let (partitions, row_ids) = ([0, 12].map(Partition).into(), Range::clone(&row_ids));
            let scan = FileScan { partitions, row_ids, max_rows, max_bytes, precedes_deletion };
            execute(store, StoreRequest::ScanFile(scan))
        });
        assert_eq!(page, same_page);
        let Ok(StoreReply::FileRows(page)) = page else { panic!("{page:?}") };
        assert!(page.rows.iter().all(|row| row.set.hash() == row.state_hash));
        (page.rows.into_iter().map(|row| row.key).collect::<Vec<_>>(), page.remaining_ids)
    };
    assert_eq!(scan(ALL_ROW_IDS, 2, usize::MAX), (vec![key("z")], 3..6));
    put(store, 0, "later", "v");
    assert_eq!(scan(3..6, 9, 5_000), (vec![key("x")], 4..6));
    assert_eq!(store.stats().corrupt_rows, 0);
    assert_eq!(scan(4..6, 9, usize::MAX), (vec![key("v")], 6..6));
    assert!(store.stats().corrupt_rows > 0);
    assert_eq!(scan(u64::MAX - 1..u64::MAX, 9, 9), (vec![], 7..7));
}

pub fn batch_update_stores_the_other_rows_if_one_fails(store: &impl TestStore) {
    put(store, 0, "b", "one");
    store.corrupt_row(Partition(0), &key("b"));
    // The second update of `a` changes nothing.
    let rows = ["a", "b", "c", "a"].map(|name| (key(name), sync_mutation(1))).into();
    let reply = execute(store, StoreRequest::UpdateMany { partition: Partition(0), rows });
    let Ok(StoreReply::UpdatedMany(changes, Some(StoreError::Corrupt(_)))) = reply else {
        panic!("{reply:?}");
    };
    let insertion = |name| leaf_change(name, None, Some(state_hash_of(store, 0, name)));
    assert_eq!(changes, ["a", "c"].map(insertion));
    assert_eq!(values(store, 0, "c"), ["theirs"]);
}

pub fn purge_requires_matching_state_hash(store: &impl TestStore) {
    let target = NodeId(2);
    for (name, epoch) in ["a", "b", "c", "d"].into_iter().zip(1..) {
        execute(store, update(0, name, blind_write(name, epoch), vec![target])).expect("writes");
    }
    execute(store, update(1, "a", blind_write("elsewhere", 1), vec![target])).expect("writes");
    let item_hash = |name: &str| state_hash_of(store, 0, name);
    let (hash_a, hash_b) = (item_hash("a"), item_hash("b"));
    let purge = |items: &[(&str, StateHash)], hints| {
        let items = items.iter().map(|(name, item_hash)| (key(name), *item_hash));
        let request =
            StoreRequest::DeleteRows { partition: Partition(0), items: items.collect(), hints };
        match execute(store, request) {
            Ok(StoreReply::RowsDeleted(leaf_changes)) => leaf_changes,
            other => panic!("unexpected reply: {other:?}"),
        }
    };
    // Try to delete four rows: one with a matching hash, one with a wrong hash, a nonexistent one,
    // and the first one again.
    let leaf_changes = purge(&[("a", hash_a), ("b", hash_a), ("x", hash_a), ("a", hash_a)], false);
    assert_eq!(leaf_changes, [leaf_change("a", Some(hash_a), None)]);
    assert_eq!(read(store, 0, "a"), Ok(None));
    assert_eq!(values(store, 0, "b"), ["b"]);
    assert_eq!(values(store, 1, "a"), ["elsewhere"]);
    assert_eq!(list_hints(store, target, 9).len(), 5, "hints are kept");
    // With the `hints` flag set, deleting rows also drops the hints of deleted and nonexistent
    // rows. Hints of surviving rows are kept.
    let leaf_changes = purge(&[("b", hash_b), ("a", hash_a), ("c", hash_a)], true);
    assert_eq!(leaf_changes, [leaf_change("b", Some(hash_b), None)]);
    let remaining_hints: Vec<(Partition, ItemKey)> =
        list_hints(store, target, 9).into_iter().map(|hint| (hint.partition, hint.key)).collect();
    let expected = [(0, "c"), (0, "d"), (1, "a")].map(|(p, name)| (Partition(p), key(name)));
    // The store lists hints file by file, so their order is not compared.
    assert_eq!(
        remaining_hints.into_iter().collect::<BTreeSet<_>>(),
        expected.into_iter().collect::<BTreeSet<_>>()
    );
    assert!(matches!(put(store, 0, "a", "again"), MutationOutcome::Written(_)));
}

/// Erases the part of a leaf that depends on the store.
pub fn without_placement(leaf: MerkleLeaf) -> MerkleLeaf {
    MerkleLeaf { placement: RowPlacement::default(), ..leaf }
}

pub fn leaf_scan_ends_after_its_table_and_locates_rows(store: &impl TestStore) {
    let partition = Partition(0);
    let keys = [(2, b"b"), (2, b"a"), (1, b"b"), (1, b"a")];
    let keys = keys.map(|(table, name)| ItemKey::new(TableId(table), name, None));
    for key in keys.clone() {
        let mutation = blind_write(&"x".repeat(1_000), 1);
        execute(store, StoreRequest::Update { partition, key, mutation, hints: vec![] })
            .expect("writes");
    }
    for (table, expected_count) in [(0, 1), (1, 3)] {
        let table = Some(TableId(table));
        let request = StoreRequest::ScanLeaves { partition, after: None, table, limit: 9 };
        let Ok(StoreReply::MerkleLeaves { leaves, done: false }) = execute(store, request) else {
            panic!("the scan has passed the end of {table:?}");
        };
        assert!(leaves.iter().map(|leaf| &leaf.key).eq(keys.iter().rev().take(expected_count)));
        assert!(leaves.is_sorted_by(|a, b| a.placement.row_id > b.placement.row_id));
        assert!(leaves.iter().all(|leaf| (1_000..1_200).contains(&leaf.placement.size_bytes)));
    }
}

/// Reads all Merkle leaves of a partition in batches of `limit`.
fn scan_all_leaves(store: &impl TestStore, partition: u32, limit: usize) -> Vec<MerkleLeaf> {
    let mut all_leaves: Vec<MerkleLeaf> = Vec::new();
    loop {
        let request = StoreRequest::ScanLeaves {
            partition: Partition(partition),
            after: all_leaves.last().map(|leaf| leaf.key.clone()),
            table: None,
            limit,
        };
        let Ok(StoreReply::MerkleLeaves { leaves, done }) = execute(store, request) else {
            panic!("no leaves");
        };
        assert!(leaves.len() <= limit);
        assert!(done || !leaves.is_empty());
        all_leaves.extend(leaves.into_iter().map(without_placement));
        if done {
            return all_leaves;
        }
    }
}

pub fn merkle_leaves_are_scanned_in_batches(store: &impl TestStore) {
    assert_eq!(scan_all_leaves(store, 0, 3), []);
    for number in 0..10 {
        put(store, 0, &format!("item {number}"), "x");
    }
    put(store, 1, "elsewhere", "x");
    // Give item 1 two tombstones; the later one determines its deletion time. Give item 2 a
    // tombstone and a live sibling, so that item 2 does not count as deleted.
    let current_row = read(store, 0, "item 1").expect("reads").expect("is there");
    let causal_delete = delete_mutation(current_row.set.context().clone(), 1);
    execute(store, update(0, "item 1", causal_delete, vec![])).expect("writes");
    execute(store, update(0, "item 1", delete_mutation(Context::new(), 1), vec![]))
        .expect("writes");
    execute(store, update(0, "item 2", delete_mutation(Context::new(), 1), vec![]))
        .expect("writes");
    store.corrupt_row(Partition(0), &key("item 3"));
    let expected_leaves: Vec<MerkleLeaf> = (0..10)
        .map(|number| {
            let name = format!("item {number}");
            let row = read(store, 0, &name).ok().flatten();
            let newest_us = row.as_ref().map(|row| row.set.newest_us());
            MerkleLeaf {
                key: key(&name),
                placement: Default::default(),
                hash: row.as_ref().map(|row| row.set.hash()),
                deleted_at_us: newest_us.filter(|_| number == 1),
                expiry: kinfold_causality::expiry::ItemExpiry {
                    concurrent_delete_us: newest_us.filter(|_| number == 2),
                    is_delete_last: number == 2,
                    ..Default::default()
                },
            }
        })
        .collect();

    assert_eq!(expected_leaves[3].hash, None);
    let corrupt_count = store.stats().corrupt_rows;
    for limit in [1, 3, 10, 11] {
        assert_eq!(scan_all_leaves(store, 0, limit), expected_leaves, "{limit} at a time");
    }
    assert_eq!(store.stats().corrupt_rows, corrupt_count + 4);
    assert_eq!(scan_all_leaves(store, 1, 9).len(), 1);
}

pub fn merkle_leaves_are_filtered_by_bucket(store: &impl TestStore) {
    let bucket_count = 16;
    let mut expected = Vec::new();
    for number in 0..60 {
        let name = format!("item {number:02}");
        put(store, 0, &name, "x");
        if [2, 11].contains(&merkle::bucket_of(&key(&name), bucket_count)) {
            expected.push((key(&name), state_hash_of(store, 0, &name)));
        }
    }
    assert!(expected.len() > 3, "keys are spread");
    let read_page = |buckets: &[u32], after, limit| {
        let request = StoreRequest::ReadBucketLeaves {
            buckets: bucket_set(0, bucket_count, buckets),
            after,
            limit,
        };
        let Ok(StoreReply::MerkleLeaves { leaves, done }) = execute(store, request) else {
            panic!("no leaves");
        };
        let leaves = leaves.into_iter();
        let leaves = leaves.map(|leaf| (leaf.key, leaf.hash.expect("the row is intact")));
        (leaves.collect::<Vec<_>>(), done)
    };
    let second_page = read_page(&[2, 11], Some(expected[1].0.clone()), 60);
    assert_eq!(second_page, (expected[2..].to_vec(), true));
    let read_bucket_leaves = |buckets: &[u32], limit| read_page(buckets, None, limit);
    assert_eq!(read_bucket_leaves(&[11, 2], 60), (expected.clone(), true));
    assert_eq!(read_bucket_leaves(&[11, 2, 2], expected.len()), (expected.clone(), true));
    assert_eq!(read_bucket_leaves(&[2, 11], 2), (expected[..2].to_vec(), false));
    assert_eq!(read_bucket_leaves(&[], 60), (vec![], true));
    assert_eq!(read_bucket_leaves(&[16, u32::MAX], 60), (vec![], true), "buckets out of range");
    let zero_width_request =
        StoreRequest::ReadBucketLeaves { buckets: bucket_set(0, 0, &[0]), after: None, limit: 60 };
    let (leaves, done) = (vec![], true);
    let empty_reply = Ok(StoreReply::MerkleLeaves { leaves, done });
    assert_eq!(execute(store, zero_width_request), empty_reply);
    store.corrupt_row(Partition(0), &expected[0].0);
    assert_eq!(read_bucket_leaves(&[2, 11], 60), (expected[1..].to_vec(), true));
}

fn reply_keys(reply: Result<StoreReply, StoreError>) -> (Vec<ItemKey>, bool) {
    match reply {
        Ok(StoreReply::Rows { rows, done }) => {
            assert!(rows.iter().all(|(_, set)| !set.is_empty()));
            (rows.into_iter().map(|(key, _)| key).collect(), done)
        }
        other => panic!("not rows: {other:?}"),
    }
}

fn scan(
    store: &impl TestStore,
    after: Option<&str>,
    limit: usize,
    max_bytes: usize,
) -> (Vec<ItemKey>, bool) {
    reply_keys(execute(
        store,
        StoreRequest::Scan {
            partition: Partition(0),
            scan: StoreScan::after(after.map(key).as_ref(), limit, max_bytes),
        },
    ))
}

fn read_many(store: &impl TestStore, names: &[&str], max_bytes: usize) -> (Vec<ItemKey>, bool) {
    let request = StoreRequest::ReadMany { partition: Partition(0), keys: keys(names), max_bytes };
    reply_keys(execute(store, request))
}

fn keys(names: &[&str]) -> Vec<ItemKey> {
    names.iter().map(|name| key(name)).collect()
}

pub fn bulk_reads_respect_row_and_byte_limits(store: &impl TestStore) {
    for name in ["a", "b", "c", "d"] {
        put(store, 0, name, "0123456789");
    }
    put(store, 1, "elsewhere", "x");
    let all_keys = keys(&["a", "b", "c", "d"]);
    assert_eq!(scan(store, None, 9, 999), (all_keys.clone(), true));
    assert_eq!(scan(store, None, 4, 40), (all_keys.clone(), true));
    assert_eq!(scan(store, None, 3, 999), (keys(&["a", "b", "c"]), false));
    assert_eq!(scan(store, None, 9, 11), (keys(&["a", "b"]), false));
    assert_eq!(scan(store, Some("a"), 9, 1), (keys(&["b"]), false));
    assert_eq!(scan(store, Some("bb"), 9, 999), (keys(&["c", "d"]), true));
    assert_eq!(scan(store, Some("d"), 9, 999), (vec![], true));
    let requested_names = ["d", "x", "a", "c"];
    assert_eq!(read_many(store, &requested_names, 999), (keys(&["d", "a", "c"]), true));
    assert_eq!(read_many(store, &requested_names, 20), (keys(&["d", "a", "c"]), true));
    assert_eq!(read_many(store, &requested_names, 19), (keys(&["d", "a"]), false));
    assert_eq!(read_many(store, &requested_names, 0), (keys(&["d"]), false));
    assert_eq!(read_many(store, &[], 0), (vec![], true));
}

pub fn bulk_reads_skip_corrupt_rows(store: &impl TestStore) {
    for name in ["a", "b", "c", "d"] {
        put(store, 0, name, "0123456789");
    }
    for name in ["a", "c"] {
        store.corrupt_row(Partition(0), &key(name));
    }
    let corrupt_count = store.stats().corrupt_rows;
    assert_eq!(scan(store, None, 9, 999), (keys(&["b", "d"]), true));
    assert_eq!(store.stats().corrupt_rows, corrupt_count + 2);
    assert_eq!(scan(store, None, 1, 999), (keys(&["b"]), false));
    assert_eq!(scan(store, Some("b"), 1, 999), (keys(&["d"]), true));
    assert_eq!(read_many(store, &["a", "b"], 999), (keys(&["b"]), true));
    for name in ["b", "d"] {
        store.corrupt_row(Partition(0), &key(name));
    }
    assert_eq!(scan(store, None, 1, 1), (vec![], true), "the scan terminates");
    assert_eq!(read_many(store, &["a", "d"], 0), (vec![], true));
    let leaves = scan_all_leaves(store, 0, 1);
    assert_eq!(leaves.len(), 4);
    assert!(leaves.iter().all(|leaf| leaf.hash.is_none()));
}
