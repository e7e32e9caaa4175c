//! The source's record of the standby that takes over one of its tables.
//!
//! The record is a lock, and is replaced by compare-and-swap. A planned promotion acquires it before
//! each change of `read_only`. An abort releases it after the last change, and a completed promotion
//! keeps it. Another standby can therefore neither take over nor make the table writable.

use serde::{Deserialize, Serialize};

/// The stored record. It is JSON, so field names must not change.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct SuccessorRecord {
    /// The id of the standby's cluster, or `None` if the lock is free.
    pub cluster: Option<String>,
    /// The version of `read_only` at the last change of this record.
    pub setting_version: u64,
}

/// The reason that a standby may not change `read_only`.
#[derive(PartialEq, Eq, Debug)]
pub enum AcquireError {
    /// This other cluster is the successor.
    HeldBy(String),
    /// This node has not received the last change of the setting, which could undo a new one.
    StaleCatalog,
}

impl SuccessorRecord {
    /// Returns the record that makes `cluster` the successor. `setting_version` is the version of
    /// `read_only` in this node's catalog.
    pub fn acquire(&self, cluster: &str, setting_version: u64) -> Result<Self, AcquireError> {
        match &self.cluster {
            Some(holder) if holder != cluster => Err(AcquireError::HeldBy(holder.clone())),
            _ if setting_version < self.setting_version => Err(AcquireError::StaleCatalog),
            _ => Ok(SuccessorRecord { cluster: Some(cluster.to_owned()), setting_version }),
        }
    }
}

/// Combines the versions of the record and of `read_only` into the one that requests depend on.
/// Versions are counters, so their low bits identify them.
pub fn combined_version(record_version: u64, setting_version: u64) -> u64 {
    (record_version << 24) ^ setting_version
}
