//! Records that the node's metadata could not be written because the disk was full.
//!
//! Stale metadata makes the data directory look as if it had been restored from a backup. But it
//! has lost no acknowledged write and must keep its Raft group memberships, because several nodes'
//! disks often fill up together. The marker is an empty file, which can usually be created even on
//! a full disk.

use std::fs;
use std::path::Path;

use crate::Done;
use crate::protocol::effect::{StoreError, Stored};
use crate::protocol::membership::lease::LEASE_RECORD;

const MARK: &str = "was-full";

/// Returns whether a metadata write has failed on a full disk since the node's lease was last
/// stored.
pub fn lacks_records(dir: &Path) -> bool {
    dir.join(MARK).exists()
}

/// Wraps the callback of a metadata write, so that the disk-full marker is updated first. Only a
/// successful lease write removes the marker, because peers check the lease, which stays stale
/// briefly after space is freed.
pub fn noting(dir: &Path, name: &str, done: Done) -> Done {
    let (mark, is_lease) = (dir.join(MARK), name == LEASE_RECORD);
    Box::new(move |reply: Stored| {
        // Ignoring errors is safe: without the marker, the node is treated as restored from a
        // backup.
        let _unnoted = match &reply {
            Ok(_) if is_lease => fs::remove_file(mark),
            Err(StoreError::Full) => fs::write(mark, ""),
            _ => Ok(()),
        };
        done(reply);
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::effect::StoreReply;

    #[test]
    fn the_note_stays_until_a_lease_is_stored() {
        let dir = tempfile::tempdir().expect("a folder");
        let lacks_after = |name, reply| {
            noting(dir.path(), name, Box::new(drop))(reply);
            lacks_records(dir.path())
        };
        assert!(lacks_after(LEASE_RECORD, Err(StoreError::Full)));
        assert!(lacks_after("another", Ok(StoreReply::Done)));
        assert!(!lacks_after(LEASE_RECORD, Ok(StoreReply::Done)));
    }
}
