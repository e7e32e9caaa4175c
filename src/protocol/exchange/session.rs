//! A session: it brings one partition and class in line with one peer, step by step.
//!
//! Promises: a session wants one thing at a time, and each answer leads to the next; it passes over
//! answers that make no sense; when it ends complete, both sides hold the join of what they held
//! when it began.

use std::collections::VecDeque;

use super::{
    ANSWER_TIMEOUT_MS, Answer, Ask, BYTES_PER_SECOND, Difference, MAX_BATCH_BYTES, MAX_BRANCHES,
    MAX_BUCKETS, MAX_LEAVES, bytes_of,
};
use crate::effect::{Leaf, StoreRequest};
use crate::id::ItemKey;
use crate::sabotage::{Variant, broken};
use crate::siblings::{SiblingSet, StateHash};
use crate::trees::Trees;

/// A replica that has less than this share of the peer's items asks for all of them instead of only
/// those that differ.
const PULL_SHARE: u64 = 2;
/// Below this many items, a descent costs no more than a pull.
const PULL_ITEMS: u64 = 64;

/// What a session wants done next; one thing at a time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Ask the peer.
    Ask(Ask),
    /// Ask this node's store; the answer comes back by `on_leaves` or `on_rows`.
    Store(StoreRequest),
    /// Sync these rows into this node's store, then call `on_stored`.
    Apply(Vec<(ItemKey, SiblingSet)>),
    /// Nothing, until a tick after the end of the rest.
    Rest,
    /// The session is over. It is complete if it did all that it promises.
    End { complete: bool },
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Stage {
    /// The session has not begun, or rests.
    Ready(Next),
    Descending {
        level: u32,
    },
    Listing {
        buckets: Vec<u32>,
    },
    Comparing {
        leaves: Vec<(ItemKey, StateHash)>,
    },
    /// This node stores rows that the peer sent.
    Storing {
        wanted: Vec<ItemKey>,
        next: Next,
    },
    /// This node reads rows for the peer; the remaining ones wait.
    Reading {
        wanted: Vec<ItemKey>,
    },
    Giving {
        wanted: Vec<ItemKey>,
    },
    Pulling,
    Over,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Next {
    Pull {
        after: Option<ItemKey>,
    },
    Descend,
    Compare,
    /// Give the peer what it wants.
    Give {
        wanted: Vec<ItemKey>,
    },
}

/// The work on one partition and class with one peer.
#[derive(Debug)]
pub struct Session {
    /// The partition and class, and the peer.
    pub about: Difference,
    width: u32,
    stage: Stage,
    /// Buckets that differ and have not been compared yet.
    buckets: VecDeque<u32>,
    /// How many buckets are compared at once: fewer where buckets hold many items.
    batch: usize,
    /// Whether the session left something out because of its size.
    truncated: bool,
    begun_ms: u64,
    /// When the answer is overdue, or the rest ends.
    due_ms: u64,
    /// Rows that came from the peer, rows that went to it, and about how many bytes both had.
    pub received: u64,
    pub given: u64,
    pub bytes: u64,
    /// Bytes that were moved since the last rest.
    unrested: u64,
}

impl Session {
    /// A session with a peer whose tree differs and counts `theirs` items.
    pub fn new(about: Difference, trees: &Trees, theirs: u64, now_ms: u64) -> Self {
        let mine = trees.root(about.partition, about.class).map_or(0, |(_, items)| items);
        let pull = theirs > PULL_ITEMS && mine < theirs / PULL_SHARE;
        let next = if pull { Next::Pull { after: None } } else { Next::Descend };
        Session {
            about,
            width: trees.width(),
            stage: Stage::Ready(next),
            buckets: VecDeque::new(),
            batch: MAX_BUCKETS,
            truncated: false,
            begun_ms: now_ms,
            due_ms: now_ms,
            received: 0,
            given: 0,
            bytes: 0,
            unrested: 0,
        }
    }

    /// When it began.
    pub fn begun_ms(&self) -> u64 {
        self.begun_ms
    }

    /// Time passed: the session goes on after a rest, or gives up on an overdue answer.
    pub fn on_tick(&mut self, trees: &Trees, now_ms: u64) -> Option<Action> {
        if now_ms < self.due_ms {
            return None;
        }
        match std::mem::replace(&mut self.stage, Stage::Over) {
            Stage::Ready(next) => Some(self.go_on(next, trees, now_ms)),
            Stage::Over => None,
            _ => Some(self.fail()),
        }
    }

    /// The answer that the session waits for arrives piece by piece, so it waits on.
    pub fn extend(&mut self, now_ms: u64) {
        self.due_ms = now_ms + ANSWER_TIMEOUT_MS;
    }

    /// The peer could not be reached or refused, or the store failed.
    pub fn fail(&mut self) -> Action {
        self.stage = Stage::Over;
        Action::End { complete: false }
    }

    fn go_on(&mut self, next: Next, trees: &Trees, now_ms: u64) -> Action {
        // The rest is in proportion to what was moved.
        let pause_ms = self.unrested * 1000 / BYTES_PER_SECOND;
        if pause_ms > 0 {
            self.unrested = 0;
            self.due_ms = now_ms + pause_ms;
            self.stage = Stage::Ready(next);
            return Action::Rest;
        }
        self.due_ms = now_ms + ANSWER_TIMEOUT_MS;
        match next {
            Next::Pull { after } => {
                self.stage = Stage::Pulling;
                Action::Ask(Ask::Pull {
                    partition: self.about.partition,
                    class: self.about.class,
                    after,
                })
            }
            Next::Descend => self.descend(0, vec![0], trees),
            Next::Compare => self.compare(),
            Next::Give { wanted } => {
                let request = StoreRequest::ReadMany {
                    partition: self.about.partition,
                    keys: wanted.clone(),
                    max_bytes: MAX_BATCH_BYTES,
                };
                self.stage = Stage::Reading { wanted };
                Action::Store(request)
            }
        }
    }

    fn descend(&mut self, level: u32, mut nodes: Vec<u32>, trees: &Trees) -> Action {
        if nodes.len() > MAX_BRANCHES {
            nodes.truncate(MAX_BRANCHES);
            self.truncated = true;
        }
        let mut branches = Vec::with_capacity(nodes.len());
        for index in nodes {
            match trees.children(self.about.partition, self.about.class, level, index) {
                Some(children) => branches.push((index, children)),
                // This node is building its trees anew, so a later session does the work.
                None => return self.fail(),
            }
        }
        self.stage = Stage::Descending { level };
        Action::Ask(Ask::Branches {
            partition: self.about.partition,
            class: self.about.class,
            level,
            nodes: branches,
        })
    }

    fn compare(&mut self) -> Action {
        let count = self.batch.min(self.buckets.len());
        if count == 0 {
            self.stage = Stage::Over;
            return Action::End { complete: !self.truncated };
        }
        let buckets: Vec<u32> = self.buckets.drain(..count).collect();
        let request = StoreRequest::Leaves {
            partition: self.about.partition,
            buckets: buckets.clone(),
            width: self.width,
            limit: MAX_LEAVES,
        };
        self.stage = Stage::Listing { buckets };
        Action::Store(request)
    }

    /// The store returned this node's leaves in the buckets to compare, of this class only.
    pub fn on_leaves(&mut self, leaves: Vec<Leaf>, done: bool, now_ms: u64) -> Option<Action> {
        let Stage::Listing { buckets } = &mut self.stage else {
            return None;
        };
        let buckets = std::mem::take(buckets);
        if !done {
            if buckets.len() > 1 {
                // The buckets hold more than expected: the session compares fewer at a time.
                self.batch = (buckets.len() / 2).max(1);
                for bucket in buckets.into_iter().rev() {
                    self.buckets.push_front(bucket);
                }
                return Some(self.compare());
            }
            // The session does not compare what lies beyond, and ends incomplete.
            self.truncated = true;
        }
        let leaves: Vec<(ItemKey, StateHash)> =
            leaves.into_iter().filter_map(|leaf| leaf.hash.map(|hash| (leaf.key, hash))).collect();
        self.due_ms = now_ms + ANSWER_TIMEOUT_MS;
        self.stage = Stage::Comparing { leaves: leaves.clone() };
        Some(Action::Ask(Ask::Compare {
            partition: self.about.partition,
            class: self.about.class,
            width: self.width,
            buckets,
            leaves,
        }))
    }

    /// The peer answered.
    pub fn on_answer(&mut self, answer: Answer, trees: &Trees, now_ms: u64) -> Option<Action> {
        let stage = std::mem::replace(&mut self.stage, Stage::Over);
        let action = match (stage, answer) {
            (Stage::Descending { level }, Answer::Branches(differing)) => {
                self.due_ms = now_ms + ANSWER_TIMEOUT_MS;
                if level + 1 < trees.depth() {
                    if differing.is_empty() {
                        self.compare()
                    } else {
                        self.descend(level + 1, differing, trees)
                    }
                } else {
                    self.buckets.extend(differing);
                    self.compare()
                }
            }
            (Stage::Comparing { leaves }, Answer::Compared { wants, rows, more, .. }) => {
                self.truncated |= more;
                let wanted = wants
                    .into_iter()
                    .filter_map(|place| leaves.get(place as usize))
                    .map(|(key, _)| key.clone())
                    .collect();
                self.apply(rows, wanted, Next::Compare, trees, now_ms)
            }
            (Stage::Pulling, Answer::Pulled { rows, next }) => {
                let next = match next {
                    Some(after) => Next::Pull { after: Some(after) },
                    None => Next::Descend,
                };
                self.apply(rows, Vec::new(), next, trees, now_ms)
            }
            (Stage::Giving { wanted }, Answer::Given) => self.give(wanted, trees, now_ms),
            // An answer that is repeated or late, or that makes no sense.
            (stage, _) => {
                self.stage = stage;
                return None;
            }
        };
        Some(action)
    }

    fn apply(
        &mut self,
        rows: Vec<(ItemKey, SiblingSet)>,
        wanted: Vec<ItemKey>,
        next: Next,
        trees: &Trees,
        now_ms: u64,
    ) -> Action {
        self.note(&rows);
        self.received += rows.len() as u64;
        if rows.is_empty() {
            return self.after_storing(wanted, next, trees, now_ms);
        }
        self.due_ms = now_ms + ANSWER_TIMEOUT_MS;
        self.stage = Stage::Storing { wanted, next };
        Action::Apply(rows)
    }

    fn note(&mut self, rows: &[(ItemKey, SiblingSet)]) {
        let bytes = bytes_of(rows);
        self.bytes += bytes;
        self.unrested += bytes;
    }

    /// The store has all rows that the session had applied.
    pub fn on_stored(&mut self, trees: &Trees, now_ms: u64) -> Option<Action> {
        match std::mem::replace(&mut self.stage, Stage::Over) {
            Stage::Storing { wanted, next } => {
                Some(self.after_storing(wanted, next, trees, now_ms))
            }
            stage => {
                self.stage = stage;
                None
            }
        }
    }

    fn after_storing(
        &mut self,
        wanted: Vec<ItemKey>,
        next: Next,
        trees: &Trees,
        now_ms: u64,
    ) -> Action {
        if wanted.is_empty() || broken(Variant::ExchangeOneWay) {
            self.go_on(next, trees, now_ms)
        } else {
            self.go_on(Next::Give { wanted }, trees, now_ms)
        }
    }

    fn give(&mut self, wanted: Vec<ItemKey>, trees: &Trees, now_ms: u64) -> Action {
        let next = if wanted.is_empty() { Next::Compare } else { Next::Give { wanted } };
        self.go_on(next, trees, now_ms)
    }

    /// The store read the rows that the peer wants, or the first of them.
    pub fn on_rows(
        &mut self,
        rows: Vec<(ItemKey, SiblingSet)>,
        done: bool,
        trees: &Trees,
        now_ms: u64,
    ) -> Option<Action> {
        let Stage::Reading { wanted } = &mut self.stage else {
            return None;
        };
        let mut wanted = std::mem::take(wanted);
        match rows.last() {
            // The rows come in the order in which they were asked for.
            Some((last, _)) if !done => {
                let read = wanted.iter().position(|key| key == last);
                wanted.drain(..read.map_or(wanted.len(), |place| place + 1));
            }
            _ => wanted.clear(),
        }
        self.note(&rows);
        self.given += rows.len() as u64;
        if rows.is_empty() {
            return Some(self.give(wanted, trees, now_ms));
        }
        self.due_ms = now_ms + ANSWER_TIMEOUT_MS;
        self.stage = Stage::Giving { wanted };
        Some(Action::Ask(Ask::Give { partition: self.about.partition, rows }))
    }
}
