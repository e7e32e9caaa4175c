//! Background scrub: finds corrupt rows before a client reads them.
//!
//! Otherwise a row that is never read could become corrupt on one replica after another until it is
//! lost. Each node slowly and repeatedly reads all its strict rows, and passes corrupt ones to
//! [`row_repair`](crate::groups::membership::row_repair).
//!
//! Guarantees: a healthy group is not woken, so an idle cluster still sends no messages.

use std::ops::Bound;

use kinfold_causality::id::{ItemKey, Partition};

use crate::groups::context::{GroupContext, Job};
use crate::groups::local_groups::LocalGroups;
use crate::storage::{StorageResult, StrictStoreReply, StrictStoreRequest};

/// The interval between scrub batches, in milliseconds. A batch has up to a thousand rows, so a
/// million rows take under an hour, with no noticeable effect on clients.
const SCRUB_INTERVAL_MS: u64 = 2_000;

/// The position and timer of a node's background scrub.
#[derive(Debug, Default)]
pub(crate) struct ScrubProgress {
    /// The Raft group that was scrubbed last and, if it has unchecked rows, the item key after
    /// which to continue.
    cursor: Option<(Partition, Option<ItemKey>)>,
    /// When the next batch is due, even if the store never replies to the previous one.
    due_ms: u64,
}

impl ScrubProgress {
    /// Starts the next scrub batch if it is due.
    pub(crate) fn tick(&mut self, ctx: &mut GroupContext, groups: &LocalGroups) {
        let now_ms = ctx.now_ms();
        if now_ms < self.due_ms {
            return;
        }
        self.due_ms = now_ms + SCRUB_INTERVAL_MS;
        let is_member = |group| groups.group_after(Bound::Included(group)) == Some(group);
        let next = match self.cursor.take() {
            Some((group, Some(after))) if is_member(group) => Some((group, Some(after))),
            last => {
                let last = last.map_or(Bound::Unbounded, |(group, _)| Bound::Excluded(group));
                let group = groups.group_after(last);
                let group = group.or_else(|| groups.group_after(Bound::Unbounded));
                group.map(|group| (group, None))
            }
        };
        if let Some((group, after)) = next {
            self.cursor = Some((group, None));
            let request = StrictStoreRequest::FindCorruptRows { group, after };
            ctx.submit_to_store(request, Job::Scrub(group));
        }
    }

    /// Returns the keys of the corrupt rows in a scrub batch. If the read failed, the scrub moves to
    /// the next group.
    pub(crate) fn on_scrubbed(&mut self, group: Partition, reply: StorageResult) -> Vec<ItemKey> {
        let Ok(StrictStoreReply::CorruptRows { keys, resume_after }) = reply else {
            return Vec::new();
        };
        self.cursor = Some((group, resume_after));
        keys
    }
}
