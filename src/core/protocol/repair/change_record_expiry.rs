//! Periodically deletes the expired change records of strict tables.
//!
//! A Raft group that tracks a table's changes does so until the table is dropped, even if its change
//! feed is disabled. The records of a disabled feed therefore expire too, after a short retention.
//!
//! Guarantees: the store rejects a cursor that precedes a deleted record, so a feed that is enabled
//! again skips no change. If no local Raft group tracks a table, the store gets no request.

use kinfold_causality::id::TableId;

use super::change_log::{CLOCK_STEP_DELAY_MS, PRUNE_INTERVAL_MS, detect_clock_step, now_us};
use crate::effect::{StoreReply, StoreRequest, StoreResult};
use crate::io::{Io, Job};
use crate::strict_tables::StrictTables;

/// Retention of change records whose table has no change feed. It leaves time for this node to learn
/// that the feed has been enabled.
const DISABLED_FEED_RETENTION_MS: u64 = 60_000;

/// Schedules the store requests that expire the change records of strict tables.
#[derive(Default)]
pub(crate) struct ChangeRecordExpiry {
    request_in_flight: bool,
    next_prune_ms: u64,
    /// The cluster clock's offset from the monotonic clock when pruning was last due.
    clock_offset_us: i64,
}

impl ChangeRecordExpiry {
    /// Deletes a batch of expired change records, if that is due.
    pub fn tick(&mut self, io: &mut Io<'_>, strict_tables: &StrictTables) {
        let now_ms = io.now.monotonic_ms;
        if self.request_in_flight || now_ms < self.next_prune_ms {
            return;
        }
        self.next_prune_ms = now_ms + PRUNE_INTERVAL_MS;
        let tables = strict_tables.tracked_tables();
        if tables.is_empty() {
            return;
        }
        if detect_clock_step(io, &mut self.clock_offset_us) {
            self.next_prune_ms = now_ms + CLOCK_STEP_DELAY_MS;
            return;
        }
        let retention_us_by_table: Vec<(TableId, u64)> = tables
            .into_iter()
            .filter_map(|table| Some((table, retention_ms(io, table)?.saturating_mul(1_000))))
            .collect();
        self.request_in_flight = true;
        let request =
            StoreRequest::ExpireChangeRecords { now_us: now_us(io), retention_us_by_table };
        io.store(Job::ExpireChangeRecords, request);
    }

    /// Continues on the next tick if the store reports a backlog. After a failure, the next regular
    /// request repeats the work.
    pub fn on_records_expired(&mut self, reply: &StoreResult) {
        self.request_in_flight = false;
        if let Ok(StoreReply::Count(1..)) = reply {
            self.next_prune_ms = 0;
        }
    }
}

/// Returns the retention of a table's change records, or `None` if this node does not know it.
fn retention_ms(io: &Io<'_>, id: TableId) -> Option<u64> {
    let Some(table) = io.cluster.table(id) else {
        return io.cluster.is_dropped(id).then_some(DISABLED_FEED_RETENTION_MS);
    };
    // Until the node is ready, its catalog may lack a feed that was enabled while it was down.
    let is_catalog_current = io.cluster.readiness(io.now.monotonic_ms).is_ok();
    table.definition.changes.or(is_catalog_current.then_some(DISABLED_FEED_RETENTION_MS))
}
