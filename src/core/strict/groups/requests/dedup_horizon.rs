//! The deduplication horizon of a group: the timestamp below which records may have expired.
//!
//! The horizon never moves back. Clocks that stay ahead for longer than the retention period leave
//! it in the future, above the timestamps of new requests. The group then admits requests by their
//! age instead: one that was first sent after the last expiry cannot have lost its record. Such
//! records are stored just above the horizon, which advances by a microsecond per retention period
//! to expire them.

use crate::entry::DedupRecord;
use crate::evaluate::{DEDUP_RETENTION_US, MAX_TIMESTAMP_SKEW_US};
use crate::groups::requests::DEDUP_EXPIRY_AGE_US;

/// A member's view of the horizon, including the entries that it has proposed as leader.
#[derive(Debug)]
pub(crate) struct DedupHorizon {
    before_us: u64,
    /// When the horizon last advanced or was loaded, on the monotonic clock.
    advanced_ms: u64,
    /// No record written since this monotonic time has expired within its retention period.
    complete_since_ms: u64,
}

impl DedupHorizon {
    /// Creates the view of a horizon that was read from the store or a snapshot at `loaded_ms`.
    pub fn new(before_us: u64, loaded_ms: u64) -> Self {
        DedupHorizon { before_us, advanced_ms: loaded_ms, complete_since_ms: loaded_ms }
    }

    /// Returns the horizon, in microseconds since the Unix epoch.
    pub fn before_us(&self) -> u64 {
        self.before_us
    }

    /// Records a proposed or committed expiry. Does nothing unless it advances the horizon.
    pub fn advance(&mut self, now_ms: u64, before_us: u64) {
        if before_us <= self.before_us {
            return;
        }
        // A step of one microsecond expires only records from before the previous advance.
        let expires_only_old_records = before_us == self.before_us + 1
            && now_ms >= self.advanced_ms + DEDUP_RETENTION_US / 1_000;
        if !expires_only_old_records {
            self.complete_since_ms = now_ms;
        }
        self.before_us = before_us;
        self.advanced_ms = now_ms;
    }

    /// Forgets the proposals of an earlier term that were never committed.
    pub fn revert_to(&mut self, committed_us: u64) {
        self.before_us = committed_us;
    }

    /// Returns the next value of a horizon that lies in the future, or `None` if none is due.
    pub fn due_step_us(&self, now_ms: u64, now_us: u64) -> Option<u64> {
        let is_due =
            self.before_us > now_us && now_ms >= self.advanced_ms + DEDUP_EXPIRY_AGE_US / 1_000;
        self.before_us.checked_add(1).filter(|_| is_due)
    }

    /// Returns the time since which all records are retained, as the current clock would show it.
    pub fn complete_since_us(&self, now_ms: u64, now_us: u64) -> u64 {
        let elapsed_us = now_ms.saturating_sub(self.complete_since_ms) * 1_000;
        now_us.saturating_sub(elapsed_us.min(DEDUP_EXPIRY_AGE_US)) + MAX_TIMESTAMP_SKEW_US
    }

    /// Raises a new record's timestamp above the horizon, so that the store retains it.
    pub fn raise_timestamp(&self, record: &mut DedupRecord) {
        if record.sent_us != 0 {
            record.sent_us = record.sent_us.max(self.before_us.saturating_add(1));
        }
    }
}
