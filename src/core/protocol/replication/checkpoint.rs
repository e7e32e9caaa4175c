//! The stored progress of one table's replication.

use serde::{Deserialize, Serialize};

use super::wire::{Position, SourceRequest};
use crate::changes::TOMBSTONE_EXTRA_RETENTION_MS;

/// What the destination has applied. Times are in microseconds on its cluster clock.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Checkpoint {
    pub(super) position: Option<Position>,
    /// The source table's `changes` setting when it was last reported.
    pub source_retention_ms: Option<u64>,
    /// The source's change feed is applied up to this time.
    pub applied_until_us: u64,
    /// The source can no longer send a value that was deleted here before this time.
    pub purge_before_us: u64,
}

impl Checkpoint {
    /// Creates the checkpoint of a replication that starts at `now_us`.
    pub fn new(now_us: u64) -> Self {
        Checkpoint {
            position: None,
            source_retention_ms: None,
            applied_until_us: now_us,
            purge_before_us: 0,
        }
    }

    /// Returns whether the initial copy is complete.
    pub fn is_following(&self) -> bool {
        self.position.as_ref().is_some_and(|position| position.scan.is_none())
    }

    /// Returns whether the lag exceeds `retention_ms`. That does not prove a gap: the table may be
    /// idle, its retention may have been raised, or the clock may be wrong.
    pub fn lag_exceeds(&self, retention_ms: u64, now_us: u64) -> bool {
        now_us.saturating_sub(self.applied_until_us) / 1_000 > retention_ms
    }

    /// Returns a request that the source rejects if it has discarded a change after this checkpoint.
    pub fn probe(&self) -> SourceRequest {
        let position = self.position.clone();
        SourceRequest::List(position.map(|position| Position {
            scan: None,
            rescan: None,
            ..position
        }))
    }

    /// Marks the cursor as old if the source may have purged tombstones under its last known
    /// retention. If that was raised too late, the source would otherwise assume that the destination
    /// has seen those deletes.
    pub(super) fn age_cursor(&mut self, now_us: u64) {
        let may_miss_deletes = self.source_retention_ms.is_some_and(|retention_ms| {
            self.lag_exceeds(retention_ms.saturating_add(TOMBSTONE_EXTRA_RETENTION_MS / 2), now_us)
        });
        if may_miss_deletes && let Some(position) = &mut self.position {
            position.cursor.sources.iter_mut().for_each(|source| source.caught_up.at_us = 0);
        }
    }
}
