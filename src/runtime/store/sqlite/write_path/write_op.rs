//! The write operations queued for writer threads, and the commit effects that are published to
//! readers.

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::changes::{ChangeRetention, LogSyncPoint};
use kinfold_protocol::effect::{HintId, StoreError};
use kinfold_protocol::replica::Mutation;

use crate::leaf_index::RowChanges;
use crate::sqlite::files::generations::Stamp;
use crate::sqlite::strict::writes::StrictWrite;
use crate::sqlite::unindexed::{UnindexedRow as UnindexedEntry, UnindexedRows};

/// Approximate memory use of a request apart from its values: key, causal context and list nodes.
pub const REQUEST_OVERHEAD_BYTES: usize = 256;

/// A hint to delete after delivery. If the state hash is `Some`, the hinted row is deleted too,
/// provided that the row still has that hash and no other hints.
pub type DeliveredHint = (HintId, Partition, ItemKey, Option<StateHash>);

/// A write operation queued for a database file's writer thread.
pub enum WriteOp {
    Update {
        partition: Partition,
        key: ItemKey,
        mutation: Mutation,
        hints: Vec<NodeId>,
    },
    UpdateMany {
        partition: Partition,
        rows: Vec<(ItemKey, Mutation)>,
    },
    AddHints {
        partition: Partition,
        key: ItemKey,
        hints: Vec<NodeId>,
    },
    /// Deletes delivered hints, which must all be in this writer's file.
    DropHints(Vec<DeliveredHint>),
    PurgeRows {
        partition: Partition,
        items: Vec<(ItemKey, StateHash)>,
        hints: bool,
    },
    PurgeCorruptRows {
        partition: Partition,
        keys: Vec<ItemKey>,
    },
    PutMeta {
        name: &'static str,
        bytes: Bytes,
        /// Whether to fsync the commit regardless of the durability setting.
        force_fsync: bool,
    },
    /// Sets the change log retention of each table. Responds with the log position and backlog of
    /// this database file only.
    SetChangeRetention(ChangeRetention),
    RecordSyncPoints {
        peer_log_id: u64,
        period: u64,
        sync_points: Vec<LogSyncPoint>,
    },
    /// Deletes a batch of expired idempotency keys. Responds with 1 if more remain.
    ExpireEvictedKeys {
        rotate: bool,
    },
    /// Stores the stamp of a [round](crate::sqlite::files::generations).
    SetStamp(Stamp),
    /// Sets a store property. Runs in its own transaction, which is always fsynced.
    SetProperty(&'static str, u64),
    /// Raises the schema version to record that the node has strict tables. Runs in its own fsynced
    /// transaction.
    EnableStrictTables,
    /// A write to the store for strict tables.
    Strict(StrictWrite),
}

impl WriteOp {
    /// Returns whether the write must run in a separate, fsynced transaction.
    pub fn needs_own_transaction(&self) -> bool {
        match self {
            WriteOp::PutMeta { force_fsync, .. } => *force_fsync,
            other => matches!(other, WriteOp::SetProperty(..) | WriteOp::EnableStrictTables),
        }
    }

    /// Returns the write's approximate size in memory.
    pub fn size_bytes(&self) -> usize {
        let payload_bytes = match self {
            WriteOp::Update { mutation, .. } => mutation_bytes(mutation),
            WriteOp::UpdateMany { rows, .. } => rows
                .iter()
                .map(|(_, mutation)| mutation_bytes(mutation) + REQUEST_OVERHEAD_BYTES)
                .sum(),
            WriteOp::PutMeta { bytes, .. } => bytes.len(),
            WriteOp::DropHints(hints) => hints.len() * REQUEST_OVERHEAD_BYTES,
            WriteOp::PurgeRows { items, .. } => items.len() * REQUEST_OVERHEAD_BYTES,
            WriteOp::PurgeCorruptRows { keys, .. } => keys.len() * REQUEST_OVERHEAD_BYTES,
            WriteOp::RecordSyncPoints { sync_points, .. } => {
                sync_points.len() * size_of::<LogSyncPoint>()
            }
            WriteOp::Strict(strict_write) => strict_write.size_bytes(),
            WriteOp::AddHints { .. }
            | WriteOp::SetProperty(..)
            | WriteOp::SetStamp(_)
            | WriteOp::EnableStrictTables
            | WriteOp::SetChangeRetention(_)
            | WriteOp::ExpireEvictedKeys { .. } => 0,
        };
        payload_bytes + REQUEST_OVERHEAD_BYTES
    }
}

fn mutation_bytes(mutation: &Mutation) -> usize {
    match mutation {
        Mutation::Write { write, .. } => write.value.as_ref().map_or(0, Bytes::len),
        _ => mutation.incoming_set().map_or(0, sibling_value_bytes),
    }
}

/// Returns the total size of the values in a sibling set.
pub fn sibling_value_bytes(set: &SiblingSet) -> usize {
    set.siblings().map(|(_, version)| version.value.as_ref().map_or(0, Bytes::len)).sum()
}

/// The effects of a transaction that are published to readers after it commits.
#[derive(Default)]
pub struct CommitEffects {
    /// Newly inserted rows, which are not in the on-disk key index yet.
    pub inserted_rows: Vec<UnindexedEntry>,
    /// Rows that the transaction added to the on-disk key index.
    pub indexed_rows: Vec<UnindexedEntry>,
    /// Keys of the rows that the transaction deleted.
    pub deleted_keys: Vec<(Partition, ItemKey)>,
    /// Keys of the rows that were replaced with another replica's copy.
    pub repaired_keys: Vec<(Partition, ItemKey)>,
    /// The transaction's entries for the leaf index.
    pub row_changes: RowChanges,
    /// Whether a key index lookup found nothing, in which case the Bloom filter is worth building.
    pub had_index_miss: bool,
    /// The latest change log sequence number after the transaction.
    pub last_change_sequence: u64,
    /// The Raft groups whose expiry cutoff for deduplication records changed, each with its new
    /// cutoff time.
    pub dedup_cutoffs: Vec<(Partition, u64)>,
}

impl CommitEffects {
    /// Publishes the commit to readers. The order matters: add new rows to the in-memory index,
    /// invalidate older snapshots, then evict indexed and deleted rows.
    pub fn publish(self, unindexed_rows: &UnindexedRows, invalidate_snapshots: impl FnOnce()) {
        unindexed_rows.add(self.inserted_rows);
        invalidate_snapshots();
        let indexed_keys = self.indexed_rows.iter().map(|row| (row.partition, &row.key));
        let deleted_keys = self.deleted_keys.iter().map(|(partition, key)| (*partition, key));
        unindexed_rows.evict(indexed_keys.chain(deleted_keys));
    }
}

/// Returns the error for a write that would produce an invalid sibling set.
pub fn malformed_set_error(key: &ItemKey) -> StoreError {
    StoreError::Corrupt(format!("{key:?}: the write would produce a malformed sibling set"))
}
