//! Property tests of incremental Merkle tree maintenance. For any interleaving of writes and
//! rebuilds, the tree updated from the store's replies must equal the tree computed from its rows.

use std::collections::BTreeMap;
use std::sync::Mutex;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::merkle::MerkleTree;

use super::*;

const TREE_WIDTH: u32 = 16;
const PARTITIONS: u32 = 3;

/// One partition's Merkle tree and state hashes, maintained only from the store's replies.
struct TreeTracker {
    tree: MerkleTree,
    state_hashes: BTreeMap<ItemKey, StateHash>,
    rebuild: Option<TreeRebuild>,
    completed_rebuilds: usize,
    /// Assertion failures, collected for the test thread. A panic on a store thread would surface
    /// only as a store error.
    failures: Vec<String>,
}

/// A Merkle tree that is being rebuilt from a scan of the rows.
struct TreeRebuild {
    tree: MerkleTree,
    /// The last item key that the Merkle tree rebuild has scanned.
    cursor: Option<ItemKey>,
    batch_size: usize,
}

impl TreeTracker {
    fn new() -> Self {
        TreeTracker {
            tree: MerkleTree::new(TREE_WIDTH),
            state_hashes: BTreeMap::new(),
            rebuild: None,
            completed_rebuilds: 0,
            failures: Vec::new(),
        }
    }

    fn on_change(&mut self, change: &LeafChange) {
        let LeafChange { key, old_hash, new_hash, .. } = change;
        let previous_hash = match new_hash {
            Some(updated_hash) => self.state_hashes.insert(key.clone(), *updated_hash),
            None => self.state_hashes.remove(key),
        };
        if previous_hash != *old_hash || old_hash == new_hash {
            self.failures.push(format!("{change:?} follows on {previous_hash:?}"));
        }
        self.tree.update(key, *old_hash, *new_hash);
        if let Some(rebuild) = &mut self.rebuild
            && rebuild.cursor.as_ref() >= Some(key)
        {
            rebuild.tree.update(key, *old_hash, *new_hash);
        }
    }

    /// Adds a batch of leaves to the tree being rebuilt. Returns whether more batches remain.
    fn on_leaves(&mut self, leaves: Vec<MerkleLeaf>, done: bool) -> bool {
        let Some(rebuild) = &mut self.rebuild else {
            self.failures.push("received leaves without a rebuild in progress".into());
            return false;
        };
        for leaf in leaves {
            rebuild.tree.update(&leaf.key, None, leaf.hash);
            rebuild.cursor = Some(leaf.key);
        }
        if done {
            if rebuild.tree != self.tree {
                self.failures.push(format!(
                    "derived {} items, kept {}",
                    rebuild.tree.item_count(),
                    self.tree.item_count()
                ));
            }
            self.completed_rebuilds += 1;
            self.rebuild = None;
        }
        !done
    }
}

/// A store under test, with a Merkle tree per partition that is updated from the store's replies.
struct TestHarness<S> {
    store: Arc<S>,
    trackers: Arc<Vec<Mutex<TreeTracker>>>,
    completion_sender: mpsc::Sender<()>,
}

impl<S> Clone for TestHarness<S> {
    fn clone(&self) -> Self {
        TestHarness {
            store: self.store.clone(),
            trackers: self.trackers.clone(),
            completion_sender: self.completion_sender.clone(),
        }
    }
}

impl<S: TestStore> TestHarness<S> {
    fn tracker(&self, partition: Partition) -> std::sync::MutexGuard<'_, TreeTracker> {
        self.trackers[partition.0 as usize].lock().expect("not poisoned")
    }

    fn submit(&self, partition: Partition, request: StoreRequest) {
        let harness = self.clone();
        let on_reply = move |reply| harness.on_reply(partition, reply);
        self.store.submit(request, Box::new(on_reply));
    }

    fn on_reply(&self, partition: Partition, reply: Result<StoreReply, StoreError>) {
        let mut tracker = self.tracker(partition);
        match reply {
            Ok(StoreReply::Updated(_, change)) => {
                change.iter().for_each(|change| tracker.on_change(change));
            }
            Ok(StoreReply::RowsDeleted(changes)) => {
                changes.iter().for_each(|change| tracker.on_change(change));
            }
            Ok(StoreReply::MerkleLeaves { leaves, done }) => {
                let has_more = tracker.on_leaves(leaves, done);
                drop(tracker);
                if has_more {
                    self.continue_rebuild(partition);
                }
                return;
            }
            Ok(StoreReply::Hints(hints)) => {
                drop(tracker);
                for hint in hints {
                    let state_hash = hint.row.map(|row| row.set.hash());
                    let hint = (hint.id, hint.partition, hint.key, state_hash);
                    let partition = hint.1;
                    self.submit(partition, StoreRequest::DropHints { hints: vec![hint] });
                }
                return;
            }
            other => tracker.failures.push(format!("{other:?}")),
        }
        self.completion_sender.send(()).expect("the test waits");
    }

    /// Requests the next batch of leaves if the partition has a rebuild in progress.
    fn continue_rebuild(&self, partition: Partition) {
        let tracker = self.tracker(partition);
        let Some(rebuild) = &tracker.rebuild else {
            return;
        };
        let request = StoreRequest::ScanLeaves {
            partition,
            after: rebuild.cursor.clone(),
            table: None,
            limit: rebuild.batch_size,
        };
        drop(tracker);
        self.submit(partition, request);
    }

    fn run_step(&self, step: &TestOperation, step_number: u64) {
        let (TestOperation::Write(p, ..)
        | TestOperation::Sync(p, ..)
        | TestOperation::PurgeRows(p, ..)
        | TestOperation::DeliverHints(p)
        | TestOperation::RebuildTree(p, _)) = step;
        let partition = Partition(*p);
        let item_name = |number: &u8| format!("item {number}");
        match step {
            TestOperation::Write(p, k, with_hint) => {
                let hints = if *with_hint { vec![NodeId(2)] } else { vec![] };
                let write = update(*p, &item_name(k), blind_write("x", step_number), hints);
                self.submit(partition, write);
            }
            TestOperation::Sync(p, k, counter) => {
                let sync = Mutation::Sync {
                    set: peer_delta(*counter, "theirs"),
                    limits: ContextLimits::new(20),
                };
                self.submit(partition, update(*p, &item_name(k), sync, vec![]));
            }
            TestOperation::PurgeRows(_, item_numbers) => {
                // Delete rows conditional on their tracked state hashes. If a hash is stale because
                // the item has changed, the store keeps the row.
                let tracker = self.tracker(partition);
                let keys = item_numbers.iter().map(|number| key(&item_name(number)));
                let items = keys
                    .filter_map(|key| Some((key.clone(), *tracker.state_hashes.get(&key)?)))
                    .collect();
                drop(tracker);
                let request = StoreRequest::DeleteRows { partition, items, hints: true };
                self.submit(partition, request);
            }
            TestOperation::DeliverHints(_) => {
                let target = NodeId(2);
                self.submit(partition, StoreRequest::ReadHints { target, limit: 3 });
            }
            TestOperation::RebuildTree(_, limit) => {
                let mut tracker = self.tracker(partition);
                if tracker.rebuild.is_none() {
                    tracker.rebuild = Some(TreeRebuild {
                        tree: MerkleTree::new(TREE_WIDTH),
                        cursor: None,
                        batch_size: *limit,
                    });
                    drop(tracker);
                    self.continue_rebuild(partition);
                }
            }
        }
    }
}

#[derive(Clone, Debug)]
enum TestOperation {
    /// Writes an item. The fields are the partition, the item number and whether to also store a
    /// handoff hint.
    Write(u32, u8, bool),
    Sync(u32, u8, u64),
    PurgeRows(u32, Vec<u8>),
    /// Treats hints as delivered, and drops them with their rows.
    DeliverHints(u32),
    /// Starts rebuilding a partition's Merkle tree, unless a rebuild is in progress. The fields are
    /// the partition and the batch size.
    RebuildTree(u32, usize),
}

fn steps() -> impl Strategy<Value = Vec<TestOperation>> {
    let partition = || 0..PARTITIONS;
    let step = prop_oneof![
        8 => (partition(), 0u8..12, any::<bool>()).prop_map(|(p, k, h)| TestOperation::Write(p, k, h)),
        3 => (partition(), 0u8..12, 1u64..9).prop_map(|(p, k, c)| TestOperation::Sync(p, k, c)),
        2 => (partition(), prop::collection::vec(0u8..12, 1..4)).prop_map(|(p, k)| TestOperation::PurgeRows(p, k)),
        1 => partition().prop_map(TestOperation::DeliverHints),
        2 => (partition(), 1usize..4).prop_map(|(p, l)| TestOperation::RebuildTree(p, l)),
    ];
    prop::collection::vec(step, 0..60)
}

/// Runs each workload on its own thread, then checks that the Merkle trees match the stored rows.
fn assert_trees_match_rows<S: TestStore>(store: Arc<S>, workloads: &[Vec<TestOperation>]) {
    let (completion_sender, completions) = mpsc::channel();
    let trackers = (0..PARTITIONS).map(|_| Mutex::new(TreeTracker::new())).collect();
    let harness = TestHarness { store, trackers: Arc::new(trackers), completion_sender };
    std::thread::scope(|scope| {
        for (workload, workload_number) in workloads.iter().zip(1u64..) {
            let harness = harness.clone();
            scope.spawn(move || {
                for (step, step_number) in workload.iter().zip(1u64..) {
                    harness.run_step(step, workload_number * 1000 + step_number);
                }
            });
        }
    });
    let TestHarness { store, trackers, completion_sender } = harness;
    drop(completion_sender);
    completions.iter().for_each(drop);
    for (tracker, partition) in trackers.iter().zip(0..) {
        let tracker = tracker.lock().expect("not poisoned");
        assert_eq!(tracker.failures, Vec::<String>::new());
        assert!(tracker.rebuild.is_none(), "every rebuild finishes");
        let started_rebuilds = |step: &&TestOperation| matches!(step, TestOperation::RebuildTree(p, _) if *p == partition);
        let started_rebuilds = workloads.iter().flatten().filter(started_rebuilds).count();
        assert!(
            tracker.completed_rebuilds <= started_rebuilds
                && (tracker.completed_rebuilds > 0) == (started_rebuilds > 0)
        );
        let mut tree = MerkleTree::new(TREE_WIDTH);
        for (key, row) in store.partition_rows(Partition(partition)) {
            tree.update(&key, None, Some(row.set.hash()));
        }
        assert_eq!(tree, tracker.tree);
    }
}

crate::tests::suite::tiered_proptest! {
    quick: 5, full: 40,
    fn merkle_trees_match_rows_in_memory(steps in steps()) {
        assert_trees_match_rows(memory_store().0, &[steps]);
    }
}

crate::tests::suite::tiered_proptest! {
    quick: 5, full: 40,
    fn merkle_trees_match_rows_in_sqlite(workloads in prop::collection::vec(steps(), 1..4)) {
        let (store, _dir) = sqlite_store(2);
        assert_trees_match_rows(store, &workloads);
    }
}
