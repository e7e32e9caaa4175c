//! Detects that a standby and its source no longer share one history.
//!
//! A recovery or a clone starts a new [`Timeline`]. A rollback of a whole site to disk snapshots
//! leaves no such trace, and reuses positions. The standby therefore keeps an [`Anchor`] for each
//! Raft group of the source, which the source checks before it returns anything from that group.
//!
//! Guarantees: a standby receives nothing from a group that has lost a record which the standby has
//! seen. The exception is a lost record whose replacement has the same position, and was trimmed
//! before the standby's next request.

use std::collections::BTreeMap;

use kinfold_causality::id::Partition;
use serde::{Deserialize, Serialize};

use crate::request::Version;

/// Identifies the history of a cluster's Raft groups.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Timeline {
    /// The first item version after the latest recovery or clone, or 0 if there was none.
    pub id: u64,
    /// Whether the cluster was started from the disks of another one.
    pub is_clone: bool,
}

/// Identifies a Raft group's history up to a position, by its last record.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Anchor {
    /// The standby has seen no later change, neither in the history nor in a scan.
    pub until: Version,
    /// How far the last record is before `until`. It encodes in fewer bytes than a position.
    distance: u64,
    /// The low bits of the record's timestamp, or of the latest one among the trimmed records.
    timestamp: u32,
}

impl Anchor {
    /// Creates the anchor of a history whose last record up to `until` has this position and time.
    pub fn new(until: Version, position: Version, written_us: u64) -> Self {
        Anchor { until, distance: until.0.wrapping_sub(position.0), timestamp: written_us as u32 }
    }

    /// Extends the anchor by the next record of the history. Ignores one that it already covers.
    pub fn add_record(&mut self, position: Version, written_us: u64) {
        if position > self.until {
            *self = Anchor::new(position, position, written_us);
        }
    }

    /// Extends the anchor to `position`. All records up to there must have been added.
    pub fn advance(&mut self, position: Version) {
        self.distance = self.distance.wrapping_add(position.0.saturating_sub(self.until.0));
        self.until = self.until.max(position);
    }

    /// Returns whether `current`, the source's anchor at the same position, has the same record.
    /// The timestamp of a trimmed record is not known exactly, so it is not compared.
    pub fn matches(self, current: Anchor, is_trimmed: bool) -> bool {
        self.distance == current.distance && (is_trimmed || self.timestamp == current.timestamp)
    }
}

/// What a standby has seen of a source table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SourceTimeline {
    /// See [`Timeline::id`].
    pub id: u64,
    /// A response has only the anchors that have changed.
    pub anchors: BTreeMap<Partition, Anchor>,
}

/// Asks the source to check a standby's timeline, and to extend it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TimelineCheck {
    /// `None` until the source has reported its timeline.
    pub known: Option<SourceTimeline>,
    /// Whether to check the groups without new changes too, which costs one read each.
    pub includes_idle_groups: bool,
}

/// The part of a table's checkpoint that detects a rollback of either site.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TableTimeline {
    pub(super) source: Option<SourceTimeline>,
    /// The last batch that each Raft group of the standby is known to have applied.
    pub(super) watermarks: BTreeMap<Partition, u64>,
}
