//! The stored progress of one table's replication, and the limit on its lag.

use kinfold_causality::expiry::format_duration;
use kinfold_cluster::catalog::Table;
use serde::{Deserialize, Serialize};

use super::PullError;
use super::wire::Position;

/// What the destination has applied. Times are in microseconds on its cluster clock.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Checkpoint {
    pub(super) position: Option<Position>,
    /// The source table's `changes` setting, once known.
    pub(super) source_retention_ms: Option<u64>,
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

    /// Returns the shorter change retention of the two tables, or `None` if neither is known.
    pub fn max_lag_ms(&self, table: &Table) -> Option<u64> {
        self.source_retention_ms.into_iter().chain(table.definition.changes).min()
    }

    /// Fails with [`PullError::Gap`] if the lag exceeds [`Self::max_lag_ms`].
    pub fn check_lag(&self, table: &Table, now_us: u64) -> Result<(), PullError> {
        let lag_ms = now_us.saturating_sub(self.applied_until_us) / 1_000;
        match self.max_lag_ms(table) {
            Some(max_lag_ms) if lag_ms > max_lag_ms => Err(PullError::Gap(format!(
                "{} lagged by more than the `changes` retention of {}",
                table.name,
                format_duration(max_lag_ms)
            ))),
            _ => Ok(()),
        }
    }
}
