//! Records that the node's metadata could not be written because the disk was full.
//!
//! Stale metadata makes the data directory look as if it had been restored from a backup. But it
//! has lost no acknowledged write and must keep its Raft group memberships, because several nodes'
//! disks often fill up together. The marker is an empty file, which can usually be created even on
//! a full disk.

use std::fs;
use std::path::Path;

use kinfold_cluster::membership::lease::LEASE_RECORD;
use kinfold_protocol::effect::{StoreError, StoreResult};

use crate::ReplyCallback;

const MARKER_FILE_NAME: &str = "was-full";

/// Returns whether the disk-full marker file exists, which means that a full disk may have left the
/// node's metadata stale.
pub fn has_disk_full_marker(dir: &Path) -> bool {
    dir.join(MARKER_FILE_NAME).exists()
}

/// Wraps the callback of a metadata write to maintain the disk-full marker file. The marker is
/// created when a write fails on a full disk. It is removed only when the node's lease record is
/// stored again, because until then the stale lease makes the node look restored from a backup.
pub fn track_disk_full(dir: &Path, record_name: &str, callback: ReplyCallback) -> ReplyCallback {
    let (marker_path, is_lease_record) = (dir.join(MARKER_FILE_NAME), record_name == LEASE_RECORD);
    Box::new(move |reply: StoreResult| {
        // Ignore errors in updating the marker file. Without the marker, the node is treated as
        // restored from a backup, which is safe.
        let _ignored = match &reply {
            Ok(_) if is_lease_record => fs::remove_file(marker_path),
            Err(StoreError::Full) => fs::write(marker_path, ""),
            _ => Ok(()),
        };
        callback(reply);
    })
}

#[cfg(test)]
mod tests {
    use kinfold_protocol::effect::StoreReply;

    use super::*;

    #[test]
    fn disk_full_marker_persists_until_lease_is_stored() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let has_marker_after = |name, reply| {
            track_disk_full(dir.path(), name, Box::new(drop))(reply);
            has_disk_full_marker(dir.path())
        };
        assert!(has_marker_after(LEASE_RECORD, Err(StoreError::Full)));
        assert!(has_marker_after("another", Ok(StoreReply::Done)));
        assert!(!has_marker_after(LEASE_RECORD, Ok(StoreReply::Done)));
    }
}
