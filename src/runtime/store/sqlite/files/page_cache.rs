//! Evicts a file from the OS page cache, so that later reads return the on-disk contents.
//!
//! After a failed fsync, Linux keeps the unwritten pages in the cache and marks them clean. A
//! restarted process would read commits that are not on disk and acknowledge further commits on top
//! of them, and a power failure would lose them all (Rebello et al., *Can Applications Recover from
//! fsync Failures?*, USENIX ATC 2020). The same happens if a process is killed and background
//! writeback then fails. Rewriting the same bytes does not help: on ext4 the range still reads as
//! zeros after a power failure, because the kernel believes that the extent mapping is already
//! recorded.
//!
//! Guarantees: after [`evict`], reads return the on-disk contents, and later writes record their
//! extent mapping again. Not guaranteed: eviction of pages that another process has memory-mapped,
//! or any eviction on systems without `posix_fadvise`.

use std::io;
use std::path::Path;

use kinfold_base::shared_file::SharedFile;

/// Flushes a file's dirty pages and evicts all of its pages from the OS page cache. Does nothing if
/// the file does not exist.
pub fn evict(path: &Path) -> io::Result<()> {
    let file = match SharedFile::descriptors(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    // Retry a failed fsync once, because the first call may report a writeback error from before
    // this process started. The affected pages are evicted below, and a disk that is still faulty
    // fails the retry.
    if let Err(error) = file.sync_all() {
        tracing::warn!(path = %path.display(), %error, "fsync failed: part of this file may not be on disk");
        file.sync_all()?;
    }
    #[cfg(target_os = "linux")]
    super::system::drop_cached_pages(&file)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn eviction_preserves_file_contents() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        evict(&path).expect("a missing file is ignored");
        assert!(!path.exists());
        for length in [0, 1, 5_000_000] {
            let bytes: Vec<u8> = (0..length).map(|offset| (offset % 251) as u8).collect();
            fs::write(&path, &bytes).expect("written");
            evict(&path).expect("evict pages");
            assert!(fs::read(&path).expect("read") == bytes, "{length} bytes");
        }
    }
}
