//! Determines up to when this node's replicas have every acknowledged write, for the replication lag.
//!
//! A replica may miss writes while a member is down, restarts, is paused, holds hints or has a bad
//! disk. An acknowledged write is on `w` primaries, so a replica has it after a sync with `n - w`
//! others. While its change log is being read, a node that may have missed writes starts such syncs.
//!
//! Limits: a fault counts only once it is detected, and fallbacks are not consulted.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::NodeId;
use kinfold_cluster::membership::{DiskHealth, MemberStatus};

use super::pulls::TreeId;
use crate::anti_entropy::SyncTarget;
use crate::changes::ChangeLogRead;
use crate::cluster::{primaries, write_quorum};
use crate::io::{InternalEvent, Io};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::MerkleTrees;

/// Minimum interval between syncs, and so about the lag during an outage. Its alert allows a minute.
const SYNC_INTERVAL_MS: u64 = 2_000;

/// When this node may last have missed a write, and when it has synced with its peers.
pub(crate) struct MissedWrites {
    suspected_at_ms: u64,
    /// Changes when a member restarts.
    incarnation_sum: u64,
    /// When the latest successful sync of each tree began.
    synced_at_ms: BTreeMap<SyncTarget, u64>,
    /// The trees that were read since the last syncs, and may lack writes.
    wanted_trees: BTreeSet<TreeId>,
    next_sync_ms: u64,
}

impl MissedWrites {
    /// Creates the state of a node that starts at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        MissedWrites {
            suspected_at_ms: now_ms,
            incarnation_sum: 0,
            synced_at_ms: BTreeMap::new(),
            wanted_trees: BTreeSet::new(),
            next_sync_ms: 0,
        }
    }

    /// Records that this node may have missed writes until now.
    pub fn suspect(&mut self, now_ms: u64) {
        self.suspected_at_ms = now_ms;
    }

    /// Checks for faults, and starts the syncs that readers need.
    pub fn tick(&mut self, io: &mut Io<'_>, trees: &MerkleTrees) {
        let (cluster, now_ms) = (io.cluster, io.now.monotonic_ms);
        let (mut incarnation_sum, mut has_fault) = (0_u64, io.disk_health() != DiskHealth::Fine);
        for member in cluster.membership.members() {
            incarnation_sum = incarnation_sum.wrapping_add(member.incarnation);
            has_fault |= member.status != MemberStatus::Removed
                && (member.has_hints || cluster.is_unresponsive(member.node, now_ms));
        }
        if std::mem::replace(&mut self.incarnation_sum, incarnation_sum) != incarnation_sum
            || has_fault
        {
            self.suspect(now_ms);
        }

        let is_due = now_ms >= self.next_sync_ms && !self.wanted_trees.is_empty();
        let Some(ring) = cluster.read_ring().filter(|_| is_due) else { return };
        self.next_sync_ms = now_ms + SYNC_INTERVAL_MS;
        self.synced_at_ms.retain(|target, _| !cluster.membership.is_removed(target.peer));
        let mut trees_by_peer = BTreeMap::<NodeId, Vec<TreeId>>::new();
        for tree @ (partition, factor) in std::mem::take(&mut self.wanted_trees) {
            for &peer in primaries(ring, partition, factor) {
                if peer != io.me && cluster.is_up(peer) && trees.is_built(partition) {
                    trees_by_peer.entry(peer).or_default().push(tree);
                }
            }
        }
        for (peer, trees) in trees_by_peer {
            io.queue_event(InternalEvent::CompareTrees(peer, trees));
        }
    }

    /// Handles the end of a sync, which started at `started_ms` if it has succeeded.
    pub fn on_tree_sync_finished(&mut self, target: SyncTarget, started_ms: Option<u64>) {
        if let Some(started_ms) = started_ms {
            let synced_at_ms = self.synced_at_ms.entry(target).or_default();
            *synced_at_ms = started_ms.max(*synced_at_ms);
        }
    }

    /// Returns the age of the oldest write that the partitions of `read` may lack: 0 if there is none,
    /// and `u64::MAX` if it is unknown.
    pub fn lag_ms(&mut self, io: &Io<'_>, read: &ChangeLogRead) -> u64 {
        let cluster = io.cluster;
        let (Some(ring), Some(table)) = (cluster.read_ring(), cluster.table(read.table)) else {
            return u64::MAX;
        };
        if is_planted(PlantedBug::LagOmitsMissedWrites) {
            return 0;
        }
        let (factor, mut lag_ms) = (cluster.replication_factor_of(read.table), 0);
        let mut times = Vec::new();
        for partition in read.partitions.iter().take_while(|p| cluster.has_partition(*p)) {
            let peers = primaries(ring, partition, factor).iter().filter(|node| **node != io.me);
            let targets = peers.map(|peer| SyncTarget::new(*peer, partition, factor));
            times.clear();
            times.extend(targets.map(|target| self.synced_at_ms.get(&target).copied()));
            times.sort_unstable();
            // Even with `w = n`, a fallback can have acknowledged a write in this node's place.
            let needed_count = (times.len() + 1).saturating_sub(write_quorum(table)).max(1);
            let Some(index) = times.len().checked_sub(needed_count) else { continue };
            if times[index] <= Some(self.suspected_at_ms) {
                self.wanted_trees.insert((partition, factor));
                let age_ms = |at_ms| io.now.monotonic_ms - at_ms + 1;
                lag_ms = lag_ms.max(times[index].map_or(u64::MAX, age_ms));
            }
        }
        lag_ms
    }
}
