//! Notes that the disk was too full for the node's own records.
//!
//! Such a directory lacks the last deeds of its node, as an older copy of it would. But it has lost
//! nothing that it acknowledged, and must keep its place in strict groups: disks often fill together.
//! The note is an empty file, for which a full disk mostly has room.

use std::fs;
use std::path::Path;

use crate::Done;
use crate::protocol::effect::{StoreError, Stored};
use crate::protocol::membership::lease::LEASE_RECORD;

const MARK: &str = "was-full";

/// Whether a record of the node in this directory found no room since its last lease was stored.
pub fn lacks_records(dir: &Path) -> bool {
    dir.join(MARK).exists()
}

/// Has what becomes of a record noted before `done` is told. Only the lease takes the note away: it is
/// what others compare, and it stays behind for a moment after there is room again.
pub fn noting(dir: &Path, name: &str, done: Done) -> Done {
    let (mark, is_lease) = (dir.join(MARK), name == LEASE_RECORD);
    Box::new(move |reply: Stored| {
        // Without the mark the node is taken for an older copy, which is safe.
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
