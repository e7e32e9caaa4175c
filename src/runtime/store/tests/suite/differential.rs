//! Differential test: the in-memory and SQLite stores must produce the same replies and rows for
//! random requests.

use bytes::Bytes;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::id::{NodeId, Partition, TableId};
use kinfold_causality::idempotency::{IdempotencyRecord, MAX_IDEMPOTENCY_KEYS};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::changes::{ChangeBatch, ChangeLogStart};
use kinfold_protocol::effect::{HintId, StoreError, StoreReply, StoreRequest};
use kinfold_protocol::replica::{Mutation, Row};
use kinfold_protocol::scan::{BucketFilter, KeyRange, StoreScan};
use proptest::prelude::*;

use super::change_feed::{read_feed, set_retention};
use super::merkle_leaves::without_placement;
use super::{
    TestStore, bucket_set, execute, key, memory_store, peer_delta, read_request, sqlite_store,
    update, write_with_context,
};
use crate::Store;
use crate::memory::{MemoryStore, file_for_partition};

/// One randomly generated test operation. The key space is small, so that operations hit the same
/// items.
#[derive(Clone, Debug)]
enum TestOperation {
    Write(u32, u8, bool, Vec<u8>),
    Sync(u32, u8, u64),
    Replace(u32, u8, bool),
    Read(u32, u8),
    ReadState(u32, u8),
    AddHints(u32, u8, Vec<u8>),
    Hints(u8, usize),
    /// Drops the hint with this id, optionally also requesting deletion of its row.
    DropHints(u32, u8, i64, Option<bool>),
    CountHints,
    CountPartitionHints(u32),
    PutMeta(u8),
    /// Reads a batch of Merkle leaves, starting after the given item.
    ScanLeaves(u32, Option<u8>, usize),
    BucketLeaves(u32, Vec<u32>, usize),
    ReadMany(u32, Vec<u8>, usize),
    Scan(u32, StoreScan),
    /// Conditionally deletes a row. The first flag selects the expected state hash: the current
    /// hash (true) or a wrong hash (false).
    PurgeRow(u32, u8, bool, bool),
    RepairRow(u32, u8, u64),
    /// Corrupts the item's row if it exists.
    CorruptRow(u32, u8),
    /// Writes with an idempotency key drawn from a small set.
    IdempotentWrite(u32, u8, u8),
    /// Merges a peer's item state whose causal context holds the maximum number of idempotency
    /// keys, numbered consecutively.
    SyncIdempotencyKeys(u32, u8, u8),
    /// Reads an item to check whether an idempotency key was already used.
    ReadForIdempotentWrite(u32, u8, u8, bool),
    ExpireEvictedKeys,
    /// Enables or disables the table's change feed.
    SetChangeFeed(bool),
    /// Reads the next page of a partition's change feed.
    ReadChangeFeed(u32, u32),
}

fn steps() -> impl Strategy<Value = Vec<TestOperation>> {
    let item = || (0u32..2, 0u8..3);
    let targets = || prop::collection::vec(2u8..5, 0..3);
    let keys = || 0u8..40;
    let step = prop_oneof![
        (item(), any::<bool>(), targets())
            .prop_map(|((p, k), i, t)| TestOperation::Write(p, k, i, t)),
        (item(), 1u64..4).prop_map(|((p, k), c)| TestOperation::Sync(p, k, c)),
        (item(), any::<bool>())
            .prop_map(|((p, k), is_current)| TestOperation::Replace(p, k, is_current)),
        item().prop_map(|(p, k)| TestOperation::Read(p, k)),
        item().prop_map(|(p, k)| TestOperation::ReadState(p, k)),
        (item(), targets()).prop_map(|((p, k), t)| TestOperation::AddHints(p, k, t)),
        (2u8..5, 0usize..4).prop_map(|(t, limit)| TestOperation::Hints(t, limit)),
        (item(), 1i64..12, prop::option::of(any::<bool>()))
            .prop_map(|((p, k), id, d)| TestOperation::DropHints(p, k, id, d)),
        Just(TestOperation::CountHints),
        (0u32..2).prop_map(TestOperation::CountPartitionHints),
        any::<u8>().prop_map(TestOperation::PutMeta),
        (0u32..2, prop::option::of(0u8..3), 0usize..4)
            .prop_map(|(p, k, l)| TestOperation::ScanLeaves(p, k, l)),
        (0u32..2, prop::collection::vec(0u32..16, 0..16), 0usize..4)
            .prop_map(|(p, b, l)| TestOperation::BucketLeaves(p, b, l)),
        (0u32..2, prop::collection::vec(0u8..4, 0..4), 0usize..30)
            .prop_map(|(p, k, b)| TestOperation::ReadMany(p, k, b)),
        (0u32..2, scan_strategy()).prop_map(|(p, scan)| TestOperation::Scan(p, scan)),
        (item(), any::<bool>(), any::<bool>())
            .prop_map(|((p, k), s, h)| TestOperation::PurgeRow(p, k, s, h)),
        (item(), 0u64..4).prop_map(|((p, k), c)| TestOperation::RepairRow(p, k, c)),
        item().prop_map(|(p, k)| TestOperation::CorruptRow(p, k)),
        (item(), keys())
            .prop_map(|((p, k), key_number)| TestOperation::IdempotentWrite(p, k, key_number)),
        (item(), keys()).prop_map(|((p, k), from)| TestOperation::SyncIdempotencyKeys(p, k, from)),
        (item(), keys(), any::<bool>()).prop_map(|((p, k), key_number, hash_only)| {
            TestOperation::ReadForIdempotentWrite(p, k, key_number, hash_only)
        }),
        Just(TestOperation::ExpireEvictedKeys),
        (0u8..4).prop_map(|enabled| TestOperation::SetChangeFeed(enabled > 0)),
        (0u32..2, 1u32..4).prop_map(|(p, limit)| TestOperation::ReadChangeFeed(p, limit)),
    ];
    prop::collection::vec(step, 1..60)
}

fn scan_strategy() -> impl Strategy<Value = StoreScan> {
    let bounds = || prop::option::of(0u8..3);
    let limits = (0usize..4, 0usize..4, 0usize..30);
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    let buckets = prop::option::of(prop::collection::btree_set(0u32..4, 0..4));
    (bounds(), bounds(), limits, flags, buckets).prop_map(
        |(
            from,
            until,
            (max_rows, max_live_rows, max_bytes),
            (reverse, stop_at_corruption, high_priority),
            buckets,
        )| {
            let mut range = if buckets.is_some() {
                KeyRange::for_table(TableId(1))
            } else {
                KeyRange::default()
            };
            for (bound, is_reverse) in [(from, false), (until, true)] {
                if let Some(number) = bound {
                    range = range.advance_past(&key(&item_name(number)), is_reverse);
                }
            }
            let buckets = buckets.map(|selected_buckets| BucketFilter::new(4, selected_buckets));
            StoreScan {
                range,
                buckets: buckets.filter(|_| stop_at_corruption),
                reverse,
                max_rows,
                max_live_rows,
                max_bytes,
                stop_at_corruption,
                hashes_only: stop_at_corruption && max_live_rows == 1,
                high_priority,
            }
        },
    )
}

fn item_name(number: u8) -> String {
    format!("item-{number}")
}

/// Returns an idempotency record that is unique to the partition, item and number.
fn idempotency_record(partition: u32, item: u8, number: u8) -> IdempotencyRecord {
    let item = key(&format!("{partition}/{item}"));
    IdempotencyRecord::new(&item, &[number], &[b"write"])
}

fn node_ids(numbers: &[u8]) -> Vec<NodeId> {
    numbers.iter().map(|n| NodeId(u64::from(*n))).collect()
}

/// Builds the store request for a test operation. Returns `None` for row corruption and change feed
/// operations, which the test runs directly.
fn request(step: &TestOperation, model: &MemoryStore, step_number: u64) -> Option<StoreRequest> {
    let model_row = |p: u32, k: u8| {
        let row = model.row(Partition(p), &key(&item_name(k)));
        row.unwrap_or_default()
    };
    let after = |k: &Option<u8>| k.map(|k| key(&item_name(k)));
    let request = match step {
        TestOperation::CorruptRow(..)
        | TestOperation::SetChangeFeed(_)
        | TestOperation::ReadChangeFeed(..) => return None,
        TestOperation::CountPartitionHints(p) => {
            StoreRequest::CountPartitionHints { partition: Partition(*p) }
        }
        TestOperation::ScanLeaves(p, k, limit) => StoreRequest::ScanLeaves {
            partition: Partition(*p),
            after: after(k),
            table: None,
            limit: *limit,
        },
        TestOperation::BucketLeaves(p, buckets, limit) => StoreRequest::ReadBucketLeaves {
            buckets: bucket_set(*p, 16, buckets),
            after: None,
            limit: *limit,
        },
        TestOperation::ReadMany(p, names, max_bytes) => StoreRequest::ReadMany {
            partition: Partition(*p),
            keys: names.iter().map(|k| key(&item_name(*k))).collect(),
            max_bytes: *max_bytes,
        },
        TestOperation::Scan(p, scan) => {
            StoreRequest::Scan { partition: Partition(*p), scan: scan.clone() }
        }
        TestOperation::PurgeRow(p, k, hash_matches, hints) => {
            let expected_hash =
                if *hash_matches { model_row(*p, *k).set.hash() } else { StateHash([3; 16]) };
            StoreRequest::DeleteRows {
                partition: Partition(*p),
                items: vec![(key(&item_name(*k)), expected_hash)],
                hints: *hints,
            }
        }
        TestOperation::RepairRow(p, k, counter) => {
            let set = match counter {
                0 => SiblingSet::new(),
                counter => peer_delta(*counter, "theirs"),
            };
            let repair = Mutation::Repair { set, limits: ContextLimits::new(20) };
            update(*p, &item_name(*k), repair, vec![])
        }
        TestOperation::Write(p, k, with_context, targets) => {
            let client_context = if *with_context {
                model_row(*p, *k).set.context().clone()
            } else {
                Context::new()
            };
            let value = format!("value {step_number}");
            update(
                *p,
                &item_name(*k),
                write_with_context(client_context, &value, step_number),
                node_ids(targets),
            )
        }
        TestOperation::Sync(p, k, counter) => {
            let sync = Mutation::Sync {
                set: peer_delta(*counter, "theirs"),
                limits: ContextLimits::new(20),
            };
            update(*p, &item_name(*k), sync, vec![])
        }
        TestOperation::Replace(p, k, is_current) => {
            let expected =
                if *is_current { model_row(*p, *k).set.hash() } else { StateHash([1; 16]) };
            let row = Row { set: peer_delta(step_number, "folded"), ..model_row(*p, *k) };
            update(*p, &item_name(*k), Mutation::Replace { expected, row }, vec![])
        }
        TestOperation::Read(p, k) => read_request(*p, &item_name(*k)),
        TestOperation::ReadState(p, k) => {
            StoreRequest::ReadStateHash { partition: Partition(*p), key: key(&item_name(*k)) }
        }
        TestOperation::IdempotentWrite(p, k, number) => {
            let mut mutation =
                write_with_context(Context::new(), &format!("value {step_number}"), step_number);
            if let Mutation::Write { write, .. } = &mut mutation {
                write.idempotency = Some(idempotency_record(*p, *k, *number));
            }
            update(*p, &item_name(*k), mutation, vec![])
        }
        TestOperation::SyncIdempotencyKeys(p, k, from) => {
            let mut set = peer_delta(1, "theirs");
            for number in *from..*from + MAX_IDEMPOTENCY_KEYS as u8 {
                set.record_idempotency_key(idempotency_record(*p, *k, number), number.into());
            }
            let limits = ContextLimits::new(4);
            update(*p, &item_name(*k), Mutation::Sync { set, limits }, vec![])
        }
        TestOperation::ReadForIdempotentWrite(p, k, number, hash_only) => {
            StoreRequest::ReadForDedup {
                partition: Partition(*p),
                key: key(&item_name(*k)),
                keys: [*number, *number / 2].map(|n| idempotency_record(*p, *k, n)).into(),
                hash_only: *hash_only,
            }
        }
        TestOperation::ExpireEvictedKeys => {
            StoreRequest::ExpireIdempotencyKeys { starts_period: true }
        }
        TestOperation::AddHints(p, k, targets) => StoreRequest::AddHints {
            partition: Partition(*p),
            key: key(&item_name(*k)),
            hints: node_ids(targets),
        },
        TestOperation::Hints(target, limit) => {
            StoreRequest::ReadHints { target: NodeId(u64::from(*target)), limit: *limit }
        }
        TestOperation::DropHints(p, k, sequence, delete_row) => StoreRequest::DropHints {
            hints: vec![(
                HintId { file: file_for_partition(Partition(*p)), sequence: *sequence },
                Partition(*p),
                key(&item_name(*k)),
                delete_row.map(|hash_matches| {
                    if hash_matches { model_row(*p, *k).set.hash() } else { StateHash([2; 16]) }
                }),
            )],
        },
        TestOperation::CountHints => StoreRequest::CountHints,
        TestOperation::PutMeta(byte) => {
            StoreRequest::PutMeta { name: "record", bytes: Bytes::copy_from_slice(&[*byte]) }
        }
    };
    Some(request)
}

/// Erases implementation-specific details from a reply: corruption messages, hint file numbers,
/// sequence numbers and the placement of rows.
fn normalize_reply(reply: Result<StoreReply, StoreError>) -> Result<StoreReply, StoreError> {
    match reply {
        Err(StoreError::Corrupt(_)) => Err(StoreError::Corrupt(String::new())),
        Ok(StoreReply::Hints(mut hints)) => {
            for hint in &mut hints {
                hint.id.file = 0;
            }
            Ok(StoreReply::Hints(hints))
        }
        Ok(StoreReply::MerkleLeaves { leaves, done }) => {
            let leaves = leaves.into_iter().map(without_placement).collect();
            Ok(StoreReply::MerkleLeaves { leaves, done })
        }
        // Zero the change log sequence number: sequence numbers are per database file, so the two
        // stores assign different ones.
        Ok(StoreReply::Updated(outcome, Some(mut leaf_change))) => {
            if let Some(log_entry) = &mut leaf_change.log_entry {
                log_entry.sequence = 0;
            }
            Ok(StoreReply::Updated(outcome, Some(leaf_change)))
        }
        other => other,
    }
}

/// Rewrites hint ids for a store with a single database file.
fn for_single_file(mut request: StoreRequest) -> StoreRequest {
    if let StoreRequest::DropHints { hints, .. } = &mut request {
        for (id, ..) in hints {
            id.file = 0;
        }
    }
    request
}

crate::tests::suite::tiered_proptest! {
    quick: 6, full: 48,
    /// Both stores return the same replies and end up with the same rows.
    fn stores_agree(steps in steps()) {
        let (model, _) = memory_store();
        let (store, _dir) = sqlite_store(1);
        // Track two change feed cursors per partition: one for the SQLite store and one for the
        // in-memory reference store.
        let mut cursors = [(); 2].map(|()| (ChangeLogStart::Now, ChangeLogStart::Now));
        for (step, step_number) in steps.iter().zip(1..) {
            match (request(step, &model, step_number), step) {
                (Some(request), _) => {
                    let reply = normalize_reply(execute(&*store, for_single_file(request.clone())));
                    prop_assert_eq!(reply, normalize_reply(execute(&*model, request)));
                }
                (None, TestOperation::CorruptRow(p, k)) => {
                    // Skip rows that are already corrupt, because flipping the bit again would
                    // restore them.
                    let item = (Partition(*p), key(&item_name(*k)));
                    if model.row(item.0, &item.1).is_some() {
                        TestStore::corrupt_row(&*model, item.0, &item.1);
                        store.corrupt_row(item.0, &item.1);
                    }
                }
                (None, TestOperation::SetChangeFeed(enabled)) => {
                    let tables: &[u64] = if *enabled { &[1] } else { &[] };
                    set_retention(&*store, step_number, tables);
                    set_retention(&*model, step_number, tables);
                    // Restart both stores' cursors from the beginning, because reconfiguring the
                    // change feed may invalidate them.
                    cursors = [(); 2].map(|()| (ChangeLogStart::Start, ChangeLogStart::Start));
                }
                (None, TestOperation::ReadChangeFeed(p, limit)) => {
                    let (store_cursor, other) = &mut cursors[*p as usize];
                    let actual = read_feed(&*store, &[*p], store_cursor.clone(), *limit);
                    let expected = read_feed(&*model, &[*p], other.clone(), *limit);
                    let rows = |actual: &Option<ChangeBatch>| actual.as_ref().map(|f| f.rows.clone());
                    prop_assert_eq!(rows(&actual), rows(&expected));
                    if let Some((actual, expected)) = actual.zip(expected) {
                        *store_cursor = ChangeLogStart::After(actual.position);
                        *other = ChangeLogStart::After(expected.position);
                    }
                }
                (None, other) => unreachable!("{:?} makes a request", other),
            }
        }
        prop_assert_eq!(store.read_metadata("record"), model.read_metadata("record"));
        prop_assert_eq!(store.stats().corrupt_rows, model.stats().corrupt_rows);
        for partition in 0..2 {
            let all = StoreRequest::Scan {
                partition: Partition(partition),
                scan: StoreScan::after(None, usize::MAX, usize::MAX),
            };
            prop_assert_eq!(execute(&*store, all.clone()), execute(&*model, all));
        }
    }
}
