//! A node of the model: an immutable snapshot of a real in-memory store.
//!
//! Every change goes through [`MemoryStore`], so rows and hints are handled by the same code as in
//! the simulator. Nodes with equal contents have equal fingerprints.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use super::super::disk::ask_now;
use super::ghost::Known;
use crate::protocol::effect::{Hint, StoreReply, StoreRequest};
use crate::protocol::id::{ItemKey, NodeId, Partition, TableId};
use crate::protocol::replica::{Minting, Mutation, Outcome, Row, SiblingLimits};
use crate::protocol::siblings::{SiblingSet, StateHash};
use crate::store::memory::{MemoryStore, Snapshot};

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

/// A full state or delta with its precomputed hash, shared between model states.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Packet {
    pub set: SiblingSet,
    pub hash: StateHash,
}

impl Packet {
    pub fn new(set: SiblingSet) -> Arc<Self> {
        let hash = set.hash();
        Arc::new(Packet { set, hash })
    }
}

/// A store snapshot, with the item's row and hints extracted from it.
#[derive(PartialEq, Eq, Debug)]
pub struct Content {
    stored: Snapshot,
    pub row: Option<Row>,
    /// The item's sibling set. Empty if the node has no row.
    pub held: Arc<Packet>,
    pub hints: BTreeSet<NodeId>,
    mark: u64,
}

impl Content {
    fn of(store: &MemoryStore) -> Arc<Self> {
        let row = store.rows().pop().map(|(_, _, row)| row);
        let mut mark = DefaultHasher::new();
        postcard::to_stdvec(&row).expect("rows always encode into memory").hash(&mut mark);
        let mut hints = BTreeSet::new();
        let counts = match ask_now(store, StoreRequest::CountHints) {
            Ok(StoreReply::HintCounts(counts)) => counts,
            other => unreachable!("hints were counted, not {other:?}"),
        };
        for (target, _) in counts {
            let oldest = oldest_hint(store, target).expect("it was counted");
            (target, oldest.id).hash(&mut mark);
            hints.insert(target);
        }
        let set = row.as_ref().map(|row| row.set.clone());
        Arc::new(Content {
            stored: store.snapshot(),
            held: Packet::new(set.unwrap_or_default()),
            row,
            hints,
            mark: mark.finish(),
        })
    }
}

fn oldest_hint(store: &MemoryStore, target: NodeId) -> Option<Hint> {
    match ask_now(store, StoreRequest::Hints { target, limit: 1 }) {
        Ok(StoreReply::Hints(mut hints)) => hints.pop(),
        other => unreachable!("hints were asked for, not {other:?}"),
    }
}

/// A node's store contents and ghost state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    content: Arc<Content>,
    /// Writes that the node has received since it last had no row.
    pub known: Known,
    pub incarnation: u64,
    /// Number of dot epochs that the node has generated. Real epochs are random and never repeat,
    /// so a wipe or restore does not reset this.
    pub draws: u64,
}

impl std::ops::Deref for Node {
    type Target = Content;

    fn deref(&self) -> &Content {
        &self.content
    }
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.mark, self.known, self.incarnation, self.draws).hash(state);
    }
}

impl Node {
    /// Creates a node with an empty store.
    pub fn new() -> Self {
        Node {
            content: Content::of(&MemoryStore::new(1)),
            known: Known::default(),
            incarnation: 1,
            draws: 0,
        }
    }

    /// Erases the store, keeping the epoch counter.
    pub fn wipe(&mut self) {
        self.take(&MemoryStore::new(self.incarnation));
    }

    /// Replaces the store's contents with a backup.
    pub fn restore(&mut self, backup: &Node) {
        self.content = backup.content.clone();
        self.known = backup.known;
    }

    fn store(&self) -> MemoryStore {
        let store = MemoryStore::new(0);
        store.restore(self.content.stored.clone());
        store
    }

    fn take(&mut self, store: &MemoryStore) {
        self.content = Content::of(store);
        if self.row.is_none() {
            self.known = Known::default();
        }
    }

    /// Executes a store request and captures the resulting contents.
    pub fn ask(&mut self, request: StoreRequest) -> StoreReply {
        let store = self.store();
        let reply = ask_now(&store, request).expect("memory does not fail");
        self.take(&store);
        reply
    }

    /// Applies a mutation to the row and stores the given hints atomically with it.
    pub fn update(&mut self, mutation: Mutation, hints: Vec<NodeId>) -> Outcome {
        let request = StoreRequest::Update { partition: PARTITION, key: key(), mutation, hints };
        match self.ask(request) {
            StoreReply::Updated(outcome, _) => outcome,
            other => unreachable!("a change is answered by its outcome, not {other:?}"),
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
            hints: vec![NodeId::NOBODY],
        };
        self.ask(request);
        let hint = self.hint_for(NodeId::NOBODY).expect("it was just noted");
        let place = (hint.id, PARTITION, key(), Some(expected));
        self.ask(StoreRequest::DropHints { hints: vec![place] });
        // If the hash did not match, the dummy hint still has to be removed.
        let place = (hint.id, PARTITION, key(), None);
        self.ask(StoreRequest::DropHints { hints: vec![place] });
    }

    /// Returns the item's sibling set on this node.
    pub fn set(&self) -> &SiblingSet {
        &self.held.set
    }

    /// Returns the parameters that the node needs to create a new dot.
    pub fn minting(&self, node: usize, fresh_epoch: u64) -> Minting {
        Minting {
            node: id(node),
            incarnation: self.incarnation,
            // Use a constant time, because correctness must not depend on the clock.
            now_us: 1_000,
            fresh_epoch: crate::protocol::dot::Epoch(fresh_epoch),
        }
    }
}

/// Returns sibling limits that are unbounded except for the merge threshold.
pub fn limits(fold_above: Option<usize>) -> SiblingLimits {
    SiblingLimits { fold_above, max_siblings: usize::MAX, max_actors: usize::MAX }
}
