//! Property tests of the leaf index. After any writes, corruption, scrub steps and crashes, each of
//! its queries must equal a full scan of the rows.

use std::collections::BTreeMap;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::expiry::Expiry;
use kinfold_causality::limits::{Limit, Limits, with_limits};
use kinfold_causality::merkle::{self, FANOUT, MAX_WIDTH, MerkleHash};
use kinfold_causality::siblings::Version;
use kinfold_protocol::effect::{
    DueKind, DuePosition, DueQuery, ScrubProgress, ScrubReport, TreePage,
};

use super::*;
use crate::row::deleted_at_us;

const PARTITIONS: u32 = 3;
const TABLES: [TableId; 2] = [TableId(1), TableId(u64::MAX)];

/// The item count and the non-empty buckets of each table in a partition.
pub type Trees = BTreeMap<TableId, (u64, BTreeMap<u32, MerkleHash>)>;

/// Returns a state that supersedes those with a lower `counter`. It is a tombstone without `value`.
pub fn item_state(counter: u64, value: Option<Bytes>, expires_at_us: Option<u64>) -> SiblingSet {
    let actor = Actor { node: NodeId(9), epoch: kinfold_causality::dot::Epoch(9) };
    let mut set = SiblingSet::new();
    let expires = expires_at_us.map(|at_us| Expiry { at_us, created_at_us: 0, change: None });
    for counter in 1..=counter {
        let version = Version { expires, ..Version::new(value.clone(), "a/b".into(), counter) };
        set.put(&set.context().clone(), Dot { actor, counter }, version);
    }
    set
}

/// Builds a request that merges a state into a row, or replaces the row if it is corrupt.
pub fn repair_request(partition: Partition, key: ItemKey, set: SiblingSet) -> StoreRequest {
    StoreRequest::Update {
        partition,
        key,
        mutation: Mutation::Repair { set, limits: ContextLimits::new(20) },
        hints: vec![],
    }
}

/// Loads a partition's trees and corrupt keys, as a node does.
pub fn load_trees(store: &impl Store, partition: Partition) -> (Trees, Vec<ItemKey>) {
    let (mut trees, mut all_corrupt_keys, mut next) = (Trees::new(), Vec::new(), Some(TableId(0)));
    while let Some(from) = next {
        match execute(store, StoreRequest::LoadTree { partition, from, max_rows: 100 }) {
            Ok(StoreReply::Tree(TreePage::Recovering { .. })) => {}
            Ok(StoreReply::Tree(TreePage::Loaded { tree, corrupt_keys })) => {
                all_corrupt_keys.extend(corrupt_keys);
                next = tree.as_ref().and_then(|tree| tree.table.0.checked_add(1).map(TableId));
                let tree = tree.filter(|tree| tree.item_count > 0 || !tree.buckets.is_empty());
                trees.extend(tree.map(|tree| {
                    (tree.table, (tree.item_count, tree.buckets.into_iter().collect()))
                }));
            }
            other => panic!("not a tree: {other:?}"),
        }
    }
    (trees, all_corrupt_keys)
}

fn add_leaf(hash: &mut MerkleHash, key: &ItemKey, row: &Row) {
    hash.0 = hash.0.wrapping_add(merkle::leaf_hash(merkle::key_hash(key), row.set.hash()));
}

/// Computes a partition's trees from its rows, none of which may be corrupt.
pub fn scan_trees(store: &impl TestStore, partition: Partition) -> Trees {
    let mut trees = Trees::new();
    for (key, row) in store.partition_rows(partition) {
        let (item_count, buckets) = trees.entry(key.table()).or_default();
        *item_count += 1;
        add_leaf(buckets.entry(merkle::bucket_of(&key, MAX_WIDTH)).or_default(), &key, &row);
    }
    trees
}

/// Runs one step of a file's scrub.
pub fn scrub_step(store: &impl Store, file: u32, max_rows: usize) -> ScrubReport {
    match execute(store, StoreRequest::Scrub { file, max_rows }) {
        Ok(StoreReply::Scrubbed(report)) => report,
        other => panic!("not a report: {other:?}"),
    }
}

/// Returns the rows that are indexed as due by `until_us`, with that time, reading two per page.
fn due_rows(
    store: &impl Store,
    (partition, table): (Partition, TableId),
    kind: DueKind,
    until_us: u64,
) -> Vec<(u64, MerkleLeaf)> {
    let (mut rows, mut next) = (Vec::new(), Some(DuePosition::default()));
    while let Some(from) = next.filter(|next| next.at_us <= until_us) {
        let query = DueQuery { partition, table, kind, from, until_us, limit: 2 };
        let Ok(StoreReply::DueRows(page)) = execute(store, StoreRequest::ReadDueRows(query)) else {
            panic!("no due rows");
        };
        rows.extend(page.rows);
        next = page.next;
    }
    rows
}

/// Asserts that every query of a partition's index agrees with its rows. Rows that were corrupt may
/// have left obsolete due times behind.
fn assert_index_matches_rows(store: &impl TestStore, partition: Partition, had_corruption: bool) {
    assert_eq!(load_trees(store, partition), (scan_trees(store, partition), vec![]));
    let all_rows = store.partition_rows(partition);
    for table in TABLES {
        let rows = || all_rows.iter().filter(|(key, _)| key.table() == table);
        let buckets =
            |width, buckets| BucketSet { partition, tables: [table].into(), width, buckets };

        let mut hashes = vec![vec![MerkleHash::default(); FANOUT as usize]; 16];
        for (key, row) in rows() {
            let child = merkle::bucket_of(key, 256) as usize;
            add_leaf(&mut hashes[child % 16][child / 16], key, row);
        }
        let request = StoreRequest::ReadChildHashes(buckets(16, (0..16).collect()));
        assert_eq!(execute(store, request), Ok(StoreReply::ChildHashes(hashes)));

        let wide_buckets = rows().map(|(key, _)| merkle::bucket_of(key, 1 << 28)).collect();
        let request = StoreRequest::ReadBucketLeaves {
            buckets: buckets(1 << 28, wide_buckets),
            after: None,
            limit: 99,
        };
        let Ok(StoreReply::MerkleLeaves { leaves, done: true }) = execute(store, request) else {
            panic!("no leaves");
        };
        assert!(leaves.iter().map(|leaf| &leaf.key).eq(rows().map(|(key, _)| key)), "{leaves:?}");

        for (kind, until_us) in [(DueKind::Expiry, 1_005), (DueKind::Tombstone, u64::MAX)] {
            let due_us = |set: &SiblingSet| match kind {
                DueKind::Expiry => set.expiry().latest_expiry_us.filter(|at_us| *at_us <= until_us),
                DueKind::Tombstone => deleted_at_us(set),
            };
            let expected: BTreeSet<_> =
                rows().filter_map(|(key, row)| Some((due_us(&row.set)?, key.clone()))).collect();
            let found = due_rows(store, (partition, table), kind, until_us);
            assert!(found.is_sorted_by_key(|(at_us, _)| *at_us));
            let found: BTreeSet<_> =
                found.into_iter().map(|(at_us, leaf)| (at_us, leaf.key)).collect();
            assert!(
                found == expected || had_corruption && found.is_superset(&expected),
                "{found:?} {expected:?}"
            );
        }
    }
}

#[derive(Clone, Debug)]
enum Operation {
    /// Writes several items at once. Each has a number, and a value with a TTL, without one, or none.
    Write(Vec<(u8, Option<Option<u8>>)>),
    Purge(u8),
    /// Corrupts an item's row, optionally lets a scrub find that, and then repairs or deletes the row.
    Corrupt {
        item: u8,
        is_scrubbed: bool,
        is_repaired: bool,
    },
    /// Recovers or loads part of the index.
    LoadStep(u32),
    Scrub(u32, usize),
    Crash,
    Check(u32),
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let (item, partition) = (|| 0u8..60, || 0..PARTITIONS);
    let write = (item(), prop::option::weighted(0.8, prop::option::of(0u8..10)));
    let operation = prop_oneof![
        30 => prop::collection::vec(write, 1..8).prop_map(Operation::Write),
        15 => item().prop_map(Operation::Purge),
        1 => (item(), any::<bool>(), any::<bool>())
            .prop_map(|(item, is_scrubbed, is_repaired)| Operation::Corrupt { item, is_scrubbed, is_repaired }),
        10 => partition().prop_map(Operation::LoadStep),
        15 => (partition(), 1usize..6).prop_map(|(file, rows)| Operation::Scrub(file, rows)),
        3 => Just(Operation::Crash),
        4 => partition().prop_map(Operation::Check),
    ];
    prop::collection::vec(operation, 100..300)
}

fn item_key(number: u8) -> (Partition, ItemKey) {
    let table = TABLES[usize::from(number % 2)];
    (Partition(u32::from(number) % PARTITIONS), ItemKey::new(table, &[number], None))
}

/// Runs the operations. `crash` returns the store that results from a crash at that moment.
fn check_operations<S: TestStore>(
    mut store: Arc<S>,
    operations: Vec<Operation>,
    mut crash: impl FnMut(Arc<S>) -> Arc<S>,
) {
    let (mut counters, mut had_corruption, mut is_recovered) =
        ([0; 60], false, [false; PARTITIONS as usize]);
    let mut next_state = |item: u8, value: Option<Option<u8>>| {
        counters[usize::from(item)] += 1;
        let expires_at_us = value.flatten().map(|offset| 1_000 + u64::from(offset));
        item_state(
            counters[usize::from(item)],
            value.map(|_| Bytes::from_static(b"value")),
            expires_at_us,
        )
    };
    let state_hash = |store: &S, (partition, key)| match execute(
        store,
        StoreRequest::ReadStateHash { partition, key },
    ) {
        Ok(StoreReply::StateHash(hash)) => hash,
        other => panic!("not a hash: {other:?}"),
    };
    for operation in operations
        .into_iter()
        .chain([Operation::Crash])
        .chain((0..PARTITIONS).map(Operation::Check))
    {
        match operation {
            Operation::Write(writes) => {
                let requests = writes.into_iter().map(|(item, value)| {
                    let (partition, key) = item_key(item);
                    repair_request(partition, key, next_state(item, value))
                });
                assert!(execute_pipelined(&*store, requests).iter().all(Result::is_ok));
            }
            Operation::Purge(item) => {
                let (partition, key) = item_key(item);
                let items = state_hash(&store, item_key(item))
                    .map(|hash| (key, hash))
                    .into_iter()
                    .collect();
                execute(&*store, StoreRequest::DeleteRows { partition, items, hints: false })
                    .expect("deletes");
            }
            Operation::Corrupt { item, .. } if state_hash(&store, item_key(item)).is_none() => {}
            Operation::Corrupt { item, is_scrubbed, is_repaired } => {
                let (partition, key) = item_key(item);
                store.corrupt_row(partition, &key);
                had_corruption = true;
                if is_scrubbed {
                    load_trees(&*store, partition);
                    let mut steps =
                        std::iter::repeat_with(|| scrub_step(&*store, partition.0, 9)).take(999);
                    assert!(steps.any(|report| report.damaged_partitions.contains(&partition)));
                    assert_eq!(load_trees(&*store, partition).1, std::slice::from_ref(&key));
                }
                let request = if is_repaired {
                    repair_request(partition, key, next_state(item, Some(None)))
                } else {
                    StoreRequest::DeleteCorruptRows { partition, keys: vec![key] }
                };
                execute(&*store, request).expect("replaces the row");
            }
            Operation::LoadStep(partition) => {
                let request = StoreRequest::LoadTree {
                    partition: Partition(partition),
                    from: TableId(0),
                    max_rows: 3,
                };
                let reply = execute(&*store, request).expect("loads");
                is_recovered[partition as usize] =
                    matches!(reply, StoreReply::Tree(TreePage::Loaded { .. }));
            }
            Operation::Scrub(file, max_rows) => {
                let report = scrub_step(&*store, file, max_rows);
                let is_rebuilding = report.progress == ScrubProgress::IndexRebuilding;
                assert!(
                    !(is_rebuilding && is_recovered[file as usize]),
                    "the scrub found a false mismatch"
                );
                assert_eq!(report.damaged_partitions, BTreeSet::new());
            }
            Operation::Crash => (store, is_recovered) = (crash(store), Default::default()),
            Operation::Check(partition) => {
                assert_index_matches_rows(&*store, Partition(partition), had_corruption)
            }
        }
    }
}

crate::tests::suite::tiered_proptest! {
    quick: 24, full: 200,
    fn leaf_index_matches_rows_in_memory(operations in operations(), buffered_leaves in 2usize..24) {
        with_limits(Limits::PRODUCTION.with(Limit::BufferedLeaves, buffered_leaves), || {
            check_operations(memory_store().0, operations, |store| {
                store.restore(store.snapshot());
                store
            })
        });
    }
}

crate::tests::suite::tiered_proptest! {
    quick: 2, full: 12,
    fn leaf_index_matches_rows_in_sqlite(operations in operations(), file_count in 1u32..3) {
        let mut dir = TempDir::new().expect("a directory");
        check_operations(open_store(&dir, file_count), operations, |store| {
            let image = crate::sqlite::tests::crash_image(&dir);
            drop(store);
            dir = image;
            open_store(&dir, file_count)
        });
    }
}
