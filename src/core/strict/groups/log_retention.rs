//! Decides how much of its log a group retains for a member that lags.
//!
//! A member that needs compacted entries must copy the whole partition, so a larger partition is
//! worth a longer log. When a group's log approaches its limit, the member asks the store for the
//! partition's size and the free disk space, and doubles the limit if they allow it. Only the leader's
//! limit takes effect, but followers maintain theirs, because they may be elected.
//!
//! Guarantees: the limit exceeds Raft's minimum only up to a quarter of the partition, and within a
//! budget that all groups of the node share. A group without lag makes no requests.

use kinfold_causality::id::Partition;

use super::context::{GroupContext, Job};
use super::group_core::GroupCore;
use super::local_groups::LocalGroups;
use crate::raft::{MIN_RETAINED_SEGMENTS, Raft, SEGMENT_BYTES};
use crate::storage::{StorageResult, StrictStoreReply, StrictStoreRequest};

/// The log may take a quarter of the partition's size, and of the free disk space. Replaying a log
/// writes rows in random order, so a snapshot is preferable well before the sizes are equal.
const SIZE_DIVISOR: u64 = 4;
/// The segments that a node retains beyond the minimum of each group. A restart reads all of them, and
/// the store keeps the position of each entry in memory.
const MAX_EXTRA_SEGMENTS: usize = if cfg!(test) { 64 } else { 4_096 };
/// The store is asked this many segments before the limit, so that writes can continue meanwhile.
const HEADROOM_SEGMENTS: usize = MIN_RETAINED_SEGMENTS / 2;
/// The interval between estimates while the log stays at its limit, in milliseconds.
const RECHECK_INTERVAL_MS: u64 = 60_000;

/// Schedules the size estimates of one group.
#[derive(Debug, Default)]
pub(crate) struct LogRetention {
    /// When the store was last asked, and the limit at that time.
    last_estimate: Option<(u64, usize)>,
}

fn has_short_log(raft: &Raft) -> bool {
    raft.retained_segments() < MIN_RETAINED_SEGMENTS - HEADROOM_SEGMENTS
}

impl LogRetention {
    /// Requests an estimate if the log is close to its limit. Returns to the minimum once the log has
    /// been compacted, or if a member's disk is full.
    pub fn on_committed(&mut self, core: &mut GroupCore, ctx: &mut GroupContext) {
        let (now_ms, limit) = (ctx.now_ms(), core.raft.max_retained_segments());
        if has_short_log(&core.raft)
            || ctx.full_disks.is_local_disk_full()
            || core.nodes().any(|node| ctx.full_disks.is_peer_full(node, now_ms))
        {
            self.last_estimate = None;
            return core.raft.set_max_retained_segments(MIN_RETAINED_SEGMENTS);
        }
        let is_due = self.last_estimate.is_none_or(|(asked_ms, previous_limit)| {
            limit > previous_limit || now_ms >= asked_ms + RECHECK_INTERVAL_MS
        });
        if is_due && core.raft.retained_segments() + HEADROOM_SEGMENTS >= limit {
            self.last_estimate = Some((now_ms, limit));
            let max_bytes = SIZE_DIVISOR * 2 * limit as u64 * SEGMENT_BYTES as u64;
            let request = StrictStoreRequest::EstimateSize { group: core.id, max_bytes };
            ctx.submit_to_store(request, Job::EstimateSize(core.id));
        }
    }
}

/// Sets a group's limit from the store's estimate. After an error, the limit is unchanged.
pub(crate) fn on_estimate(groups: &mut LocalGroups, partition: Partition, reply: StorageResult) {
    let Ok(StrictStoreReply::SizeEstimate { group_bytes, free_disk_bytes }) = reply else {
        return;
    };
    let share_of = |bytes: u64| {
        usize::try_from(bytes / SIZE_DIVISOR / SEGMENT_BYTES as u64).unwrap_or(usize::MAX)
    };
    let other_groups = groups.running.values().filter(|group| group.core.id != partition);
    let used_segments: usize = other_groups
        .filter(|group| !has_short_log(&group.core.raft))
        .map(|group| group.core.raft.max_retained_segments() - MIN_RETAINED_SEGMENTS)
        .sum();
    let extra_segments =
        MAX_EXTRA_SEGMENTS.min(share_of(free_disk_bytes)).saturating_sub(used_segments);
    if let Some(group) = groups.running.get_mut(&partition) {
        let limit = share_of(group_bytes).min(MIN_RETAINED_SEGMENTS + extra_segments);
        group.core.raft.set_max_retained_segments(limit);
    }
}
