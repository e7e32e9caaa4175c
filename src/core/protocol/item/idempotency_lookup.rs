//! Queries other primaries for idempotency keys that this node may have missed.
//!
//! An attempt can reach a node before the replication of another attempt does, for example after a
//! short pause. A node that was down receives only the item's latest keys, not the
//! [evicted ones](kinfold_causality::evicted_keys). Either would apply the write again. Replication
//! removes such a duplicate, unless a module has already merged it with other versions.
//!
//! Operations and deletes without a context therefore look up the key in their initial quorum read,
//! and a write that triggers a merge does an extra read. If that is slow or fails, the write is
//! stored anyway, but stays [unmerged](super::group_commit::merge) for as long as the item has room.

use kinfold_causality::evicted_keys::{self, RETENTION_MS};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::siblings::SiblingSet;

use super::envelope::Target;
use crate::io::Io;

/// Interval between checks that all peers are reachable.
const CHECK_INTERVAL_MS: u64 = 1_000;

/// Tracks the last time at which this node could have missed writes because of a restart, a process
/// pause or a network partition.
#[derive(Default)]
pub(super) struct OutageTracker {
    /// When the last outage was observed, on the monotonic clock; `None` before the first check
    /// after startup.
    last_outage_ms: Option<u64>,
    last_check_ms: u64,
}

impl OutageTracker {
    /// Records an outage if the node just started, was paused or cannot reach a peer.
    pub fn tick(&mut self, io: &Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if self.last_outage_ms.is_some() && now_ms < self.last_check_ms + CHECK_INTERVAL_MS {
            return;
        }
        // Treat an overdue check as a process pause: the process was suspended or swapped out.
        let was_paused = now_ms > self.last_check_ms + 2 * CHECK_INTERVAL_MS;
        self.last_check_ms = now_ms;
        let membership = &io.cluster.membership;
        let mut members = membership.members().map(|member| member.node);
        let has_unreachable_peer =
            members.any(|node| !membership.is_removed(node) && !io.cluster.is_up(node));
        if self.last_outage_ms.is_none() || was_paused || has_unreachable_peer {
            self.last_outage_ms = Some(now_ms);
        }
    }

    /// Returns whether the item, whose local state is `set`, may have evicted one of `keys` without
    /// this node having received it.
    pub fn may_have_missed(
        &self,
        io: &Io<'_>,
        target: &Target,
        set: &SiblingSet,
        keys: &[IdempotencyRecord],
    ) -> bool {
        if !keys.iter().any(|key| evicted_keys::needs_lookup(set, *key)) {
            return false;
        }
        let n = target.table.replicas.read() as usize;
        let is_primary = (io.cluster.read_ring()).is_some_and(|ring| {
            ring.preference_list(target.partition).iter().take(n).any(|node| *node == io.me)
        });
        !is_primary
            || self
                .last_outage_ms
                .is_none_or(|outage_ms| io.now.monotonic_ms < outage_ms + RETENTION_MS)
    }
}
