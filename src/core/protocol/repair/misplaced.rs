//! Hands off misplaced rows (rows of partitions that this node does not own) to their primaries.
//!
//! This one mechanism cleans up after joins, departures, lost gossip and lost hints. Each round
//! moves large amounts in a [pass over their file](file_pass), and then the rest in key order.
//!
//! Guarantees:
//!
//! - A misplaced row is deleted only after every primary has stored its state durably, and only if
//!   it has not changed since and is still misplaced.
//! - No row is moved during a layout change or while one of its primaries is down.
//! - One batch is in flight at a time, within the background budget and the transfer rate.
//!
//! A primary confirms each item by reading and verifying its row. Equal Merkle roots would be cheaper,
//! but they only prove what the primary once wrote, not that its disk still has it.

mod file_pass;

use std::collections::{BTreeSet, VecDeque};

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::limits::Limit;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_cluster::ring::Ring;

use self::file_pass::{FilePass, PassStep};
use super::budget::{BackgroundTask, StepTiming};
use super::pulls::TreeId;
use crate::anti_entropy::{
    AntiEntropyCaller, AntiEntropyRequest, AntiEntropyResponse, AntiEntropyResult,
    MAX_LEAVES_PER_MESSAGE, RESPONSE_TIMEOUT_MS,
};
use crate::cluster::{ClusterView, primaries};
use crate::effect::{MerkleLeaf, StoreError, StoreReply, StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io, Job, PendingRpc};
use crate::message::{Message, ReadResponse, Rejection};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::{MerkleTrees, ReplicationFactor};

/// Number of misplaced items offered to the primaries per batch under client load.
pub const HANDOFF_BATCH_SIZE: usize = 128;
/// Delay before the next check after a handoff failed, or after a round over all misplaced tables.
const POLL_INTERVAL_MS: u64 = 1_000;
/// Delay after a round that found an oversized row, which every round reads again.
const OVERSIZED_RETRY_MS: u64 = 30_000;

/// The operation that a handoff of misplaced rows is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum HandoffStage {
    /// The next batch waits for the background budget.
    Throttled,
    ListItems,
    QueryPrimary,
    ReadRows,
    PushRows,
    DeleteRows,
}

#[derive(Debug)]
struct PartitionHandoff {
    partition: Partition,
    table: TableId,
    replication_factor: ReplicationFactor,
    /// The primaries that have not yet confirmed that they store the current batch. The first in
    /// the queue is being contacted.
    pending_primaries: VecDeque<NodeId>,
    cursor: Option<ItemKey>,
    /// Whether the current batch of misplaced items is the table's last in the partition.
    is_last_batch: bool,
    /// Whether every row of the table up to the cursor was, or is being, offered to the primaries.
    is_exhaustive: bool,
    items: Vec<(ItemKey, StateHash)>,
    /// Keys of the items that are missing or outdated on the primary being contacted.
    missing_keys: Vec<ItemKey>,
    /// Keys of the items in the push that awaits a response.
    pushed_keys: Vec<ItemKey>,
    stage: HandoffStage,
    /// Id of the handoff's outstanding store or peer request. Responses with an earlier id are
    /// ignored.
    step_id: u64,
    deadline_ms: u64,
}

impl PartitionHandoff {
    fn new((partition, replication_factor): TreeId, table: TableId, now_ms: u64) -> Self {
        PartitionHandoff {
            partition,
            table,
            replication_factor,
            pending_primaries: VecDeque::new(),
            cursor: ItemKey::before_table(table),
            is_last_batch: false,
            is_exhaustive: true,
            items: Vec::new(),
            missing_keys: Vec::new(),
            pushed_keys: Vec::new(),
            stage: HandoffStage::ListItems,
            step_id: 0,
            deadline_ms: now_ms + RESPONSE_TIMEOUT_MS,
        }
    }
}

/// The store requests of a [`PassStep`].
struct PassRequests {
    pending_count: usize,
    is_deletion: bool,
    row_count: usize,
    started_ms: u64,
}

/// Returns the number of items that are offered to the primaries at once.
fn batch_size(io: &Io<'_>) -> usize {
    Limit::LeafScanRows.or(io.budget.step_size(MAX_LEAVES_PER_MESSAGE, HANDOFF_BATCH_SIZE))
}

fn are_primaries_up(cluster: &ClusterView, ring: &Ring, (partition, factor): TreeId) -> bool {
    primaries(ring, partition, factor).iter().all(|primary| cluster.is_up(*primary))
}

/// Counts the local items in partitions that this node does not own, including those held as a
/// fallback for a primary that is down.
pub(crate) fn count_misplaced_items(cluster: &ClusterView, trees: &MerkleTrees) -> u64 {
    misplaced_tables(cluster, trees).map(|(.., item_count)| item_count).sum()
}

/// Returns the entries of [`MerkleTrees::stored_tables`] whose rows belong on other nodes.
fn misplaced_tables<'a>(
    cluster: &'a ClusterView,
    trees: &'a MerkleTrees,
) -> impl Iterator<Item = (Partition, TableId, ReplicationFactor, u64)> + 'a {
    trees
        .stored_tables()
        .filter(|(partition, _, factor, _)| cluster.is_misplaced(*partition, *factor))
}

/// Returns the tables and partitions that may have misplaced rows, in order. A full disk can prevent
/// the Merkle trees that would list them, and a handoff is what frees it.
fn handoff_candidates(
    cluster: &ClusterView,
    trees: &MerkleTrees,
) -> BTreeSet<(Partition, TableId, ReplicationFactor)> {
    let counted = misplaced_tables(cluster, trees)
        .map(|(partition, table, factor, _)| (partition, table, factor));
    let uncounted = trees.blocked_partitions().flat_map(|partition| {
        let tables =
            cluster.eventual_tables().map(move |(table, factor)| (partition, table, factor));
        tables.filter(|(partition, _, factor)| cluster.is_misplaced(*partition, *factor))
    });
    counted.chain(uncounted).collect()
}

/// Reads a primary's state of an item whose local row is oversized. Writes do not reach a misplaced
/// row, so this is how it shrinks after a client has resolved the siblings.
fn request_primary_state(io: &mut Io<'_>, primary: NodeId, partition: Partition, key: ItemKey) {
    let caller = PendingRpc::OversizedRow(partition, key.clone());
    io.send_rpc(primary, caller, |id| Message::Read {
        id,
        partition,
        key,
        hash_only: false,
        idempotency: None,
    });
}

/// Merges the response to [`request_primary_state`] into the local row.
pub(crate) fn on_primary_state(
    io: &mut Io<'_>,
    partition: Partition,
    key: ItemKey,
    response: Result<ReadResponse, Rejection>,
) {
    if let Ok(ReadResponse::State(set)) = response
        && !set.is_empty()
    {
        let limits = io.cluster.context_limits(&key);
        let request = StoreRequest::sync(partition, key, set, limits, Vec::new());
        io.store(Job::LocalReadRepair, request);
    }
}

/// Hands off this node's misplaced rows, one table and partition at a time.
#[derive(Default)]
pub(crate) struct MisplacedHandoff {
    handoff: Option<PartitionHandoff>,
    not_before_ms: u64,
    /// The partition and table of the latest handoff attempt. They take turns,
    /// so that a failing handoff cannot starve the others.
    last_attempted: Option<(Partition, TableId)>,
    /// The ids of the deletions that the store has not finished. They can outlast their handoff.
    pending_deletions: BTreeSet<u64>,
    /// Whether the current round has kept a row that is too large to send.
    has_oversized_row: bool,
    /// While this is set, `handoff` only confirms the batches that the pass has listed.
    file_pass: Option<FilePass>,
    pass_requests: Option<PassRequests>,
    /// The trees that have had their pass in the current round.
    passed_trees: BTreeSet<TreeId>,
    /// The tables whose rows the primaries have all confirmed, whether or not they were deleted.
    confirmed: BTreeSet<(Partition, TableId, ReplicationFactor)>,
}

impl MisplacedHandoff {
    /// Returns whether a handoff of `partition` is in progress.
    pub fn is_handing_off(&self, partition: Partition) -> bool {
        let matches_partition = |handoff: &PartitionHandoff| handoff.partition == partition;
        self.handoff.as_ref().is_some_and(matches_partition)
    }

    /// Returns whether the store is deleting rows that were handed off.
    pub fn is_deleting_rows(&self) -> bool {
        !self.pending_deletions.is_empty()
            || self.pass_requests.as_ref().is_some_and(|requests| requests.is_deletion)
    }

    /// Returns whether the primaries have every misplaced row that this node still stores.
    pub fn has_confirmed_all(&self, cluster: &ClusterView, trees: &MerkleTrees) -> bool {
        trees.partitions().all(|partition| trees.is_built(partition) || trees.is_blocked(partition))
            && handoff_candidates(cluster, trees).is_subset(&self.confirmed)
    }

    /// Records that a row was written, which the primaries have not confirmed.
    pub fn on_row_stored(&mut self, partition: Partition, table: TableId) {
        let factors = (partition, table, 0)..=(partition, table, ReplicationFactor::MAX);
        if !self.confirmed.is_empty() {
            self.confirmed.extract_if(factors, |_| true).for_each(drop);
        }
        if let Some(handoff) = &mut self.handoff {
            handoff.is_exhaustive &= (handoff.partition, handoff.table) != (partition, table);
        }
    }

    /// Forgets which rows the primaries have confirmed, because they may be other nodes now.
    pub fn on_layout_changed(&mut self) {
        self.confirmed.clear();
        self.handoff.iter_mut().for_each(|handoff| handoff.is_exhaustive = false);
    }

    /// Returns whether no handoff is in progress.
    pub fn is_idle(&self) -> bool {
        self.handoff.is_none() && self.file_pass.is_none()
    }

    /// Returns the handoff's stage, or `None` if `step_id` is not the id of the outstanding
    /// request.
    fn stage(&self, step_id: u64) -> Option<HandoffStage> {
        let handoff = self.handoff.as_ref();
        handoff.filter(|handoff| handoff.step_id == step_id).map(|handoff| handoff.stage)
    }

    /// Times out the current handoff or starts the next one. Waits while `has_pending_hints`
    /// returns true, because hinted handoff moves rows more cheaply.
    pub fn tick(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        has_pending_hints: impl FnOnce() -> bool,
    ) {
        let now_ms = io.now.monotonic_ms;
        if let Some(handoff) = &self.handoff {
            if now_ms >= handoff.deadline_ms + io.extra_repair_timeout_ms() {
                self.end_handoff(io);
            } else if handoff.stage == HandoffStage::Throttled {
                self.list_next_batch_if_allowed(io);
            }
            return;
        }
        if now_ms < self.not_before_ms || self.pass_requests.is_some() {
            return;
        }
        if self.file_pass.is_some() {
            return self.advance_pass(io);
        }
        self.not_before_ms = now_ms + POLL_INTERVAL_MS;
        let cluster = io.cluster;
        let Some(ring) = cluster.stable_ring().filter(|_| !has_pending_hints()) else {
            return;
        };
        if self.last_attempted.is_none() {
            self.file_pass = FilePass::start(io, ring, trees, &mut self.passed_trees);
            if self.file_pass.is_some() {
                self.not_before_ms = now_ms;
                return self.advance_pass(io);
            }
        }
        let mut candidates = handoff_candidates(cluster, trees).into_iter();
        let next_candidate = candidates.find(|&(partition, table, replication_factor)| {
            Some((partition, table)) > self.last_attempted
                && are_primaries_up(cluster, ring, (partition, replication_factor))
        });
        let Some((partition, table, replication_factor)) = next_candidate else {
            self.last_attempted = None;
            self.passed_trees.clear();
            if std::mem::take(&mut self.has_oversized_row) {
                self.not_before_ms = now_ms + OVERSIZED_RETRY_MS;
            }
            return;
        };
        if !io.budget.may_start_step(BackgroundTask::MisplacedHandoff, now_ms) {
            self.not_before_ms = now_ms;
            return;
        }
        self.last_attempted = Some((partition, table));
        self.handoff = Some(PartitionHandoff::new((partition, replication_factor), table, now_ms));
        self.list_next_batch(io);
    }

    /// Starts the next step of the file pass, if there is one and the budget allows it.
    fn advance_pass(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let (Some(pass), Some(ring)) = (&mut self.file_pass, io.cluster.stable_ring()) else {
            self.file_pass = None;
            return;
        };
        if !io.budget.may_start_step(BackgroundTask::MisplacedHandoff, now_ms) {
            return;
        }
        io.budget.start_step(BackgroundTask::MisplacedHandoff, now_ms);
        match pass.next_step(io, ring) {
            None => self.file_pass = None,
            Some(PassStep::List(scan)) => {
                self.submit_pass_requests(io, vec![StoreRequest::ScanFile(scan)])
            }
            Some(PassStep::Delete(requests)) => self.submit_pass_requests(io, requests),
            Some(PassStep::Confirm(tree @ (partition, factor), items)) => {
                let handoff = PartitionHandoff::new(tree, items[0].0.table(), now_ms);
                let pending_primaries =
                    primaries(ring, partition, factor).iter().copied().collect();
                self.handoff = Some(PartitionHandoff {
                    pending_primaries,
                    items,
                    is_last_batch: true,
                    is_exhaustive: false,
                    ..handoff
                });
                self.query_next_primary(io);
            }
        }
    }

    fn submit_pass_requests(&mut self, io: &mut Io<'_>, requests: Vec<StoreRequest>) {
        self.pass_requests = Some(PassRequests {
            pending_count: requests.len(),
            is_deletion: matches!(requests[0], StoreRequest::DeleteRows { .. }),
            row_count: 0,
            started_ms: io.now.monotonic_ms,
        });
        requests.into_iter().for_each(|request| io.store(Job::MisplacedFilePass, request));
    }

    /// Advances the file pass with a reply of the store. An error ends the pass.
    pub fn on_pass_reply(&mut self, io: &mut Io<'_>, reply: StoreResult) {
        let requests = self.pass_requests.as_mut().expect("a request is pending");
        requests.pending_count -= 1;
        requests.row_count += reply.as_ref().map_or(0, |reply| reply.rows_and_bytes().0);
        match (reply, &mut self.file_pass) {
            (Ok(StoreReply::FileRows(page)), Some(pass)) => pass.on_page(io.cluster, page),
            (Ok(StoreReply::RowsDeleted(rows)), _) => {
                io.counters.misplaced_rows_moved += rows.len() as u64
            }
            _ => self.file_pass = None,
        }
        if let Some(PassRequests { row_count, started_ms, .. }) =
            self.pass_requests.take_if(|requests| requests.pending_count == 0)
        {
            let timing = StepTiming { started_ms, now_ms: io.now.monotonic_ms };
            io.budget.finish_step(BackgroundTask::MisplacedHandoff, row_count, 0, timing);
            self.advance_pass(io);
        }
    }

    /// Ends the current handoff. A later handoff picks up any remaining rows.
    fn end_handoff(&mut self, io: &Io<'_>) {
        self.handoff = None;
        self.not_before_ms = io.now.monotonic_ms + POLL_INTERVAL_MS;
    }

    /// Moves the handoff to `stage`, with a new id and deadline for that stage's request. Returns
    /// `None` if no handoff is in progress.
    fn enter_stage(
        &mut self,
        io: &mut Io<'_>,
        stage: HandoffStage,
    ) -> Option<(u64, &mut PartitionHandoff)> {
        let now_ms = io.now.monotonic_ms;
        let handoff = self.handoff.as_mut()?;
        if matches!(
            stage,
            HandoffStage::ListItems | HandoffStage::ReadRows | HandoffStage::DeleteRows
        ) {
            // Charge only local store work to the background I/O budget; the other stages run on
            // the primaries.
            io.budget.start_step(BackgroundTask::MisplacedHandoff, now_ms);
        }
        handoff.stage = stage;
        handoff.step_id = io.next_id();
        handoff.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        Some((handoff.step_id, handoff))
    }

    fn list_next_batch_if_allowed(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if io.budget.may_start_step(BackgroundTask::MisplacedHandoff, now_ms) {
            self.list_next_batch(io);
        } else {
            self.enter_stage(io, HandoffStage::Throttled);
        }
    }

    fn list_next_batch(&mut self, io: &mut Io<'_>) {
        let limit = batch_size(io);
        let Some((step_id, handoff)) = self.enter_stage(io, HandoffStage::ListItems) else {
            return;
        };
        let request = StoreRequest::ScanLeaves {
            partition: handoff.partition,
            after: handoff.cursor.clone(),
            table: None,
            limit,
        };
        io.store(Job::MisplacedHandoff(step_id), request);
    }

    /// Advances the handoff with the store's reply to the request identified by `step_id`.
    pub fn on_store_reply(&mut self, io: &mut Io<'_>, step_id: u64, reply: StoreResult) {
        self.pending_deletions.remove(&step_id);
        let handoff = self.handoff.as_ref().filter(|handoff| handoff.step_id == step_id);
        let Some((stage, deadline_ms)) =
            handoff.map(|handoff| (handoff.stage, handoff.deadline_ms))
        else {
            return;
        };
        let timing = StepTiming {
            started_ms: deadline_ms - RESPONSE_TIMEOUT_MS,
            now_ms: io.now.monotonic_ms,
        };
        let (item_count, bytes) = match &reply {
            Ok(reply) => reply.rows_and_bytes(),
            Err(_) => (0, 0),
        };
        io.budget.finish_step(BackgroundTask::MisplacedHandoff, item_count, bytes, timing);
        match (stage, reply) {
            (HandoffStage::ListItems, Ok(StoreReply::MerkleLeaves { leaves, done })) => {
                self.on_batch_listed(io, leaves, done);
            }
            (HandoffStage::ReadRows, Ok(StoreReply::Rows { rows, done })) => {
                self.push_rows(io, rows, done)
            }
            (HandoffStage::DeleteRows, Ok(StoreReply::RowsDeleted(deleted_rows))) => {
                io.counters.misplaced_rows_moved += deleted_rows.len() as u64;
                self.finish_batch(io);
            }
            // A full disk or a bad page can prevent a deletion. The other rows still need a handoff.
            (HandoffStage::DeleteRows, Err(StoreError::Full | StoreError::Corrupt(_))) => {
                self.finish_batch(io)
            }
            (_, _) => self.end_handoff(io),
        }
    }

    fn on_batch_listed(
        &mut self,
        io: &mut Io<'_>,
        mut leaves: Vec<MerkleLeaf>,
        is_scan_complete: bool,
    ) {
        let Some(mut handoff) = self.handoff.take() else {
            return;
        };
        let cluster = io.cluster;
        let last_key = leaves.last().map(|leaf| leaf.key.clone());
        handoff.is_last_batch =
            is_scan_complete || last_key.as_ref().is_some_and(|key| key.table() != handoff.table);
        handoff.cursor = last_key.or(handoff.cursor);
        leaves.retain(|leaf| leaf.key.table() == handoff.table);
        if leaves.iter().any(|leaf| leaf.hash.is_none()) {
            // Have the corrupt row repaired or deleted, because it cannot be handed off.
            io.queue_event(InternalEvent::ReloadTrees(handoff.partition));
            handoff.is_exhaustive = false;
        }
        handoff.items =
            leaves.into_iter().filter_map(|leaf| leaf.hash.map(|hash| (leaf.key, hash))).collect();
        let ring = cluster.stable_ring();
        let primaries =
            ring.map(|ring| primaries(ring, handoff.partition, handoff.replication_factor));
        handoff.pending_primaries = primaries.into_iter().flatten().copied().collect();
        // Recheck that the rows are misplaced: a change of the layout or of `n` may have made this
        // node a primary of the partition.
        let is_misplaced = cluster.replication_factor_of(handoff.table)
            == handoff.replication_factor
            && !handoff.pending_primaries.is_empty()
            && !handoff.pending_primaries.contains(&io.me);
        self.handoff = is_misplaced.then_some(handoff);
        self.query_next_primary(io);
    }

    /// Sends the current primary the rows that it is missing.
    fn push_rows(
        &mut self,
        io: &mut Io<'_>,
        mut rows: Vec<(ItemKey, SiblingSet)>,
        all_keys_read: bool,
    ) {
        let Some(handoff) = &mut self.handoff else {
            return;
        };
        match rows.last() {
            Some((last_key, _)) if !all_keys_read => {
                let last_read_index = handoff.missing_keys.iter().position(|key| key == last_key);
                handoff
                    .missing_keys
                    .drain(..last_read_index.map_or(handoff.missing_keys.len(), |index| index + 1));
            }
            _ => handoff.missing_keys.clear(),
        }
        if rows.is_empty() {
            return self.on_primary_confirmed(io);
        }
        let Some(&primary) = handoff.pending_primaries.front() else {
            return self.end_handoff(io);
        };
        let partition = handoff.partition;
        for key in io.remove_oversized_rows(primary, &mut rows) {
            // Exclude the row from the batch, so that it is not deleted.
            handoff.items.retain(|(other_key, _)| *other_key != key);
            (self.has_oversized_row, handoff.is_exhaustive) = (true, false);
            request_primary_state(io, primary, partition, key);
        }
        handoff.pushed_keys = rows.iter().map(|(key, _)| key.clone()).collect();
        io.counters.rows_sent += rows.len() as u64;
        if let Some((step_id, _)) = self.enter_stage(io, HandoffStage::PushRows) {
            let request = AntiEntropyRequest::PushRows { partition, rows };
            io.send_request(primary, AntiEntropyCaller::MisplacedHandoff(step_id), request);
        }
    }

    /// Continues with the next batch or table.
    fn finish_batch(&mut self, io: &mut Io<'_>) {
        if let Some(handoff) = self.handoff.take_if(|handoff| handoff.is_last_batch) {
            let table = (handoff.partition, handoff.table, handoff.replication_factor);
            self.confirmed.extend(handoff.is_exhaustive.then_some(table));
            self.not_before_ms = io.now.monotonic_ms;
            self.advance_pass(io);
        } else {
            self.list_next_batch_if_allowed(io);
        }
    }

    fn query_next_primary(&mut self, io: &mut Io<'_>) {
        let Some(handoff) = &self.handoff else {
            return;
        };
        if handoff.items.is_empty() {
            return self.finish_batch(io);
        }
        let partition = handoff.partition;
        // A change of the layout or of `n` may have made this node a primary again.
        let is_misplaced = |(key, _): &(ItemKey, StateHash)| {
            io.cluster.is_misplaced(partition, io.cluster.replication_factor_of(key.table()))
        };
        if !handoff.items.iter().all(is_misplaced) {
            return self.end_handoff(io);
        }
        let items = handoff.items.clone();
        let skip_confirmation = is_planted(PlantedBug::MisplacedRowDroppedEarly);
        let primary = handoff.pending_primaries.front().copied().filter(|_| !skip_confirmation);
        if let (None, Some(pass)) = (primary, &mut self.file_pass) {
            pass.on_confirmed(partition, items);
            return self.finish_batch(io);
        }
        let stage = primary.map_or(HandoffStage::DeleteRows, |_| HandoffStage::QueryPrimary);
        let Some((step_id, _)) = self.enter_stage(io, stage) else {
            return;
        };
        match primary {
            Some(primary) => {
                let request = AntiEntropyRequest::FindMissing { partition, items };
                io.send_request(primary, AntiEntropyCaller::MisplacedHandoff(step_id), request);
            }
            // Every primary has confirmed the batch, so delete the local rows.
            None => {
                self.pending_deletions.insert(step_id);
                let request = StoreRequest::DeleteRows { partition, items, hints: true };
                io.store(Job::MisplacedHandoff(step_id), request);
            }
        }
    }

    fn on_primary_confirmed(&mut self, io: &mut Io<'_>) {
        if let Some(handoff) = &mut self.handoff {
            handoff.pending_primaries.pop_front();
        }
        self.query_next_primary(io);
    }

    fn read_missing_rows(&mut self, io: &mut Io<'_>) {
        let has_missing_keys = |handoff: &PartitionHandoff| !handoff.missing_keys.is_empty();
        if !self.handoff.as_ref().is_some_and(has_missing_keys) {
            return self.on_primary_confirmed(io);
        }
        let max_bytes = io.budget.batch_bytes();
        let Some((step_id, handoff)) = self.enter_stage(io, HandoffStage::ReadRows) else {
            return;
        };
        let request = StoreRequest::ReadMany {
            partition: handoff.partition,
            keys: handoff.missing_keys.clone(),
            max_bytes,
        };
        io.store(Job::MisplacedHandoff(step_id), request);
    }

    /// Advances the handoff with a primary's response to the request identified by `step_id`.
    pub fn on_response(&mut self, io: &mut Io<'_>, step_id: u64, response: AntiEntropyResult) {
        let stage = self.stage(step_id);
        let (Some(stage), Some(handoff)) = (stage, &mut self.handoff) else {
            return;
        };
        match (stage, response) {
            (
                HandoffStage::QueryPrimary,
                Ok(AntiEntropyResponse::MissingItems(missing_indexes)),
            ) => {
                handoff.missing_keys = missing_indexes
                    .into_iter()
                    .filter_map(|index| handoff.items.get(index as usize))
                    .map(|(key, _)| key.clone())
                    .collect();
                self.read_missing_rows(io);
            }
            (HandoffStage::PushRows, Ok(AntiEntropyResponse::PushAck)) => {
                self.read_missing_rows(io)
            }
            // Keep only the rows that the primary cannot store. If all disks are full, deleting the
            // others is what makes space for them.
            (HandoffStage::PushRows, Err(Rejection::Storage(_))) => {
                let kept_keys: BTreeSet<ItemKey> =
                    handoff.pushed_keys.drain(..).chain(handoff.missing_keys.drain(..)).collect();
                handoff.items.retain(|(key, _)| !kept_keys.contains(key));
                handoff.is_exhaustive = false;
                self.on_primary_confirmed(io);
            }
            _ => self.end_handoff(io),
        }
    }

    /// Aborts the handoff after its outstanding peer request, or the response, was lost.
    pub fn on_lost(&mut self, io: &mut Io<'_>, step_id: u64) {
        if self.stage(step_id).is_some() {
            self.end_handoff(io);
        }
    }
}
