//! An anti-entropy session, which syncs one Merkle tree with one peer.
//!
//! A session has one action in flight at a time and ignores unexpected responses. When it
//! completes, both replicas have the join of their initial states. If the peer's disk is full, the
//! session becomes *one-way*, and only the local replica has it.

use std::collections::{BTreeSet, VecDeque};

use kinfold_causality::id::ItemKey;
use kinfold_causality::limits::Limit;
use kinfold_causality::merkle::{FANOUT, MerkleHash};
use kinfold_causality::siblings::SiblingSet;

use super::{
    AntiEntropyRequest, AntiEntropyResponse, LeafPage, MAX_BATCH_BYTES, MAX_BRANCHES_PER_MESSAGE,
    MAX_LEAVES_PER_MESSAGE, MAX_LEVEL, RESPONSE_TIMEOUT_MS, SyncTarget, estimate_rows_bytes,
};
use crate::effect::StoreRequest;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::MerkleTrees;

/// The delay before a pull asks an overloaded peer again.
const OVERLOAD_DELAY_MS: u64 = 200;
/// Buckets are split until a page of leaves holds this many on average: eight items per bucket.
/// Reading that many rows costs about as much as another split.
const MIN_BUCKETS_PER_PAGE: u64 = 64;

/// The next action that an anti-entropy session needs its caller to perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SessionAction {
    /// Send this request to the peer.
    SendRequest(AntiEntropyRequest),
    /// Submit this request to the local store, and pass the result to `on_child_hashes`, `on_leaves`
    /// or `on_rows`.
    Store(StoreRequest),
    /// Merge these rows into the local store, then call `on_stored`.
    Apply(Vec<(ItemKey, SiblingSet)>),
    /// Wait for the rate limit, or for writes in flight. A later tick resumes the session.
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
    /// Buckets differ, and the session waits to see whether writes in flight explain that.
    Settling,
    /// The store is splitting these buckets of `level`.
    ReadingChildHashes {
        level: u32,
        buckets: Vec<u32>,
    },
    ReadingLeaves,
    ComparingLeaves {
        page: LeafPage,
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
    /// The larger of the two trees' item counts.
    item_count: u64,
    stage: SessionStage,
    /// The level and index of each differing tree node whose children have not been compared yet.
    branches: VecDeque<(u32, u32)>,
    /// The time for which differing buckets may settle before they are compared again, if they still
    /// need a second comparison.
    settle_ms: Option<u64>,
    /// The buckets that differed in the first comparison, during the second.
    suspect_buckets: Option<BTreeSet<u32>>,
    /// The differing buckets that remain, by level. The deepest level goes first, which bounds the
    /// memory regardless of the number of differences.
    differing_buckets: [Vec<u32>; MAX_LEVEL as usize + 1],
    /// The buckets whose leaves are being compared.
    buckets: Vec<u32>,
    /// The number of buckets at the level of `buckets`.
    width: u32,
    /// The key up to which the buckets have been compared.
    compared_through: Option<ItemKey>,
    /// Whether the session is still copying the peer's rows in key order.
    is_pulling: bool,
    /// The key up to which those rows are stored.
    pulled_through: Option<ItemKey>,
    /// Whether the session sends no more rows, because the peer cannot store them.
    is_one_way: bool,
    started_ms: u64,
    /// When the pending request times out, or the rate limit pause ends.
    deadline_ms: u64,
    /// Number of rows received from the peer.
    pub rows_received: u64,
    pub rows_sent: u64,
    pub bytes_transferred: u64,
    /// No further rows are transferred before this time.
    paused_until_ms: u64,
}

impl AntiEntropySession {
    /// Creates a session with a peer whose Merkle tree differs from the local tree and has
    /// `peer_item_count` items.
    pub fn new(target: SyncTarget, trees: &MerkleTrees, peer_item_count: u64, now_ms: u64) -> Self {
        let local_item_count =
            trees.root(target.partition, target.replication_factor).map_or(0, |(_, items)| items);
        AntiEntropySession {
            target,
            item_count: local_item_count.max(peer_item_count).max(1),
            stage: SessionStage::Ready(NextStep::Compare),
            branches: [(0, 0)].into(),
            settle_ms: None,
            suspect_buckets: None,
            differing_buckets: Default::default(),
            buckets: Vec::new(),
            width: trees.width(),
            compared_through: None,
            is_pulling: false,
            pulled_through: None,
            is_one_way: false,
            started_ms: now_ms,
            deadline_ms: now_ms,
            rows_received: 0,
            rows_sent: 0,
            bytes_transferred: 0,
            paused_until_ms: 0,
        }
    }

    /// Makes a new session copy the peer's rows after this key before it compares the trees.
    pub fn pull_first(&mut self, after: Option<ItemKey>) {
        (self.is_pulling, self.pulled_through) = (true, after.clone());
        self.stage = SessionStage::Ready(NextStep::Pull { after });
    }

    /// Makes a new session copy all of the peer's rows and then end, because a tree is missing.
    pub fn pull_only(&mut self) {
        self.pull_first(None);
        self.branches.clear();
        self.is_one_way = true;
    }

    /// Returns whether the peer may still lack rows after the session has completed.
    pub fn is_one_way(&self) -> bool {
        self.is_one_way
    }

    /// Handles an error of the peer's store. After a failed push the session continues, because a
    /// rebuild needs only the peer's rows. Otherwise it fails.
    pub fn on_peer_store_error(&mut self, trees: &MerkleTrees, now_ms: u64) -> SessionAction {
        let is_pushing = matches!(self.stage, SessionStage::PushingRows { .. });
        if !is_pushing || is_planted(PlantedBug::RebuildWaitsForFullSource) {
            return self.fail();
        }
        self.is_one_way = true;
        self.run_step(NextStep::Compare, trees, now_ms)
    }

    /// Returns whether the session has yet to finish [`AntiEntropySession::pull_first`].
    pub fn is_pulling(&self) -> bool {
        self.is_pulling
    }

    /// Returns the key up to which the pulled rows are stored.
    pub fn pulled_through(&self) -> Option<&ItemKey> {
        self.pulled_through.as_ref()
    }

    /// Delays the session's next transfer of rows, for the node's rate limit.
    pub fn pause_until(&mut self, ready_at_ms: u64) {
        self.paused_until_ms = ready_at_ms;
    }

    /// Handles a peer's rejection for overload. A pull tries again, and any other session fails.
    pub fn on_overloaded(&mut self, now_ms: u64) -> SessionAction {
        if self.stage != SessionStage::PullingRows {
            return self.fail();
        }
        self.stage = SessionStage::Ready(NextStep::Pull { after: self.pulled_through.clone() });
        self.deadline_ms = now_ms + OVERLOAD_DELAY_MS;
        SessionAction::Throttle
    }

    /// Makes a new session ignore the buckets that no longer differ after `settle_ms`.
    pub fn confirm_differences_after(&mut self, settle_ms: u64) {
        self.settle_ms = Some(settle_ms);
    }

    /// Returns whether the session is idle until it compares the differing buckets again.
    pub fn is_settling(&self) -> bool {
        self.stage == SessionStage::Settling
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
            SessionStage::Settling => Some(self.run_step(NextStep::Compare, trees, now_ms)),
            SessionStage::Finished => None,
            _ => Some(self.fail()),
        }
    }

    /// Returns whether a request is pending, and less than `grace_ms` past its deadline.
    pub fn is_within_grace_period(&self, grace_ms: u64, now_ms: u64) -> bool {
        !matches!(self.stage, SessionStage::Ready(_) | SessionStage::Settling)
            && now_ms < self.deadline_ms + grace_ms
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
        match &next_step {
            NextStep::Pull { after } => self.pulled_through.clone_from(after),
            NextStep::Compare | NextStep::Push { .. } => self.is_pulling = false,
        }
        if now_ms < self.paused_until_ms {
            // Check again on the next tick, because the limit may be raised meanwhile.
            self.deadline_ms = now_ms + 1;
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
            NextStep::Compare => self.compare_next(trees, now_ms),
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

    /// Compares the next queued tree nodes of one level, or else the differing buckets.
    fn compare_next(&mut self, trees: &MerkleTrees, now_ms: u64) -> SessionAction {
        let Some(&(level, _)) = self.branches.front() else {
            return self.settle(trees, now_ms).unwrap_or_else(|| self.compare_buckets(trees));
        };
        let SyncTarget { partition, replication_factor: class, .. } = self.target;
        let mut nodes = Vec::new();
        while !Limit::BranchesPerMessage.is_reached(nodes.len(), MAX_BRANCHES_PER_MESSAGE)
            && let Some((_, index)) =
                self.branches.pop_front_if(|(next_level, _)| *next_level == level)
        {
            // The local Merkle trees may be being loaded. A later session will retry.
            let Some(children) = trees.children(partition, class, level, index) else {
                return self.fail();
            };
            nodes.push((index, children));
        }
        self.stage = SessionStage::ComparingBranches { level };
        SessionAction::SendRequest(AntiEntropyRequest::CompareBranches {
            partition,
            class,
            level,
            nodes,
        })
    }

    /// Schedules the second comparison of the differing buckets. Returns `None` if none is needed.
    fn settle(&mut self, trees: &MerkleTrees, now_ms: u64) -> Option<SessionAction> {
        let buckets = &mut self.differing_buckets[trees.depth() as usize];
        if let Some(suspect_buckets) = self.suspect_buckets.take() {
            buckets.retain(|bucket| suspect_buckets.contains(bucket));
        }
        let settle_ms = self.settle_ms.take().filter(|_| !buckets.is_empty())?;
        let parents: BTreeSet<u32> = buckets.iter().map(|bucket| bucket / FANOUT).collect();
        self.branches.extend(parents.into_iter().map(|parent| (trees.depth() - 1, parent)));
        self.suspect_buckets = Some(buckets.drain(..).collect());
        (self.stage, self.deadline_ms) = (SessionStage::Settling, now_ms + settle_ms);
        Some(SessionAction::Throttle)
    }

    /// Continues with the current buckets, or takes the next ones: splits them if they hold many
    /// items, and otherwise compares their leaves.
    fn compare_buckets(&mut self, trees: &MerkleTrees) -> SessionAction {
        if !self.buckets.is_empty() {
            return self.read_next_page(trees);
        }
        let Some(level) = self.differing_buckets.iter().rposition(|buckets| !buckets.is_empty())
        else {
            self.stage = SessionStage::Finished;
            return SessionAction::End { complete: true };
        };
        let (remaining, level) = (&mut self.differing_buckets[level], level as u32);
        let mut take = |count: usize| remaining.split_off(remaining.len().saturating_sub(count));
        let width = FANOUT.pow(level);
        let page_leaves = Limit::LeavesPerMessage.or(MAX_LEAVES_PER_MESSAGE) as u64;
        let buckets_per_page = page_leaves * u64::from(width) / self.item_count;

        if buckets_per_page < MIN_BUCKETS_PER_PAGE && level < MAX_LEVEL {
            let buckets = take(Limit::BranchesPerMessage.or(MAX_BRANCHES_PER_MESSAGE));
            let Some(bucket_set) = trees.bucket_set(self.target.tree(), width, buckets.clone())
            else {
                return self.fail();
            };
            self.stage = SessionStage::ReadingChildHashes { level, buckets };
            return SessionAction::Store(StoreRequest::ReadChildHashes(bucket_set));
        }
        // Fill only half of the page, because each further page reads the buckets' rows again.
        let count = buckets_per_page as usize / 2;
        (self.buckets, self.width, self.compared_through) = (take(count.max(1)), width, None);
        self.read_next_page(trees)
    }

    /// Sends the hashes of the split buckets to the peer. Returns `None` if none were expected.
    pub fn on_child_hashes(
        &mut self,
        hashes: Vec<Vec<MerkleHash>>,
        now_ms: u64,
    ) -> Option<SessionAction> {
        let SessionStage::ReadingChildHashes { level, buckets } = &mut self.stage else {
            return None;
        };
        let (level, nodes) = (*level, buckets.drain(..).zip(hashes).collect());
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        self.stage = SessionStage::ComparingBranches { level };
        let (partition, class) = self.target.tree();
        let request = AntiEntropyRequest::CompareBranches { partition, class, level, nodes };
        Some(SessionAction::SendRequest(request))
    }

    fn read_next_page(&mut self, trees: &MerkleTrees) -> SessionAction {
        let buckets = self.buckets.clone();
        let Some(buckets) = trees.bucket_set(self.target.tree(), self.width, buckets) else {
            return self.fail();
        };
        self.stage = SessionStage::ReadingLeaves;
        SessionAction::Store(LeafPage::request(buckets, self.compared_through.clone()))
    }

    /// Sends a page of local leaves to the peer. Returns `None` if no leaves were expected.
    pub fn on_leaves(&mut self, page: LeafPage, now_ms: u64) -> Option<SessionAction> {
        if self.stage != SessionStage::ReadingLeaves {
            return None;
        }
        self.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        self.stage = SessionStage::ComparingLeaves { page: page.clone() };
        Some(SessionAction::SendRequest(AntiEntropyRequest::CompareLeaves {
            partition: self.target.partition,
            class: self.target.replication_factor,
            width: self.width,
            buckets: self.buckets.clone(),
            leaves: page.leaves,
            after: self.compared_through.clone(),
            last_key: page.last_key,
        }))
    }

    /// Moves past a page that was compared up to `last_key`, if it `is_partial`. Returns false if the
    /// peer's response makes no progress.
    fn finish_page(&mut self, is_partial: bool, last_key: Option<ItemKey>) -> bool {
        if !is_partial || is_planted(PlantedBug::LeafPagesSkipped) {
            self.buckets.clear();
        } else if last_key > self.compared_through {
            self.compared_through = last_key;
        } else {
            return false;
        }
        true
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
                    self.branches
                        .extend(differing_indexes.into_iter().map(|index| (level + 1, index)));
                } else {
                    self.differing_buckets[level as usize + 1].extend(differing_indexes);
                }
                self.compare_next(trees, now_ms)
            }
            (
                SessionStage::ComparingLeaves { page: LeafPage { leaves, last_key } },
                AntiEntropyResponse::LeafDiff { needed_indexes, rows, has_more, resume_after },
            ) => {
                let is_partial = has_more || last_key.is_some();
                if !self.finish_page(is_partial, if has_more { resume_after } else { last_key }) {
                    return Some(self.fail());
                }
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
                    None => NextStep::Compare,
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
        self.bytes_transferred += estimate_rows_bytes(rows);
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
        if keys_to_push.is_empty() || self.is_one_way || is_planted(PlantedBug::AntiEntropyPullOnly)
        {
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
