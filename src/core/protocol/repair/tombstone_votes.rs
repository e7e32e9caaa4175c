//! Tracks how many GC votes each tombstone has passed, in eight bytes per tombstone.
//!
//! A thousand items may expire per second, and each tombstone is tracked for twice `reap_after`. To
//! save memory, only a prefix of its state hash is stored, and tombstones that were voted on
//! together share one vote history. Tombstones with colliding prefixes share their votes. That is
//! harmless, because each vote compares full hashes.

use std::collections::BTreeMap;

use kinfold_causality::id::Partition;
use kinfold_causality::siblings::StateHash;

/// Maximum number of tracked tombstones (64 MiB): a little more than 1,000 per second for two
/// hours. Further tombstones wait until space is freed.
const MAX_TRACKED_TOMBSTONES: usize = 8 << 20;
/// Tombstones of a partition that pass a GC vote within this time of each other share one vote
/// history, dated at the latest vote.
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
}

/// Tombstones that have passed at least one GC vote, but not yet enough to be purged.
#[derive(Default, Debug)]
pub struct TombstoneVotes {
    by_partition: BTreeMap<Partition, Vec<TombstoneCohort>>,
    count: usize,
}

fn hash_prefix(state_hash: StateHash) -> u64 {
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&state_hash.0[..8]);
    u64::from_be_bytes(prefix)
}

impl TombstoneVotes {
    /// Returns whether the limit on tracked tombstones is reached.
    pub fn is_full(&self) -> bool {
        self.count >= MAX_TRACKED_TOMBSTONES
    }

    /// Returns a tombstone's vote history, or an empty history if it is not tracked.
    pub fn history_of(&self, partition: Partition, state: StateHash) -> VoteHistory {
        let state = hash_prefix(state);
        let mut cohorts = self.by_partition.get(&partition).into_iter().flatten();
        let matching_cohort =
            cohorts.find(|cohort| cohort.hash_prefixes.binary_search(&state).is_ok());
        matching_cohort.map(|cohort| cohort.history).unwrap_or_default()
    }

    /// Removes the vote history of the given tombstones.
    pub fn remove(&mut self, partition: Partition, state_hashes: impl Iterator<Item = StateHash>) {
        let Some(cohorts) = self.by_partition.get_mut(&partition) else {
            return;
        };
        let mut removed_prefixes: Vec<u64> = state_hashes.map(hash_prefix).collect();
        removed_prefixes.sort_unstable();
        for cohort in cohorts.iter_mut() {
            let previous_len = cohort.hash_prefixes.len();
            cohort.hash_prefixes.retain(|prefix| removed_prefixes.binary_search(prefix).is_err());
            self.count -= previous_len - cohort.hash_prefixes.len();
        }
        cohorts.retain(|cohort| !cohort.hash_prefixes.is_empty());
    }

    /// Records the vote history of tombstones that passed a GC vote. The tombstones must not be
    /// tracked already.
    pub fn insert(
        &mut self,
        partition: Partition,
        history: VoteHistory,
        state_hashes: impl Iterator<Item = StateHash>,
    ) {
        let cohorts = self.by_partition.entry(partition).or_default();
        let is_within_window = |cohort: &TombstoneCohort| {
            let cohort_history = cohort.history;
            cohort_history.votes_passed == history.votes_passed
                && history.first_vote_ms.abs_diff(cohort_history.first_vote_ms) < COHORT_WINDOW_MS
                && history.last_vote_ms.abs_diff(cohort_history.last_vote_ms) < COHORT_WINDOW_MS
        };
        let index = cohorts.iter().position(is_within_window);
        let index = index.unwrap_or_else(|| {
            let hash_prefixes = Vec::new();
            cohorts.push(TombstoneCohort { history, hash_prefixes });
            cohorts.len() - 1
        });
        let cohort = &mut cohorts[index];
        // Keep the earliest first vote and the latest last vote. This is the safe choice: members
        // must have run without a pause since the first vote, and a full grace period must follow
        // the last.
        cohort.history.first_vote_ms = cohort.history.first_vote_ms.min(history.first_vote_ms);
        cohort.history.last_vote_ms = cohort.history.last_vote_ms.max(history.last_vote_ms);
        let previous_len = cohort.hash_prefixes.len();
        cohort.hash_prefixes.extend(state_hashes.map(hash_prefix));
        cohort.hash_prefixes.sort_unstable();
        self.count += cohort.hash_prefixes.len() - previous_len;
    }

    /// Stops tracking tombstones whose last GC vote was before `cutoff_ms`. Such tombstones have
    /// since been overwritten or purged.
    pub fn remove_older_than(&mut self, cutoff_ms: u64) {
        self.by_partition.retain(|_, cohorts| {
            cohorts.retain(|cohort| cohort.history.last_vote_ms >= cutoff_ms);
            !cohorts.is_empty()
        });
        let cohorts = self.by_partition.values().flatten();
        self.count = cohorts.map(|cohort| cohort.hash_prefixes.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state_hash(number: u8) -> StateHash {
        StateHash([number; 16])
    }

    fn state_hashes(numbers: &[u8]) -> impl Iterator<Item = StateHash> {
        numbers.iter().copied().map(state_hash)
    }

    #[test]
    fn votes_are_tracked_until_removed() {
        let history = |votes_passed, first_vote_ms, last_vote_ms| VoteHistory {
            votes_passed,
            first_vote_ms,
            last_vote_ms,
        };
        let mut votes = TombstoneVotes::default();
        let (partition_a, partition_b) = (Partition(1), Partition(2));
        votes.insert(partition_a, history(1, 100, 100), state_hashes(&[1, 2, 3]));
        votes.insert(partition_a, history(1, 900, 900), state_hashes(&[4]));
        votes.insert(partition_b, history(2, 0, 500_000), state_hashes(&[1]));
        // Tombstones voted on within `COHORT_WINDOW_MS` of each other share the time of the latest
        // vote.
        assert_eq!(votes.history_of(partition_a, state_hash(2)), history(1, 100, 900));
        assert_eq!(votes.history_of(partition_b, state_hash(1)), history(2, 0, 500_000));
        assert_eq!(votes.history_of(partition_b, state_hash(2)), VoteHistory::default());
        votes.remove(partition_a, state_hashes(&[2, 9]));
        assert_eq!(votes.history_of(partition_a, state_hash(2)), VoteHistory::default());
        assert_eq!((votes.count, votes.is_full()), (4, false));
        votes.remove_older_than(1_000);
        assert_eq!(votes.history_of(partition_a, state_hash(1)), VoteHistory::default());
        assert_eq!(votes.count, 1);
    }
}
