//! A node of the change feed model: a snapshot of a real store, and the node's role for the
//! partition.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::anti_entropy::{PartitionLogPositions, RootComparison, sync_points};
use kinfold_protocol::changes::{
    ChangeBatch, ChangeLogPosition, ChangeLogRead, ChangeLogStart, ChangeRetention,
};
use kinfold_protocol::effect::{StoreReply, StoreRequest};
use kinfold_protocol::replica::Mutation;
use kinfold_protocol::trees::ReplicationFactor;
use kinfold_store::memory::{MemoryStore, StoreSnapshot};

use super::NODES;
use crate::disk::execute_sync;

pub const TABLE: TableId = TableId(1);
pub const PARTITION: Partition = Partition(0);
const REPLICATION_FACTOR: ReplicationFactor = 2;
/// Retention period of the change log.
pub const CHANGE_RETENTION_MS: u64 = 3_600_000;
/// A node's role for the modelled partition.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ReplicaRole {
    NonReplica,
    /// A new ring layout assigns the partition to the node, but the partition's data is still being
    /// transferred.
    Joining,
    /// The node is a primary that lost its disk and is being rebuilt.
    Rebuilding,
    Primary,
}

/// Immutable contents of a node's store, shared between model states.
#[derive(Debug)]
pub struct StoreContents {
    snapshot: StoreSnapshot,
    pub sibling_set: Option<SiblingSet>,
    pub log: ChangeLogPosition,
    fingerprint: u64,
}

#[derive(Clone, Debug)]
pub struct FeedModelNode {
    pub role: ReplicaRole,
    /// Number of times that the node has lost its disk.
    pub disk_losses: u64,
    pub store_contents: Arc<StoreContents>,
}

impl PartialEq for FeedModelNode {
    fn eq(&self, other: &Self) -> bool {
        (self.role, self.store_contents.fingerprint)
            == (other.role, other.store_contents.fingerprint)
    }
}

impl Hash for FeedModelNode {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.role, self.store_contents.fingerprint).hash(state);
    }
}

fn key() -> ItemKey {
    ItemKey::new(TABLE, b"k", None)
}

fn execute(store: &MemoryStore, request: StoreRequest) -> StoreReply {
    execute_sync(store, request).expect("the in-memory store cannot fail")
}

impl StoreContents {
    fn capture(store: &MemoryStore) -> Arc<Self> {
        let snapshot = store.snapshot();
        let mut fingerprint = DefaultHasher::new();
        format!("{snapshot:?}").hash(&mut fingerprint);
        let query = ChangeLogRead {
            table: TABLE,
            partitions: [PARTITION].into_iter().collect(),
            start: ChangeLogStart::Now,
            subscribed_at_us: 0,
            is_within_retention: true,
            limit: 1,
        };
        Arc::new(StoreContents {
            sibling_set: store.row(PARTITION, &key()).map(|row| row.set),
            log: read_changes(store, query).expect("changes are kept").position,
            fingerprint: fingerprint.finish(),
            snapshot,
        })
    }

    pub fn state_hash(&self) -> StateHash {
        let set = self.sibling_set.as_ref();
        set.map_or(StateHash::EMPTY, SiblingSet::hash)
    }

    /// Returns the change log's id and latest sequence number.
    pub fn log_position(&self) -> (u64, u64) {
        (self.log.log_id, self.log.sequence_for(PARTITION))
    }
}

pub fn read_changes(store: &MemoryStore, query: ChangeLogRead) -> Option<ChangeBatch> {
    let request = StoreRequest::ReadChanges {
        params: query,
        replication_factor: REPLICATION_FACTOR,
        max_bytes: usize::MAX,
    };
    match execute(store, request) {
        StoreReply::Changes(page) => page,
        other => unreachable!("expected changes, got {other:?}"),
    }
}

pub fn apply_retention(store: &MemoryStore, now_us: u64) {
    let retention_us_by_table = vec![(TABLE, CHANGE_RETENTION_MS * 1_000)];
    execute(
        store,
        StoreRequest::SetChangeRetention(ChangeRetention {
            now_us,
            retention_us_by_table,
            advances_sequence: false,
        }),
    );
}

impl FeedModelNode {
    pub fn new(node: usize, disk_losses: u64, now_us: u64, role: ReplicaRole) -> Self {
        let store = MemoryStore::new(1 + node as u64 + disk_losses * NODES as u64);
        apply_retention(&store, now_us);
        FeedModelNode { role, disk_losses, store_contents: StoreContents::capture(&store) }
    }

    pub fn store(&self) -> MemoryStore {
        let store = MemoryStore::new(0);
        store.restore(self.store_contents.snapshot.clone());
        store
    }

    pub fn modify_store(&mut self, modify_store: impl FnOnce(&MemoryStore)) {
        let store = self.store();
        modify_store(&store);
        self.store_contents = StoreContents::capture(&store);
    }

    pub fn merge(&mut self, set: SiblingSet) {
        let mutation = Mutation::Sync { set, limits: ContextLimits::NONE };
        let request =
            StoreRequest::Update { partition: PARTITION, key: key(), mutation, hints: Vec::new() };
        self.modify_store(|store| drop(execute(store, request)));
    }

    pub fn purge_row(&mut self) {
        let request = StoreRequest::DeleteRows {
            partition: PARTITION,
            items: vec![(key(), self.store_contents.state_hash())],
            hints: false,
        };
        self.modify_store(|store| drop(execute(store, request)));
    }
}

/// Records the change log positions at which two primaries had the same state.
pub fn record_sync_point(node: &mut FeedModelNode, local: (u64, u64), remote: (u64, u64)) {
    let log_position =
        |(log_id, sequence)| PartitionLogPositions { log_id, sequences: vec![sequence] };
    let (local, remote) = (log_position(local), log_position(remote));
    let partitions = [(PARTITION, REPLICATION_FACTOR)].into_iter();
    let request = StoreRequest::RecordSyncPoints {
        peer_log_id: remote.log_id,
        period_index: 1,
        sync_points: sync_points(partitions, &[RootComparison::Same], &local, &remote),
    };
    node.modify_store(|store| drop(execute(store, request)));
}
