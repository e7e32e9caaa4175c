//! An anti-entropy session, which syncs one Merkle tree with one peer.
//!
//! A session has one action in flight at a time and ignores unexpected responses. When it
//! completes, both replicas have the join of their initial states.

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

/// A replica pulls the entire partition if the peer has more than this many times as many items.
const PULL_SHARE: u64 = 2;
/// Below this many items, descending the Merkle tree costs no more than a full pull.
const PULL_ITEMS: u64 = 64;

/// The next action that an anti-entropy session needs its caller to perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Send this request to the peer.
    Ask(Ask),
    /// Submit this request to the local store, and pass the result to `on_leaves` or `on_rows`.
    Store(StoreRequest),
    /// Merge these rows into the local store, then call `on_stored`.
    Apply(Vec<(ItemKey, SiblingSet)>),
    /// Wait for the rate limit. A later tick resumes the session.
    Rest,
    /// The session has ended. `complete` is true if it synced all differences.
    End { complete: bool },
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Stage {
    /// The session has not started, or is waiting for the rate limit.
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
    /// Rows from the peer are being stored locally.
    Storing {
        wanted: Vec<ItemKey>,
        next: Next,
    },
    /// The next batch of rows for the peer is being read.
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
    /// Push the rows that the peer requested.
    Give {
        wanted: Vec<ItemKey>,
    },
}

/// The state of syncing one Merkle tree with one peer.
#[derive(Debug)]
pub struct Session {
    /// The peer and the tree being synced.
    pub about: Difference,
    width: u32,
    stage: Stage,
    /// Buckets that differ and have not been compared yet.
    buckets: VecDeque<u32>,
    /// Halved whenever the buckets hold too many items for one message.
    batch: usize,
    /// Whether a size limit caused some differences to be skipped.
    truncated: bool,
    begun_ms: u64,
    /// When the pending request times out, or the rate limit pause ends.
    due_ms: u64,
    /// Number of rows received from the peer.
    pub received: u64,
    pub given: u64,
    pub bytes: u64,
    unrested: u64,
}

impl Session {
    /// Creates a session with a peer whose tree differs and has `peer_items` items.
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

    /// Returns the session's start time on the monotonic clock.
    pub fn begun_ms(&self) -> u64 {
        self.begun_ms
    }

    /// Resumes a throttled session, or fails one that has timed out. Returns `None` if nothing is
    /// due.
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

    /// Restarts the timeout, because the pending action is still making progress.
    pub fn extend(&mut self, now_ms: u64) {
        self.due_ms = now_ms + ANSWER_TIMEOUT_MS;
    }

    /// Ends the session as incomplete after a peer or store failure.
    pub fn fail(&mut self) -> Action {
        self.stage = Stage::Over;
        Action::End { complete: false }
    }

    fn go_on(&mut self, next: Next, trees: &Trees, now_ms: u64) -> Action {
        // Rate limit: pause in proportion to the bytes transferred.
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
                // The local Merkle trees are being rebuilt. A later session will retry.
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

    /// Sends the local leaves of the current buckets to the peer. `leaves` must belong to this tree
    /// only. Returns `None` if no leaves were expected.
    pub fn on_leaves(&mut self, leaves: Vec<Leaf>, done: bool, now_ms: u64) -> Option<Action> {
        let Stage::Listing { buckets } = &mut self.stage else {
            return None;
        };
        let buckets = std::mem::take(buckets);
        if !done {
            if buckets.len() > 1 {
                // Too many leaves for one message: retry with half as many buckets.
                self.batch = (buckets.len() / 2).max(1);
                for bucket in buckets.into_iter().rev() {
                    self.buckets.push_front(bucket);
                }
                return Some(self.compare());
            }
            // A single bucket exceeds the limit. Skip the excess, and mark the session incomplete.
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

    /// Handles the peer's response. Returns `None` if it is unexpected in the current stage.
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
            // Ignore duplicate, late and unexpected responses.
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

    /// Continues once the received rows are stored. Returns `None` if none were being stored.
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

    /// Pushes a batch of rows that the store has read for the peer. Returns `None` if no rows were
    /// expected.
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
            // The store returns rows in request order.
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
