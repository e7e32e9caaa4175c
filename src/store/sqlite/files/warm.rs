//! Prefetches the database files into the OS page cache after startup.
//!
//! The page cache is cold after a reboot, and often after a restart. Every row read would then
//! block on the disk and delay client requests, whereas large sequential reads load the same data
//! in a second or two.
//!
//! Guarantees: requests at most [`MAX_PREFETCH_BYTES`], backwards from the end of each file, at one
//! chunk per [`CHUNK_INTERVAL`]. Stops when the store is dropped. The OS may ignore the requests or
//! evict the pages again.

use std::path::Path;
use std::sync::Weak;
use std::thread;
use std::time::Duration;

use super::file;
use crate::held::Held;
use crate::sqlite::Shared;

/// Total prefetch limit: about half a million 900-byte rows, which fits in the memory of any
/// machine that serves that many.
const MAX_BYTES: u64 = 512 << 20;
/// Size of one prefetch request.
const PIECE_BYTES: u64 = 4 << 20;
/// Delay between prefetch requests. Limits the rate to 200 MB/s, leaving disk bandwidth for
/// commits.
const REST: Duration = Duration::from_millis(20);

/// Prefetches the database files on a background thread, which stops if the store is dropped. Does
/// nothing for a small store.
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

/// Returns the (file, offset) of each chunk in prefetch order: round-robin over the files, last
/// chunk first.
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

/// Advises the kernel to read one chunk ahead. Returns false if the call fails.
#[cfg(target_os = "linux")]
fn ask_for(file: &Held, offset: u64) -> bool {
    use rustix::fs::{Advice, fadvise};
    let bytes = std::num::NonZeroU64::new(PIECE_BYTES);
    fadvise(&**file, offset, bytes, Advice::WillNeed).is_ok()
}

/// Returns false, because prefetching is implemented only on Linux.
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
