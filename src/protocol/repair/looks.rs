//! Tracks how many GC votes each tombstone has passed, in eight bytes per tombstone.
//!
//! A thousand items may expire per second, and each tombstone is tracked for twice `reap_after`. To
//! save memory, only a prefix of its state hash is stored, and tombstones that were voted on
//! together share one vote history. Tombstones with colliding prefixes share their votes. That is
//! harmless, because each vote compares full hashes.

use std::collections::BTreeMap;

use super::super::id::Partition;
use super::super::siblings::StateHash;

/// Maximum number of tracked tombstones (64 MiB): a little more than 1,000 per second for two
/// hours. Further tombstones wait until space is freed.
const MAX_LOOKS: usize = 8 << 20;
/// GC votes on a partition within this window are merged into one cohort, which takes the time of
/// the latest vote.
const TOGETHER_MS: u64 = 60_000;

/// The GC votes that a tombstone has passed so far.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Look {
    /// Number of votes in which all replicas agreed.
    pub agreed: u32,
    pub first_ms: u64,
    pub last_ms: u64,
}

/// Tombstones that were voted on together.
#[derive(Debug)]
struct Cohort {
    look: Look,
    /// Sorted 8-byte prefixes of the tombstones' state hashes.
    states: Vec<u64>,
}

/// Tombstones that have passed at least one GC vote, but not yet enough to be purged.
#[derive(Default, Debug)]
pub struct Looks {
    by_partition: BTreeMap<Partition, Vec<Cohort>>,
    count: usize,
}

fn beginning(state: StateHash) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&state.0[..8]);
    u64::from_be_bytes(first)
}

impl Looks {
    /// Returns whether the limit on tracked tombstones is reached.
    pub fn is_full(&self) -> bool {
        self.count >= MAX_LOOKS
    }

    /// Returns a tombstone's vote history, or an empty history if it is not tracked.
    pub fn of(&self, partition: Partition, state: StateHash) -> Look {
        let state = beginning(state);
        let mut cohorts = self.by_partition.get(&partition).into_iter().flatten();
        let found = cohorts.find(|cohort| cohort.states.binary_search(&state).is_ok());
        found.map(|cohort| cohort.look).unwrap_or_default()
    }

    /// Removes the vote history of the given tombstones.
    pub fn forget(&mut self, partition: Partition, states: impl Iterator<Item = StateHash>) {
        let Some(cohorts) = self.by_partition.get_mut(&partition) else {
            return;
        };
        let mut gone: Vec<u64> = states.map(beginning).collect();
        gone.sort_unstable();
        for cohort in cohorts.iter_mut() {
            let before = cohort.states.len();
            cohort.states.retain(|state| gone.binary_search(state).is_err());
            self.count -= before - cohort.states.len();
        }
        cohorts.retain(|cohort| !cohort.states.is_empty());
    }

    /// Records the vote history of tombstones that passed a vote. They must not be tracked already.
    pub fn note(
        &mut self,
        partition: Partition,
        look: Look,
        states: impl Iterator<Item = StateHash>,
    ) {
        let cohorts = self.by_partition.entry(partition).or_default();
        let is_near = |cohort: &Cohort| {
            let other = cohort.look;
            other.agreed == look.agreed
                && look.first_ms.abs_diff(other.first_ms) < TOGETHER_MS
                && look.last_ms.abs_diff(other.last_ms) < TOGETHER_MS
        };
        let place = cohorts.iter().position(is_near);
        let place = place.unwrap_or_else(|| {
            let states = Vec::new();
            cohorts.push(Cohort { look, states });
            cohorts.len() - 1
        });
        let cohort = &mut cohorts[place];
        // Merge conservatively: members must have run without a pause since the earliest vote, and
        // a full grace period must follow the latest.
        cohort.look.first_ms = cohort.look.first_ms.min(look.first_ms);
        cohort.look.last_ms = cohort.look.last_ms.max(look.last_ms);
        let before = cohort.states.len();
        cohort.states.extend(states.map(beginning));
        cohort.states.sort_unstable();
        self.count += cohort.states.len() - before;
    }

    /// Removes tombstones whose last vote was before `cutoff_ms`. They have since been overwritten
    /// or purged.
    pub fn forget_before(&mut self, time_ms: u64) {
        self.by_partition.retain(|_, cohorts| {
            cohorts.retain(|cohort| cohort.look.last_ms >= time_ms);
            !cohorts.is_empty()
        });
        let cohorts = self.by_partition.values().flatten();
        self.count = cohorts.map(|cohort| cohort.states.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(number: u8) -> StateHash {
        StateHash([number; 16])
    }

    fn states(numbers: &[u8]) -> impl Iterator<Item = StateHash> {
        numbers.iter().copied().map(state)
    }

    #[test]
    fn looks_are_remembered_until_they_are_forgotten() {
        let look = |agreed, first_ms, last_ms| Look { agreed, first_ms, last_ms };
        let mut looks = Looks::default();
        let (here, there) = (Partition(1), Partition(2));
        looks.note(here, look(1, 100, 100), states(&[1, 2, 3]));
        looks.note(here, look(1, 900, 900), states(&[4]));
        looks.note(there, look(2, 0, 500_000), states(&[1]));
        // Votes within the cohort window share the time of the latest one.
        assert_eq!(looks.of(here, state(2)), look(1, 100, 900));
        assert_eq!(looks.of(there, state(1)), look(2, 0, 500_000));
        assert_eq!(looks.of(there, state(2)), Look::default());
        looks.forget(here, states(&[2, 9]));
        assert_eq!(looks.of(here, state(2)), Look::default());
        assert_eq!((looks.count, looks.is_full()), (4, false));
        looks.forget_before(1_000);
        assert_eq!(looks.of(here, state(1)), Look::default());
        assert_eq!(looks.count, 1);
    }
}
