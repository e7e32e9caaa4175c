//! A node of the model: an immutable snapshot of a real in-memory store.
//!
//! Every change goes through [`MemoryStore`], so rows and hints are handled by the same code as in
//! the simulator. Nodes with equal contents have equal fingerprints.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::effect::{Hint, StoreReply, StoreRequest};
use kinfold_protocol::replica::{MintParams, Mutation, MutationOutcome, Row, SiblingLimits};
use kinfold_store::memory::{MemoryStore, StoreSnapshot};

use super::ghost::WriteMask;
use crate::disk::execute_sync;

/// Partition of the model's only item.
pub const PARTITION: Partition = Partition(0);
/// Number of nodes: three primaries and one fallback.
pub const NODES: usize = 4;
/// Number of primaries, which have the lowest node indices.
pub const PRIMARIES: usize = 3;
/// Index of the fallback node.
pub const FALLBACK: usize = 3;

/// Returns the key of the model's only item.
pub fn key() -> ItemKey {
    ItemKey::new(TableId(1), b"k", None)
}

/// Converts a node index to its protocol id.
pub fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

/// Converts a protocol id to its node index.
pub fn index(id: NodeId) -> usize {
    id.0 as usize - 1
}

/// A sibling set with its precomputed hash, shared between model states. Holds either an item's
/// full state or the delta of one write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HashedSiblingSet {
    pub set: SiblingSet,
    pub hash: StateHash,
}

impl HashedSiblingSet {
    pub fn new(set: SiblingSet) -> Arc<Self> {
        let hash = set.hash();
        Arc::new(HashedSiblingSet { set, hash })
    }
}

/// A store snapshot, with the item's row and hints extracted from it.
#[derive(PartialEq, Eq, Debug)]
pub struct StoreContents {
    snapshot: StoreSnapshot,
    pub row: Option<Row>,
    /// The item's sibling set. Empty if the node has no row.
    pub replica_state: Arc<HashedSiblingSet>,
    pub hints: BTreeSet<NodeId>,
    fingerprint: u64,
}

impl StoreContents {
    fn capture(store: &MemoryStore) -> Arc<Self> {
        let row = store.rows().pop().map(|(_, _, row)| row);
        let mut fingerprint = DefaultHasher::new();
        postcard::to_vec(&row).expect("rows always encode into memory").hash(&mut fingerprint);
        let mut hints = BTreeSet::new();
        let hint_counts = match execute_sync(store, StoreRequest::CountHints) {
            Ok(StoreReply::HintCounts(hint_counts)) => hint_counts,
            other => unreachable!("expected hint counts, got {other:?}"),
        };
        for (target, _) in hint_counts {
            let first_hint = oldest_hint(store, target).expect("a counted hint exists");
            (target, first_hint.id).hash(&mut fingerprint);
            hints.insert(target);
        }
        let set = row.as_ref().map(|row| row.set.clone());
        Arc::new(StoreContents {
            snapshot: store.snapshot(),
            replica_state: HashedSiblingSet::new(set.unwrap_or_default()),
            row,
            hints,
            fingerprint: fingerprint.finish(),
        })
    }
}

fn oldest_hint(store: &MemoryStore, target: NodeId) -> Option<Hint> {
    match execute_sync(store, StoreRequest::ReadHints { target, limit: 1 }) {
        Ok(StoreReply::Hints(mut hints)) => hints.pop(),
        other => unreachable!("expected hints, got {other:?}"),
    }
}

/// A node's store contents, plus the checker's record of the writes that the node has received.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ModelNode {
    content: Arc<StoreContents>,
    /// Writes that the node has received since its row for the item was last created.
    pub observed_writes: WriteMask,
    pub incarnation: u64,
    /// Number of writer epochs (part of each write's dot) that the node has generated. Real epochs
    /// are random and never repeat, so a wipe or restore does not reset this counter.
    pub epoch_count: u64,
}

impl std::ops::Deref for ModelNode {
    type Target = StoreContents;

    fn deref(&self) -> &StoreContents {
        &self.content
    }
}

impl Hash for ModelNode {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.fingerprint, self.observed_writes, self.incarnation, self.epoch_count).hash(state);
    }
}

impl ModelNode {
    /// Creates a node with an empty store.
    pub fn new() -> Self {
        ModelNode {
            content: StoreContents::capture(&MemoryStore::new(1)),
            observed_writes: WriteMask::default(),
            incarnation: 1,
            epoch_count: 0,
        }
    }

    /// Erases the node's store. Keeps `epoch_count`, so that later writes still get unique ids.
    pub fn wipe(&mut self) {
        self.capture_store(&MemoryStore::new(self.incarnation));
    }

    /// Replaces the store's contents with a backup.
    pub fn restore(&mut self, backup: &ModelNode) {
        self.content = backup.content.clone();
        self.observed_writes = backup.observed_writes;
    }

    fn store(&self) -> MemoryStore {
        let store = MemoryStore::new(0);
        store.restore(self.content.snapshot.clone());
        store
    }

    fn capture_store(&mut self, store: &MemoryStore) {
        self.content = StoreContents::capture(store);
        if self.row.is_none() {
            self.observed_writes = WriteMask::default();
        }
    }

    /// Executes a store request and captures the resulting contents.
    pub fn execute(&mut self, request: StoreRequest) -> StoreReply {
        let store = self.store();
        let reply = execute_sync(&store, request).expect("the in-memory store cannot fail");
        self.capture_store(&store);
        reply
    }

    /// Applies a mutation to the row and stores the given hints atomically with it.
    pub fn update(&mut self, mutation: Mutation, hints: Vec<NodeId>) -> MutationOutcome {
        let request = StoreRequest::Update { partition: PARTITION, key: key(), mutation, hints };
        match self.execute(request) {
            StoreReply::Updated(outcome, _) => outcome,
            other => unreachable!("expected an update outcome, got {other:?}"),
        }
    }

    /// Returns the oldest hint for `target` together with the current row, or `None` if there is no
    /// hint.
    pub fn hint_for(&self, target: NodeId) -> Option<Hint> {
        oldest_hint(&self.store(), target)
    }

    /// Deletes the row if its hash is still `expected`. Uses a dummy hint to trigger the
    /// compare-and-delete that a fallback node performs after handoff.
    pub fn drop_row(&mut self, expected: StateHash) {
        let request = StoreRequest::AddHints {
            partition: PARTITION,
            key: key(),
            hints: vec![NodeId::UNSPECIFIED],
        };
        self.execute(request);
        let hint = self.hint_for(NodeId::UNSPECIFIED).expect("the hint was just added");
        let entry = (hint.id, PARTITION, key(), Some(expected));
        self.execute(StoreRequest::DropHints { hints: vec![entry] });
        // If the hash did not match, the dummy hint still has to be removed.
        let entry = (hint.id, PARTITION, key(), None);
        self.execute(StoreRequest::DropHints { hints: vec![entry] });
    }

    /// Returns the item's sibling set on this node.
    pub fn set(&self) -> &SiblingSet {
        &self.replica_state.set
    }

    /// Returns the parameters that the node needs to generate a new dot (unique write id).
    pub fn dot_params(&self, node: usize, fresh_epoch: u64) -> MintParams {
        MintParams {
            node: id(node),
            incarnation: self.incarnation,
            // Use a constant time, because correctness must not depend on the clock.
            now_us: 1_000,
            fresh_epoch: kinfold_causality::dot::Epoch(fresh_epoch),
        }
    }
}

/// Returns sibling limits that are unbounded except for the merge threshold.
pub fn limits(merge_threshold: Option<usize>) -> SiblingLimits {
    SiblingLimits { merge_threshold, max_siblings: usize::MAX, context: ContextLimits::NONE }
}
