//! Generates test cases: sets of siblings for reconcilers, and replica histories for data types.
//!
//! Cases depend only on the seed and the module's results. Dots are unique within a case, as in a
//! cluster. The cases always include tombstones, equal timestamps, equal values, and equal keys
//! with different values.

use std::ops::Range;

use crate::dice::SampleRng;
use crate::mutate::{grow, grow_collection, mutate, vary};
use crate::subject::{Dot, Item, Kind, Sibling};

/// The number of samples to generate, small enough that many pairs get tested.
pub(crate) const SAMPLE_COUNT: u32 = 64;
/// The maximum number of merge results retained as inputs for later cases.
const MAX_MERGE_RESULTS: usize = 64;
/// The maximum number of replicas in a history.
pub(crate) const MAX_REPLICAS: usize = 4;
/// The number of fixed, simple cases that run first. They catch most bugs.
const BASIC_CASES: u64 = 12;
/// One case in this many has large values.
const LARGE_CASE_ONE_IN: usize = 48;
/// One history in this many is long.
const LONG_HISTORY_ONE_IN: usize = 8;
/// The value sizes used in cases with large values.
const LARGE_VALUE_SIZES: &[usize] = &[128, 256, 512, 1024, 2048, 4096, 8192, 24 << 10];
/// A large value's size is at most this times the case number. A slow module runs only the first few
/// dozen cases, and one case of the largest size could exhaust its fuel budget.
const LARGE_VALUE_BYTES_PER_CASE: u64 = 64;
/// Large collections are tested after each of these cases: late enough for simple bugs to get small
/// counterexamples, and before an expensive module exhausts the fuel budget.
const EARLY_COLLECTION_CASES: Range<u64> = 30..50;
/// They are also tested after one in this many cases, which bounds their share of the time.
const COLLECTION_INTERVAL: u64 = 50;
/// The entries added to a collection that is merged with itself. Such a case takes few calls, so it
/// can exceed common caps such as 10 and 100.
const SINGLE_COLLECTION_SIZES: [usize; 2] = [12, 120];
/// The entries added to each of several collections that are merged.
const MERGED_COLLECTION_SIZES: &[usize] = &[2, 4, 8, 16];
/// The number of varied operations that fill a data type's collections.
const FILL_OPERATIONS: usize = 24;

/// A test case for the law check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Case {
    SiblingSet(SiblingSet),
    History(History),
}

/// A test case of client-written siblings, sorted by dot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SiblingSet {
    pub item: Item,
    pub siblings: Vec<Sibling>,
    /// Whether the values are deliberately large, so that exceeding a limit is not a violation.
    pub is_large: bool,
}

/// A sequence of actions on the replicas of one item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct History {
    pub item: Item,
    pub steps: Vec<Step>,
    /// How far each replica's clock is ahead.
    pub clock_skew_us: [u64; MAX_REPLICAS],
    /// Indexes of intermediate states to merge with the final states.
    pub stale_states: Vec<usize>,
    /// The maximum number of states on which the merge laws are checked at the end.
    pub max_final_siblings: usize,
}

/// One action on one replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Step {
    pub replica: usize,
    pub action: Action,
    /// The time since the previous step, often zero.
    pub delay_us: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Applies an operation.
    Apply(Vec<u8>),
    /// Merges in the state of the replica with this index.
    Merge(usize),
    /// Deletes the item.
    Delete,
}

/// Returns the dot of an actor's `counter`th write. The actor id has 16 bytes, as in a cluster.
pub(crate) fn dot(actor: usize, counter: u64) -> Dot {
    let mut bytes = vec![0; 16];
    bytes[7] = actor as u8 + 1;
    Dot { actor: bytes, counter }
}

/// Infers the content type from a value's bytes.
pub(crate) fn infer_content_type(value: Option<&[u8]>) -> String {
    let text = match value {
        None => "",
        Some(value) if crate::text::is_json(value) => "application/json",
        Some(_) => "application/octet-stream",
    };
    text.to_owned()
}

/// Returns the sibling of an item that has no other.
pub(crate) fn only_sibling(value: &[u8]) -> Sibling {
    Sibling {
        value: Some(value.to_vec()),
        content_type: infer_content_type(Some(value)),
        written_at_us: 1,
        dot: dot(0, 1),
    }
}

pub(crate) fn default_item() -> Item {
    Item { table: "t".to_owned(), partition_key: b"k".to_vec(), sort_key: None }
}

fn random_item(rng: &mut SampleRng) -> Item {
    let keys: [&[u8]; 4] = [b"k", b"alice", b"\x00\xff", b"{\"a\":1}"];
    Item {
        table: (*rng.pick(&["t", "carts"])).to_owned(),
        partition_key: rng.pick(&keys).to_vec(),
        sort_key: rng.once_in(3).then(|| rng.pick(&keys).to_vec()),
    }
}

/// Generates three timestamps that are equal, close or realistically large, to expose modules that
/// truncate them to seconds or 32 bits.
fn random_timestamps(rng: &mut SampleRng) -> [u64; 3] {
    const NOW_US: u64 = 1_790_000_000_000_000;
    match rng.below(6) {
        0 => [1, 1, 1],
        1 | 2 => [1, 2, 3],
        3 => [NOW_US, NOW_US, NOW_US + 1],
        // Catch modules that treat timestamps within some tolerance as equal. For the right power
        // of two, adjacent timestamps then compare equal while the first and last do not, which
        // makes the merge depend on grouping.
        _ => {
            let step = 64 << rng.below(24);
            [NOW_US, NOW_US + step, NOW_US + 2 * step]
        }
    }
}

/// Generates test cases from a pool of samples.
pub(crate) struct CaseGenerator {
    /// Values that the module accepts: its own samples, followed by mutations.
    pub pool: Vec<Vec<u8>>,
    /// A few values that the module rejects, to check that it does so in every order.
    pub rejected: Vec<Vec<u8>>,
    /// Results of earlier merges.
    pub merge_results: Vec<Vec<u8>>,
    pub kind: Kind,
    pub max_siblings: usize,
    /// If false, cases use only the samples and the results of their merges.
    pub allows_mutation: bool,
}

impl Case {
    /// Returns the values or operations that clients wrote.
    pub fn inputs(&self) -> Vec<&Vec<u8>> {
        match self {
            Case::SiblingSet(set) => {
                set.siblings.iter().flat_map(|sibling| &sibling.value).collect()
            }
            Case::History(history) => (history.steps.iter())
                .filter_map(|step| match &step.action {
                    Action::Apply(operation) => Some(operation),
                    Action::Merge(_) | Action::Delete => None,
                })
                .collect(),
        }
    }
}

impl CaseGenerator {
    /// Retains a merge result as an input for later cases.
    pub fn add_merge_result(&mut self, rng: &mut SampleRng, value: Vec<u8>) {
        if self.merge_results.len() < MAX_MERGE_RESULTS {
            self.merge_results.push(value);
        } else {
            let at = rng.below(MAX_MERGE_RESULTS);
            self.merge_results[at] = value;
        }
    }

    /// Generates test case `number`.
    pub fn case(&self, rng: &mut SampleRng, number: u64) -> Case {
        if self.kind.takes_operations() {
            return Case::History(self.history(rng));
        }
        if number < BASIC_CASES {
            return Case::SiblingSet(self.basic_case(rng, number));
        }
        if self.allows_mutation && rng.once_in(LARGE_CASE_ONE_IN) {
            return Case::SiblingSet(self.large_case(rng, number));
        }
        Case::SiblingSet(self.siblings(rng))
    }

    /// Generates the cases with large collections that follow case `number`, if any. They expose
    /// merges that truncate a collection, which small samples never fill.
    pub fn collection_cases(&self, rng: &mut SampleRng, number: u64) -> Vec<Case> {
        let is_due = EARLY_COLLECTION_CASES.contains(&number)
            || (number + 1).is_multiple_of(COLLECTION_INTERVAL);
        if !is_due || !self.allows_mutation {
            return Vec::new();
        }
        if self.kind.takes_operations() {
            return vec![Case::History(self.filling_history(rng))];
        }
        let merged =
            ((2 + rng.below(2)).min(self.max_siblings), *rng.pick(MERGED_COLLECTION_SIZES));
        let shapes =
            SINGLE_COLLECTION_SIZES.into_iter().map(|entries| (1, entries)).chain([merged]);
        let case = |(count, entries)| {
            let sample = rng.pick(&self.pool);
            // Grow the same collection in every sibling.
            let selector = rng.below(usize::MAX);
            let values =
                (0..count).map(|_| (Some(grow_collection(rng, sample, selector, entries)), 1));
            let siblings = Self::to_siblings(values.collect());
            Case::SiblingSet(SiblingSet { item: default_item(), siblings, is_large: true })
        };
        shapes.map(case).collect()
    }

    /// Generates a history that starts with many variants of one operation on one replica.
    fn filling_history(&self, rng: &mut SampleRng) -> History {
        let operation = rng.pick(&self.pool);
        let mut history = self.history(rng);
        let fill = (0..FILL_OPERATIONS).map(|_| Step {
            replica: 0,
            action: Action::Apply(vary(rng, operation)),
            delay_us: 1,
        });
        history.steps.splice(..0, fill);
        // Checking more siblings of this size would dominate the run time.
        history.max_final_siblings = history.max_final_siblings.min(3);
        history
    }

    /// Creates one sibling per value and timestamp, each from a different actor.
    fn to_siblings(values: Vec<(Option<Vec<u8>>, u64)>) -> Vec<Sibling> {
        values
            .into_iter()
            .enumerate()
            .map(|(actor, (value, written_at_us))| Sibling {
                content_type: infer_content_type(value.as_deref()),
                value,
                written_at_us,
                dot: dot(actor, 1),
            })
            .collect()
    }

    /// Returns a fixed, simple case: pairs, timestamp ties, duplicates, tombstones in each
    /// position, or triples.
    fn basic_case(&self, rng: &mut SampleRng, number: u64) -> SiblingSet {
        let [x, y, z] = [(), (), ()].map(|()| Some(rng.pick(&self.pool).clone()));
        let values = match number {
            0 => vec![(x, 1)],
            1 => vec![(x, 1), (y, 2)],
            2 => vec![(x, 2), (y, 1)],
            3 => vec![(x, 1), (y, 1)],
            4 => vec![(x.clone(), 1), (x, 1)],
            5 => vec![(x, 1), (None, 2)],
            6 => vec![(None, 1), (x, 2), (y, 2)],
            7 => vec![(None, 1), (None, 1)],
            8 => vec![(x, 1), (None, 3), (y, 2)],
            9 => vec![(x.clone(), 1), (x, 2), (y, 3)],
            10 => vec![(x, 1), (y, 1), (z, 1)],
            _ => vec![(x, 3), (y, 1), (z, 2)],
        };
        SiblingSet { item: default_item(), siblings: Self::to_siblings(values), is_large: false }
    }

    fn value(&self, rng: &mut SampleRng, siblings: &[Sibling]) -> Option<Vec<u8>> {
        match rng.below(16) {
            0 | 1 => None,
            2 | 3 if !siblings.is_empty() => rng.pick(siblings).value.clone(),
            // Mutate another sibling's value to get equal keys with different values.
            4 | 5 if !siblings.is_empty() && self.allows_mutation => {
                let base = rng.pick(siblings).value.clone();
                base.map(|base| mutate(rng, &base, &self.pool))
            }
            6 | 7 if !self.merge_results.is_empty() => Some(rng.pick(&self.merge_results).clone()),
            8 if !self.rejected.is_empty() && rng.once_in(4) => {
                Some(rng.pick(&self.rejected).clone())
            }
            _ => Some(rng.pick(&self.pool).clone()),
        }
    }

    fn siblings(&self, rng: &mut SampleRng) -> SiblingSet {
        const TYPES: &[&str] = &[
            "",
            "application/json",
            "text/plain",
            "text/plain; charset=utf-8",
            "application/octet-stream",
            "application/vnd.example+json",
        ];
        // Prefer two or three siblings: small cases find most bugs, and five siblings have 120
        // permutations.
        let counts = [1, 2, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3, 3, 4, 4, 5];
        let count = (*rng.pick(&counts)).min(self.max_siblings);
        let times = random_timestamps(rng);
        // Assign timestamps round-robin, so that three siblings use all three.
        let time_offset = rng.below(3);
        let mixes_types = rng.once_in(4);
        let mut siblings: Vec<Sibling> = Vec::new();
        for counter in 1..=count {
            let value = self.value(rng, &siblings);
            let content_type = if mixes_types && value.is_some() {
                (*rng.pick(TYPES)).to_owned()
            } else {
                infer_content_type(value.as_deref())
            };
            siblings.push(Sibling {
                value,
                content_type,
                written_at_us: times[(time_offset + counter) % 3],
                dot: dot(rng.below(3), counter as u64),
            });
        }
        if rng.once_in(3) {
            for sibling in &mut siblings {
                sibling.written_at_us = *rng.pick(&times);
            }
        }
        siblings.sort_by(|one, other| one.dot.cmp(&other.dot));
        SiblingSet { item: random_item(rng), siblings, is_large: false }
    }

    fn large_case(&self, rng: &mut SampleRng, number: u64) -> SiblingSet {
        let max_bytes = usize::try_from(number.saturating_mul(LARGE_VALUE_BYTES_PER_CASE));
        let bytes = max_bytes.unwrap_or(usize::MAX).min(*rng.pick(LARGE_VALUE_SIZES));
        let count = 2 + rng.below(2);
        let values = (0..count)
            .map(|_| {
                let value = rng.pick(&self.pool).clone();
                (Some(grow(rng, &value, bytes)), 1 + rng.below(2) as u64)
            })
            .collect();
        SiblingSet { item: random_item(rng), siblings: Self::to_siblings(values), is_large: true }
    }

    fn history(&self, rng: &mut SampleRng) -> History {
        // A strict table applies operations serially to a single state.
        let is_strict = self.kind == Kind::Strict;
        let replicas = if is_strict { 1 } else { 2 + rng.below(MAX_REPLICAS - 1) };
        // Bugs in states that evict old entries show only in long histories.
        let steps_per_replica = if rng.once_in(LONG_HISTORY_ONE_IN) { 12 } else { 3 };
        let count = 2 + rng.below(steps_per_replica * replicas);
        // Some histories use few operations, so that they collide.
        let operation_count = 1 + rng.below(self.pool.len());
        let step = |rng: &mut SampleRng| {
            let replica = rng.below(replicas);
            let other = if is_strict {
                replica
            } else {
                (replica + 1 + rng.below(replicas - 1)) % replicas
            };
            let action = match rng.below(16) {
                0 => Action::Delete,
                1..=4 if !is_strict => Action::Merge(other),
                _ => {
                    let operation = &self.pool[rng.below(operation_count)];
                    let operation = match rng.below(16) {
                        0 if self.allows_mutation => mutate(rng, operation, &self.pool),
                        _ => operation.clone(),
                    };
                    Action::Apply(operation)
                }
            };
            Step { replica, action, delay_us: rng.below(2) as u64 }
        };
        let steps = (0..count).map(|_| step(rng)).collect();
        let mut clock_skew_us = [0; MAX_REPLICAS];
        if rng.once_in(2) {
            for skew in &mut clock_skew_us {
                *skew = rng.below(6) as u64;
            }
        }
        History {
            item: random_item(rng),
            steps,
            clock_skew_us,
            stale_states: (0..rng.below(3)).map(|_| rng.below(1 << 16)).collect(),
            max_final_siblings: (*rng.pick(&[2, 3, 3, 3, 3, 3, 4, 5])).min(self.max_siblings),
        }
    }
}
