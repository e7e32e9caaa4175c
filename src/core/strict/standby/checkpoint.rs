//! The durable state of a replication's standby tables. It is replaced by compare-and-swap.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::Partition;
use serde::{Deserialize, Serialize};

use super::batch::BatchId;
use super::messages::{Scan, TransactionRef};
use super::timeline::TableTimeline;
use crate::derived::KeyPrefix;
use crate::request::Version;

/// How far a promotion raises versions above the highest one received. The source cannot have
/// assigned that many more, so fencing tokens stay valid.
const PROMOTION_VERSION_GAP: u64 = 1 << 40;
/// How long a promotion may go without a checkpoint before the worker takes it over, in
/// microseconds. Longer than the timeout of a request to the source.
const PROMOTION_LEASE_US: u64 = 20_000_000;

/// The state from which a [`Follower`](super::follower::Follower) resumes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Increases each time a worker or a promotion takes over.
    pub epoch: u64,
    /// The standby's time of this checkpoint, in microseconds since the Unix epoch.
    pub saved_us: u64,
    /// The source's time of the last cut.
    pub cut_us: u64,
    /// The standby's time of the last cut.
    pub(super) local_cut_us: u64,
    pub(super) highest_version: Version,
    /// The transactions that may lack some of their history records.
    pub(super) unresolved: BTreeSet<TransactionRef>,
    /// The progress of each table, by standby id.
    pub tables: BTreeMap<u64, TableProgress>,
    pub promotion: Option<Promotion>,
    /// By standby id. A node of release 0.4 discards this field, which is then rebuilt.
    #[serde(with = "super::trailer")]
    pub(super) timelines: BTreeMap<u64, TableTimeline>,
}

/// The progress of one standby table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TableProgress {
    pub(super) history: Option<KeyPrefix>,
    /// The redo log has the source's records up to these positions, except for `missing`.
    pub(super) positions: Vec<Version>,
    /// The records that were held back from the last cut, and must be read again.
    pub(super) missing: BTreeSet<(Partition, Version)>,
    pub(super) scan: Option<Scan>,
    /// False until a cut includes the initial copy.
    pub(super) has_cut: bool,
    /// The sequence number of the last applied batch.
    pub applied: u64,
    /// The last batch that may be applied.
    pub(super) committed: u64,
    /// The last stored batch. Those after `committed` wait for the next cut.
    pub(super) stored: u64,
    /// The epochs of the unapplied batches, by the last sequence number of each epoch.
    pub(super) epochs: BTreeMap<u64, u64>,
    /// The standby's time before which all changes are applied, or `None` during the initial copy.
    pub applied_until_us: Option<u64>,
}

/// The stage of a promotion. A stage is stored before its actions start.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Promotion {
    /// A planned promotion is catching up. It may have set `read_only` on these source tables.
    Draining(BTreeSet<u64>),
    /// A planned promotion has failed, and must clear `read_only` on these source tables.
    Aborting(BTreeSet<u64>),
    /// The last cut is final. The redo log must be applied, and then sealed.
    Committed { is_forced: bool },
    /// The tables must be made writable and removed from the replication.
    Sealed { is_forced: bool },
}

impl Checkpoint {
    /// Forgets the tables that have left the replication, and a promotion that has none left.
    pub fn retain_tables(&mut self, standby_ids: &[u64]) {
        self.tables.retain(|id, _| standby_ids.contains(id));
        self.timelines.retain(|id, _| standby_ids.contains(id));
        if self.tables.is_empty() {
            *self = Checkpoint { epoch: self.epoch, ..Checkpoint::default() };
        }
    }

    /// Forgets the progress times from a clock that was ahead, which would hide later lag.
    pub fn forget_times_after(&mut self, now_us: u64) {
        let tables = self.tables.values_mut().filter_map(|table| table.applied_until_us.as_mut());
        for time_us in tables.chain([&mut self.local_cut_us]).filter(|time_us| **time_us > now_us) {
            *time_us = 0;
        }
    }

    /// Returns whether a Raft group of the standby can have this watermark. If not, the group or
    /// the checkpoint was rolled back without the other.
    pub fn allows_watermark(&self, standby_id: u64, group: Partition, watermark: u64) -> bool {
        let known = self.timelines.get(&standby_id).and_then(|table| table.watermarks.get(&group));
        let committed = self.tables.get(&standby_id).map_or(0, |table| table.committed);
        let is_sealed = self.is_promoted() && watermark == u64::MAX;
        is_sealed || (known.copied().unwrap_or(0)..=committed).contains(&watermark)
    }

    /// Returns true if the source has checked the timelines of all tables.
    pub fn has_checked_timelines(&self) -> bool {
        let is_checked = |id| self.timelines.get(id).is_some_and(|table| table.source.is_some());
        self.tables.keys().all(is_checked)
    }

    /// Returns true if the last cut includes the table's initial copy.
    pub fn is_copied(&self, standby_id: u64) -> bool {
        self.tables.get(&standby_id).is_some_and(|table| table.has_cut)
    }

    /// Returns true if a redo log has changed since `saved`, or a table has got its first cut.
    pub fn has_progressed_since(&self, saved: &Checkpoint) -> bool {
        let summary =
            |table: &TableProgress| (table.has_cut, table.applied, table.committed, table.stored);
        self.tables
            .iter()
            .any(|(id, table)| saved.tables.get(id).map(summary) != Some(summary(table)))
    }

    /// Returns true if a promotion can no longer be aborted.
    pub fn is_promoted(&self) -> bool {
        matches!(self.promotion, Some(Promotion::Committed { .. } | Promotion::Sealed { .. }))
    }

    /// Returns true if a promotion is making progress, so that the worker must not take over.
    pub fn has_active_promotion(&self, now_us: u64) -> bool {
        self.promotion.is_some() && now_us.abs_diff(self.saved_us) < PROMOTION_LEASE_US
    }

    /// Returns the source tables that an unfinished planned promotion may have made read-only.
    pub fn blocked_tables(&self) -> BTreeSet<u64> {
        match &self.promotion {
            Some(Promotion::Draining(tables) | Promotion::Aborting(tables)) => tables.clone(),
            _ => BTreeSet::new(),
        }
    }

    /// Returns the version above which writes continue after a promotion. A recovery or a restore
    /// that the standby has missed may have raised the source's versions to the current time.
    pub fn promoted_version(&self, now_us: u64) -> Version {
        Version(self.highest_version.0.max(now_us).saturating_add(PROMOTION_VERSION_GAP))
    }

    /// Returns the next committed batch of each table that has one to apply.
    pub fn next_batches(&self) -> Vec<BatchId> {
        let tables = self.tables.iter().filter(|(_, table)| table.applied < table.committed);
        let batches = tables.filter_map(|(&standby_id, table)| {
            let sequence = table.applied + 1;
            let (_, &epoch) = table.epochs.range(sequence..).next()?;
            Some(BatchId { standby_id, sequence, epoch })
        });
        batches.collect()
    }
}
