//! In-memory storage of the idempotency keys evicted from items' causal contexts. Behaves like that
//! of the SQLite store.

use std::collections::BTreeMap;

use kinfold_causality::evicted_keys::{
    EvictedKey, RETENTION_PERIODS, hashes_to_look_up, with_evicted_keys,
};
use kinfold_causality::id::Partition;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_protocol::effect::StoreReply;

use super::{StoreSnapshot, StoredRow, file_for_partition};

/// Evicted idempotency keys, grouped by the generation (time bucket) in which they were evicted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EvictedIdempotencyKeys {
    generation: u64,
    /// The time of each write, by (generation, partition, idempotency key hash, request hash).
    written_at_us: BTreeMap<(u64, Partition, u64, u64), u64>,
}

impl EvictedIdempotencyKeys {
    /// Returns the retained records for the given idempotency keys.
    pub fn find(&self, partition: Partition, key_hashes: &[u64]) -> Vec<EvictedKey> {
        if key_hashes.is_empty() {
            return Vec::new();
        }
        let generations = self.generation.saturating_sub(RETENTION_PERIODS)..=self.generation;
        let matching_entries = generations.flat_map(|generation| {
            key_hashes.iter().flat_map(move |key| {
                let key_range =
                    (generation, partition, *key, 0)..=(generation, partition, *key, u64::MAX);
                self.written_at_us.range(key_range)
            })
        });
        let evicted_keys =
            matching_entries.map(|((.., key, request_hash), written_at_us)| EvictedKey {
                idempotency: IdempotencyRecord::from_hashes(*key, *request_hash),
                written_at_us: *written_at_us,
            });
        evicted_keys.collect()
    }

    /// Stores evicted idempotency keys in the current generation (time bucket).
    pub fn insert(&mut self, partition: Partition, keys: &[EvictedKey]) {
        for key in keys {
            let entry_key = (
                self.generation,
                partition,
                key.idempotency.key_hash(),
                key.idempotency.request_hash(),
            );
            let at_us = self.written_at_us.entry(entry_key).or_default();
            *at_us = key.written_at_us.max(*at_us);
        }
    }

    /// Starts a new generation (time bucket) and drops the idempotency keys of expired generations.
    pub fn start_generation(&mut self) {
        self.generation += 1;
        let oldest_retained = self.generation.saturating_sub(RETENTION_PERIODS);
        self.written_at_us.retain(|(generation, ..), _| *generation >= oldest_retained);
    }

    /// Replaces the evicted idempotency keys of one simulated file with that file's keys in
    /// `other`.
    pub fn restore_file(&mut self, file: u32, other: &EvictedIdempotencyKeys) {
        let is_in_file = |partition: Partition| file_for_partition(partition) == file;
        self.written_at_us.retain(|(_, id, ..), _| !is_in_file(*id));
        let restored_entries = other.written_at_us.iter();
        let restored_entries = restored_entries.filter(|((_, id, ..), _)| is_in_file(*id));
        self.written_at_us.extend(restored_entries.map(|(id, time_us)| (*id, *time_us)));
    }
}

impl StoreSnapshot {
    /// Reads a row to deduplicate writes. Also looks up their idempotency keys among the keys
    /// evicted from the row.
    pub(super) fn read_with_evicted_keys(
        &self,
        partition: Partition,
        row: Option<&StoredRow>,
        keys: &[IdempotencyRecord],
        hash_only: bool,
    ) -> StoreReply {
        let hashes = hashes_to_look_up(row.map(|entry| &entry.row), keys);
        let evicted_keys = self.evicted_keys.find(partition, &hashes);
        let stored_hash = row.map(|entry| entry.state_hash);
        let row = row.map(|entry| (entry.row.clone(), entry.state_hash));
        StoreReply::for_dedup(with_evicted_keys(row, &evicted_keys), stored_hash, hash_only)
    }
}
