//! The changes that writers make, the memory that they take while they wait, and what a transaction
//! changes for readers.

use bytes::Bytes;

use crate::protocol::changes::{Agreed, Retention};
use crate::protocol::effect::{HintId, StoreError};
use crate::protocol::id::{ItemKey, NodeId, Partition};
use crate::protocol::replica::{Mutation, Outcome};
use crate::protocol::siblings::{SiblingSet, StateHash};
use crate::sqlite::strict::changes::StrictChange;
use crate::sqlite::unfiled::{Entry as Unfiling, Unfiled};

/// About how many bytes a request takes besides its values: key, context, list nodes.
pub const OVERHEAD_BYTES: usize = 256;

/// A hint that was delivered, and the state at which its row may be removed.
pub type Delivered = (HintId, Partition, ItemKey, Option<StateHash>);

/// A change for a writer.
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
    /// Drops hints of this file.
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
        /// Whether it is synced whatever the durability.
        is_synced: bool,
    },
    /// Sets which changes this file keeps; the answer is its last number.
    Keep(Retention),
    NoteAgreed {
        log: u64,
        period: u64,
        agreed: Vec<Agreed>,
    },
    /// Deletes older keys; the answer is 1 if there are more of them.
    AgeKeys {
        turn: bool,
    },
    /// Sets a number of the store's own. It is synced whatever the durability, so it has a
    /// transaction of its own.
    SetNumber(&'static str, u64),
    /// Notes that the node has strict tables, in the same way.
    NoteStrictTables,
    /// A change of a strict file.
    Strict(StrictChange),
}

impl Change {
    /// Whether the change has a synced transaction of its own.
    pub fn is_apart(&self) -> bool {
        match self {
            Change::PutMeta { is_synced, .. } => *is_synced,
            other => matches!(other, Change::SetNumber(..) | Change::NoteStrictTables),
        }
    }

    /// About how many bytes the change takes in memory.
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

/// About how many bytes a set's values take.
pub fn set_bytes(set: &SiblingSet) -> usize {
    set.siblings().map(|(_, version)| version.value.as_ref().map_or(0, Bytes::len)).sum()
}

/// What readers have to know of a transaction once it is committed.
#[derive(Default)]
pub struct Written {
    /// About how many pages changed.
    pub pages: u64,
    /// Rows that the index lacks.
    pub made: Vec<Unfiling>,
    /// Rows that were added to the index.
    pub filed: Vec<Unfiling>,
    /// Rows that were removed.
    pub gone: Vec<(Partition, ItemKey)>,
    /// Whether a row was looked up in the index that is missing there.
    pub asked_in_vain: bool,
    /// The number of the last change.
    pub last_change: u64,
    /// The present turn of the older keys, if the writer has looked it up.
    pub older_turn: Option<u64>,
    /// Strict groups that remember requests since another time.
    pub remember_since: Vec<(Partition, u64)>,
}

impl Written {
    /// Reports the commit to readers: first its new rows, and then those that were filed or
    /// removed. In between it calls `flow`, after which no snapshot without the commit counts as
    /// fresh.
    pub fn tell(self, unfiled: &Unfiled, flow: impl FnOnce()) {
        unfiled.add(self.made);
        flow();
        let filed = self.filed.iter().map(|row| (row.partition, &row.key));
        let gone = self.gone.iter().map(|(partition, key)| (*partition, key));
        unfiled.forget(filed.chain(gone));
    }
}

/// Whether the change was made, so that its hints are noted with it.
pub fn is_taken(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Written(_) | Outcome::Synced { .. } | Outcome::Replaced)
}

/// The answer to a change whose result would not be a valid state.
pub fn malformed_set(key: &ItemKey) -> StoreError {
    StoreError::Corrupt(format!("{key:?}: the change makes a sibling set that is not well formed"))
}
