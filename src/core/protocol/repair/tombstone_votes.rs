//! Tracks how many GC votes each tombstone has passed, in eight bytes per tombstone.
//!
//! A thousand items may expire per second, and each tombstone is tracked for twice `reap_after`. To
//! save memory, only a prefix of its state hash is stored, and tombstones that were voted on
//! together share one vote history. Tombstones with colliding prefixes share their votes. That is
//! harmless, because each vote compares full hashes.

use std::collections::BTreeMap;

use kinfold_causality::siblings::StateHash;

use super::due_sweeps::TablePartition;

/// Maximum number of tracked tombstones (64 MiB): a little more than 1,000 per second for two
/// hours. Further tombstones wait until space is freed.
const MAX_TRACKED_TOMBSTONES: usize = 8 << 20;
/// Time window for grouping tombstones to save memory. Tombstones of one table and partition that pass a GC
/// vote within this window share one `VoteHistory`.
const COHORT_WINDOW_MS: u64 = 60_000;

/// The GC votes that a tombstone has passed so far.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct VoteHistory {
    /// Number of votes in which all replicas agreed.
    pub votes_passed: u32,
    pub first_vote_ms: u64,
    pub last_vote_ms: u64,
}

/// Tombstones that were voted on together.
#[derive(Debug)]
struct TombstoneCohort {
    history: VoteHistory,
    /// Sorted 8-byte prefixes of the tombstones' state hashes.
    hash_prefixes: Vec<u64>,
    /// Whether one of the tombstones was found or voted on since the last complete sweep.
    was_seen: bool,
}

/// Tombstones that have passed at least one GC vote, but not yet enough to be purged.
#[derive(Default, Debug)]
pub struct TombstoneVotes {
    cohorts_by_partition: BTreeMap<TablePartition, Vec<TombstoneCohort>>,
    tombstone_count: usize,
}

fn hash_prefix(state_hash: StateHash) -> u64 {
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&state_hash.0[..8]);
    u64::from_be_bytes(prefix)
}

impl TombstoneVotes {
    /// Returns whether the limit on tracked tombstones is reached.
    pub fn is_full(&self) -> bool {
        self.tombstone_count >= MAX_TRACKED_TOMBSTONES
    }

    /// Returns a tombstone's vote history, or an empty history if it is not tracked.
    pub fn history_of(&self, partition: TablePartition, state_hash: StateHash) -> VoteHistory {
        let state_hash = hash_prefix(state_hash);
        let mut cohorts = self.cohorts_by_partition.get(&partition).into_iter().flatten();
        let matching_cohort =
            cohorts.find(|cohort| cohort.hash_prefixes.binary_search(&state_hash).is_ok());
        matching_cohort.map(|cohort| cohort.history).unwrap_or_default()
    }

    /// Records that a sweep has found this tombstone, so that its cohort is still needed.
    pub fn mark_seen(&mut self, partition: TablePartition, state_hash: StateHash) {
        let prefix = hash_prefix(state_hash);
        for cohort in self.cohorts_by_partition.get_mut(&partition).into_iter().flatten() {
            cohort.was_seen =
                cohort.was_seen || cohort.hash_prefixes.binary_search(&prefix).is_ok();
        }
    }

    /// Stops tracking the cohorts of which a complete sweep has found no tombstone. Those tombstones
    /// were overwritten or purged. Age would not show that, because a linked cluster can delay the
    /// next vote indefinitely.
    pub fn remove_unseen(&mut self, partition: TablePartition) {
        self.retain_cohorts(partition, |cohort| std::mem::take(&mut cohort.was_seen));
    }

    /// Stops tracking the tombstones of all partitions for which `keep` returns false.
    pub fn retain_partitions(&mut self, keep: impl Fn(TablePartition) -> bool) {
        let partitions: Vec<TablePartition> = self.cohorts_by_partition.keys().copied().collect();
        for partition in partitions.into_iter().filter(|partition| !keep(*partition)) {
            self.retain_cohorts(partition, |_| false);
        }
    }

    /// Keeps those of a partition's cohorts for which `keep`, which may modify them, returns true.
    fn retain_cohorts(
        &mut self,
        partition: TablePartition,
        keep: impl FnMut(&mut TombstoneCohort) -> bool,
    ) {
        let Some(cohorts) = self.cohorts_by_partition.get_mut(&partition) else {
            return;
        };
        let count = |cohorts: &[TombstoneCohort]| -> usize {
            cohorts.iter().map(|cohort| cohort.hash_prefixes.len()).sum()
        };
        let previous_count = count(cohorts.as_slice());
        cohorts.retain_mut(keep);
        self.tombstone_count -= previous_count - count(cohorts.as_slice());
        if cohorts.is_empty() {
            self.cohorts_by_partition.remove(&partition);
        }
    }

    /// Discards the recorded replica votes on whether these tombstones may be purged.
    pub fn remove(
        &mut self,
        partition: TablePartition,
        state_hashes: impl Iterator<Item = StateHash>,
    ) {
        let mut removed_prefixes: Vec<u64> = state_hashes.map(hash_prefix).collect();
        removed_prefixes.sort_unstable();
        self.retain_cohorts(partition, |cohort| {
            cohort.hash_prefixes.retain(|prefix| removed_prefixes.binary_search(prefix).is_err());
            cohort.hash_prefixes.shrink_to_fit();
            !cohort.hash_prefixes.is_empty()
        });
    }

    /// Records the vote history of tombstones that passed a GC vote. The tombstones must not be
    /// tracked already.
    pub fn insert(
        &mut self,
        partition: TablePartition,
        history: VoteHistory,
        state_hashes: impl Iterator<Item = StateHash>,
    ) {
        let cohorts = self.cohorts_by_partition.entry(partition).or_default();
        let is_within_window = |cohort: &TombstoneCohort| {
            let cohort_history = cohort.history;
            cohort_history.votes_passed == history.votes_passed
                && history.first_vote_ms.abs_diff(cohort_history.first_vote_ms) < COHORT_WINDOW_MS
                && history.last_vote_ms.abs_diff(cohort_history.last_vote_ms) < COHORT_WINDOW_MS
        };
        let cohort_index = cohorts.iter().position(is_within_window);
        let cohort_index = cohort_index.unwrap_or_else(|| {
            let hash_prefixes = Vec::new();
            cohorts.push(TombstoneCohort { history, hash_prefixes, was_seen: true });
            cohorts.len() - 1
        });
        let cohort = &mut cohorts[cohort_index];
        cohort.was_seen = true;
        // Widen the shared history to cover both time ranges, which can only delay the purge: no
        // member may have paused since `first_vote_ms`, and a full grace period must follow
        // `last_vote_ms`.
        cohort.history.first_vote_ms = cohort.history.first_vote_ms.min(history.first_vote_ms);
        cohort.history.last_vote_ms = cohort.history.last_vote_ms.max(history.last_vote_ms);
        let previous_len = cohort.hash_prefixes.len();
        cohort.hash_prefixes.extend(state_hashes.map(hash_prefix));
        cohort.hash_prefixes.sort_unstable();
        self.tombstone_count += cohort.hash_prefixes.len() - previous_len;
    }

    /// Stops tracking tombstones whose last GC vote was before `cutoff_ms`. Such tombstones have
    /// since been overwritten or purged.
    pub fn remove_older_than(&mut self, cutoff_ms: u64) {
        self.cohorts_by_partition.retain(|_, cohorts| {
            cohorts.retain(|cohort| cohort.history.last_vote_ms >= cutoff_ms);
            !cohorts.is_empty()
        });
        let cohorts = self.cohorts_by_partition.values().flatten();
        self.tombstone_count = cohorts.map(|cohort| cohort.hash_prefixes.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::{Partition, TableId};

    use super::*;

    fn state_hash(fill_byte: u8) -> StateHash {
        StateHash([fill_byte; 16])
    }

    fn state_hashes(fill_bytes: &[u8]) -> impl Iterator<Item = StateHash> {
        fill_bytes.iter().copied().map(state_hash)
    }

    #[test]
    fn votes_are_tracked_until_removed() {
        let make_history = |votes_passed, first_vote_ms, last_vote_ms| VoteHistory {
            votes_passed,
            first_vote_ms,
            last_vote_ms,
        };
        let mut votes = TombstoneVotes::default();
        let (partition_a, partition_b) = ((Partition(1), TableId(1)), (Partition(2), TableId(1)));
        votes.insert(partition_a, make_history(1, 100, 100), state_hashes(&[1, 2, 3]));
        votes.insert(partition_a, make_history(1, 900, 900), state_hashes(&[4]));
        votes.insert(partition_b, make_history(2, 0, 500_000), state_hashes(&[1]));
        // Tombstones voted on within `COHORT_WINDOW_MS` of each other share the time of the latest
        // vote.
        assert_eq!(votes.history_of(partition_a, state_hash(2)), make_history(1, 100, 900));
        assert_eq!(votes.history_of(partition_b, state_hash(1)), make_history(2, 0, 500_000));
        assert_eq!(votes.history_of(partition_b, state_hash(2)), VoteHistory::default());
        votes.remove(partition_a, state_hashes(&[2, 9]));
        assert_eq!(votes.history_of(partition_a, state_hash(2)), VoteHistory::default());
        assert_eq!((votes.tombstone_count, votes.is_full()), (4, false));
        votes.remove_older_than(1_000);
        assert_eq!(votes.history_of(partition_a, state_hash(1)), VoteHistory::default());
        assert_eq!(votes.tombstone_count, 1);
    }

    #[test]
    fn removal_releases_memory() {
        let (mut votes, partition) = (TombstoneVotes::default(), (Partition(1), TableId(1)));
        votes.insert(partition, VoteHistory::default(), (0..200).map(state_hash));
        votes.remove(partition, (1..200).map(state_hash));
        assert!(votes.cohorts_by_partition[&partition][0].hash_prefixes.capacity() < 10);
        votes.remove(partition, state_hashes(&[0]));
        assert!(votes.cohorts_by_partition.is_empty());
    }
}
