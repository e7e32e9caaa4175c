//! Periodically makes the store delete old evicted idempotency keys; see
//! [`evicted_keys`](super::super::evicted_keys).
//!
//! Guarantees: a key is kept for the retention period defined there, measured in this node's
//! uptime.

use super::super::effect::{StoreReply, StoreRequest, Stored};
use super::super::io::{Io, Job};
use super::super::older::{KEPT_MS, TURNS};

/// Duration of one generation of evicted idempotency keys.
const TURN_MS: u64 = KEPT_MS / TURNS;
/// Delay between two batches of key deletions.
const REST_MS: u64 = 1_000;

/// Schedules the store requests that expire evicted idempotency keys.
#[derive(Default)]
pub(crate) struct OldKeys {
    /// When the next key generation starts. `None` before the first tick.
    turns_ms: Option<u64>,
    /// When to delete the next batch of expired keys, if more may remain.
    more_ms: Option<u64>,
}

impl OldKeys {
    /// Starts a new key generation or deletes another batch of expired keys, if either is due.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let turn = now_ms >= *self.turns_ms.get_or_insert(now_ms + TURN_MS);
        if turn {
            self.turns_ms = Some(now_ms + TURN_MS);
        } else if self.more_ms.is_none_or(|more_ms| now_ms < more_ms) {
            return;
        }
        self.more_ms = None;
        io.store(Job::AgeKeys, StoreRequest::AgeKeys { turn });
    }

    /// Schedules another batch if the store deleted any keys. After a failure, the remaining keys
    /// are deleted when the next generation starts.
    pub fn on_aged(&mut self, io: &mut Io<'_>, reply: &Stored) {
        if let Ok(StoreReply::Count(1..)) = reply {
            self.more_ms = Some(io.now.monotonic_ms + REST_MS);
        }
    }
}
