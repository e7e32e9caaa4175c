//! Has the system read a store's files ahead after a start.
//!
//! After a start of the machine, and often after one of the node, none of its files is in the
//! system's memory. Each read of a row would wait for the disk on its own, and clients' requests
//! would wait behind those reads. Read in large pieces, the same bytes take a second or two.
//!
//! Promises: the last [`MAX_BYTES`] of the files are requested, the ends of all files first, at no
//! more than a piece in [`REST`]; this ends with the store. Not promised: that the system does it,
//! or keeps what it has read.

use std::path::Path;
use std::sync::Weak;
use std::thread;
use std::time::Duration;

use super::file;
use crate::held::Held;
use crate::sqlite::Shared;

/// How much is read ahead at most: some half a million rows of 900 bytes. Any machine that serves
/// so many has memory for them.
const MAX_BYTES: u64 = 512 << 20;
/// How much is requested at once.
const PIECE_BYTES: u64 = 4 << 20;
/// The time between two pieces, which leaves the disk to commits: 200 MB a second.
const REST: Duration = Duration::from_millis(20);

/// Reads ahead on a thread of its own, while the store lives. Small stores need no thread for this.
pub fn read_ahead(dir: &Path, files: u32, store: Weak<Shared>) {
    let opened = (0..files).map(|file| Held::open(&file::path(dir, file)));
    let Ok(opened) = opened.collect::<Result<Vec<Held>, _>>() else {
        return;
    };
    let lengths =
        opened.iter().map(|file| file.metadata().map_or(0, |metadata| metadata.len())).collect();
    let pieces = pieces(lengths);
    if pieces.len() <= opened.len() {
        return;
    }
    let thread = thread::Builder::new().name("store-ahead".into());
    let spawned = thread.spawn(move || {
        for (file, offset) in pieces {
            if store.strong_count() == 0 || !ask_for(&opened[file], offset) {
                return;
            }
            thread::sleep(REST);
        }
    });
    if let Err(error) = spawned {
        tracing::debug!(%error, "the store's files are not read ahead");
    }
}

/// The pieces in the order in which they are read: each with its file and offset.
fn pieces(lengths: Vec<u64>) -> Vec<(usize, u64)> {
    let mut left: Vec<u64> = lengths.iter().map(|bytes| bytes.div_ceil(PIECE_BYTES)).collect();
    let mut pieces = Vec::new();
    while left.iter().any(|left| *left > 0) {
        for (file, left) in left.iter_mut().enumerate().filter(|(_, left)| **left > 0) {
            if pieces.len() as u64 == MAX_BYTES / PIECE_BYTES {
                return pieces;
            }
            *left -= 1;
            pieces.push((file, *left * PIECE_BYTES));
        }
    }
    pieces
}

/// Requests a piece. Returns whether it makes sense to request more.
#[cfg(target_os = "linux")]
fn ask_for(file: &Held, offset: u64) -> bool {
    use rustix::fs::{Advice, fadvise};
    let bytes = std::num::NonZeroU64::new(PIECE_BYTES);
    fadvise(&**file, offset, bytes, Advice::WillNeed).is_ok()
}

/// Other systems have no such means.
#[cfg(not(target_os = "linux"))]
fn ask_for(_: &Held, _: u64) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ends_of_all_files_come_first_and_not_all_of_a_large_store() {
        let piece = PIECE_BYTES;
        assert_eq!(
            pieces(vec![2 * piece, 0, 3 * piece + 5]),
            [(0, piece), (2, 3 * piece), (0, 0), (2, 2 * piece), (2, piece), (2, 0)]
        );
        let large = pieces(vec![1 << 40, 1 << 40]);
        assert_eq!(large.len() as u64 * piece, MAX_BYTES);
        assert!(large.contains(&(1, (1 << 40) - piece)));
    }
}
