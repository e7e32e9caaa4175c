//! Pipelines a member's commits to the store, and retries them after a failure.
//!
//! A member submits commits without waiting for earlier ones. If one fails, the store rejects its
//! successors, and all of them are retried in order after a delay.
//!
//! Guarantees: the store always holds a prefix of the submitted commits, and no commit takes effect
//! twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::super::entry::Entry;
use super::super::id::Partition;
use super::super::storage::{Commit, StrictReply, StrictRequest};
use super::group::Group;
use super::shell::{Job, Shell, Work};

/// The delay before failed store commits are retried, in milliseconds. A full disk does not recover
/// faster, and the other members continue meanwhile.
const RETRY_MS: u64 = 1_000;

/// A member's store commits that are in flight or awaiting a retry.
#[derive(Debug, Default)]
pub(super) struct Commits {
    /// The sequence number of the most recent commit.
    last: u64,
    under_way: usize,
    /// When failed commits are retried, or `None` if none has failed.
    pub retry_ms: Option<u64>,
    error: String,
    /// The first failed commit and all later ones, by sequence number.
    waiting: BTreeMap<u64, Box<Work>>,
}

impl Commits {
    /// Creates a pipeline whose sequence numbers start after the node's last job id, and so exceed
    /// those of any earlier instance of the group in this process.
    pub fn after(last_job: u64) -> Self {
        Commits { last: last_job, ..Commits::default() }
    }
}

impl Group {
    /// Submits the store changes accumulated in this step, or queues them behind failed commits.
    pub fn submit(&mut self, shell: &mut Shell) {
        let Some(mut work) = self.work.take() else {
            return;
        };
        work.commit.trim_before = self.raft.trim_before();
        self.commits.last += 1;
        work.commit.number = self.commits.last;
        if self.commits.retry_ms.is_some() {
            self.commits.waiting.insert(work.commit.number, work);
        } else {
            self.commit(shell, work);
        }
    }

    fn commit(&mut self, shell: &mut Shell, mut work: Box<Work>) {
        work.commit.follows = self.commits.under_way > 0;
        self.commits.under_way += 1;
        let request = StrictRequest::Commit(work.commit.clone());
        shell.store(request, Job::Commit(self.id, work));
    }

    /// Returns the store's error if it is failing and this member is the only voter, so that no
    /// other member can take over.
    pub fn trouble(&self) -> Option<String> {
        let is_alone = self.raft.members().voters.len() == 1;
        (is_alone && self.has_trouble()).then(|| self.commits.error.clone())
    }

    /// Handles the completion or failure of a store commit.
    pub fn on_committed(
        &mut self,
        shell: &mut Shell,
        work: Box<Work>,
        reply: Result<StrictReply, String>,
    ) {
        self.commits.under_way -= 1;
        if let Err(error) = reply {
            if self.commits.retry_ms.is_none() {
                shell.report(&error);
                self.commits.error = error;
                self.commits.retry_ms = Some(shell.now_ms() + RETRY_MS);
                self.raft.hand_over(shell.now_ms(), None, &mut self.deeds);
            }
            self.commits.waiting.insert(work.commit.number, work);
            return self.carry_out(shell);
        }
        if let Some(copied) = &work.commit.copied {
            if let Some((state, _)) = &copied.state {
                self.stored = state.applied;
            }
            let ends = copied.items.iter().filter_map(|(_, item)| item.ends_us);
            ends.for_each(|ends_us| shell.sweep.note(ends_us));
        }
        if let Some(last) = work.commit.apply.last() {
            self.stored = self.stored.max((last.index, last.term));
            self.overlay.apply(last.index, shell.last_job());
            let ends = work.commit.apply.iter().filter_map(|entry| entry.ends_us());
            ends.for_each(|ends_us| shell.sweep.note(ends_us));
            self.go_on(shell);
        }
        if let Some(number) = work.saved {
            self.raft.on_saved(shell.now_ms(), number, &mut self.deeds);
        }
        if work.commit.copied.is_some() {
            self.on_copied(shell, work.step);
        }
        self.carry_out(shell);
    }

    /// Resubmits the failed commits once the retry delay has passed.
    pub fn commit_again(&mut self, shell: &mut Shell) {
        let is_due = |retry_ms: &mut u64| *retry_ms <= shell.now_ms();
        if self.commits.under_way == 0 && self.commits.retry_ms.take_if(is_due).is_some() {
            for work in std::mem::take(&mut self.commits.waiting).into_values() {
                self.commit(shell, work);
            }
        }
    }

    /// Returns true if failed commits are awaiting a retry.
    pub fn has_trouble(&self) -> bool {
        self.commits.retry_ms.is_some() || !self.commits.waiting.is_empty()
    }

    /// Returns true if the group has no store commit in flight or awaiting a retry.
    pub fn is_idle(&self) -> bool {
        self.commits.under_way == 0 && self.commits.waiting.is_empty()
    }
}

impl Work {
    pub fn new(group: Partition) -> Box<Self> {
        Box::new(Work {
            commit: Commit {
                group,
                number: 0,
                follows: false,
                copied: None,
                vote: None,
                append: Vec::new(),
                apply: Vec::new(),
                may_wait: true,
                trim_before: 0,
            },
            saved: None,
            step: 0,
        })
    }

    /// Returns true if the entries directly follow those in this commit. Otherwise they overwrite a
    /// log suffix and need a separate commit.
    pub fn takes(&self, append: &[Arc<Entry>]) -> bool {
        match (self.commit.append.last(), append.first()) {
            (Some(last), Some(first)) => first.index == last.index + 1,
            _ => true,
        }
    }
}
