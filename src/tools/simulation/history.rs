//! Per-item history of client operations and their outcomes, used by the invariant checks.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::SiblingSet;

use crate::Simulation;
use crate::tables::{SimTable, TABLES};

/// A bit set of indices into an item's write history.
#[derive(Clone, Debug, Default)]
pub struct WriteSet(Vec<u64>);

impl WriteSet {
    pub fn insert(&mut self, index: usize) {
        let word = index / 64;
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (index % 64);
    }

    pub fn contains(&self, index: usize) -> bool {
        let word = self.0.get(index / 64);
        word.is_some_and(|word| word & (1 << (index % 64)) != 0)
    }

    pub fn union_with(&mut self, other: &WriteSet) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        for (word, other_word) in self.0.iter_mut().zip(&other.0) {
            *word |= other_word;
        }
    }
}

/// A write and its outcome, from the client's point of view.
#[derive(Clone, Debug)]
pub struct ClientWrite {
    /// The written value, or `None` for a delete.
    pub value: Option<Bytes>,
    /// Earlier writes of the item that the client had observed, which this write supersedes.
    pub observed_writes: WriteSet,
    /// Whether the client received a success response for this write.
    pub acknowledged: bool,
    /// Whether the write was acknowledged by enough replicas to be guaranteed durable under the
    /// simulated faults.
    pub must_survive: bool,
    pub sent_at_ms: u64,
    /// Expiry time in simulation time, if the write has a TTL.
    pub expires_at_ms: Option<u64>,
    /// The delayed retry of this write, if the client sent one.
    pub late_retry: Option<LateRetry>,
}

/// A retry of a write, sent after many other writes.
#[derive(Clone, Copy, Debug)]
pub struct LateRetry {
    /// When the retry was sent.
    pub sent_ms: u64,
    /// Whether all of the item's primary replicas were replaced between the first attempt and the
    /// retry. Only an item's most recent idempotency keys are transferred, so the new replicas may
    /// not recognise the retry.
    pub has_new_primaries: bool,
}

/// A write acknowledged by a strict quorum, that is, by primaries only.
#[derive(Clone, Copy, Debug)]
pub struct StrictQuorumWrite {
    pub write_index: usize,
    pub write_quorum: u32,
    pub acked_at_ms: u64,
}

/// A counter increment that the client sent twice and that must be applied at most once.
#[derive(Clone, Copy, Debug)]
struct DuplicatedIncrement {
    amount: i64,
    is_acknowledged: bool,
}

/// All client operations on one item.
#[derive(Clone, Debug)]
pub struct ItemHistory {
    pub table: SimTable,
    pub key: Vec<u8>,
    pub item_key: ItemKey,
    pub writes: Vec<ClientWrite>,
    write_index_by_value: BTreeMap<Bytes, usize>,
    pub quorum_writes: Vec<StrictQuorumWrite>,
    pub lines_sent: BTreeSet<String>,
    pub lines_acknowledged: BTreeSet<String>,
    /// Increments that were sent twice, by operation id.
    duplicated_increments: BTreeMap<u64, DuplicatedIncrement>,
    /// Sum of the acknowledged counter increments.
    pub acknowledged_sum: i64,
    /// Sum of the negative increments whose outcome is unknown.
    pub indeterminate_negative_sum: i64,
    pub indeterminate_positive_sum: i64,
}

impl ItemHistory {
    /// Creates an empty history for each item of the workload.
    pub fn for_all_items(sim: &Simulation) -> Vec<ItemHistory> {
        let mut items = Vec::new();
        for table in TABLES {
            let Some(id) = sim.table_id(table.name) else {
                continue;
            };
            for index in 0..table.key_count {
                let key = format!("k{index}").into_bytes();
                items.push(ItemHistory {
                    table,
                    item_key: ItemKey::new(id, &key, None),
                    key,
                    writes: Vec::new(),
                    write_index_by_value: BTreeMap::new(),
                    quorum_writes: Vec::new(),
                    lines_sent: BTreeSet::new(),
                    lines_acknowledged: BTreeSet::new(),
                    duplicated_increments: BTreeMap::new(),
                    acknowledged_sum: 0,
                    indeterminate_negative_sum: 0,
                    indeterminate_positive_sum: 0,
                });
            }
        }
        items
    }

    /// Returns the item's display name, `table/key`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.table.name, self.key.escape_ascii())
    }

    /// Records a write that is about to be sent and returns its index.
    pub fn add_write(&mut self, write: ClientWrite) -> usize {
        let index = self.writes.len();
        if let Some(value) = &write.value {
            self.write_index_by_value.insert(value.clone(), index);
        }
        self.writes.push(write);
        index
    }

    /// Returns the index of the write with this value, or `None` if no client wrote it.
    pub fn write_index_of(&self, value: &Bytes) -> Option<usize> {
        self.write_index_by_value.get(value).copied()
    }

    /// Returns the causal history of the siblings in `set`: the writes that created the siblings,
    /// and all writes that causally precede them.
    pub fn writes_observed_in(&self, set: &SiblingSet) -> WriteSet {
        let mut observed_writes = WriteSet::default();
        for (_, version) in set.siblings() {
            let index = version.value.as_ref().and_then(|value| self.write_index_of(value));
            if let Some(index) = index {
                observed_writes.insert(index);
                observed_writes.union_with(&self.writes[index].observed_writes);
            }
        }
        observed_writes
    }

    /// Records that a strict quorum of `write_quorum` primaries acknowledged a write.
    pub fn record_quorum_write(&mut self, write_index: usize, write_quorum: u32, acked_at_ms: u64) {
        self.quorum_writes.push(StrictQuorumWrite { write_index, write_quorum, acked_at_ms });
    }

    /// Records an acknowledged or indeterminate counter increment. Attempts with the same
    /// `duplicate_id` count as one increment.
    pub fn record_increment(
        &mut self,
        amount: i64,
        duplicate_id: Option<u64>,
        is_acknowledged: bool,
    ) {
        match duplicate_id {
            Some(operation_id) => {
                let increment = self
                    .duplicated_increments
                    .entry(operation_id)
                    .or_insert(DuplicatedIncrement { amount, is_acknowledged: false });
                increment.is_acknowledged |= is_acknowledged;
            }
            None if is_acknowledged => self.acknowledged_sum += amount,
            None => self.record_indeterminate_increment(amount),
        }
    }

    /// Adds each counter increment that was sent twice to the expected totals, counting it once.
    /// Call this after all attempts have finished.
    pub fn finalize_duplicates(&mut self) {
        for (_, increment) in std::mem::take(&mut self.duplicated_increments) {
            self.record_increment(increment.amount, None, increment.is_acknowledged);
        }
    }

    /// Widens the range of acceptable counter values to allow for an increment that may or may not
    /// have been applied.
    fn record_indeterminate_increment(&mut self, amount: i64) {
        self.indeterminate_negative_sum += amount.min(0);
        self.indeterminate_positive_sum += amount.max(0);
    }
}
