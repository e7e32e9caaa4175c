//! Periodically deletes old idempotency keys that were evicted from their items' rows; see
//! [`evicted_keys`](kinfold_causality::evicted_keys).
//!
//! Guarantees: an evicted idempotency key is kept for the full retention time, measured in this
//! node's uptime. That time does not pass while a member is down, because the member may return with
//! an attempt that it never replicated.

use std::mem;

use kinfold_causality::evicted_keys::{RETENTION_MS, RETENTION_PERIODS};

use crate::effect::{StoreReply, StoreRequest, StoreResult};
use crate::io::{Io, Job};
use crate::planted_bugs::{PlantedBug, is_planted};

/// Duration of one retention period. The store groups evicted idempotency keys by period, and
/// deletes one period at a time.
const RETENTION_PERIOD_MS: u64 = RETENTION_MS / RETENTION_PERIODS;
/// Delay between two batches of idempotency key deletions.
const BATCH_DELAY_MS: u64 = 1_000;

/// Schedules the store requests that expire evicted idempotency keys.
#[derive(Default)]
pub(crate) struct IdempotencyKeyExpiry {
    /// When the next retention period of evicted idempotency keys starts. `None` before the first
    /// tick.
    next_period_ms: Option<u64>,
    /// When to delete the next batch of expired idempotency keys, if more may remain.
    next_batch_ms: Option<u64>,
    /// Whether a member was down when the last period ended.
    had_outage: bool,
}

impl IdempotencyKeyExpiry {
    /// Starts a new retention period or deletes another batch of expired idempotency keys, if
    /// either is due.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let is_period_over =
            now_ms >= *self.next_period_ms.get_or_insert(now_ms + RETENTION_PERIOD_MS);
        if is_period_over {
            self.next_period_ms = Some(now_ms + RETENTION_PERIOD_MS);
        } else if self.next_batch_ms.is_none_or(|next_batch_ms| now_ms < next_batch_ms) {
            return;
        }
        self.next_batch_ms = None;
        let membership = &io.cluster.membership;
        let is_down = |node| !membership.is_removed(node) && !io.cluster.is_up(node);
        let has_outage = membership.members().any(|member| is_down(member.node))
            && !is_planted(PlantedBug::KeysExpireDuringOutage);
        // After its return, the member has at least one period to send its rows.
        let starts_period =
            is_period_over && !mem::replace(&mut self.had_outage, has_outage) && !has_outage;
        io.store(Job::ExpireIdempotencyKeys, StoreRequest::ExpireIdempotencyKeys { starts_period });
    }

    /// Schedules another batch if the store reports that more idempotency keys may need deleting.
    /// After a failure, the remaining keys are deleted when the next retention period starts.
    pub fn on_keys_expired(&mut self, io: &mut Io<'_>, reply: &StoreResult) {
        if let Ok(StoreReply::Count(1..)) = reply {
            self.next_batch_ms = Some(io.now.monotonic_ms + BATCH_DELAY_MS);
        }
    }
}
