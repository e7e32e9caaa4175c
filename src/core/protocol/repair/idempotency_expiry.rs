//! Periodically makes the store delete old evicted idempotency keys; see
//! [`evicted_keys`](kinfold_causality::evicted_keys).
//!
//! Guarantees: a key is kept for the retention period defined there, measured in this node's
//! uptime.

use kinfold_causality::evicted_keys::{RETENTION_MS, RETENTION_PERIODS};

use crate::effect::{StoreReply, StoreRequest, StoreResult};
use crate::io::{Io, Job};

/// Duration of one generation of evicted idempotency keys.
const GENERATION_MS: u64 = RETENTION_MS / RETENTION_PERIODS;
/// Delay between two batches of key deletions.
const BATCH_DELAY_MS: u64 = 1_000;

/// Schedules the store requests that expire evicted idempotency keys.
#[derive(Default)]
pub(crate) struct IdempotencyKeyExpiry {
    /// When the next key generation starts. `None` before the first tick.
    next_generation_ms: Option<u64>,
    /// When to delete the next batch of expired keys, if more may remain.
    next_batch_ms: Option<u64>,
}

impl IdempotencyKeyExpiry {
    /// Starts a new key generation or deletes another batch of expired keys, if either is due.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let starts_generation =
            now_ms >= *self.next_generation_ms.get_or_insert(now_ms + GENERATION_MS);
        if starts_generation {
            self.next_generation_ms = Some(now_ms + GENERATION_MS);
        } else if self.next_batch_ms.is_none_or(|next_batch_ms| now_ms < next_batch_ms) {
            return;
        }
        self.next_batch_ms = None;
        io.store(
            Job::ExpireIdempotencyKeys,
            StoreRequest::ExpireIdempotencyKeys { starts_period: starts_generation },
        );
    }

    /// Schedules another batch if the store deleted any keys. After a failure, the remaining keys
    /// are deleted when the next generation starts.
    pub fn on_keys_expired(&mut self, io: &mut Io<'_>, reply: &StoreResult) {
        if let Ok(StoreReply::Count(1..)) = reply {
            self.next_batch_ms = Some(io.now.monotonic_ms + BATCH_DELAY_MS);
        }
    }
}
