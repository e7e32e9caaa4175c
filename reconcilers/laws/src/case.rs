//! What the laws are tried on: siblings of sample values, and for data types the
//! histories of a few replicas.
//!
//! Promises: cases depend on the dice and on what the module answers, on nothing
//! else; no two writes of a case share a dot, as no two writes of a cluster do;
//! tombstones, equal times, equal values and equal keys with other values are
//! always among them.

use crate::dice::Dice;
use crate::mutate::{grow, mutate};
use crate::subject::{Dot, Item, Kind, Sibling};

/// How many samples are drawn: few enough that they meet in many pairs.
pub(crate) const SAMPLE_COUNT: u32 = 64;
/// How many values that came out of folds are kept to go in again.
const MAX_MERGE_RESULTS: usize = 64;
/// How many replicas a history has at most.
pub(crate) const MAX_REPLICAS: usize = 4;
/// The first cases are the plain ones that most mistakes already fail at.
const BASIC_CASES: u64 = 12;
/// One case in this many has large values.
const LARGE_CASE_ONE_IN: usize = 48;
/// One history in this many is long.
const LONG_HISTORY_ONE_IN: usize = 8;
/// How large the values of such a case are.
const LARGE_VALUE_SIZES: &[usize] = &[128, 256, 512, 1024, 2048, 4096, 8192, 24 << 10];

/// One thing to try.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Case {
    SiblingSet(SiblingSet),
    History(History),
}

/// Siblings as clients wrote them, sorted by dot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SiblingSet {
    pub item: Item,
    pub siblings: Vec<Sibling>,
    /// Whether the values are large on purpose, so that a limit proves nothing.
    pub is_large: bool,
}

/// What some replicas did, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct History {
    pub item: Item,
    pub steps: Vec<Step>,
    /// How far each replica's clock is ahead.
    pub clock_skew_us: [u64; MAX_REPLICAS],
    /// Which of the states on the way meet those at the end, by place.
    pub stale_states: Vec<usize>,
    /// How many of them are siblings for the other laws at most.
    pub max_final_siblings: usize,
}

/// One deed of one replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Step {
    pub replica: usize,
    pub action: Action,
    /// How much later than the step before; often not at all.
    pub delay_us: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Applies an operation.
    Apply(Vec<u8>),
    /// Takes in what that replica has.
    Merge(usize),
    /// Deletes the item.
    Delete,
}

/// The dot of the `counter`th write of one of the case's actors: sixteen bytes,
/// as the store's are.
pub(crate) fn dot(actor: usize, counter: u64) -> Dot {
    let mut bytes = vec![0; 16];
    bytes[7] = actor as u8 + 1;
    Dot { actor: bytes, counter }
}

/// The media type that a value has when nothing is unusual about it.
pub(crate) fn infer_content_type(value: Option<&[u8]>) -> String {
    let text = match value {
        None => "",
        Some(value) if crate::text::is_json(value) => "application/json",
        Some(_) => "application/octet-stream",
    };
    text.to_owned()
}

/// An item with nothing unusual about it.
pub(crate) fn default_item() -> Item {
    Item { table: "t".to_owned(), partition_key: b"k".to_vec(), sort_key: None }
}

fn random_item(rng: &mut Dice) -> Item {
    let keys: [&[u8]; 4] = [b"k", b"alice", b"\x00\xff", b"{\"a\":1}"];
    Item {
        table: (*rng.pick(&["t", "carts"])).to_owned(),
        partition_key: rng.pick(&keys).to_vec(),
        sort_key: rng.once_in(3).then(|| rng.pick(&keys).to_vec()),
    }
}

/// Times as they come: equal, near, and in real microseconds, so that a module
/// that counts in seconds or in 32 bits meets ties.
fn random_timestamps(rng: &mut Dice) -> [u64; 3] {
    const NOW_US: u64 = 1_790_000_000_000_000;
    match rng.below(6) {
        0 => [1, 1, 1],
        1 | 2 => [1, 2, 3],
        3 => [NOW_US, NOW_US, NOW_US + 1],
        // Whatever span a module calls near, two such steps are beyond it and
        // one is not, for some power of two.
        _ => {
            let step = 64 << rng.below(24);
            [NOW_US, NOW_US + step, NOW_US + 2 * step]
        }
    }
}

/// Draws cases.
pub(crate) struct CaseGenerator {
    /// What the module takes: its own samples first, then mutated ones.
    pub pool: Vec<Vec<u8>>,
    /// What it refuses: a few, so that it refuses them in every order.
    pub rejected: Vec<Vec<u8>>,
    /// What came out of folds.
    pub merge_results: Vec<Vec<u8>>,
    pub kind: Kind,
    pub max_siblings: usize,
}

impl CaseGenerator {
    /// Keeps what a fold gave, to be folded with other things later.
    pub fn add_merge_result(&mut self, rng: &mut Dice, value: Vec<u8>) {
        if self.merge_results.len() < MAX_MERGE_RESULTS {
            self.merge_results.push(value);
        } else {
            let at = rng.below(MAX_MERGE_RESULTS);
            self.merge_results[at] = value;
        }
    }

    /// The next case.
    pub fn case(&self, rng: &mut Dice, number: u64) -> Case {
        if self.kind.takes_operations() {
            return Case::History(self.history(rng));
        }
        if number < BASIC_CASES {
            return Case::SiblingSet(self.basic_case(rng, number));
        }
        if rng.once_in(LARGE_CASE_ONE_IN) {
            return Case::SiblingSet(self.large_case(rng));
        }
        Case::SiblingSet(self.siblings(rng))
    }

    /// Siblings of these values, at these times, each by another actor.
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

    /// The plain cases: a pair, a pair at one time, the same twice, a deletion
    /// before, between and after, and three of them.
    fn basic_case(&self, rng: &mut Dice, number: u64) -> SiblingSet {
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

    fn value(&self, rng: &mut Dice, siblings: &[Sibling]) -> Option<Vec<u8>> {
        match rng.below(16) {
            0 | 1 => None,
            2 | 3 if !siblings.is_empty() => rng.pick(siblings).value.clone(),
            // Equal keys, other values.
            4 | 5 if !siblings.is_empty() => {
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

    fn siblings(&self, rng: &mut Dice) -> SiblingSet {
        const TYPES: &[&str] = &[
            "",
            "application/json",
            "text/plain",
            "text/plain; charset=utf-8",
            "application/octet-stream",
            "application/vnd.example+json",
        ];
        // Mostly two or three: small cases find most of what there is to find,
        // and five siblings have 120 orders.
        let counts = [1, 2, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3, 3, 4, 4, 5];
        let count = (*rng.pick(&counts)).min(self.max_siblings);
        let times = random_timestamps(rng);
        // Times by turns: three siblings then have three.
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

    fn large_case(&self, rng: &mut Dice) -> SiblingSet {
        let bytes = *rng.pick(LARGE_VALUE_SIZES);
        let count = 2 + rng.below(2);
        let values = (0..count)
            .map(|_| {
                let value = rng.pick(&self.pool).clone();
                (Some(grow(rng, &value, bytes)), 1 + rng.below(2) as u64)
            })
            .collect();
        SiblingSet { item: random_item(rng), siblings: Self::to_siblings(values), is_large: true }
    }

    fn history(&self, rng: &mut Dice) -> History {
        // An item of a strict table has one state, on which operations follow each other.
        let is_strict = self.kind == Kind::Strict;
        let replicas = match is_strict {
            true => 1,
            false => 2 + rng.below(MAX_REPLICAS - 1),
        };
        // What is bounded, and forgets, shows only after a while.
        let steps_per_replica = if rng.once_in(LONG_HISTORY_ONE_IN) { 12 } else { 3 };
        let count = 2 + rng.below(steps_per_replica * replicas);
        // Some histories use few operations, so that they collide.
        let operation_count = 1 + rng.below(self.pool.len());
        let step = |rng: &mut Dice| {
            let replica = rng.below(replicas);
            let other = match is_strict {
                true => replica,
                false => (replica + 1 + rng.below(replicas - 1)) % replicas,
            };
            let action = match rng.below(16) {
                0 => Action::Delete,
                1..=4 if !is_strict => Action::Merge(other),
                _ => {
                    let operation = &self.pool[rng.below(operation_count)];
                    let operation = match rng.below(16) {
                        0 => mutate(rng, operation, &self.pool),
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
