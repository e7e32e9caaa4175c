//! The write operations queued for writer threads, and the commit effects that are published to
//! readers.

use bytes::Bytes;

use crate::protocol::changes::{Agreed, Retention};
use crate::protocol::effect::{HintId, StoreError};
use crate::protocol::id::{ItemKey, NodeId, Partition};
use crate::protocol::replica::{Mutation, Outcome};
use crate::protocol::siblings::{SiblingSet, StateHash};
use crate::sqlite::strict::changes::StrictChange;
use crate::sqlite::unfiled::{Entry as Unfiling, Unfiled};

/// Approximate memory use of a request apart from its values: key, causal context and list nodes.
pub const OVERHEAD_BYTES: usize = 256;

/// A delivered hint. If the state hash is set, the row is deleted too, provided that it still has
/// that hash.
pub type Delivered = (HintId, Partition, ItemKey, Option<StateHash>);

/// A write operation queued for a database file's writer thread.
pub enum Change {
    Update {
        partition: Partition,
        key: ItemKey,
        mutation: Mutation,
        hints: Vec<NodeId>,
    },
    AddHints {
        partition: Partition,
        key: ItemKey,
        hints: Vec<NodeId>,
    },
    /// Deletes delivered hints, which must all be in this writer's file.
    DropHints(Vec<Delivered>),
    Forget {
        partition: Partition,
        items: Vec<(ItemKey, StateHash)>,
        hints: bool,
    },
    ForgetDamaged {
        partition: Partition,
        keys: Vec<ItemKey>,
    },
    PutMeta {
        name: &'static str,
        bytes: Bytes,
        /// Whether to fsync the commit regardless of the durability setting.
        is_synced: bool,
    },
    /// Sets the change log retention of each table. Responds with the file's latest sequence
    /// number.
    Keep(Retention),
    NoteAgreed {
        log: u64,
        period: u64,
        agreed: Vec<Agreed>,
    },
    /// Deletes a batch of expired idempotency keys. Responds with 1 if more remain.
    AgeKeys {
        turn: bool,
    },
    /// Sets a store property. Runs in its own transaction, which is always fsynced.
    SetNumber(&'static str, u64),
    /// Raises the schema version to record that the node has strict tables. Runs in its own fsynced
    /// transaction.
    NoteStrictTables,
    /// A write to the store for strict tables.
    Strict(StrictChange),
}

impl Change {
    /// Returns whether the write must run in a separate, fsynced transaction.
    pub fn is_apart(&self) -> bool {
        match self {
            Change::PutMeta { is_synced, .. } => *is_synced,
            other => matches!(other, Change::SetNumber(..) | Change::NoteStrictTables),
        }
    }

    /// Returns the write's approximate size in memory.
    pub fn size_bytes(&self) -> usize {
        let payload = match self {
            Change::Update { mutation, .. } => match mutation {
                Mutation::Write { draft, .. } => draft.value.as_ref().map_or(0, Bytes::len),
                Mutation::Sync { set, .. } | Mutation::Mend { set, .. } => set_bytes(set),
                Mutation::Replace { row, .. } | Mutation::Join { made: row, .. } => {
                    set_bytes(&row.set)
                }
            },
            Change::PutMeta { bytes, .. } => bytes.len(),
            Change::DropHints(hints) => hints.len() * OVERHEAD_BYTES,
            Change::Forget { items, .. } => items.len() * OVERHEAD_BYTES,
            Change::ForgetDamaged { keys, .. } => keys.len() * OVERHEAD_BYTES,
            Change::NoteAgreed { agreed, .. } => agreed.len() * size_of::<Agreed>(),
            Change::Strict(change) => change.size_bytes(),
            Change::AddHints { .. }
            | Change::SetNumber(..)
            | Change::NoteStrictTables
            | Change::Keep(_)
            | Change::AgeKeys { .. } => 0,
        };
        payload + OVERHEAD_BYTES
    }
}

/// Returns the total size of the values in a sibling set.
pub fn set_bytes(set: &SiblingSet) -> usize {
    set.siblings().map(|(_, version)| version.value.as_ref().map_or(0, Bytes::len)).sum()
}

/// The effects of a transaction that are published to readers after it commits.
#[derive(Default)]
pub struct Written {
    /// Estimated number of pages that the transaction wrote to the WAL.
    pub pages: u64,
    /// Newly inserted rows, which are not in the on-disk key index yet.
    pub made: Vec<Unfiling>,
    /// Rows that the transaction added to the on-disk key index.
    pub filed: Vec<Unfiling>,
    /// Keys of the rows that the transaction deleted.
    pub gone: Vec<(Partition, ItemKey)>,
    /// Whether a key index lookup found nothing, in which case the Bloom filter is worth building.
    pub asked_in_vain: bool,
    /// The latest change log sequence number after the transaction.
    pub last_change: u64,
    /// The current generation of evicted idempotency keys, if the writer has loaded it.
    pub older_turn: Option<u64>,
    /// The Raft groups whose response expiry cutoff changed, with the new cutoff.
    pub remember_since: Vec<(Partition, u64)>,
}

impl Written {
    /// Publishes the commit to readers. The order matters: add new rows to the in-memory index,
    /// invalidate older snapshots, then evict indexed and deleted rows.
    pub fn tell(self, unfiled: &Unfiled, flow: impl FnOnce()) {
        unfiled.add(self.made);
        flow();
        let filed = self.filed.iter().map(|row| (row.partition, &row.key));
        let gone = self.gone.iter().map(|(partition, key)| (*partition, key));
        unfiled.forget(filed.chain(gone));
    }
}

/// Returns whether the mutation was accepted, in which case its hints are stored too.
pub fn is_taken(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Written(_) | Outcome::Synced { .. } | Outcome::Replaced)
}

/// Returns the error for a write that would produce an invalid sibling set.
pub fn malformed_set(key: &ItemKey) -> StoreError {
    StoreError::Corrupt(format!("{key:?}: the change makes a sibling set that is not well formed"))
}
