//! Background scrub: finds corrupt rows before a client reads them.
//!
//! Otherwise a row that is never read could become corrupt on one replica after another until it is
//! lost. Each node slowly and repeatedly reads all its strict rows, and passes corrupt ones to
//! [`row_repair`](super::row_repair).
//!
//! Guarantees: a healthy group is not woken, so an idle cluster still sends no messages.

use std::ops::Bound;

use super::super::id::{ItemKey, Partition};
use super::super::storage::{StrictReply, StrictRequest};
use super::Groups;
use super::shell::Job;

/// The interval between scrub batches, in milliseconds. A batch has up to a thousand rows, so a
/// million rows take under an hour, with no noticeable effect on clients.
const PAUSE_MS: u64 = 2_000;

/// The position and timer of a node's background scrub.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    /// The group scrubbed last, and the key after which it has more rows.
    last: Option<(Partition, Option<ItemKey>)>,
    /// When the next batch is due, even if the store never replies to the previous one.
    due_ms: u64,
}

impl Groups {
    /// Starts the next scrub batch if it is due.
    pub(super) fn scrub(&mut self) {
        let now_ms = self.shell.now_ms();
        if now_ms < self.scrub.due_ms {
            return;
        }
        self.scrub.due_ms = now_ms + PAUSE_MS;
        let next = match self.scrub.last.take() {
            Some((group, Some(after))) if self.is_member(group) => Some((group, Some(after))),
            last => {
                let last = last.map_or(Bound::Unbounded, |(group, _)| Bound::Excluded(group));
                let group = self.group_after(last);
                let group = group.or_else(|| self.group_after(Bound::Unbounded));
                group.map(|group| (group, None))
            }
        };
        if let Some((group, after)) = next {
            self.scrub.last = Some((group, None));
            let look = StrictRequest::Damaged { group, after };
            self.shell.store(look, Job::Scrub(group));
        }
    }

    /// Returns this node's first group after the bound, or `None` if there is none.
    fn group_after(&self, last: Bound<Partition>) -> Option<Partition> {
        let range = (last, Bound::Unbounded);
        let running = self.groups.range(range).map(|(group, _)| *group).next();
        let resting = self.resting.range(range).map(|(group, _)| *group).next();
        running.into_iter().chain(resting).min()
    }

    /// Starts repairs for the corrupt rows in a scrub batch. If the read failed, the scrub moves to
    /// the next group.
    pub(super) fn on_scrubbed(&mut self, group: Partition, reply: Result<StrictReply, String>) {
        let Ok(StrictReply::Damaged { keys, reached }) = reply else {
            return;
        };
        self.scrub.last = Some((group, reached));
        for key in &keys {
            self.on_damage(group, Some(key));
        }
    }
}
