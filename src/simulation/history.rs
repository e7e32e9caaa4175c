//! What clients did with each item and which answers they got, in the form that the checks need.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::World;
use super::tables::{SimTable, TABLES};
use crate::protocol::id::ItemKey;
use crate::protocol::siblings::SiblingSet;

/// Writes of one item, by their numbers.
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

/// A write as its client knows it.
#[derive(Clone, Debug)]
pub struct Write {
    /// None: a deletion.
    pub value: Option<Bytes>,
    /// The writes of this key that its client had seen.
    pub seen: Seen,
    /// Whether the client got the answer that the write is stored.
    pub acknowledged: bool,
    /// Whether enough nodes acknowledged the write that the plan's faults cannot have destroyed it.
    pub survives: bool,
    pub asked_ms: u64,
    /// When the write ends, by the world's time.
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

/// A write that only owners acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Strict {
    pub write: usize,
    pub w: u32,
    pub at_ms: u64,
}

/// An addition that the client sent twice: it counts once.
#[derive(Clone, Copy, Debug)]
struct Twice {
    amount: i64,
    is_added: bool,
}

/// The history of one item.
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
    /// Additions that clients sent twice, by the number of the client's operation.
    twice: BTreeMap<u64, Twice>,
    /// What acknowledged operations added to a counter.
    pub sum: i64,
    /// What operations of unknown outcome may have added, downwards and upwards.
    pub less: i64,
    pub more: i64,
}

impl History {
    /// A history for each item that clients use.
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

    /// The item's name, for people.
    pub fn name(&self) -> String {
        format!("{}/{}", self.table.name, self.key.escape_ascii())
    }

    /// Notes a write that a client is about to send, and returns its number.
    pub fn add_write(&mut self, write: Write) -> usize {
        let number = self.writes.len();
        if let Some(value) = &write.value {
            self.by_value.insert(value.clone(), number);
        }
        self.writes.push(write);
        number
    }

    /// The write that a value came from.
    pub fn write_of(&self, value: &Bytes) -> Option<usize> {
        self.by_value.get(value).copied()
    }

    /// The writes that a client may claim to have seen when it gets this set. The set's context
    /// also covers what these versions superseded, but the history only knows what their writers
    /// had seen.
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

    /// Only owners acknowledged a write.
    pub fn note_strict(&mut self, write: usize, w: u32, at_ms: u64) {
        self.strict.push(Strict { write, w, at_ms });
    }

    /// An operation has added this, or may have. An operation that is sent twice has a number.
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

    /// All attempts are over: adds the operations that were sent twice.
    pub fn count_twice(&mut self) {
        for (_, twice) in std::mem::take(&mut self.twice) {
            self.on_addition(twice.amount, None, twice.is_added);
        }
    }

    /// An operation of unknown outcome would have added this.
    fn unknown(&mut self, amount: i64) {
        self.less += amount.min(0);
        self.more += amount.max(0);
    }
}
