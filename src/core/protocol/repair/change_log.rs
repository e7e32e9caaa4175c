//! Manages the change log of tables that have a change feed; see [`changes`](crate::changes).
//!
//! The store logs each change together with its row. This module configures which tables are logged
//! and their retention periods. It also records sync points: the log positions of this node and
//! another replica at a time when their Merkle trees matched.
//!
//! Guarantees: the store receives a table's retention setting before any request for that table's
//! changes. If no table has a change feed, requests stop once the store has deleted all changes.

use std::collections::BTreeMap;

use kinfold_causality::cluster_clock::wall_clock_offset_us;
use kinfold_causality::id::{NodeId, Partition, TableId};
use kinfold_causality::time::Now;

use crate::changes::{
    ChangeBatch, ChangeLogPosition, ChangeLogRequest, ChangeRetention, LogSyncPoint,
};
use crate::effect::{StoreRequest, StoreResult};
use crate::io::{Io, Job};
use crate::message::MessageId;
use crate::trees::ReplicationFactor;

/// Interval at which the store prunes old changes. Frequent small batches avoid blocking writes for
/// long. While the store reports a backlog, each tick starts a batch unless one is in flight.
pub(super) const PRUNE_INTERVAL_MS: u64 = 1_000;
/// Minimum forward step of the clock that delays pruning. Much shorter than any retention.
const MIN_CLOCK_STEP_US: i64 = 10_000_000;
/// Delay of pruning after such a step, which can make even the latest changes seem expired. Consumers
/// that keep up read them within this time.
pub const CLOCK_STEP_DELAY_MS: u64 = 15_000;
/// Number of time buckets into which the change log's retention time is divided. The store records
/// the peers' log positions per bucket.
const PERIODS_PER_RETENTION: u64 = 16;
/// Maximum number of cached sync points (change log positions at which two replicas matched). An
/// evicted sync point is simply written to the store again.
const MAX_CACHED_SYNC_POINTS: usize = 1 << 18;

/// Returns the cluster time, or the local wall clock while the cluster time is unknown.
pub(crate) fn now_us(io: &Io<'_>) -> u64 {
    match io.cluster_time_us() {
        0 => io.now.wall_us,
        now_us => now_us,
    }
}

/// Returns whether the cluster clock has stepped forward since `last_offset_us`, its offset from the
/// monotonic clock, was measured. Updates that offset.
pub(super) fn detect_clock_step(io: &Io<'_>, last_offset_us: &mut i64) -> bool {
    let offset_us = wall_clock_offset_us(Now { wall_us: now_us(io), ..io.now });
    offset_us - std::mem::replace(last_offset_us, offset_us) >= MIN_CLOCK_STEP_US
}

/// Tracks the change log retention settings and sync points that were sent to the store.
#[derive(Default)]
pub(crate) struct ChangeLog {
    /// Retention per table in microseconds, as last sent to the store. `None` before the first
    /// request and after a failure.
    applied_retention: Option<Vec<(TableId, u64)>>,
    request_in_flight: bool,
    /// Whether the store has reported more changes to prune.
    has_backlog: bool,
    next_prune_ms: u64,
    /// The cluster clock's offset from the monotonic clock when pruning was last due.
    clock_offset_us: i64,
    /// The last recorded (peer, local) log positions, by peer log id, partition and replication
    /// factor.
    recorded_sync_points: BTreeMap<(u64, Partition, ReplicationFactor), (u64, u64)>,
    /// The period in which `recorded_sync_points` were recorded.
    recorded_period_index: u64,
    /// Number of changes per table since this node started.
    change_counts: BTreeMap<TableId, u64>,
}

impl ChangeLog {
    /// Reapplies the retention settings immediately after a catalog change.
    pub fn on_tables_changed(&mut self, io: &mut Io<'_>) {
        self.next_prune_ms = 0;
        self.tick(io);
    }

    /// Periodically sends the tables' retention settings to the store, which prunes old changes.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        if io.now.monotonic_ms < self.next_prune_ms {
            return;
        }
        self.next_prune_ms = io.now.monotonic_ms + PRUNE_INTERVAL_MS;
        let tables = io.cluster.tables().values();
        let retentions = tables.filter_map(|table| {
            let retention_ms = table.definition.changes?;
            Some((table.id, retention_ms.saturating_mul(1_000)))
        });
        let desired_retention: Vec<(TableId, u64)> = retentions.collect();
        let has_retention_changed = self.applied_retention.as_ref() != Some(&desired_retention);
        let is_log_empty = desired_retention.is_empty() && !self.has_backlog;
        if !has_retention_changed && (is_log_empty || self.request_in_flight) {
            return;
        }
        let has_clock_stepped = detect_clock_step(io, &mut self.clock_offset_us);
        if !has_retention_changed && has_clock_stepped {
            self.next_prune_ms = io.now.monotonic_ms + CLOCK_STEP_DELAY_MS;
            return;
        }
        self.request_in_flight = true;
        self.applied_retention = Some(desired_retention.clone());
        let request = StoreRequest::SetChangeRetention(ChangeRetention {
            now_us: now_us(io),
            advances_sequence: has_retention_changed && !desired_retention.is_empty(),
            retention_us_by_table: desired_retention,
        });
        io.store(Job::SetChangeRetention, request);
    }

    /// Handles the store's reply to a retention request. Returns the current log position, or
    /// `None` if the request failed.
    pub fn on_retention_applied(
        &mut self,
        reply: StoreResult<(ChangeLogPosition, bool)>,
    ) -> Option<ChangeLogPosition> {
        self.request_in_flight = false;
        let Ok((position, has_backlog)) = reply else {
            // Resend the retention settings on the next tick.
            self.applied_retention = None;
            return None;
        };
        self.has_backlog = has_backlog;
        if has_backlog {
            self.next_prune_ms = 0;
        }
        Some(position)
    }

    /// Persists the pairs of log positions at which a peer's Merkle trees matched the local ones,
    /// skipping pairs that were already recorded in this period.
    pub fn record_sync_points(
        &mut self,
        io: &mut Io<'_>,
        peer_log_id: u64,
        mut sync_points: Vec<LogSyncPoint>,
    ) {
        let max_retention_us =
            self.applied_retention.iter().flatten().map(|(_, retention_us)| *retention_us).max();
        let Some(max_retention_us) = max_retention_us else {
            return;
        };
        // The store prunes sync points by age, so those of idle partitions must be renewed.
        let period_index = now_us(io) / (max_retention_us / PERIODS_PER_RETENTION);
        let previous_period_index =
            std::mem::replace(&mut self.recorded_period_index, period_index);
        if period_index != previous_period_index
            || self.recorded_sync_points.len() > MAX_CACHED_SYNC_POINTS
        {
            self.recorded_sync_points.clear();
        }
        sync_points.retain(|sync_points| {
            let cache_key = (peer_log_id, sync_points.partition, sync_points.class);
            let positions = (sync_points.peer_sequence, sync_points.local_sequence);
            self.recorded_sync_points.insert(cache_key, positions) != Some(positions)
        });
        if !sync_points.is_empty() {
            let request = StoreRequest::RecordSyncPoints { peer_log_id, period_index, sync_points };
            io.store(Job::RecordSyncPoints, request);
        }
    }

    /// Clears the cache of recorded log positions after a failed store write, so that the next
    /// Merkle tree comparison writes the positions again.
    pub fn on_sync_point_write_failed(&mut self) {
        self.recorded_sync_points.clear();
    }

    /// Increments the table's change counter.
    pub fn on_change(&mut self, table: TableId) {
        *self.change_counts.entry(table).or_default() += 1;
    }

    /// Responds to a poll with the table's change counter. The sender detects changes by comparing
    /// consecutive responses.
    pub fn on_poll(&self, io: &mut Io<'_>, sender: (NodeId, MessageId), table: TableId) {
        let change_count = self.change_counts.get(&table).copied().unwrap_or_default();
        let response = Ok(ChangeBatch {
            replica_lag_ms: 0,
            rows: Vec::new(),
            position: ChangeLogPosition {
                log_id: io.incarnation,
                last_read_sequences: vec![change_count],
            },
            done: true,
        });
        io.send_response::<ChangeLogRequest>(sender, response);
    }
}

#[cfg(test)]
mod tests {
    use kinfold_cluster::catalog::TableDefinition;

    use super::*;
    use crate::io::tests::test_node::TestNode;

    #[test]
    fn forward_clock_step_delays_pruning() {
        let (mut node, mut log) = (TestNode::new(), ChangeLog::default());
        let definition = TableDefinition { changes: Some(60_000), ..TableDefinition::default() };
        let _ =
            node.cluster.membership.change_catalog(|catalog| catalog.set_table("t", definition));
        node.cluster.on_catalog_changed();
        for (elapsed_ms, step_us, prunes) in [
            (PRUNE_INTERVAL_MS, 0, true),
            (PRUNE_INTERVAL_MS, 3_600_000_000, false),
            (PRUNE_INTERVAL_MS, 0, false),
            (CLOCK_STEP_DELAY_MS, 0, true),
        ] {
            node.advance_time(elapsed_ms);
            node.node_state.now.wall_us += step_us;
            log.tick(&mut node.io());
            assert_eq!(node.take_store_requests().len(), usize::from(prunes));
            log.on_retention_applied(Ok((ChangeLogPosition::default(), false)));
        }
    }
}
