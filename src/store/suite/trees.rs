//! Property tests of incremental Merkle tree maintenance. For any interleaving of writes and
//! rebuilds, the tree updated from the store's replies must equal the tree computed from its rows.

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::*;
use crate::protocol::merkle::Tree;

const WIDTH: u32 = 16;
const PARTITIONS: u32 = 3;

/// One partition's Merkle tree and state hashes, maintained only from the store's replies.
struct Keeper {
    tree: Tree,
    states: BTreeMap<ItemKey, StateHash>,
    derivation: Option<Derivation>,
    derived: usize,
    /// Assertion failures, collected for the test thread. A panic on a store thread would surface
    /// only as a store error.
    failures: Vec<String>,
}

/// A Merkle tree that is being rebuilt from a scan of the rows.
struct Derivation {
    tree: Tree,
    /// The last key that the rebuild has covered.
    cursor: Option<ItemKey>,
    limit: usize,
}

impl Keeper {
    fn new() -> Self {
        Keeper {
            tree: Tree::new(WIDTH),
            states: BTreeMap::new(),
            derivation: None,
            derived: 0,
            failures: Vec::new(),
        }
    }

    fn on_change(&mut self, change: &LeafChange) {
        let LeafChange { key, before, after, .. } = change;
        let known = match after {
            Some(after) => self.states.insert(key.clone(), *after),
            None => self.states.remove(key),
        };
        if known != *before || before == after {
            self.failures.push(format!("{change:?} follows on {known:?}"));
        }
        self.tree.change(key, *before, *after);
        if let Some(derivation) = &mut self.derivation
            && derivation.cursor.as_ref() >= Some(key)
        {
            derivation.tree.change(key, *before, *after);
        }
    }

    /// Adds a batch of leaves to the tree being rebuilt. Returns whether more batches remain.
    fn on_leaves(&mut self, leaves: Vec<Leaf>, done: bool) -> bool {
        let Some(derivation) = &mut self.derivation else {
            self.failures.push("leaves that nobody asked for".into());
            return false;
        };
        for leaf in leaves {
            derivation.tree.change(&leaf.key, None, leaf.hash);
            derivation.cursor = Some(leaf.key);
        }
        if done {
            if derivation.tree != self.tree {
                self.failures.push(format!(
                    "derived {} items, kept {}",
                    derivation.tree.items(),
                    self.tree.items()
                ));
            }
            self.derived += 1;
            self.derivation = None;
        }
        !done
    }
}

/// A store with one tree tracker per partition, and a channel that closes after the last reply.
struct Watch<S> {
    store: Arc<S>,
    keepers: Arc<Vec<Mutex<Keeper>>>,
    answered: mpsc::Sender<()>,
}

impl<S> Clone for Watch<S> {
    fn clone(&self) -> Self {
        Watch {
            store: self.store.clone(),
            keepers: self.keepers.clone(),
            answered: self.answered.clone(),
        }
    }
}

impl<S: Subject> Watch<S> {
    fn keeper(&self, partition: Partition) -> std::sync::MutexGuard<'_, Keeper> {
        self.keepers[partition.0 as usize].lock().expect("sound")
    }

    fn submit(&self, partition: Partition, request: StoreRequest) {
        let watch = self.clone();
        let done = move |reply| watch.on_answer(partition, reply);
        self.store.submit(request, Box::new(done));
    }

    fn on_answer(&self, partition: Partition, reply: Result<StoreReply, StoreError>) {
        let mut keeper = self.keeper(partition);
        match reply {
            Ok(StoreReply::Updated(_, change)) => {
                change.iter().for_each(|change| keeper.on_change(change));
            }
            Ok(StoreReply::Dropped(changes)) => {
                changes.iter().for_each(|change| keeper.on_change(change));
            }
            Ok(StoreReply::Leaves { leaves, done }) => {
                let more = keeper.on_leaves(leaves, done);
                drop(keeper);
                if more {
                    self.derive(partition);
                }
                return;
            }
            Ok(StoreReply::Hints(hints)) => {
                drop(keeper);
                for hint in hints {
                    let state = hint.row.map(|row| row.set.hash());
                    let hint = (hint.id, hint.partition, hint.key, state);
                    let partition = hint.1;
                    self.submit(partition, StoreRequest::DropHints { hints: vec![hint] });
                }
                return;
            }
            other => keeper.failures.push(format!("{other:?}")),
        }
        self.answered.send(()).expect("the test waits");
    }

    /// Requests the next batch of leaves if the partition has a rebuild in progress.
    fn derive(&self, partition: Partition) {
        let keeper = self.keeper(partition);
        let Some(derivation) = &keeper.derivation else {
            return;
        };
        let request = StoreRequest::Derive {
            partition,
            after: derivation.cursor.clone(),
            limit: derivation.limit,
        };
        drop(keeper);
        self.submit(partition, request);
    }

    fn take(&self, step: &Step, at: u64) {
        let (Step::Write(p, ..)
        | Step::Sync(p, ..)
        | Step::Forget(p, ..)
        | Step::Deliver(p)
        | Step::Derive(p, _)) = step;
        let partition = Partition(*p);
        let name = |number: &u8| format!("item {number}");
        match step {
            Step::Write(p, k, hinted) => {
                let hints = if *hinted { vec![NodeId(2)] } else { vec![] };
                let write = update(*p, &name(k), write("x", at), hints);
                self.submit(partition, write);
            }
            Step::Sync(p, k, counter) => {
                let sync = Mutation::Sync { set: foreign_set(*counter, "theirs"), max_actors: 20 };
                self.submit(partition, update(*p, &name(k), sync, vec![]));
            }
            Step::Forget(_, names) => {
                // The tracked hashes may be stale. An item that has changed since is not purged.
                let keeper = self.keeper(partition);
                let known = names.iter().map(|number| key(&name(number)));
                let items = known
                    .filter_map(|key| Some((key.clone(), *keeper.states.get(&key)?)))
                    .collect();
                drop(keeper);
                let request = StoreRequest::Forget { partition, items, hints: true };
                self.submit(partition, request);
            }
            Step::Deliver(_) => {
                let target = NodeId(2);
                self.submit(partition, StoreRequest::Hints { target, limit: 3 });
            }
            Step::Derive(_, limit) => {
                let mut keeper = self.keeper(partition);
                if keeper.derivation.is_none() {
                    keeper.derivation =
                        Some(Derivation { tree: Tree::new(WIDTH), cursor: None, limit: *limit });
                    drop(keeper);
                    self.derive(partition);
                }
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Writes an item, with a hint if the flag is set.
    Write(u32, u8, bool),
    Sync(u32, u8, u64),
    Forget(u32, Vec<u8>),
    /// Treats hints as delivered, and drops them with their rows.
    Deliver(u32),
    /// Starts a Merkle tree rebuild with this batch size, unless one is in progress.
    Derive(u32, usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let partition = || 0..PARTITIONS;
    let step = prop_oneof![
        8 => (partition(), 0u8..12, any::<bool>()).prop_map(|(p, k, h)| Step::Write(p, k, h)),
        3 => (partition(), 0u8..12, 1u64..9).prop_map(|(p, k, c)| Step::Sync(p, k, c)),
        2 => (partition(), prop::collection::vec(0u8..12, 1..4)).prop_map(|(p, k)| Step::Forget(p, k)),
        1 => partition().prop_map(Step::Deliver),
        2 => (partition(), 1usize..4).prop_map(|(p, l)| Step::Derive(p, l)),
    ];
    prop::collection::vec(step, 0..60)
}

/// Runs each workload on its own thread, then checks that the Merkle trees match the stored rows.
fn trees_follow_the_rows<S: Subject>(store: Arc<S>, lists: &[Vec<Step>]) {
    let (answered, answers) = mpsc::channel();
    let keepers = (0..PARTITIONS).map(|_| Mutex::new(Keeper::new())).collect();
    let watch = Watch { store, keepers: Arc::new(keepers), answered };
    std::thread::scope(|scope| {
        for (list, number) in lists.iter().zip(1u64..) {
            let watch = watch.clone();
            scope.spawn(move || {
                for (step, at) in list.iter().zip(1u64..) {
                    watch.take(step, number * 1000 + at);
                }
            });
        }
    });
    let Watch { store, keepers, answered } = watch;
    drop(answered);
    answers.iter().for_each(drop);
    for (keeper, partition) in keepers.iter().zip(0..) {
        let keeper = keeper.lock().expect("sound");
        assert_eq!(keeper.failures, Vec::<String>::new());
        assert!(keeper.derivation.is_none(), "every derivation ends");
        let begun = |step: &&Step| matches!(step, Step::Derive(p, _) if *p == partition);
        let begun = lists.iter().flatten().filter(begun).count();
        assert!(keeper.derived <= begun && (keeper.derived > 0) == (begun > 0));
        let mut tree = Tree::new(WIDTH);
        for (key, row) in store.rows_of(Partition(partition)) {
            tree.change(&key, None, Some(row.set.hash()));
        }
        assert_eq!(tree, keeper.tree);
    }
}

crate::suite::tiered_proptest! {
    quick: 5, full: 40,
    fn trees_follow_the_rows_in_memory(steps in steps()) {
        trees_follow_the_rows(memory().0, &[steps]);
    }
}

crate::suite::tiered_proptest! {
    quick: 5, full: 40,
    fn trees_follow_the_rows_in_files(lists in prop::collection::vec(steps(), 1..4)) {
        let (store, _dir) = sqlite(2);
        trees_follow_the_rows(store, &lists);
    }
}
