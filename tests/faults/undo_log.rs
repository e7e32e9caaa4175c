//! Reverts the database writes that a killed node had not synced, using the log that `shim.c` keeps.
//!
//! The creation or deletion of a file counts as durable at once.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// A `struct undo_record` of `shim.c`, which documents the fields.
struct Record<'l> {
    sequence: u64,
    is_sync: bool,
    old_size: u64,
    offset: u64,
    path: &'l str,
    old_bytes: &'l [u8],
}

/// Takes the next record from `log`. Returns `None` at the end, or if the node was killed while it
/// appended the record, in which case the write never happened.
fn next_record<'l>(log: &mut &'l [u8]) -> Option<Record<'l>> {
    let mut header = [0; 6];
    for field in &mut header {
        *field = u64::from_ne_bytes(log.split_off(..8)?.try_into().expect("eight bytes"));
    }
    let [sequence, is_sync, old_size, offset, path_length, length] = header;
    let path = str::from_utf8(log.split_off(..path_length as usize)?).expect("a UTF-8 path");
    let old_bytes = log.split_off(..length as usize)?;
    Some(Record { sequence, is_sync: is_sync != 0, old_size, offset, path, old_bytes })
}

/// Restores each file to its contents at its last fsync, and empties the log. Returns the number of
/// reverted writes. Must be called before every restart, because a process numbers its writes from 1.
pub fn revert_unsynced_writes(log_path: &Path) -> usize {
    let log = fs::read(log_path).expect("an undo log");
    let mut rest = log.as_slice();
    let (syncs, mut writes): (Vec<_>, Vec<_>) =
        std::iter::from_fn(|| next_record(&mut rest)).partition(|record| record.is_sync);

    let mut last_synced = BTreeMap::new();
    for sync in syncs {
        let sequence = last_synced.entry(sync.path).or_insert(0);
        *sequence = sync.sequence.max(*sequence);
    }
    writes.retain(|write| last_synced.get(write.path).is_none_or(|last| write.sequence > *last));

    for write in writes.iter().rev() {
        let file = File::options().write(true).open(write.path).expect("a database file");
        file.write_all_at(write.old_bytes, write.offset).expect("restore the contents");
        file.set_len(write.old_size).expect("restore the size");
    }
    File::create(log_path).expect("empty the undo log");
    writes.len()
}
