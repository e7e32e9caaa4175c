//! How a member's commits get to its store, also when the store fails.
//!
//! A member does not wait for one commit before it sends the next. If one fails, the store refuses
//! those that follow it, and after a pause all of them are sent again, in their order.
//!
//! Promises: what the store has is what the member sent up to some commit; none takes effect twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::super::entry::Entry;
use super::super::id::Partition;
use super::super::storage::{Commit, StrictReply, StrictRequest};
use super::group::Group;
use super::shell::{Job, Shell, Work};

/// How long a member waits before it sends a failed commit to its store again, in milliseconds: a
/// full disk does not get room faster, and other members go on meanwhile.
const RETRY_MS: u64 = 1_000;

/// The commits of a member that have not taken effect yet.
#[derive(Debug, Default)]
pub(super) struct Commits {
    /// The number of the last commit.
    last: u64,
    under_way: usize,
    /// When the store is asked again; none while all is well.
    pub retry_ms: Option<u64>,
    error: String,
    /// The first commit that failed, and all after it, by their numbers.
    waiting: BTreeMap<u64, Box<Work>>,
}

impl Commits {
    /// Numbers begin after the node's last job, so that they are above those of an earlier member of
    /// the group in this process.
    pub fn after(last_job: u64) -> Self {
        Commits { last: last_job, ..Commits::default() }
    }
}

impl Group {
    /// Gives the store what this step has for it.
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

    /// Why this member cannot write, if no other one can either.
    pub fn trouble(&self) -> Option<String> {
        let is_alone = self.raft.members().voters.len() == 1;
        (is_alone && self.has_trouble()).then(|| self.commits.error.clone())
    }

    /// The store carried out a commit, or could not.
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

    /// Sends the commits that failed again, if it is time.
    pub fn commit_again(&mut self, shell: &mut Shell) {
        let is_due = |retry_ms: &mut u64| *retry_ms <= shell.now_ms();
        if self.commits.under_way == 0 && self.commits.retry_ms.take_if(is_due).is_some() {
            for work in std::mem::take(&mut self.commits.waiting).into_values() {
                self.commit(shell, work);
            }
        }
    }

    /// Whether the store fails, and gets its commits again.
    pub fn has_trouble(&self) -> bool {
        self.commits.retry_ms.is_some() || !self.commits.waiting.is_empty()
    }

    /// Whether the store has nothing under way for this group.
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

    /// Whether these entries follow on those that are there: otherwise they replace some, and need a
    /// commit of their own.
    pub fn takes(&self, append: &[Arc<Entry>]) -> bool {
        match (self.commit.append.last(), append.first()) {
            (Some(last), Some(first)) => first.index == last.index + 1,
            _ => true,
        }
    }
}
