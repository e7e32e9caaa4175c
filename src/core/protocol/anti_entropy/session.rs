//! An anti-entropy session, which syncs one Merkle tree with one peer.
//!
//! A session has one action in flight at a time and ignores unexpected responses. When it
//! completes, both replicas have the join of their initial states.

use std::collections::VecDeque;

use kinfold_causality::id::ItemKey;
use kinfold_causality::planted_bugs::{PlantedBug, is_planted};
use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::{
    AntiEntropyRequest, AntiEntropyResponse, MAX_BATCH_BYTES, MAX_BRANCHES_PER_MESSAGE,
    MAX_BUCKETS_PER_MESSAGE, MAX_LEAVES_PER_MESSAGE, RESPONSE_TIMEOUT_MS, SESSION_BYTES_PER_SECOND,
    SyncTarget, estimate_rows_bytes,
};
use crate::effect::{MerkleLeaf, StoreRequest};
use crate::trees::MerkleTrees;

/// A replica pulls the entire partition if the peer's item count exceeds the local count by more
/// than this factor.
const FULL_PULL_RATIO: u64 = 2;
/// Below this many items, descending the Merkle tree costs no more than a full pull.
const FULL_PULL_MIN_ITEMS: u64 = 64;

/// The next action that an anti-entropy session needs its caller to perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SessionAction {
    /// Send this request to the peer.
    SendRequest(AntiEntropyRequest),
    /// Submit this request to the local store, and pass the result to `on_leaves` or `on_rows`.
    Store(StoreRequest),
    /// Merge these rows into the local store, then call `on_stored`.
    Apply(Vec<(ItemKey, SiblingSet)>),
    /// Wait for the rate limit. A later tick resumes the session.
    Throttle,
    /// The session has ended. `complete` is true if it synced all differences.
    End { complete: bool },
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum SessionStage {
    /// The session has not started, or is waiting for the rate limit.
    Ready(NextStep),
    ComparingBranches {
        level: u32,
    },
    ReadingLeaves {
        buckets: Vec<u32>,
    },
    ComparingLeaves {
        leaves: Vec<(ItemKey, StateHash)>,
    },
    /// Rows from the peer are being stored locally.
    StoringRows {
        keys_to_push: Vec<ItemKey>,
        next: NextStep,
    },
    /// The next batch of rows for the peer is being read.
    ReadingRows {
        keys_to_push: Vec<ItemKey>,
    },
    PushingRows {
        keys_to_push: Vec<ItemKey>,
    },
    PullingRows,
    Finished,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum NextStep {
    Pull {
        after: Option<ItemKey>,
    },
    Descend,
    Compare,
    /// Push the rows that the peer requested.
    Push {
        keys_to_push: Vec<ItemKey>,
    },
}

/// The state of syncing one Merkle tree with one peer.
#[derive(Debug)]
pub struct AntiEntropySession {
    /// The peer and the tree being synced.
    pub target: SyncTarget,
    tree_width: u32,
    stage: SessionStage,
    /// Buckets that differ and have not been compared yet.
    buckets: VecDeque<u32>,
    /// Number of Merkle buckets to compare per message. Halved whenever the buckets hold too many
    /// items for one message.
    buckets_per_batch: usize,
    /// Whether a size limit caused some differences to be skipped.
    skipped_differences: bool,
    started_ms: u64,
    /// When the pending request times out, or the rate limit pause ends.
    deadline_ms: u64,
    /// Number of rows received from the peer.
    pub rows_received: u64,
    pub rows_sent: u64,
    pub bytes_transferred: u64,
    bytes_since_pause: u64,
}

impl AntiEntropySession {
    /// Creates a session with a peer whose Merkle tree differs from the local tree and has
    /// `peer_item_count` items.
    pub fn new(target: SyncTarget, trees: &MerkleTrees, peer_item_count: u64, now_ms: u64) -> Self {
        let local_item_count =
            trees.root(target.partition, target.replication_factor).map_or(0, |(_, items)| items);
        let needs_full_pull = peer_item_count > FULL_PULL_MIN_ITEMS
            && local_item_count < peer_item_count / FULL_PULL_RATIO;
        let first_step =
            if needs_full_pull { NextStep::Pull { after: None } } else { NextStep::Descend };
        AntiEntropySession {
            target,
            tree_width: trees.width(),
            stage: SessionStage::Ready(first_step),
            buckets: VecDeque::new(),
            buckets_per_batch: MAX_BUCKETS_PER_MESSAGE,
            skipped_differences: false,
            started_ms: now_ms,
            deadline_ms: now_ms,
            rows_received: 0,
            rows_sent: 0,
            bytes_transferred: 0,
            bytes_since_pause: 0,
        }
    }

    /// Returns the session's start time on the monotonic clock.
    pub fn started_ms(&self) -> u64 {
        self.started_ms
    }

    /// Resumes a throttled session, or fails one that has timed out. Returns `None` if nothing is
    /// due.
    pub fn on_tick(&mut self, trees: &MerkleTrees, now_ms: u64) -> Option<SessionAction> {
        if now_ms < self.deadline_ms {
            return None;
        }
        match std::mem::replace(&mut self.stage, SessionStage::Finished) {
            SessionStage::Ready(next_step) => Some(self.run_step(next_step, trees, now_ms)),
            SessionStage::Finished => None,
            _ => Some(self.fail()),
        }
    }

    /// Restarts the timeout, because the pending action is still making progress.
    pub fn extend_deadline(&mut self, now_ms: u64) {
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
    }

    /// Ends the session as incomplete after a peer or store failure.
    pub fn fail(&mut self) -> SessionAction {
        self.stage = SessionStage::Finished;
        SessionAction::End { complete: false }
    }

    fn run_step(&mut self, next_step: NextStep, trees: &MerkleTrees, now_ms: u64) -> SessionAction {
        // Rate limit: pause in proportion to the bytes transferred.
        let pause_ms = self.bytes_since_pause * 1000 / SESSION_BYTES_PER_SECOND;
        if pause_ms > 0 {
            self.bytes_since_pause = 0;
            self.deadline_ms = now_ms + pause_ms;
            self.stage = SessionStage::Ready(next_step);
            return SessionAction::Throttle;
        }
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        match next_step {
            NextStep::Pull { after } => {
                self.stage = SessionStage::PullingRows;
                SessionAction::SendRequest(AntiEntropyRequest::PullRows {
                    partition: self.target.partition,
                    class: self.target.replication_factor,
                    after,
                })
            }
            NextStep::Descend => self.compare_tree_level(0, vec![0], trees),
            NextStep::Compare => self.compare_next_buckets(),
            NextStep::Push { keys_to_push } => {
                let request = StoreRequest::ReadMany {
                    partition: self.target.partition,
                    keys: keys_to_push.clone(),
                    max_bytes: MAX_BATCH_BYTES,
                };
                self.stage = SessionStage::ReadingRows { keys_to_push };
                SessionAction::Store(request)
            }
        }
    }

    fn compare_tree_level(
        &mut self,
        level: u32,
        mut nodes: Vec<u32>,
        trees: &MerkleTrees,
    ) -> SessionAction {
        if nodes.len() > MAX_BRANCHES_PER_MESSAGE {
            nodes.truncate(MAX_BRANCHES_PER_MESSAGE);
            self.skipped_differences = true;
        }
        let mut branches = Vec::with_capacity(nodes.len());
        for index in nodes {
            match trees.children(
                self.target.partition,
                self.target.replication_factor,
                level,
                index,
            ) {
                Some(children) => branches.push((index, children)),
                // Fail the session: the local Merkle trees are being rebuilt. A later session will
                // retry.
                None => return self.fail(),
            }
        }
        self.stage = SessionStage::ComparingBranches { level };
        SessionAction::SendRequest(AntiEntropyRequest::CompareBranches {
            partition: self.target.partition,
            class: self.target.replication_factor,
            level,
            nodes: branches,
        })
    }

    fn compare_next_buckets(&mut self) -> SessionAction {
        let count = self.buckets_per_batch.min(self.buckets.len());
        if count == 0 {
            self.stage = SessionStage::Finished;
            return SessionAction::End { complete: !self.skipped_differences };
        }
        let buckets: Vec<u32> = self.buckets.drain(..count).collect();
        let request = StoreRequest::ReadBucketLeaves {
            partition: self.target.partition,
            buckets: buckets.clone(),
            width: self.tree_width,
            limit: MAX_LEAVES_PER_MESSAGE,
        };
        self.stage = SessionStage::ReadingLeaves { buckets };
        SessionAction::Store(request)
    }

    /// Sends the local leaves of the current buckets to the peer. `leaves` must belong to this tree
    /// only. Returns `None` if no leaves were expected.
    pub fn on_leaves(
        &mut self,
        leaves: Vec<MerkleLeaf>,
        is_last_batch: bool,
        now_ms: u64,
    ) -> Option<SessionAction> {
        let SessionStage::ReadingLeaves { buckets } = &mut self.stage else {
            return None;
        };
        let buckets = std::mem::take(buckets);
        if !is_last_batch {
            if buckets.len() > 1 {
                // Too many leaves for one message: retry with half as many buckets.
                self.buckets_per_batch = (buckets.len() / 2).max(1);
                for bucket in buckets.into_iter().rev() {
                    self.buckets.push_front(bucket);
                }
                return Some(self.compare_next_buckets());
            }
            // A single Merkle bucket has more leaves than fit in one message. Skip the remaining
            // leaves and mark the session incomplete.
            self.skipped_differences = true;
        }
        let leaves: Vec<(ItemKey, StateHash)> =
            leaves.into_iter().filter_map(|leaf| leaf.hash.map(|hash| (leaf.key, hash))).collect();
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        self.stage = SessionStage::ComparingLeaves { leaves: leaves.clone() };
        Some(SessionAction::SendRequest(AntiEntropyRequest::CompareLeaves {
            partition: self.target.partition,
            class: self.target.replication_factor,
            width: self.tree_width,
            buckets,
            leaves,
        }))
    }

    /// Handles the peer's response. Returns `None` if it is unexpected in the current stage.
    pub fn on_response(
        &mut self,
        response: AntiEntropyResponse,
        trees: &MerkleTrees,
        now_ms: u64,
    ) -> Option<SessionAction> {
        let stage = std::mem::replace(&mut self.stage, SessionStage::Finished);
        let action = match (stage, response) {
            (
                SessionStage::ComparingBranches { level },
                AntiEntropyResponse::DifferingBranches(differing_indexes),
            ) => {
                self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
                if level + 1 < trees.depth() {
                    if differing_indexes.is_empty() {
                        self.compare_next_buckets()
                    } else {
                        self.compare_tree_level(level + 1, differing_indexes, trees)
                    }
                } else {
                    self.buckets.extend(differing_indexes);
                    self.compare_next_buckets()
                }
            }
            (
                SessionStage::ComparingLeaves { leaves },
                AntiEntropyResponse::LeafDiff { needed_indexes, rows, has_more, .. },
            ) => {
                self.skipped_differences |= has_more;
                let keys_to_push = needed_indexes
                    .into_iter()
                    .filter_map(|index| leaves.get(index as usize))
                    .map(|(key, _)| key.clone())
                    .collect();
                self.store_received_rows(rows, keys_to_push, NextStep::Compare, trees, now_ms)
            }
            (SessionStage::PullingRows, AntiEntropyResponse::PulledRows { rows, next }) => {
                let next = match next {
                    Some(after) => NextStep::Pull { after: Some(after) },
                    None => NextStep::Descend,
                };
                self.store_received_rows(rows, Vec::new(), next, trees, now_ms)
            }
            (SessionStage::PushingRows { keys_to_push }, AntiEntropyResponse::PushAck) => {
                self.push_remaining(keys_to_push, trees, now_ms)
            }
            // Ignore duplicate, late and unexpected responses.
            (stage, _) => {
                self.stage = stage;
                return None;
            }
        };
        Some(action)
    }

    fn store_received_rows(
        &mut self,
        rows: Vec<(ItemKey, SiblingSet)>,
        keys_to_push: Vec<ItemKey>,
        next_step: NextStep,
        trees: &MerkleTrees,
        now_ms: u64,
    ) -> SessionAction {
        self.record_transfer(&rows);
        self.rows_received += rows.len() as u64;
        if rows.is_empty() {
            return self.after_storing(keys_to_push, next_step, trees, now_ms);
        }
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        self.stage = SessionStage::StoringRows { keys_to_push, next: next_step };
        SessionAction::Apply(rows)
    }

    fn record_transfer(&mut self, rows: &[(ItemKey, SiblingSet)]) {
        let bytes = estimate_rows_bytes(rows);
        self.bytes_transferred += bytes;
        self.bytes_since_pause += bytes;
    }

    /// Continues once the received rows are stored. Returns `None` if none were being stored.
    pub fn on_stored(&mut self, trees: &MerkleTrees, now_ms: u64) -> Option<SessionAction> {
        match std::mem::replace(&mut self.stage, SessionStage::Finished) {
            SessionStage::StoringRows { keys_to_push, next } => {
                Some(self.after_storing(keys_to_push, next, trees, now_ms))
            }
            stage => {
                self.stage = stage;
                None
            }
        }
    }

    fn after_storing(
        &mut self,
        keys_to_push: Vec<ItemKey>,
        next_step: NextStep,
        trees: &MerkleTrees,
        now_ms: u64,
    ) -> SessionAction {
        if keys_to_push.is_empty() || is_planted(PlantedBug::AntiEntropyPullOnly) {
            self.run_step(next_step, trees, now_ms)
        } else {
            self.run_step(NextStep::Push { keys_to_push }, trees, now_ms)
        }
    }

    fn push_remaining(
        &mut self,
        keys_to_push: Vec<ItemKey>,
        trees: &MerkleTrees,
        now_ms: u64,
    ) -> SessionAction {
        let next_step = if keys_to_push.is_empty() {
            NextStep::Compare
        } else {
            NextStep::Push { keys_to_push }
        };
        self.run_step(next_step, trees, now_ms)
    }

    /// Pushes a batch of rows that the store has read for the peer. Returns `None` if no rows were
    /// expected.
    pub fn on_rows(
        &mut self,
        rows: Vec<(ItemKey, SiblingSet)>,
        is_last_batch: bool,
        trees: &MerkleTrees,
        now_ms: u64,
    ) -> Option<SessionAction> {
        let SessionStage::ReadingRows { keys_to_push } = &mut self.stage else {
            return None;
        };
        let mut keys_to_push = std::mem::take(keys_to_push);
        match rows.last() {
            // Remove the item keys that this batch covered from `keys_to_push`. The store returns
            // rows in request order, so these are all keys up to the last returned row.
            Some((last_key, _)) if !is_last_batch => {
                let last_index = keys_to_push.iter().position(|key| key == last_key);
                keys_to_push.drain(..last_index.map_or(keys_to_push.len(), |index| index + 1));
            }
            _ => keys_to_push.clear(),
        }
        self.record_transfer(&rows);
        self.rows_sent += rows.len() as u64;
        if rows.is_empty() {
            return Some(self.push_remaining(keys_to_push, trees, now_ms));
        }
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        self.stage = SessionStage::PushingRows { keys_to_push };
        Some(SessionAction::SendRequest(AntiEntropyRequest::PushRows {
            partition: self.target.partition,
            rows,
        }))
    }
}
