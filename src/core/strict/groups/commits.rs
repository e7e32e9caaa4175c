//! Pipelines a member's commits to the store, and retries them after a failure.
//!
//! A member submits commits without waiting for earlier ones. If one fails, the store rejects its
//! successors, and all of them are retried in order after a delay. On a full disk that would block
//! the remedies too, so the commits before one may use the store's reserve.
//!
//! Guarantees: the store always holds a prefix of the submitted commits, and no commit takes effect
//! twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::Partition;

use super::context::{GroupContext, Job, PendingCommit};
use super::group_core::GroupCore;
use super::membership::status::StoreFault;
use crate::entry::{Command, Entry, Index};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::storage::{Commit, HardState, MissingState, StorageError, StrictStoreRequest};

/// The delay before failed store commits are retried, in milliseconds. A full disk does not recover
/// faster, and the other members continue meanwhile.
const COMMIT_RETRY_DELAY_MS: u64 = 1_000;
/// The store counts as stalled if it completes none of a member's commits for this many
/// milliseconds. Far longer than an fsync takes on a busy disk.
const STALL_TIMEOUT_MS: u64 = 5_000;
/// How long a member defers no writes after a snapshot or repair message. Covers the peer's retries.
const DEFERRAL_PAUSE_MS: u64 = 5_000;

/// A member's store commits that are in flight or awaiting a retry.
#[derive(Debug, Default)]
pub(crate) struct CommitPipeline {
    /// The sequence number of the most recent commit.
    last_sequence: u64,
    in_flight_count: usize,
    /// When a commit last succeeded, or was submitted with none in flight.
    last_progress_ms: u64,
    /// When failed commits are retried, or `None` if none has failed.
    retry_at_ms: Option<u64>,
    error: Option<StorageError>,
    /// The first failed commit and all later ones, by sequence number.
    retry_queue: BTreeMap<u64, Box<PendingCommit>>,
    /// The store changes accumulated while handling the current event.
    pending_commit: Option<Box<PendingCommit>>,
    /// The committed writes that wait for the node's next [apply batch](super::apply_batch).
    deferred_entries: Vec<Arc<Entry>>,
    /// No writes are deferred before this time.
    deferral_resumes_ms: u64,
    /// The log compaction index that the store was last given.
    compaction_index: Index,
}

impl CommitPipeline {
    /// Creates a pipeline whose commit sequence numbers start after `last_job_id`. This avoids
    /// reusing sequence numbers if the node leaves and rejoins the Raft group. The stored log
    /// starts at `first_index`.
    pub fn starting_after(last_job_id: u64, first_index: Index) -> Self {
        CommitPipeline {
            last_sequence: last_job_id,
            compaction_index: first_index,
            ..CommitPipeline::default()
        }
    }

    /// Submits a commit, or queues it behind failed commits.
    fn submit(&mut self, ctx: &mut GroupContext, mut batch: Box<PendingCommit>) {
        self.last_sequence += 1;
        batch.commit.sequence = self.last_sequence;
        if self.retry_at_ms.is_some() {
            self.retry_queue.insert(batch.commit.sequence, batch);
        } else {
            self.send_commit(ctx, batch);
        }
    }

    /// Records that the store has completed a commit.
    pub fn on_success(&mut self, now_ms: u64) {
        self.last_progress_ms = now_ms;
        if !self.is_store_failing() {
            self.error = None;
        }
        self.end_commit();
    }

    fn end_commit(&mut self) {
        assert!(self.in_flight_count > 0, "the store replied to a commit that is not in flight");
        self.in_flight_count -= 1;
    }

    /// Queues a failed commit for a retry. Returns false if a retry was already scheduled.
    pub fn on_failure(
        &mut self,
        ctx: &mut GroupContext,
        batch: Box<PendingCommit>,
        error: StorageError,
    ) -> bool {
        self.end_commit();
        self.retry_queue.insert(batch.commit.sequence, batch);
        let is_first_failure = self.retry_at_ms.is_none();
        if is_first_failure {
            ctx.report_store_error(&error);
            self.error = Some(error);
            self.retry_at_ms = Some(ctx.now_ms() + COMMIT_RETRY_DELAY_MS);
        }
        is_first_failure
    }

    /// Returns when failed commits are retried, or `None` if none has failed.
    pub fn due_ms(&self) -> Option<u64> {
        self.retry_at_ms
    }

    fn send_commit(&mut self, ctx: &mut GroupContext, mut batch: Box<PendingCommit>) {
        batch.commit.depends_on_previous = self.in_flight_count > 0;
        if self.in_flight_count == 0 {
            self.last_progress_ms = ctx.now_ms();
        }
        self.in_flight_count += 1;
        let request = StrictStoreRequest::Commit(batch.commit.clone());
        ctx.submit_to_store(request, Job::Commit(batch.commit.group, batch));
    }

    /// Returns the store's error if commits are failing and this member is the only voter, so that
    /// no other member can take over.
    pub fn blocking_error(&self, core: &GroupCore) -> Option<StorageError> {
        let is_sole_voter = core.raft.members().voters.len() == 1;
        self.error.as_ref().filter(|_| is_sole_voter && self.is_store_failing()).cloned()
    }

    /// Returns why commits do not succeed, or `None` if the store works.
    pub fn fault(&self, now_ms: u64) -> Option<StoreFault> {
        if self.in_flight_count > 0 && now_ms >= self.last_progress_ms + STALL_TIMEOUT_MS {
            return Some(StoreFault::Stalled);
        }
        self.error.as_ref().map(|error| match error {
            StorageError::Full => StoreFault::DiskFull,
            StorageError::Corrupt(_) | StorageError::Closed | StorageError::Failed(_) => {
                StoreFault::Failing
            }
        })
    }

    /// Resubmits the failed commits once the retry delay has passed.
    pub fn retry(&mut self, core: &GroupCore, ctx: &mut GroupContext) {
        let is_due = |retry_ms: &mut u64| *retry_ms <= ctx.now_ms();
        if self.in_flight_count == 0 && self.retry_at_ms.take_if(is_due).is_some() {
            let batches = std::mem::take(&mut self.retry_queue);
            // Every remedy needs a leader, so an election counts as one if no quorum has space.
            let is_needed = core.is_out_of_space(ctx);
            let last_remedy = batches
                .iter()
                .rev()
                .find(|(_, batch)| batch.frees_space() || is_needed && batch.is_part_of_election());
            let last_remedy = last_remedy.map(|(sequence, _)| *sequence);
            for (sequence, mut batch) in batches {
                batch.commit.may_use_reserve =
                    Some(sequence) <= last_remedy && !is_planted(PlantedBug::RemedyWaitsForSpace);
                self.send_commit(ctx, batch);
            }
        }
    }

    /// Drops the failed commits and all later changes, except for Raft's hard state. Only a member that
    /// will never send another message may do so. Returns false if there are none to drop now.
    pub fn abandon_failed(&mut self, group: Partition) -> bool {
        if self.in_flight_count > 0 || self.retry_at_ms.take().is_none() {
            return false;
        }
        let batches =
            std::mem::take(&mut self.retry_queue).into_values().chain(self.pending_commit.take());
        let mut batch = PendingCommit::new(group);
        batch.commit.hard_state = batches.filter_map(|batch| batch.commit.hard_state).next_back();
        self.pending_commit = Some(batch);
        self.deferred_entries.clear();
        true
    }

    /// Returns true if failed commits are awaiting a retry.
    pub fn is_store_failing(&self) -> bool {
        self.retry_at_ms.is_some() || !self.retry_queue.is_empty()
    }

    /// Returns true if the group has no store commit that is deferred, in flight or awaiting a retry.
    pub fn is_idle(&self) -> bool {
        self.in_flight_count == 0 && self.retry_queue.is_empty() && self.deferred_entries.is_empty()
    }

    /// Adds Raft's hard state and new log entries to the pending store commit.
    pub fn queue_raft_write(
        &mut self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        write_id: u64,
        hard_state: Option<HardState>,
        append: Vec<Arc<Entry>>,
    ) {
        if !self.pending_commit.as_ref().is_none_or(|batch| batch.can_append(&append)) {
            self.flush(core, ctx);
        }
        let batch = self.pending_commit.get_or_insert_with(|| PendingCommit::new(core.id));
        batch.commit.hard_state = hard_state.or(batch.commit.hard_state);
        batch.commit.entries_to_append.extend(append);
        batch.commit.can_defer_sync = false;
        batch.raft_write_id = Some(write_id);
    }

    /// Submits all earlier changes, and makes `batch` the pending store commit.
    pub fn start_commit(
        &mut self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        batch: Box<PendingCommit>,
    ) {
        self.flush_deferred(core, ctx);
        self.pending_commit = Some(batch);
    }

    /// Defers committed entries until the node's next apply batch if they are all writes. Other
    /// commands are rare, and their features wait until the store has applied them.
    pub fn defer_or_apply(
        &mut self,
        ctx: &mut GroupContext,
        group: Partition,
        entries: &[Arc<Entry>],
    ) {
        let is_write = |entry: &Arc<Entry>| {
            matches!(entry.command, Command::Write(_) | Command::WriteBatch(_))
        };
        let now_ms = ctx.now_ms();
        if entries.iter().all(is_write) && now_ms >= self.deferral_resumes_ms && !ctx.is_stopping {
            ctx.apply_batch.add(group, entries, now_ms);
            self.deferred_entries.extend_from_slice(entries);
        } else {
            self.queue_for_apply(group, entries.to_vec());
        }
    }

    /// Adds the deferred entries and then `entries` to the pending store commit.
    pub fn queue_for_apply(&mut self, group: Partition, entries: Vec<Arc<Entry>>) {
        if !entries.is_empty() || !self.deferred_entries.is_empty() {
            let batch = self.pending_commit.get_or_insert_with(|| PendingCommit::new(group));
            let deferred_entries = std::mem::take(&mut self.deferred_entries);
            batch.commit.entries_to_apply.extend(deferred_entries.into_iter().chain(entries));
        }
    }

    /// Submits the pending store commit together with the deferred entries.
    pub fn flush_deferred(&mut self, core: &GroupCore, ctx: &mut GroupContext) {
        self.queue_for_apply(core.id, Vec::new());
        self.flush(core, ctx);
    }

    /// Submits the deferred entries and defers no others for a while. A peer can copy rows only
    /// from a store that has caught up with it, so deferral would delay each snapshot page.
    pub fn pause_deferral(&mut self, core: &GroupCore, ctx: &mut GroupContext) {
        self.deferral_resumes_ms = ctx.now_ms() + DEFERRAL_PAUSE_MS;
        self.flush_deferred(core, ctx);
    }

    /// Submits the store changes accumulated for the current event, or queues the changes behind
    /// failed commits.
    pub fn flush(&mut self, core: &GroupCore, ctx: &mut GroupContext) {
        let mut batch = match self.pending_commit.take() {
            Some(batch) => batch,
            None if self.needs_compaction_commit(core) => PendingCommit::new(core.id),
            None => return,
        };
        self.compaction_index = core.raft.compaction_index();
        batch.commit.compact_before = self.compaction_index;
        self.submit(ctx, batch);
    }

    /// Returns true if log compaction needs a store commit of its own: a lagging member has caught
    /// up, and no write is in progress whose commit would compact the log. Requires more than one
    /// compactable entry, because every write leaves one once the slowest follower acknowledges it,
    /// which would cost an extra commit per write.
    fn needs_compaction_commit(&self, core: &GroupCore) -> bool {
        let index = core.raft.compaction_index();
        self.is_idle() && index == core.commit_index && index > self.compaction_index + 1
    }
}

impl PendingCommit {
    pub fn new(group: Partition) -> Box<Self> {
        Box::new(PendingCommit {
            commit: Commit {
                group,
                sequence: 0,
                depends_on_previous: false,
                snapshot_update: None,
                hard_state: None,
                entries_to_append: Vec::new(),
                entries_to_apply: Vec::new(),
                can_defer_sync: true,
                may_use_reserve: false,
                compact_before: 0,
            },
            raft_write_id: None,
            snapshot_step_id: 0,
        })
    }

    /// Returns true if the commit drops a table, changes the members or discards the replica.
    fn frees_space(&self) -> bool {
        let is_remedy = |entry: &Arc<Entry>| {
            matches!(entry.command, Command::DropTable(_) | Command::SetMembership(_))
        };
        let update = self.commit.snapshot_update.as_ref();
        self.commit.entries_to_append.iter().any(is_remedy)
            || update.is_some_and(|update| update.missing_state == Some(MissingState::Everything))
    }

    /// Returns true if the commit stores a term, a vote, or the first entry of a new leader.
    fn is_part_of_election(&self) -> bool {
        let mut entries = self.commit.entries_to_append.iter();
        self.commit.hard_state.is_some()
            || entries.any(|entry| matches!(entry.command, Command::Noop))
    }

    /// Returns true if the entries in `append` directly follow the log entries in this commit.
    /// Entries that overwrite part of the log need a separate commit.
    fn can_append(&self, append: &[Arc<Entry>]) -> bool {
        match (self.commit.entries_to_append.last(), append.first()) {
            (Some(last), Some(first)) => first.index == last.index + 1,
            _ => true,
        }
    }
}
