//! Tracks which nodes are out of disk space, so that leaders reject writes that cannot commit.
//!
//! A node is full while any of its commits fails for lack of space. Failed commits are retried
//! every second, which also detects that space is available again. Every message carries the
//! sender's state, and a node notifies its peers when the state changes.

use std::collections::BTreeMap;

use kinfold_causality::id::{NodeId, Partition};

/// How often a full node repeats its notification, in milliseconds, because messages can be lost.
const NOTIFY_INTERVAL_MS: u64 = 1_000;
/// How long a report of a full disk is valid, in milliseconds. Spans several commit retries and
/// notifications, and limits the effect of a lost notification of recovery.
const REPORT_TTL_MS: u64 = 3 * NOTIFY_INTERVAL_MS;

/// The disk state of this node and its peers.
#[derive(Debug, Default)]
pub(crate) struct FullDisks {
    /// The local groups whose commits fail for lack of space, and when each report expires.
    failing_groups: BTreeMap<Partition, u64>,
    /// Every peer that has sent a message, and the time until which it counts as full.
    peers: BTreeMap<NodeId, u64>,
    /// When to repeat the notification, or `None` if the peers were not notified of a full disk.
    next_notification_ms: Option<u64>,
}

impl FullDisks {
    /// Records that a local group's commit failed for lack of space.
    pub fn on_commit_failed(&mut self, group: Partition, now_ms: u64) {
        self.failing_groups.insert(group, now_ms + REPORT_TTL_MS);
    }

    /// Records that a local group's commit succeeded.
    pub fn on_commit_stored(&mut self, group: Partition) {
        self.failing_groups.remove(&group);
    }

    /// Records the state that a peer's message carried.
    pub fn on_peer_report(&mut self, peer: NodeId, is_full: bool, now_ms: u64) {
        self.peers.insert(peer, if is_full { now_ms + REPORT_TTL_MS } else { 0 });
    }

    /// Returns true if the local member of `group` has a commit that waits for disk space.
    pub fn is_group_failing(&self, group: Partition) -> bool {
        self.failing_groups.contains_key(&group)
    }

    pub fn is_local_disk_full(&self) -> bool {
        !self.failing_groups.is_empty()
    }

    pub fn is_peer_full(&self, peer: NodeId, now_ms: u64) -> bool {
        self.peers.get(&peer).is_some_and(|until_ms| now_ms < *until_ms)
    }

    /// Returns the peers that must be sent this node's state now.
    pub fn take_due_notifications(&mut self, now_ms: u64) -> Vec<NodeId> {
        let is_due = match self.next_notification_ms {
            Some(due_ms) => now_ms >= due_ms || !self.is_local_disk_full(),
            None => self.is_local_disk_full(),
        };
        if !is_due {
            return Vec::new();
        }
        // Expire the reports of groups that this node has left.
        self.failing_groups.retain(|_, until_ms| now_ms < *until_ms);
        self.next_notification_ms =
            self.is_local_disk_full().then_some(now_ms + NOTIFY_INTERVAL_MS);
        self.peers.keys().copied().collect()
    }
}
