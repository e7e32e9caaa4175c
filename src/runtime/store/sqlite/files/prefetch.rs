//! Prefetches the database files into the OS page cache after startup.
//!
//! The page cache is cold after a reboot, and often after a restart. Every row read would then
//! block on the disk and delay client requests, whereas large sequential reads load the same data
//! in a second or two.
//!
//! Guarantees: requests each file from back to front, at one chunk per [`PREFETCH_INTERVAL`].
//! Skips a store above [`MAX_PREFETCH_BYTES`], because a fraction of it would serve few reads. Stops
//! when the store is dropped. The OS may ignore the requests or evict the pages again.

use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use kinfold_base::shared_file::SharedFile;

use super::file;
use crate::sqlite::SharedStoreState;
use crate::sqlite::scheduling::{Thread, sleep};

/// Maximum size of a store that is prefetched. This is about half a million 900-byte rows, and a
/// host that serves that many rows has the memory to cache them.
const MAX_PREFETCH_BYTES: u64 = 512 << 20;
/// Size of one prefetch request.
const CHUNK_BYTES: u64 = 4 << 20;
/// Delay between prefetch requests. Limits the rate to 200 MB/s, leaving disk bandwidth for
/// commits.
const PREFETCH_INTERVAL: Duration = Duration::from_millis(20);

/// Prefetches the database files on a background thread, which stops if the store is dropped. Does
/// nothing for a small store.
pub fn read_ahead(dir: &Path, file_count: u32, store: Weak<SharedStoreState>) {
    let descriptors = (0..file_count).map(|file| SharedFile::descriptors(&file::path(dir, file)));
    let Ok(descriptors) = descriptors.collect::<Result<Vec<SharedFile>, _>>() else {
        return;
    };
    let file_sizes = descriptors
        .iter()
        .map(|file| file.metadata().map_or(0, |metadata| metadata.len()))
        .collect();
    let chunks = plan_prefetch_chunks(file_sizes);
    if chunks.len() <= descriptors.len() {
        return;
    }
    let spawn_result = Thread::spawn("store-ahead".into(), || async move {
        for (file, offset) in chunks {
            if store.strong_count() == 0 || !prefetch_chunk(&descriptors[file], offset) {
                return;
            }
            sleep(PREFETCH_INTERVAL).await;
        }
    });
    if let Err(error) = spawn_result {
        tracing::debug!(%error, "failed to spawn the prefetch thread");
    }
}

/// Returns the (file, offset) of each chunk in prefetch order: round-robin over the files, last
/// chunk first. Returns none if the files are too large.
fn plan_prefetch_chunks(file_sizes: Vec<u64>) -> Vec<(usize, u64)> {
    if file_sizes.iter().sum::<u64>() > MAX_PREFETCH_BYTES {
        return Vec::new();
    }
    let mut remaining_chunks: Vec<u64> =
        file_sizes.iter().map(|bytes| bytes.div_ceil(CHUNK_BYTES)).collect();
    let mut chunks = Vec::new();
    while remaining_chunks.iter().any(|remaining_chunks| *remaining_chunks > 0) {
        for (file, remaining_chunks) in remaining_chunks
            .iter_mut()
            .enumerate()
            .filter(|(_, remaining_chunks)| **remaining_chunks > 0)
        {
            *remaining_chunks -= 1;
            chunks.push((file, *remaining_chunks * CHUNK_BYTES));
        }
    }
    chunks
}

/// Advises the kernel to read one chunk ahead. Returns false if the call fails.
#[cfg(target_os = "linux")]
fn prefetch_chunk(file: &SharedFile, offset: u64) -> bool {
    use rustix::fs::{Advice, fadvise};
    let bytes = std::num::NonZeroU64::new(CHUNK_BYTES);
    fadvise(&**file, offset, bytes, Advice::WillNeed).is_ok()
}

/// Returns false, because prefetching is implemented only on Linux.
#[cfg(not(target_os = "linux"))]
fn prefetch_chunk(_: &SharedFile, _: u64) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetch_starts_at_file_tails_and_skips_large_stores() {
        let chunk_bytes = CHUNK_BYTES;
        assert_eq!(
            plan_prefetch_chunks(vec![2 * chunk_bytes, 0, 3 * chunk_bytes + 5]),
            [
                (0, chunk_bytes),
                (2, 3 * chunk_bytes),
                (0, 0),
                (2, 2 * chunk_bytes),
                (2, chunk_bytes),
                (2, 0)
            ]
        );
        assert_eq!(plan_prefetch_chunks(vec![MAX_PREFETCH_BYTES, 1]), []);
    }
}
