//! How often all owners have agreed on each tombstone, in eight bytes for each.
//!
//! A thousand items may end in a second, and the node remembers each tombstone for two
//! `reap_after`s. So it keeps only the beginning of the hash of a tombstone's state, and tombstones
//! that were voted on together share the rest. Two tombstones with the same beginning share their
//! votes, which does no harm: the owners vote on whole hashes each time.

use std::collections::BTreeMap;

use super::super::id::Partition;
use super::super::siblings::StateHash;

/// How many tombstones are remembered at most: a thousand a second for two hours, and some more,
/// which takes 64 MiB. Further ones wait until others are forgotten.
const MAX_LOOKS: usize = 8 << 20;
/// Votes of a partition that are this close together count as one, with the time of the last.
const TOGETHER_MS: u64 = 60_000;

/// The votes about a tombstone so far.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Look {
    /// How often all owners agreed.
    pub agreed: u32,
    pub first_ms: u64,
    pub last_ms: u64,
}

/// Tombstones that were voted on together.
#[derive(Debug)]
struct Cohort {
    look: Look,
    /// The beginnings of the hashes of their states, in order.
    states: Vec<u64>,
}

/// The tombstones that all owners have agreed on, but not often enough.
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
    /// Whether there is no room for more.
    pub fn is_full(&self) -> bool {
        self.count >= MAX_LOOKS
    }

    /// The votes about a tombstone so far; the default if there were none.
    pub fn of(&self, partition: Partition, state: StateHash) -> Look {
        let state = beginning(state);
        let mut cohorts = self.by_partition.get(&partition).into_iter().flatten();
        let found = cohorts.find(|cohort| cohort.states.binary_search(&state).is_ok());
        found.map(|cohort| cohort.look).unwrap_or_default()
    }

    /// Forgets the votes about these tombstones.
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

    /// All owners agreed on these tombstones, about which no votes are noted.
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
        // The earliest and the latest time count: members must have been awake since the first, and
        // a whole wait follows the last.
        cohort.look.first_ms = cohort.look.first_ms.min(look.first_ms);
        cohort.look.last_ms = cohort.look.last_ms.max(look.last_ms);
        let before = cohort.states.len();
        cohort.states.extend(states.map(beginning));
        cohort.states.sort_unstable();
        self.count += cohort.states.len() - before;
    }

    /// Forgets the votes about tombstones whose last vote was before this time: they have changed
    /// since, or are gone.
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
        // Votes close to one another wait as long as the last of them.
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
