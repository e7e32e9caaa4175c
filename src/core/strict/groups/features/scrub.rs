//! Background scrub: finds corrupt rows before a client reads them.
//!
//! Otherwise a row that is never read could become corrupt on one replica after another until it is
//! lost. Each node slowly and repeatedly reads all its strict rows, and passes corrupt ones to
//! [`row_repair`](crate::groups::membership::row_repair).
//!
//! Guarantees: a healthy group is not woken, so an idle cluster still sends no messages. A pass takes
//! at most [`MAX_PASS_MS`] if the disk keeps up.

use std::ops::Bound;

use kinfold_causality::id::{ItemKey, Partition};

use crate::groups::context::{GroupContext, Job};
use crate::groups::local_groups::LocalGroups;
use crate::storage::{StorageResult, StrictStoreReply, StrictStoreRequest};

/// The scrub and the replica audit speed up if a pass would otherwise take longer than this.
const MAX_PASS_MS: u64 = 6 * 24 * 3_600_000;
/// The rate for a small store, which equals that for eventual tables: five hours per gigabyte.
const BYTES_PER_SECOND: u64 = 56_000;
/// The minimum interval between two batches in a small store, in milliseconds.
const MIN_INTERVAL_MS: u64 = 2_000;
/// A batch counts as at least one disk page, so that empty groups are not polled in a loop.
const MIN_BATCH_BYTES: u64 = 4_096;
/// The time after which a batch is requested again, in case the groups were reloaded meanwhile.
const REPLY_TIMEOUT_MS: u64 = 10_000;

/// The longest time between two ticks of idle groups.
const MAX_TICK_DELAY_MS: u64 = 100;

/// A position among the rows of a node's groups: a group, and the key after which to continue.
pub(crate) type CheckCursor = (Partition, Option<ItemKey>);

/// Returns the time that a batch may take if a pass over `total_bytes` is to finish in time.
pub(super) fn max_batch_ms(batch_bytes: u64, total_bytes: u64) -> u64 {
    batch_bytes.max(MIN_BATCH_BYTES).saturating_mul(MAX_PASS_MS) / total_bytes.max(1)
}

/// Returns the time from which the interval after a batch counts. The wait for a tick is not added to
/// it, or a pass with short intervals would take far longer than planned.
pub(super) fn scheduled_start_ms(due_ms: u64, now_ms: u64) -> u64 {
    due_ms.max(now_ms.saturating_sub(MAX_TICK_DELAY_MS))
}

/// Returns the cursor that follows a batch of `group` which ended at `resume_after`.
pub(super) fn next_cursor(group: Partition, resume_after: Option<ItemKey>) -> CheckCursor {
    (Partition(group.0.wrapping_add(resume_after.is_none().into())), resume_after)
}

/// The position and timer of a node's background scrub.
#[derive(Debug, Default)]
pub(crate) struct ScrubProgress {
    /// The start of the running batch, or of the next one.
    pub cursor: CheckCursor,
    started_ms: u64,
    due_ms: u64,
}

impl ScrubProgress {
    /// Starts the next scrub batch if it is due.
    pub(crate) fn tick(&mut self, ctx: &mut GroupContext, groups: &LocalGroups) {
        let now_ms = ctx.now_ms();
        if now_ms < self.due_ms {
            return;
        }
        let next_group = groups.group_after(Bound::Included(self.cursor.0));
        let Some(group) = next_group.or_else(|| groups.group_after(Bound::Unbounded)) else {
            return;
        };
        if group != self.cursor.0 {
            self.cursor = (group, None);
        }
        self.started_ms = scheduled_start_ms(self.due_ms, now_ms);
        self.due_ms = now_ms + REPLY_TIMEOUT_MS;
        let request = StrictStoreRequest::FindCorruptRows { group, after: self.cursor.1.clone() };
        ctx.submit_to_store(request, Job::Scrub(group));
    }

    /// Returns the keys of the corrupt rows in a scrub batch. If the read failed, the scrub moves to
    /// the next group.
    pub(crate) fn on_scrubbed(
        &mut self,
        ctx: &mut GroupContext,
        group: Partition,
        reply: StorageResult,
    ) -> Vec<ItemKey> {
        let Ok(StrictStoreReply::CorruptRows { keys, resume_after, bytes_read, store_bytes }) =
            reply
        else {
            self.cursor = next_cursor(group, None);
            self.due_ms = self.started_ms + MIN_INTERVAL_MS;
            return Vec::new();
        };
        ctx.store_bytes = store_bytes;
        let interval_ms = (bytes_read * 1_000 / BYTES_PER_SECOND).max(MIN_INTERVAL_MS);
        self.cursor = next_cursor(group, resume_after);
        self.due_ms = self.started_ms + interval_ms.min(max_batch_ms(bytes_read, store_bytes));
        keys
    }
}
