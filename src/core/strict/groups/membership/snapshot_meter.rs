//! Estimates how many bytes a node has yet to receive in snapshots.
//!
//! No replica knows its size. Keys are hashed to partitions, so the estimate assumes that all groups
//! are as large as those received so far, or at first as the average group of a source.

use std::collections::BTreeMap;

use kinfold_causality::id::Partition;

use super::layout::primaries;
use crate::groups::RaftGroups;

/// The sizes of the snapshots that a node receives.
#[derive(Debug, Default)]
pub(crate) struct SnapshotMeter {
    /// The bytes received so far by each transfer whose first page arrived since startup.
    partial_bytes: BTreeMap<Partition, u64>,
    /// The number and total size of those transfers that have finished.
    finished_count: u64,
    finished_bytes: u64,
    /// The average size of a group in the latest source's store.
    pub source_group_bytes: u64,
}

impl SnapshotMeter {
    /// Counts a page of a group's snapshot.
    pub fn on_page(&mut self, group: Partition, bytes: u64, is_first: bool, is_last: bool) {
        if is_first {
            self.partial_bytes.insert(group, 0);
        }
        self.partial_bytes.entry(group).and_modify(|total| *total += bytes);
        if is_last && let Some(total) = self.partial_bytes.remove(&group) {
            self.finished_count += 1;
            self.finished_bytes += total;
        }
    }
}

impl RaftGroups {
    /// Estimates the bytes that this node has yet to receive for the replicas that the layout assigns
    /// to it. Returns `None` if it has them all, and then forgets the sizes so far.
    pub fn remaining_snapshot_bytes(&mut self) -> Option<u64> {
        let (meter, groups) = (&self.ctx.snapshot_meter, &self.groups);
        let group_bytes = meter
            .finished_bytes
            .checked_div(meter.finished_count)
            .unwrap_or(meter.source_group_bytes);
        let is_complete = |partition: &Partition| {
            groups.running.get(partition).is_some_and(|group| group.has_full_state())
                || groups.dormant.get(partition).is_some_and(|group| group.missing_state.is_none())
        };
        let remaining_bytes = (0..self.ctx.partition_count)
            .map(Partition)
            .filter(|partition| {
                primaries(self.bootstrap.state(), *partition).contains(&self.ctx.me.node)
            })
            .filter(|partition| !is_complete(partition))
            .map(|partition| meter.partial_bytes.get(&partition).copied().unwrap_or(0))
            .map(|received_bytes| group_bytes.saturating_sub(received_bytes))
            .reduce(u64::saturating_add);
        if remaining_bytes.is_none() {
            self.ctx.snapshot_meter = SnapshotMeter::default();
        }
        remaining_bytes
    }

    /// Requests no snapshot pages before this time. The runtime uses this to limit the transfer rate.
    pub fn pause_snapshots_until(&mut self, resume_ms: u64) {
        self.ctx.snapshots_paused_until_ms = resume_ms;
    }
}
