//! In-memory storage of the idempotency keys evicted from items' causal contexts. Behaves like that
//! of the SQLite store.

use std::collections::BTreeMap;

use super::{Kept, Snapshot, file_of};
use crate::protocol::effect::StoreReply;
use crate::protocol::id::Partition;
use crate::protocol::older::{OlderKey, TURNS, is_wanted, knowing};
use crate::protocol::once::Once;

/// Evicted idempotency keys, grouped by the generation in which they were evicted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OlderKeys {
    turn: u64,
    /// The time of each write, by (generation, partition, idempotency key hash, request hash).
    written_at_us: BTreeMap<(u64, Partition, u64, u64), u64>,
}

impl OlderKeys {
    /// Returns the retained records for the given idempotency keys.
    pub fn find(&self, partition: Partition, keys: &[u64]) -> Vec<OlderKey> {
        if keys.is_empty() {
            return Vec::new();
        }
        let turns = self.turn.saturating_sub(TURNS)..=self.turn;
        let found = turns.flat_map(|turn| {
            keys.iter().flat_map(move |key| {
                let of_key = (turn, partition, *key, 0)..=(turn, partition, *key, u64::MAX);
                self.written_at_us.range(of_key)
            })
        });
        let older = found.map(|((.., key, request), written_at_us)| OlderKey {
            once: Once::of_numbers(*key, *request),
            written_at_us: *written_at_us,
        });
        older.collect()
    }

    /// Stores evicted keys in the current generation.
    pub fn keep(&mut self, partition: Partition, keys: &[OlderKey]) {
        for key in keys {
            let of = (self.turn, partition, key.once.key(), key.once.request());
            self.written_at_us.insert(of, key.written_at_us);
        }
    }

    /// Starts a new generation and drops the keys of expired generations.
    pub fn begin_turn(&mut self) {
        self.turn += 1;
        let first = self.turn.saturating_sub(TURNS);
        self.written_at_us.retain(|(turn, ..), _| *turn >= first);
    }

    /// Replaces the keys of one simulated file with its contents in `other`.
    pub fn take_file(&mut self, file: u32, other: &OlderKeys) {
        let is_there = |partition: Partition| file_of(partition) == file;
        self.written_at_us.retain(|(_, of, ..), _| !is_there(*of));
        let theirs = other.written_at_us.iter();
        let theirs = theirs.filter(|((_, of, ..), _)| is_there(*of));
        self.written_at_us.extend(theirs.map(|(of, at)| (*of, *at)));
    }
}

impl Snapshot {
    /// Reads a row for a write attempt, together with any evicted record of the write's idempotency
    /// key.
    pub(super) fn recall(
        &self,
        partition: Partition,
        row: Option<&Kept>,
        once: Once,
        brief: bool,
    ) -> StoreReply {
        let older = match row {
            Some(kept) if is_wanted(&kept.row.set, once) => {
                self.older.find(partition, &[once.key()])
            }
            _ => Vec::new(),
        };
        if brief && older.is_empty() {
            return StoreReply::State(row.map(|kept| kept.state));
        }
        StoreReply::Row(row.map(|kept| knowing(kept.row.clone(), kept.state, &older)))
    }
}
