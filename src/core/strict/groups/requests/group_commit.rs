//! Group commit for the operations on a hot item.
//!
//! An item's operations run one at a time, each on the uncommitted result of its predecessor. Sent
//! individually, every result would cost a store commit on each member and a round of messages.
//! The leader therefore holds their log entries while another operation on the item is running or
//! many earlier entries are uncommitted, and then persists and replicates them together.
//!
//! Guarantees: only the timing of I/O changes. Each operation has its own log entry, version and
//! deduplication record. An operation on an idle item is never held, nor is any other kind of
//! write: its entry releases the batch.

use kinfold_causality::id::ItemKey;

use super::operations::OperationQueues;
use crate::entry::Index;
use crate::groups::context::PendingRequest;
use crate::groups::group_core::GroupCore;
use crate::request::RequestKind;

/// A batch waits while the entries in flight would fill more than this many batches of its size.
/// Batches thus grow with the load, and a few clients do not wait for each other's commits.
const PIPELINE_DEPTH: u64 = 2;
/// The number of entries that completes a batch. Larger batches save little more, and the module
/// would be idle while all clients wait for the same commit.
pub(crate) const MAX_BATCH_ENTRIES: u64 = 16;
/// The size that completes a batch. Beyond it, the cost of a commit depends mostly on its size.
pub(crate) const MAX_BATCH_BYTES: usize = 128 * 1024;
/// The age at which the group's next event or tick releases a batch. Bounds the latency that a slow
/// module or a distant quorum adds.
pub(crate) const MAX_BATCH_DELAY_MS: u64 = 5;
/// An operation with less time left is not held, so that batching does not make it time out.
/// Several times the longest delay of a batch.
pub(crate) const MIN_REMAINING_MS: u64 = 50;

/// The log entries that a leader is holding.
#[derive(Debug)]
struct Batch {
    /// The item of the latest operation.
    key: ItemKey,
    first_index: Index,
    /// The index after the entry of the latest operation.
    end_index: Index,
    due_ms: u64,
}

/// Decides when a leader holds and releases log entries.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    batch: Option<Batch>,
}

impl GroupCommit {
    /// Holds the entry that `pending` is about to propose, if it is an operation on a hot item.
    /// Returns true if so; the caller must then call [`Self::extend_batch`] after the evaluation.
    pub fn hold_if_hot(
        &mut self,
        core: &mut GroupCore,
        now_ms: u64,
        pending: &PendingRequest,
        has_queued_operations: bool,
    ) -> bool {
        let key = &pending.request.key;
        let has_uncommitted_write = || {
            core.overlay.item(key, Index::MAX).is_some_and(|(index, _)| index > core.commit_index)
        };
        let should_hold = matches!(pending.request.kind, RequestKind::ApplyOperation { .. })
            && pending.deadline_ms >= now_ms + MIN_REMAINING_MS
            && (has_queued_operations || has_uncommitted_write());
        if should_hold {
            let end_index = core.raft.next_index();
            let (first_index, due_ms) = match &self.batch {
                Some(batch) => (batch.first_index, batch.due_ms),
                None => (end_index, now_ms + MAX_BATCH_DELAY_MS),
            };
            self.batch = Some(Batch { key: key.clone(), first_index, end_index, due_ms });
            core.raft.hold_entries();
        }
        should_hold
    }

    /// Adds the entries that were proposed since [`Self::hold_if_hot`] to the batch.
    pub fn extend_batch(&mut self, core: &GroupCore) {
        if let Some(batch) = &mut self.batch {
            batch.end_index = core.raft.next_index();
        }
    }

    /// Releases the batch if it should wait no longer. Returns true if so; the caller must then
    /// execute the resulting Raft actions.
    pub fn release_if_due(
        &mut self,
        core: &mut GroupCore,
        operations: &OperationQueues,
        now_ms: u64,
    ) -> bool {
        let Some(batch) = &self.batch else {
            return false;
        };
        let held_count = batch.end_index - batch.first_index;
        let in_flight_count = batch.first_index.saturating_sub(core.commit_index + 1);
        let is_busy =
            operations.is_running(&batch.key) || in_flight_count > PIPELINE_DEPTH * held_count;
        let is_full = held_count >= MAX_BATCH_ENTRIES || core.raft.held_bytes() >= MAX_BATCH_BYTES;
        let delays_other_work = core.raft.next_index() != batch.end_index || !core.raft.can_serve();
        let is_due = !is_busy || is_full || delays_other_work || now_ms >= batch.due_ms;
        if is_due {
            self.batch = None;
            core.raft.release_entries(now_ms, &mut core.actions);
        }
        is_due
    }

    /// Returns when the batch must be released, or `None` if no entries are held.
    pub fn due_ms(&self) -> Option<u64> {
        self.batch.as_ref().map(|batch| batch.due_ms)
    }
}
