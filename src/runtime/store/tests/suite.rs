//! Conformance tests that every store implementation must pass, and their helpers.
//!
//! Each test is generic over [`TestStore`], and the `suite!` macro instantiates it for each
//! implementation. The suite also has differential tests of the two stores and property tests of
//! Merkle tree maintenance. SQLite-specific tests are in the `sqlite` module.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;
use tempfile::TempDir;

mod change_feed;
mod differential;
mod evicted_keys;
mod hints;
pub mod leaf_index;
pub mod merkle_leaves;
mod merkle_trees;
pub mod strict;
mod strict_differential;
pub mod strict_scans;
mod strict_snapshots;

use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::dot::{Actor, Dot};
use kinfold_causality::format;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::samples::mint_params;
pub use kinfold_causality::samples::peer_delta;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::effect::{
    BucketSet, Hint, LeafChange, MerkleLeaf, StoreError, StoreReply, StoreRequest,
};
use kinfold_protocol::replica::{ClientWrite, Mutation, MutationOutcome, Row, SiblingLimits};

use self::change_feed::*;
use self::evicted_keys::*;
use self::hints::*;
use self::merkle_leaves::*;
use self::strict::*;
use self::strict_scans::*;
use self::strict_snapshots::*;
use crate::Store;
use crate::memory::MemoryStore;
use crate::sqlite::{SqliteStore, StoreOptions};

/// Returns the configuration of a property test. `KINFOLD_RUNS` overrides the number of cases.
pub fn proptest_config(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases: kinfold_test_support::runs().map_or(cases, |runs| runs as u32),
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    }
}

/// Defines a property test twice: `NAME::quick` runs by default, and `NAME::full` has more cases
/// and runs only in the full test suite.
macro_rules! tiered_proptest {
    (quick: $quick:expr, full: $full:expr, $(#[$doc:meta])* fn $name:ident $($rest:tt)*) => {
        $(#[$doc])*
        mod $name {
            use super::*;

            proptest! {
                #![proptest_config(crate::tests::suite::proptest_config($quick))]

                #[test]
                fn quick $($rest)*
            }

            proptest! {
                #![proptest_config(crate::tests::suite::proptest_config($full))]

                #[test]
                #[ignore = "full tier"]
                fn full $($rest)*
            }
        }
    };
}
pub(crate) use tiered_proptest;

/// Inspection and fault injection hooks that the conformance tests need from a store.
pub trait TestStore: Store {
    fn partition_rows(&self, partition: Partition) -> Vec<(ItemKey, Row)>;

    /// Corrupts an existing row of an eventual table.
    fn corrupt_row(&self, partition: Partition, key: &ItemKey);

    /// Corrupts an existing row of a strict table.
    fn corrupt_strict_row(&self, group: Partition, key: &ItemKey);
}

impl TestStore for MemoryStore {
    fn partition_rows(&self, partition: Partition) -> Vec<(ItemKey, Row)> {
        let rows = self.rows().into_iter();
        rows.filter(|(p, ..)| *p == partition).map(|(_, key, row)| (key, row)).collect()
    }

    fn corrupt_row(&self, partition: Partition, key: &ItemKey) {
        assert!(MemoryStore::corrupt_row(self, partition, key));
    }

    fn corrupt_strict_row(&self, group: Partition, key: &ItemKey) {
        assert!(MemoryStore::corrupt_strict_item(self, group, key));
    }
}

impl TestStore for SqliteStore {
    fn partition_rows(&self, partition: Partition) -> Vec<(ItemKey, Row)> {
        self.scan(partition).expect("no row is corrupt")
    }

    fn corrupt_row(&self, partition: Partition, key: &ItemKey) {
        self.flip_row_bit(partition, key);
    }

    fn corrupt_strict_row(&self, group: Partition, key: &ItemKey) {
        self.strict_store().flip_row_bit(group, key);
    }
}

pub fn key(name: &str) -> ItemKey {
    ItemKey::new(TableId(1), name.as_bytes(), None)
}

/// Returns these buckets of the test table.
pub fn bucket_set(partition: u32, width: u32, buckets: &[u32]) -> BucketSet {
    let (partition, tables) = (Partition(partition), [TableId(1)].into());
    BucketSet { partition, tables, width, buckets: buckets.to_vec() }
}

/// Submits a request and blocks until its reply arrives.
pub fn execute(store: &impl Store, request: StoreRequest) -> Result<StoreReply, StoreError> {
    // Alternate between reading on the calling thread and queueing the read for a reader thread, to
    // test both paths.
    static REQUEST_COUNT: AtomicUsize = AtomicUsize::new(0);
    if REQUEST_COUNT.fetch_add(1, Ordering::Relaxed).is_multiple_of(2)
        && let Some(reply) = store.try_read_inline(&request)
    {
        return reply;
    }
    let (sender, receiver) = mpsc::channel();
    store.submit(request, Box::new(move |reply| sender.send(reply).expect("the test waits")));
    receiver.recv().expect("a request is answered")
}

/// Submits all requests without waiting, then returns their replies in order of arrival.
pub fn execute_pipelined(
    store: &impl Store,
    requests: impl IntoIterator<Item = StoreRequest>,
) -> Vec<Result<StoreReply, StoreError>> {
    let (sender, receiver) = mpsc::channel();
    let mut request_count = 0;
    for request in requests {
        let sender = sender.clone();
        store.submit(request, Box::new(move |reply| sender.send(reply).expect("the test waits")));
        request_count += 1;
    }
    drop(sender);
    let replies: Vec<_> = receiver.iter().collect();
    assert_eq!(replies.len(), request_count);
    replies
}

/// Builds a write of `value` with an empty causal context. `fresh_epoch` becomes part of the
/// writer's actor id if this node has not yet written the row.
pub fn blind_write(value: &str, fresh_epoch: u64) -> Mutation {
    write_with_context(Context::new(), value, fresh_epoch)
}

pub fn write_with_context(context: Context, value: &str, fresh_epoch: u64) -> Mutation {
    Mutation::Write {
        write: ClientWrite::new(
            context,
            Some(Bytes::copy_from_slice(value.as_bytes())),
            "text/plain".into(),
        ),
        mint_params: mint_params(fresh_epoch),
        limits: SiblingLimits {
            merge_threshold: None,
            max_siblings: 10_000,
            context: ContextLimits::new(20),
        },
    }
}

pub fn update(partition: u32, name: &str, mutation: Mutation, hints: Vec<NodeId>) -> StoreRequest {
    StoreRequest::Update { partition: Partition(partition), key: key(name), mutation, hints }
}

pub fn read_request(partition: u32, name: &str) -> StoreRequest {
    StoreRequest::Read { partition: Partition(partition), key: key(name) }
}

pub fn put(store: &impl Store, partition: u32, name: &str, value: &str) -> MutationOutcome {
    update_outcome(execute(store, update(partition, name, blind_write(value, 5), vec![])))
}

pub fn update_outcome(reply: Result<StoreReply, StoreError>) -> MutationOutcome {
    match reply {
        Ok(StoreReply::Updated(outcome, _)) => outcome,
        other => panic!("not the reply to an update: {other:?}"),
    }
}

pub fn read(store: &impl Store, partition: u32, name: &str) -> Result<Option<Row>, StoreError> {
    execute(store, read_request(partition, name)).map(|reply| match reply {
        StoreReply::Row(row) => row.map(|(row, state_hash)| {
            assert_eq!(row.set.hash(), state_hash, "a row comes with its state's hash");
            row
        }),
        other => panic!("not the reply to a read: {other:?}"),
    })
}

/// Returns the sorted sibling values of an item.
pub fn values(store: &impl Store, partition: u32, name: &str) -> Vec<Bytes> {
    let row = read(store, partition, name).expect("reads").unwrap_or_default();
    let mut values: Vec<Bytes> =
        row.set.siblings().filter_map(|(_, version)| version.value.clone()).collect();
    values.sort();
    values
}

pub fn list_hints(store: &impl Store, target: NodeId, limit: usize) -> Vec<Hint> {
    match execute(store, StoreRequest::ReadHints { target, limit }) {
        Ok(StoreReply::Hints(hints)) => hints,
        other => panic!("unexpected reply: {other:?}"),
    }
}

fn drop_hint(
    store: &impl Store,
    hint: &Hint,
    delete_row_if_hash: Option<StateHash>,
) -> Vec<LeafChange> {
    let hints = vec![(hint.id, hint.partition, hint.key.clone(), delete_row_if_hash)];
    match execute(store, StoreRequest::DropHints { hints }) {
        Ok(StoreReply::RowsDeleted(leaf_changes)) => leaf_changes,
        other => panic!("unexpected reply: {other:?}"),
    }
}

/// Builds the expected Merkle leaf change for an item in partition 0.
fn leaf_change(name: &str, old_hash: Option<StateHash>, new_hash: Option<StateHash>) -> LeafChange {
    LeafChange {
        partition: Partition(0),
        key: key(name),
        old_hash,
        new_hash,
        due_times: Default::default(),
        replaced_corrupt_row: false,
        log_entry: None,
    }
}

fn state_hash_of(store: &impl Store, partition: u32, name: &str) -> StateHash {
    let row = read(store, partition, name).expect("reads");
    row.expect("the row is there").set.hash()
}

fn reads_return_written_values(store: &impl TestStore) {
    assert_eq!(read(store, 0, "a"), Ok(None));
    assert!(matches!(put(store, 0, "a", "one"), MutationOutcome::Written(_)));
    assert_eq!(values(store, 0, "a"), ["one"]);
    assert_eq!(read(store, 0, "b"), Ok(None));
    assert_eq!(read(store, 1, "a"), Ok(None), "partitions are isolated");
    let current_row = read(store, 0, "a").expect("reads").expect("is there");
    let overwrite = write_with_context(current_row.set.context().clone(), "two", 6);
    let outcome = update_outcome(execute(store, update(0, "a", overwrite, vec![])));
    assert!(matches!(outcome, MutationOutcome::Written(_)));
    assert_eq!(values(store, 0, "a"), ["two"]);
}

fn concurrent_writes_get_unique_dots(store: &impl TestStore) {
    const THREAD_COUNT: u64 = 8;
    const WRITES_PER_THREAD: u64 = 25;
    let run_writer = |thread| {
        let requests = (0..WRITES_PER_THREAD).map(|number| {
            let epoch = thread * WRITES_PER_THREAD + number;
            update(0, "a", blind_write(&format!("{thread}/{number}"), epoch), vec![])
        });
        execute_pipelined(store, requests)
    };
    let replies: Vec<_> = std::thread::scope(|scope| {
        let writers: Vec<_> =
            (0..THREAD_COUNT).map(|thread| scope.spawn(move || run_writer(thread))).collect();
        writers.into_iter().flat_map(|writer| writer.join().expect("no panic")).collect()
    });
    let dots: Vec<Dot> = replies
        .into_iter()
        .map(|reply| match update_outcome(reply) {
            MutationOutcome::Written(applied_write) => applied_write.dot,
            other => panic!("not written: {other:?}"),
        })
        .collect();
    let distinct_dots: BTreeSet<Dot> = dots.iter().copied().collect();
    assert_eq!(dots.len() as u64, THREAD_COUNT * WRITES_PER_THREAD);
    assert_eq!(distinct_dots.len(), dots.len());
    let actors: BTreeSet<Actor> = dots.iter().map(|dot| dot.actor).collect();
    assert_eq!(actors.len(), 1, "the item keeps its epoch");
    assert_eq!(values(store, 0, "a").len(), dots.len());
}

fn writes_apply_in_submission_order(store: &impl TestStore) {
    let requests = (0..50).map(|number| update(0, "a", blind_write("x", number), vec![]));
    for (number, reply) in (1..).zip(execute_pipelined(store, requests)) {
        let MutationOutcome::Written(applied_write) = update_outcome(reply) else {
            panic!("not written");
        };
        assert_eq!(applied_write.dot.counter, number);
    }
}

fn replace_with_stale_hash_is_rejected(store: &impl TestStore) {
    put(store, 0, "a", "one");
    let stale_hash = state_hash_of(store, 0, "a");
    put(store, 0, "a", "two");
    let replacement = Row { set: peer_delta(1, "folded"), ..Row::default() };
    let replace = |expected| Mutation::Replace { expected, row: replacement.clone() };
    let target = NodeId(2);
    let stale_outcome =
        update_outcome(execute(store, update(0, "a", replace(stale_hash), vec![target])));
    let current_row = read(store, 0, "a").expect("reads").expect("is there");
    assert_eq!(stale_outcome, MutationOutcome::Conflict(current_row.clone()));
    assert_eq!(values(store, 0, "a"), ["one", "two"]);
    assert_eq!(list_hints(store, target, 9), [], "a rejected write stores no hint");
    let valid_request = update(0, "a", replace(current_row.set.hash()), vec![target]);
    assert_eq!(update_outcome(execute(store, valid_request)), MutationOutcome::Replaced);
    assert_eq!(values(store, 0, "a"), ["folded"]);
    assert_eq!(list_hints(store, target, 9).len(), 1);
    // An absent item can be replaced too, using the hash of the empty sibling set.
    let absent_item_request = update(0, "b", replace(SiblingSet::new().hash()), vec![]);
    assert_eq!(update_outcome(execute(store, absent_item_request)), MutationOutcome::Replaced);
}

fn replica_sync_is_idempotent(store: &impl TestStore) {
    let sync_mutation =
        || Mutation::Sync { set: peer_delta(1, "theirs"), limits: ContextLimits::new(20) };
    let synced_outcome = |changed| MutationOutcome::Synced { changed };
    let first_reply = execute(store, update(0, "a", sync_mutation(), vec![]));
    assert_eq!(update_outcome(first_reply), synced_outcome(true));
    let row_before = read(store, 0, "a");
    let target = NodeId(2);
    let second_reply = execute(store, update(0, "a", sync_mutation(), vec![target]));
    assert_eq!(update_outcome(second_reply), synced_outcome(false));
    assert_eq!(read(store, 0, "a"), row_before);
    assert_eq!(list_hints(store, target, 9).len(), 1, "the hint is still stored");
}

fn writes_see_earlier_writes_in_batch(store: &impl TestStore) {
    // Submit the writes together, so that the SQLite store batches them into one transaction.
    let stale_hash = SiblingSet::new().hash();
    let requests = vec![
        update(0, "a", blind_write("one", 1), vec![]),
        update(0, "a", Mutation::Replace { expected: stale_hash, row: Row::default() }, vec![]),
        update(0, "a", blind_write("two", 2), vec![]),
    ];
    let outcomes: Vec<_> =
        execute_pipelined(store, requests).into_iter().map(update_outcome).collect();
    assert!(matches!(outcomes[0], MutationOutcome::Written(_)));
    assert!(matches!(&outcomes[1], MutationOutcome::Conflict(row) if row.set.len() == 1));
    assert!(
        matches!(&outcomes[2], MutationOutcome::Written(applied_write) if applied_write.dot.counter == 2)
    );
    assert_eq!(values(store, 0, "a"), ["one", "two"]);
}

fn malformed_sibling_set_is_rejected(store: &impl TestStore) {
    put(store, 0, "a", "one");
    // Encode an invalid causal context: it has an actor with no dots.
    let mut bytes = vec![1];
    bytes.extend_from_slice(&[0; 16]);
    bytes.extend_from_slice(&[0, 0, 0, 0]);
    let set: SiblingSet = format::decode(&bytes, format::OLDEST_PEER).expect("decodes");
    assert!(!set.is_well_formed());
    let sync = Mutation::Sync { set, limits: ContextLimits::new(20) };
    let sync_result = execute(store, update(0, "a", sync, vec![NodeId(2)]));
    assert!(matches!(sync_result, Err(StoreError::Corrupt(_))), "{sync_result:?}");
    assert_eq!(values(store, 0, "a"), ["one"]);
    assert_eq!(list_hints(store, NodeId(2), 9), []);
}

fn metadata_and_incarnation_are_stored(store: &impl TestStore) {
    assert_eq!(store.read_metadata("layout"), Ok(None));
    for text in ["one", "two"] {
        let put =
            StoreRequest::PutMeta { name: "layout", bytes: Bytes::from_static(text.as_bytes()) };
        assert_eq!(execute(store, put), Ok(StoreReply::Done));
        assert_eq!(store.read_metadata("layout"), Ok(Some(text.into())));
    }
    assert_eq!(store.read_metadata("catalog"), Ok(None));
    store.renew_incarnation(u64::MAX).expect("renews");
    assert_eq!(store.incarnation(), u64::MAX);
}

fn rows_are_ordered_by_table_and_key(store: &impl TestStore) {
    type KeyParts<'a> = (u64, &'a [u8], Option<&'a [u8]>);
    let mut key_parts: Vec<KeyParts<'_>> = vec![
        (1, b"a", None),
        (1, b"a", Some(b"\0")),
        (1, b"a", Some(b"b")),
        (1, b"a\0", None),
        (1, b"a\0b", Some(b"a")),
        (1, b"ab", None),
        (2, b"\xff", Some(b"\xff")),
        (2, b"\xff\xff", None),
        (1 << 63, b"a", None),
    ];
    let to_item_keys = |key_parts: &[KeyParts<'_>]| -> Vec<ItemKey> {
        let key_parts = key_parts.iter();
        key_parts.map(|(table, pk, sk)| ItemKey::new(TableId(*table), pk, *sk)).collect()
    };
    let sorted_keys = to_item_keys(&key_parts);
    key_parts.reverse();
    key_parts.swap(1, 5);
    for key in to_item_keys(&key_parts) {
        let request = StoreRequest::Update {
            partition: Partition(3),
            key,
            mutation: blind_write("x", 1),
            hints: vec![],
        };
        execute(store, request).expect("writes");
    }
    put(store, 2, "elsewhere", "x");
    let stored_keys: Vec<ItemKey> =
        store.partition_rows(Partition(3)).into_iter().map(|(key, _)| key).collect();
    assert_eq!(stored_keys, sorted_keys);
}

fn closed_store_rejects_requests(store: &impl TestStore) {
    put(store, 0, "a", "one");
    store.close();
    store.close();
    assert!(matches!(read(store, 0, "a"), Err(StoreError::Closed)));
    let write_result = execute(store, update(0, "a", blind_write("two", 1), vec![]));
    assert!(matches!(write_result, Err(StoreError::Closed)));
}

fn check_reentrant_submit(store: Arc<impl TestStore>) {
    let (sender, receiver) = mpsc::channel();
    let callback_store = store.clone();
    store.submit(
        update(0, "a", blind_write("one", 1), vec![]),
        Box::new(move |_| {
            let read = read_request(0, "a");
            callback_store
                .submit(read, Box::new(move |reply| sender.send(reply).expect("the test waits")));
        }),
    );
    let reply = receiver.recv().expect("a reply");
    assert!(matches!(reply, Ok(StoreReply::Row(Some(_)))));
}

/// A store for one test, with the guard of its temporary directory.
type StoreFixture<S> = (Arc<S>, Option<TempDir>);

fn memory_store() -> StoreFixture<MemoryStore> {
    (Arc::new(MemoryStore::new(7)), None)
}

pub fn store_options(dir: &Path, file_count: u32, fresh_incarnation: u64) -> StoreOptions {
    StoreOptions {
        file_count: Some(file_count),
        // Allow only three unindexed rows, so that nearly every write makes the store add rows to
        // its on-disk key index.
        max_unindexed_rows: 3,
        // Likewise, flush and merge the leaf index every few writes.
        max_buffered_leaves: 8,
        ..StoreOptions::new(dir, fresh_incarnation)
    }
}

pub fn open_store(dir: &TempDir, file_count: u32) -> Arc<SqliteStore> {
    SqliteStore::open(store_options(dir.path(), file_count, 7)).expect("opens")
}

fn sqlite_store(file_count: u32) -> StoreFixture<SqliteStore> {
    let dir = TempDir::new().expect("a directory");
    (open_store(&dir, file_count), Some(dir))
}

macro_rules! suite {
    ($($test:ident),* $(,)?) => {
        mod in_memory {
            $(#[test] fn $test() { super::$test(&*super::memory_store().0) })*
        }
        mod in_one_file {
            $(#[test] fn $test() { let (store, _dir) = super::sqlite_store(1); super::$test(&*store) })*
        }
        mod in_three_files {
            $(#[test] fn $test() { let (store, _dir) = super::sqlite_store(3); super::$test(&*store) })*
        }
    };
}

suite!(
    reads_return_written_values,
    concurrent_writes_get_unique_dots,
    writes_apply_in_submission_order,
    replace_with_stale_hash_is_rejected,
    replica_sync_is_idempotent,
    writes_see_earlier_writes_in_batch,
    hints_are_listed_oldest_first_with_their_rows,
    readded_hint_survives_deletion_of_old_hint,
    row_is_deleted_only_with_its_last_hint,
    hints_are_counted_by_partition,
    hint_for_corrupt_row_is_skipped_and_kept,
    row_updates_report_merkle_leaf_changes,
    batched_writes_report_individual_leaf_changes,
    corrupt_row_rejects_writes_until_repaired,
    file_scan_returns_intact_rows_in_storage_order_and_ends,
    batch_update_stores_the_other_rows_if_one_fails,
    purge_requires_matching_state_hash,
    merkle_leaves_are_scanned_in_batches,
    leaf_scan_ends_after_its_table_and_locates_rows,
    merkle_leaves_are_filtered_by_bucket,
    bulk_reads_respect_row_and_byte_limits,
    bulk_reads_skip_corrupt_rows,
    malformed_sibling_set_is_rejected,
    metadata_and_incarnation_are_stored,
    rows_are_ordered_by_table_and_key,
    closed_store_rejects_requests,
    change_feed_returns_latest_state_once,
    disabled_change_feed_records_nothing,
    changes_expire_after_retention_period,
    caught_up_cursor_outlives_retention_period,
    restored_change_log_never_reuses_sequence_numbers,
    rollback_with_a_clock_behind_the_log_skips_no_change,
    clock_that_was_ahead_does_not_suspend_trimming,
    peer_cursor_resumes_at_sync_point,
    new_replica_accepts_only_recent_peer_cursors,
    recreated_item_is_not_reported_as_deleted,
    idempotency_key_survives_eviction_from_context,
    digest_read_returns_row_only_for_evicted_keys,
    sync_does_not_resurrect_write_with_evicted_key,
    idempotency_keys_from_peers_are_retained,
    idempotency_keys_of_operations_are_retained,
    evicted_keys_expire_with_their_generation,
    bootstrap_creates_raft_groups,
    strict_items_are_listed_by_expiry_time,
    strict_scan_returns_items_in_key_order,
    strict_change_feed_survives_snapshot_transfer,
    dropping_strict_table_removes_all_data,
    log_entries_are_applied_exactly_once,
    append_truncates_conflicting_log_suffix,
    pipelined_commit_requires_its_predecessor,
    raft_log_is_read_in_batches_and_compacted,
    dedup_responses_expire_at_group_cutoff,
    snapshot_is_transferred_in_pages,
    corrupt_strict_item_is_an_error_not_absent,
    deferred_commits_are_acknowledged,
);

#[test]
fn completion_callback_can_submit_requests() {
    check_reentrant_submit(memory_store().0);
    let (store, _dir) = sqlite_store(2);
    check_reentrant_submit(store);
}

#[test]
fn memory_store_restores_snapshot() {
    let (store, _) = memory_store();
    put(&*store, 0, "a", "one");
    let snapshot = store.snapshot();
    put(&*store, 0, "a", "two");
    store.close();
    store.restore(snapshot.clone());
    assert_eq!(values(&*store, 0, "a"), ["one"]);
    assert_eq!(store.snapshot(), snapshot);
}

#[test]
fn full_memory_store_rejects_writes_and_serves_reads() {
    let (store, _) = memory_store();
    put(&*store, 0, "a", "one");
    let snapshot = store.snapshot();
    store.set_disk_full(true);
    let write_requests = [
        update(0, "a", blind_write("two", 1), vec![NodeId(2)]),
        StoreRequest::DropHints { hints: vec![] },
        StoreRequest::PutMeta { name: "record", bytes: Bytes::new() },
    ];
    for request in write_requests {
        assert_eq!(execute(&*store, request), Err(StoreError::Full));
    }
    assert_eq!(store.renew_incarnation(9), Err(StoreError::Full));
    assert_eq!(store.snapshot(), snapshot);
    assert_eq!(values(&*store, 0, "a"), ["one"]);
    store.set_disk_full(false);
    put(&*store, 0, "a", "two");
    assert_eq!(values(&*store, 0, "a"), ["one", "two"]);
}
