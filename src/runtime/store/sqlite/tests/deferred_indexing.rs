//! Differential test: a store that indexes rows eagerly and one that never indexes behave
//! identically under random transactions, corruption and reopening.

use bytes::Bytes;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::samples::{mint_params, row_from_writes};
use kinfold_causality::siblings::StateHash;
use kinfold_protocol::effect::MerkleLeaf;
use kinfold_protocol::replica::{ClientWrite, Mutation, SiblingLimits};
use kinfold_protocol::scan::KeyRange;
use proptest::prelude::*;

use super::*;
use crate::row;
use crate::sqlite::read_path::scanner::PartitionScanner;
use crate::sqlite::unindexed::{self, UnindexedLimits};
use crate::sqlite::write_path::batch::WriteBatch;
use crate::sqlite::write_path::statements::WriterState;
use crate::tests::suite::merkle_leaves::without_placement;

const PARTITION: Partition = Partition(3);

#[derive(Clone, Debug)]
enum TestOperation {
    Update(u8, Box<Mutation>, Vec<NodeId>),
    AddHint(u8, NodeId),
    /// Conditionally deletes a row. The flag selects the expected hash: the row's hash before the
    /// transaction (true) or a wrong hash (false).
    PurgeRow(u8, bool),
    DropHint(u8, i64, bool),
    PurgeCorruptRow(u8),
    /// Corrupts the row before the next transaction.
    CorruptRow(u8),
}

/// Generates rows with up to five writes.
fn rows() -> impl Strategy<Value = kinfold_protocol::replica::Row> {
    let write = (any::<bool>(), any::<bool>(), 1u64..4, "[a-z]{0,40}");
    prop::collection::vec(write, 0..6).prop_map(row_from_writes)
}

fn mutations() -> impl Strategy<Value = Mutation> {
    let limits = prop_oneof![Just((None, 100)), Just((Some(2), 100)), Just((None, 2))];
    prop_oneof![
        4 => (rows(), any::<bool>(), any::<u64>(), limits).prop_map(
            |(base, with_context, epoch, (merge_threshold, max_siblings))| Mutation::Write {
                write: ClientWrite::new(
                    if with_context { base.set.context().clone() } else { Context::new() },
                    Some(Bytes::from_static(b"value")),
                    "text/plain".into(),
                ),
                mint_params: mint_params(epoch),
                limits: SiblingLimits { merge_threshold, max_siblings, context: ContextLimits::new(20) },
            }
        ),
        2 => rows().prop_map(|row| Mutation::Sync { set: row.set, limits: ContextLimits::new(20) }),
        1 => rows().prop_map(|row| Mutation::Repair { set: row.set, limits: ContextLimits::new(20) }),
        1 => (rows(), rows()).prop_map(|(previous, row)| Mutation::Replace {
            expected: previous.set.hash(),
            row,
        }),
        1 => (rows(), rows()).prop_map(|(previous, merged)| Mutation::Join {
            last_minted: previous.last_minted,
            planned: merged,
            limits: ContextLimits::new(20),
        }),
    ]
}

fn steps() -> impl Strategy<Value = Vec<TestOperation>> {
    let target = || (2u64..4).prop_map(NodeId);
    let step = prop_oneof![
        6 => (0u8..4, mutations(), prop::collection::vec(target(), 0..2))
            .prop_map(|(k, mutation, hints)| TestOperation::Update(k, Box::new(mutation), hints)),
        1 => (0u8..4, target()).prop_map(|(k, target)| TestOperation::AddHint(k, target)),
        1 => (0u8..4, any::<bool>()).prop_map(|(k, hash_matches)| TestOperation::PurgeRow(k, hash_matches)),
        1 => (0u8..4, 1i64..9, any::<bool>()).prop_map(|(k, id, hash_matches)| TestOperation::DropHint(k, id, hash_matches)),
        1 => (0u8..4).prop_map(TestOperation::PurgeCorruptRow),
        1 => (0u8..4).prop_map(TestOperation::CorruptRow),
    ];
    prop::collection::vec(step, 1..9)
}

fn item(number: u8) -> ItemKey {
    key(&format!("item-{number}"))
}

/// One database file with the writer's state, driven directly without threads.
struct TestDatabase {
    connection: file::Database,
    shared: SharedStoreState,
    next_row_id: i64,
    _dir: TempDir,
}

impl TestDatabase {
    fn new(max_rows: usize) -> TestDatabase {
        let dir = new_temp_dir();
        let connection = create_database(&dir);
        let leaf_index = leaf_storage::open(&connection, 8).expect("opens");
        TestDatabase {
            connection,
            shared: SharedStoreState {
                key_check: Default::default(),
                file_count: 1,
                incarnation: AtomicU64::new(7),
                commit_count: AtomicU64::new(0),
                committed_changes: AtomicU64::new(0),
                corrupt_row_count: AtomicU64::new(0),
                large_rows: LargeRowTracker::default(),
                disk_space: DiskSpaceMonitor::new(dir.path(), StoreKind::Main),
                batch_size_histogram: Default::default(),
                commit_latencies: Default::default(),
                on_failed_commit: None,
                corruption_tracker: CorruptionTracker::new(dir.path(), 1),
                state_hash_cache: StateHashCache::default(),
                unindexed_rows: vec![UnindexedRows::new(UnindexedLimits { max_rows })],
                leaf_indexes: vec![Mutex::new(leaf_index)],
                last_change_sequences: vec![AtomicU64::new(0)],
                evicted_keys: vec![Default::default()],
                free_bytes: vec![AtomicU64::new(0)],
                needs_rebuild: AtomicBool::new(false),
                generation_rounds: Default::default(),
                dedup_table: DedupTable::default(),
                dir_lock: Mutex::new(None),
            },
            next_row_id: 1,
            _dir: dir,
        }
    }

    fn unindexed_rows(&self) -> &UnindexedRows {
        &self.shared.unindexed_rows[0]
    }

    /// Simulates a restart by rebuilding the in-memory state from the file.
    fn reopen(&mut self) {
        let limits = self.unindexed_rows().limits();
        let recovered_index = unindexed::load(&self.connection, limits).expect("reads");
        let recovered_index = recovered_index.expect("all keys are valid");
        self.shared.unindexed_rows = vec![recovered_index.unindexed_rows];
        self.next_row_id = recovered_index.next_row_id;
    }

    /// Returns the raw contents of all rows and hints.
    fn dump(&self) -> Vec<(i64, Vec<u8>, Vec<u8>)> {
        let sql = "SELECT 0, key, row FROM items
                   UNION ALL SELECT sequence, key, CAST(target AS BLOB) FROM hints
                   ORDER BY 1, 2";
        let mut statement = self.connection.prepare(sql).expect("prepares");
        let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)));
        rows.expect("reads").map(|row| row.expect("reads")).collect()
    }

    /// Returns the item keys in the on-disk index and the item keys not yet indexed. Asserts that
    /// each row is in exactly one of the two lists.
    fn index_state(&self) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
        let query_keys = |sql| -> Vec<Vec<u8>> {
            let mut statement = self.connection.prepare(sql).expect("prepares");
            let rows = statement.query_map([], |row| row.get(0)).expect("reads");
            rows.map(|row| row.expect("reads")).collect()
        };
        let indexed_keys = query_keys("SELECT key FROM places ORDER BY key");
        let unindexed_keys =
            self.unindexed_rows().scan(PARTITION, &KeyRange::default(), false, usize::MAX);
        let unindexed_keys: Vec<_> =
            unindexed_keys.iter().map(|row| row.0.as_bytes().to_vec()).collect();
        let mut all_keys = [&indexed_keys[..], &unindexed_keys[..]].concat();
        all_keys.sort();
        assert_eq!(all_keys, query_keys("SELECT key FROM items ORDER BY key"));
        (indexed_keys, unindexed_keys)
    }

    /// Returns all leaves. Omits their row ids, which the two stores reuse differently after a restart.
    fn leaves(&self) -> Vec<MerkleLeaf> {
        let mut scanner = PartitionScanner::new(&self.connection, &self.shared, PARTITION)
            .expect("create scanner");
        let Ok(StoreReply::MerkleLeaves { leaves, done: true }) =
            scanner.scan_leaves(None, None, 99)
        else {
            panic!("not all leaves");
        };
        leaves.into_iter().map(without_placement).collect()
    }

    fn state(&self, key: &ItemKey) -> Option<StateHash> {
        let row_id = self.unindexed_rows().row_id(PARTITION, key);
        let item = (PARTITION, key, row_id);
        let read_result = self.shared.read_row(&self.connection, item, row::state_hash);
        read_result.ok().flatten()
    }

    fn change(&self, step: &TestOperation) -> Option<WriteOp> {
        let partition = PARTITION;
        let expected_hash = |key: &ItemKey, hash_matches: bool| {
            let state = self.state(key).filter(|_| hash_matches);
            state.unwrap_or(StateHash([2; 16]))
        };
        let change = match step.clone() {
            TestOperation::Update(k, mutation, hints) => {
                WriteOp::Update { partition, key: item(k), mutation: *mutation, hints }
            }
            TestOperation::AddHint(k, target) => {
                WriteOp::AddHints { partition, key: item(k), hints: vec![target] }
            }
            TestOperation::PurgeRow(k, hash_matches) => WriteOp::PurgeRows {
                partition,
                items: vec![(item(k), expected_hash(&item(k), hash_matches))],
                hints: hash_matches,
            },
            TestOperation::DropHint(k, sequence, hash_matches) => {
                let id = kinfold_protocol::effect::HintId { file: 0, sequence };
                let delivered_hash = Some(expected_hash(&item(k), hash_matches));
                WriteOp::DropHints(vec![(id, partition, item(k), delivered_hash)])
            }
            TestOperation::PurgeCorruptRow(k) => {
                WriteOp::PurgeCorruptRows { partition, keys: vec![item(k)] }
            }
            TestOperation::CorruptRow(_) => return None,
        };
        Some(change)
    }

    /// Executes the writes in one transaction and returns their replies.
    fn transact(&mut self, write_ops: &[WriteOp]) -> Vec<Result<StoreReply, StoreError>> {
        let mut writer = WriterState::new(&self.connection, self.next_row_id, 0);
        self.connection.execute_batch("BEGIN IMMEDIATE").expect("begins");
        let mut batch = WriteBatch::new(&mut writer, &self.shared.unindexed_rows[0], 0);
        let replies = write_ops
            .iter()
            .map(|write_op| batch.execute(write_op, &self.shared).expect("SQLite works"))
            .collect();
        let effects = batch.flush(&self.shared).expect("writes");
        self.connection.execute_batch("COMMIT").expect("commits");
        self.next_row_id = writer.next_row_id;
        if effects.had_index_miss {
            self.unindexed_rows()
                .lock_bloom_filter()
                .load_next_batch(&self.connection)
                .expect("reads");
        }
        effects.publish(self.unindexed_rows(), || {});
        replies
    }

    fn corrupt_row(&self, key: &ItemKey) {
        let truncate_sql = "UPDATE items SET row = CAST(substr(row, 1, length(row) - 1) AS BLOB)
                       WHERE partition = ?1 AND key = ?2 AND length(row) > 0";
        let item = (PARTITION.0, key.as_bytes());
        self.connection.execute(truncate_sql, item).expect("changes");
    }
}

crate::tests::suite::tiered_proptest! {
    quick: 12, full: 96,
    fn indexed_and_unindexed_rows_behave_identically(
        transactions in prop::collection::vec((steps(), any::<bool>()), 1..8),
    ) {
        let (mut eager, mut lazy) = (TestDatabase::new(0), TestDatabase::new(99));
        for (steps, reopened) in &transactions {
            let changes: Vec<WriteOp> =
                steps.iter().filter_map(|step| lazy.change(step)).collect();
            prop_assert_eq!(eager.transact(&changes), lazy.transact(&changes));
            prop_assert_eq!(eager.dump(), lazy.dump());
            prop_assert_eq!(eager.leaves(), lazy.leaves());
            prop_assert_eq!(lazy.index_state().0, Vec::<Vec<u8>>::new());
            // Even without deferred indexing, the index lags by one transaction. Run an empty
            // transaction to index the pending rows.
            if !*reopened {
                eager.transact(&[]);
                prop_assert_eq!(eager.index_state().1, Vec::<Vec<u8>>::new());
            }
            prop_assert_eq!(eager.leaves(), lazy.leaves());
            for k in 0..4 {
                prop_assert_eq!(eager.state(&item(k)), lazy.state(&item(k)));
            }
            for step in steps {
                if let TestOperation::CorruptRow(k) = step {
                    eager.corrupt_row(&item(*k));
                    lazy.corrupt_row(&item(*k));
                }
            }
            if *reopened {
                let index_state = (eager.index_state(), lazy.index_state());
                eager.reopen();
                lazy.reopen();
                prop_assert_eq!((eager.index_state(), lazy.index_state()), index_state);
            }
        }
    }
}
