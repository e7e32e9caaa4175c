//! Per-item history of client operations and their outcomes, used by the invariant checks.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::World;
use super::tables::{SimTable, TABLES};
use crate::protocol::id::ItemKey;
use crate::protocol::siblings::SiblingSet;

/// A bit set of indices into an item's write history.
#[derive(Clone, Debug, Default)]
pub struct Seen(Vec<u64>);

impl Seen {
    pub fn insert(&mut self, number: usize) {
        let word = number / 64;
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (number % 64);
    }

    pub fn contains(&self, number: usize) -> bool {
        let word = self.0.get(number / 64);
        word.is_some_and(|word| word & (1 << (number % 64)) != 0)
    }

    pub fn join(&mut self, other: &Seen) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        for (mine, theirs) in self.0.iter_mut().zip(&other.0) {
            *mine |= theirs;
        }
    }
}

/// A write and its outcome, from the client's point of view.
#[derive(Clone, Debug)]
pub struct Write {
    /// The written value, or `None` for a delete.
    pub value: Option<Bytes>,
    /// Earlier writes of the item that the client had observed, which this write supersedes.
    pub seen: Seen,
    /// Whether the client received an acknowledgement.
    pub acknowledged: bool,
    /// Whether enough replicas acknowledged the write that it must survive the plan's faults.
    pub survives: bool,
    pub asked_ms: u64,
    /// Expiry time in simulation time, if the write has a TTL.
    pub ends_ms: Option<u64>,
    /// The client's retry after many other writes, if it sent one.
    pub late_retry: Option<LateRetry>,
}

/// A retry of a write, sent after many other writes.
#[derive(Clone, Copy, Debug)]
pub struct LateRetry {
    /// When the retry was sent.
    pub sent_ms: u64,
    /// Whether all primaries of the first attempt had been replaced by then. Only the newest
    /// idempotency keys move with an item, so the new primaries may not recognise the retry.
    pub has_new_primaries: bool,
}

/// A write acknowledged by a strict quorum, that is, by primaries only.
#[derive(Clone, Copy, Debug)]
pub struct Strict {
    pub write: usize,
    pub w: u32,
    pub at_ms: u64,
}

/// A counter increment that the client sent twice and that must be applied at most once.
#[derive(Clone, Copy, Debug)]
struct Twice {
    amount: i64,
    is_added: bool,
}

/// All client operations on one item.
#[derive(Clone, Debug)]
pub struct History {
    pub table: SimTable,
    pub key: Vec<u8>,
    pub item: ItemKey,
    pub writes: Vec<Write>,
    by_value: BTreeMap<Bytes, usize>,
    pub strict: Vec<Strict>,
    pub lines_asked: BTreeSet<String>,
    pub lines_acknowledged: BTreeSet<String>,
    /// Increments that were sent twice, by operation id.
    twice: BTreeMap<u64, Twice>,
    /// Sum of the acknowledged counter increments.
    pub sum: i64,
    /// Sum of the negative increments whose outcome is unknown.
    pub less: i64,
    pub more: i64,
}

impl History {
    /// Creates an empty history for each item of the workload.
    pub fn of_all(world: &World) -> Vec<History> {
        let mut items = Vec::new();
        for table in TABLES {
            let Some(id) = world.table_id(table.name) else {
                continue;
            };
            for number in 0..table.keys {
                let key = format!("k{number}").into_bytes();
                items.push(History {
                    table,
                    item: ItemKey::new(id, &key, None),
                    key,
                    writes: Vec::new(),
                    by_value: BTreeMap::new(),
                    strict: Vec::new(),
                    lines_asked: BTreeSet::new(),
                    lines_acknowledged: BTreeSet::new(),
                    twice: BTreeMap::new(),
                    sum: 0,
                    less: 0,
                    more: 0,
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
    pub fn add_write(&mut self, write: Write) -> usize {
        let number = self.writes.len();
        if let Some(value) = &write.value {
            self.by_value.insert(value.clone(), number);
        }
        self.writes.push(write);
        number
    }

    /// Returns the index of the write with this value, or `None` if no client wrote it.
    pub fn write_of(&self, value: &Bytes) -> Option<usize> {
        self.by_value.get(value).copied()
    }

    /// Returns the writes that a client observes by reading `set`: its siblings and everything that
    /// their writers had observed. The set's causal context may cover more.
    pub fn seen_in(&self, set: &SiblingSet) -> Seen {
        let mut seen = Seen::default();
        for (_, version) in set.siblings() {
            let number = version.value.as_ref().and_then(|value| self.write_of(value));
            if let Some(number) = number {
                seen.insert(number);
                seen.join(&self.writes[number].seen);
            }
        }
        seen
    }

    /// Records that a strict quorum of `w` primaries acknowledged a write.
    pub fn note_strict(&mut self, write: usize, w: u32, at_ms: u64) {
        self.strict.push(Strict { write, w, at_ms });
    }

    /// Records an acknowledged or indeterminate counter increment. Attempts with the same
    /// `duplicate_id` count as one increment.
    pub fn on_addition(&mut self, amount: i64, twice: Option<u64>, is_added: bool) {
        match twice {
            Some(operation) => {
                let known =
                    self.twice.entry(operation).or_insert(Twice { amount, is_added: false });
                known.is_added |= is_added;
            }
            None if is_added => self.sum += amount,
            None => self.unknown(amount),
        }
    }

    /// Adds each duplicated increment to the totals once. Call this after all attempts have
    /// finished.
    pub fn count_twice(&mut self) {
        for (_, twice) in std::mem::take(&mut self.twice) {
            self.on_addition(twice.amount, None, twice.is_added);
        }
    }

    /// Widens the counter's bounds by an increment whose outcome is unknown.
    fn unknown(&mut self, amount: i64) {
        self.less += amount.min(0);
        self.more += amount.max(0);
    }
}
