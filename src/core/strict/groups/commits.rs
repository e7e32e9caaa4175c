//! Pipelines a member's commits to the store, and retries them after a failure.
//!
//! A member submits commits without waiting for earlier ones. If one fails, the store rejects its
//! successors, and all of them are retried in order after a delay.
//!
//! Guarantees: the store always holds a prefix of the submitted commits, and no commit takes effect
//! twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::Partition;

use super::context::{GroupContext, Job, PendingCommit};
use super::group::RaftGroup;
use crate::entry::Entry;
use crate::storage::{Commit, StorageError, StorageResult, StrictStoreRequest};

/// The delay before failed store commits are retried, in milliseconds. A full disk does not recover
/// faster, and the other members continue meanwhile.
const COMMIT_RETRY_DELAY_MS: u64 = 1_000;

/// A member's store commits that are in flight or awaiting a retry.
#[derive(Debug, Default)]
pub(crate) struct CommitPipeline {
    /// The sequence number of the most recent commit.
    last_sequence: u64,
    in_flight: usize,
    /// When failed commits are retried, or `None` if none has failed.
    pub retry_ms: Option<u64>,
    error: Option<StorageError>,
    /// The first failed commit and all later ones, by sequence number.
    retry_queue: BTreeMap<u64, Box<PendingCommit>>,
}

impl CommitPipeline {
    /// Creates a pipeline whose sequence numbers start after the node's last job id, and so exceed
    /// those of any earlier instance of the group in this process.
    pub fn starting_after(last_job: u64) -> Self {
        CommitPipeline { last_sequence: last_job, ..CommitPipeline::default() }
    }
}

impl RaftGroup {
    /// Submits the store changes accumulated in this step, or queues them behind failed commits.
    pub fn flush_commit(&mut self, ctx: &mut GroupContext) {
        let Some(mut batch) = self.pending_commit.take() else {
            return;
        };
        batch.commit.compact_before = self.raft.compaction_index();
        self.commits.last_sequence += 1;
        batch.commit.sequence = self.commits.last_sequence;
        if self.commits.retry_ms.is_some() {
            self.commits.retry_queue.insert(batch.commit.sequence, batch);
        } else {
            self.send_commit(ctx, batch);
        }
    }

    fn send_commit(&mut self, ctx: &mut GroupContext, mut batch: Box<PendingCommit>) {
        batch.commit.depends_on_previous = self.commits.in_flight > 0;
        self.commits.in_flight += 1;
        let request = StrictStoreRequest::Commit(batch.commit.clone());
        ctx.submit_to_store(request, Job::Commit(self.id, batch));
    }

    /// Returns the store's error if it is failing and this member is the only voter, so that no
    /// other member can take over.
    pub fn blocking_store_error(&self) -> Option<StorageError> {
        let is_sole_voter = self.raft.members().voters.len() == 1;
        self.commits.error.as_ref().filter(|_| is_sole_voter && self.is_store_failing()).cloned()
    }

    /// Handles the completion or failure of a store commit.
    pub fn on_store_commit(
        &mut self,
        ctx: &mut GroupContext,
        batch: Box<PendingCommit>,
        reply: StorageResult,
    ) {
        self.commits.in_flight -= 1;
        if let Err(error) = reply {
            if self.commits.retry_ms.is_none() {
                ctx.report_store_error(&error);
                self.commits.error = Some(error);
                self.commits.retry_ms = Some(ctx.now_ms() + COMMIT_RETRY_DELAY_MS);
                self.raft.transfer_leadership(ctx.now_ms(), None, &mut self.actions);
            }
            self.commits.retry_queue.insert(batch.commit.sequence, batch);
            return self.execute_actions(ctx);
        }
        if let Some(update) = &batch.commit.snapshot_update {
            if let Some((state, _)) = &update.state {
                self.store_applied = state.applied;
            }
            let expiries = update.items.iter().filter_map(|(_, item)| item.expires_at_us);
            expiries.for_each(|expires_at_us| ctx.expiry_sweep.record_expiry(expires_at_us));
        }
        if let Some(last) = batch.commit.apply.last() {
            self.store_applied = self.store_applied.max((last.index, last.term));
            self.overlay.apply(last.index, ctx.last_job());
            let expiries = batch.commit.apply.iter().filter_map(|entry| entry.earliest_expiry_us());
            expiries.for_each(|expires_at_us| ctx.expiry_sweep.record_expiry(expires_at_us));
            self.resume_parked(ctx);
        }
        if let Some(write_id) = batch.raft_write_id {
            self.raft.on_persisted(ctx.now_ms(), write_id, &mut self.actions);
        }
        if batch.commit.snapshot_update.is_some() {
            self.on_snapshot_update_stored(ctx, batch.snapshot_step_id);
        }
        self.execute_actions(ctx);
    }

    /// Resubmits the failed commits once the retry delay has passed.
    pub fn retry_commits(&mut self, ctx: &mut GroupContext) {
        let is_due = |retry_ms: &mut u64| *retry_ms <= ctx.now_ms();
        if self.commits.in_flight == 0 && self.commits.retry_ms.take_if(is_due).is_some() {
            for batch in std::mem::take(&mut self.commits.retry_queue).into_values() {
                self.send_commit(ctx, batch);
            }
        }
    }

    /// Returns true if failed commits are awaiting a retry.
    pub fn is_store_failing(&self) -> bool {
        self.commits.retry_ms.is_some() || !self.commits.retry_queue.is_empty()
    }

    /// Returns true if the group has no store commit in flight or awaiting a retry.
    pub fn is_idle(&self) -> bool {
        self.commits.in_flight == 0 && self.commits.retry_queue.is_empty()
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
                append: Vec::new(),
                apply: Vec::new(),
                can_defer_sync: true,
                compact_before: 0,
            },
            raft_write_id: None,
            snapshot_step_id: 0,
        })
    }

    /// Returns true if the entries directly follow those in this commit. Otherwise they overwrite a
    /// log suffix and need a separate commit.
    pub fn can_append(&self, append: &[Arc<Entry>]) -> bool {
        match (self.commit.append.last(), append.first()) {
            (Some(last), Some(first)) => first.index == last.index + 1,
            _ => true,
        }
    }
}
