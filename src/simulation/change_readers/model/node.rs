//! A node of the change feed model: a snapshot of a real store, and the node's role for the
//! partition.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use super::super::super::disk::ask_now;
use super::NODES;
use crate::protocol::changes::{Ask, From, Reached, Retention, Stretch};
use crate::protocol::effect::{StoreReply, StoreRequest};
use crate::protocol::exchange::{LogReached, RootVerdict, agreed};
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::replica::Mutation;
use crate::protocol::siblings::{SiblingSet, StateHash};
use crate::protocol::trees::Class;
use crate::store::memory::{MemoryStore, Snapshot};

pub const TABLE: TableId = TableId(1);
pub const PARTITION: Partition = Partition(0);
const CLASS: Class = 2;
/// Retention period of the change log.
pub const KEPT_MS: u64 = 3_600_000;
/// A node's role for the modelled partition.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Place {
    Elsewhere,
    /// A new layout assigns the partition to the node, which is still receiving its data.
    Joining,
    /// The node is a primary that lost its disk and is being rebuilt.
    Refilling,
    Owner,
}

/// Immutable contents of a node's store, shared between model states.
#[derive(Debug)]
pub struct Stored {
    snapshot: Snapshot,
    pub set: Option<SiblingSet>,
    pub log: Reached,
    mark: u64,
}

#[derive(Clone, Debug)]
pub struct Node {
    pub place: Place,
    /// Number of times that the node has lost its disk.
    pub disks: u64,
    pub stored: Arc<Stored>,
}

impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        (self.place, self.stored.mark) == (other.place, other.stored.mark)
    }
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.place, self.stored.mark).hash(state);
    }
}

fn key() -> ItemKey {
    ItemKey::new(TABLE, b"k", None)
}

fn ask(store: &MemoryStore, request: StoreRequest) -> StoreReply {
    ask_now(store, request).expect("memory does not fail")
}

impl Stored {
    fn of(store: &MemoryStore) -> Arc<Self> {
        let snapshot = store.snapshot();
        let mut mark = DefaultHasher::new();
        format!("{snapshot:?}").hash(&mut mark);
        let now = Ask {
            table: TABLE,
            partitions: [PARTITION].into_iter().collect(),
            from: From::Now,
            since_us: 0,
            is_recent: true,
            limit: 1,
        };
        Arc::new(Stored {
            set: store.row(PARTITION, &key()).map(|row| row.set),
            log: follow(store, now).expect("changes are kept").reached,
            mark: mark.finish(),
            snapshot,
        })
    }

    pub fn state(&self) -> StateHash {
        let set = self.set.as_ref();
        set.map_or(StateHash::OF_NOTHING, SiblingSet::hash)
    }

    /// Returns the change log's id and latest sequence number.
    pub fn reached(&self) -> (u64, u64) {
        (self.log.log, self.log.of(PARTITION))
    }
}

pub fn follow(store: &MemoryStore, ask_for: Ask) -> Option<Stretch> {
    let request = StoreRequest::Changes { ask: ask_for, class: CLASS, max_bytes: usize::MAX };
    match ask(store, request) {
        StoreReply::Changes(found) => found,
        other => unreachable!("changes were asked for, not {other:?}"),
    }
}

pub fn keep(store: &MemoryStore, now_us: u64) {
    let tables = vec![(TABLE, KEPT_MS * 1_000)];
    ask(store, StoreRequest::KeepChanges(Retention { now_us, tables, begins: false }));
}

impl Node {
    pub fn new(node: usize, disks: u64, now_us: u64, place: Place) -> Self {
        let store = MemoryStore::new(1 + node as u64 + disks * NODES as u64);
        keep(&store, now_us);
        Node { place, disks, stored: Stored::of(&store) }
    }

    pub fn store(&self) -> MemoryStore {
        let store = MemoryStore::new(0);
        store.restore(self.stored.snapshot.clone());
        store
    }

    pub fn change(&mut self, change: impl FnOnce(&MemoryStore)) {
        let store = self.store();
        change(&store);
        self.stored = Stored::of(&store);
    }

    pub fn take(&mut self, set: SiblingSet) {
        let mutation = Mutation::Sync { set, max_actors: usize::MAX };
        let request =
            StoreRequest::Update { partition: PARTITION, key: key(), mutation, hints: Vec::new() };
        self.change(|store| drop(ask(store, request)));
    }

    pub fn forget(&mut self) {
        let request = StoreRequest::Forget {
            partition: PARTITION,
            items: vec![(key(), self.stored.state())],
            hints: false,
        };
        self.change(|store| drop(ask(store, request)));
    }
}

/// Records the change log positions at which two primaries had the same state.
pub fn note(node: &mut Node, mine: (u64, u64), theirs: (u64, u64)) {
    let reached = |(log, sequence)| LogReached { log, sequences: vec![sequence] };
    let (mine, theirs) = (reached(mine), reached(theirs));
    let of = [(PARTITION, CLASS)].into_iter();
    let request = StoreRequest::NoteAgreed {
        log: theirs.log,
        period: 1,
        agreed: agreed(of, &[RootVerdict::Same], &mine, &theirs),
    };
    node.change(|store| drop(ask(store, request)));
}
