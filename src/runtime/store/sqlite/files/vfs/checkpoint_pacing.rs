//! VFS shim that flushes a checkpoint's pages to disk incrementally.
//!
//! A checkpoint dirties thousands of pages in the OS page cache almost instantly. The final fsync
//! would submit them all at once and delay WAL fsyncs, stalling writes for about 100 ms. With this
//! shim, the checkpoint waits for each chunk to reach the disk before copying the next.
//!
//! Guarantees: the written data and SQLite's own fsyncs are unchanged. A failed chunk flush is
//! reported as an fsync failure, because the kernel drops pages that it could not write. The shim
//! has no effect on systems without `sync_file_range`.

use std::ffi::{c_int, c_void};
use std::io;
use std::ops::Range;

use kinfold_base::shared_file::SharedFile;
use rusqlite::{Connection, ffi};

use super::VfsShim;

/// The VFS shim that paces checkpoint writes.
pub static VFS_SHIM: VfsShim =
    VfsShim::new(c"kinfold-paced", ffi::SQLITE_OPEN_MAIN_DB, open, |methods| {
        methods.xClose = Some(close);
        methods.xWrite = Some(write);
    });

/// Bytes that a checkpoint writes before it waits for the disk. Limits the delay of a concurrent
/// WAL fsync to about a millisecond.
pub const FLUSH_CHUNK_BYTES: u64 = 256 * 1024;

/// Callback that flushes a byte range of a file to disk, without the file's metadata.
pub type FlushRangeFn = Box<dyn FnMut(Range<u64>) -> io::Result<()> + Send>;

/// Tracks a checkpoint's unflushed writes and flushes them in chunks.
#[derive(Default)]
struct CheckpointPacer {
    flush_range: Option<FlushRangeFn>,
    /// Byte range that covers all writes since the last flush.
    dirty_range: Option<Range<u64>>,
    dirty_bytes: u64,
}

impl CheckpointPacer {
    fn record_write(&mut self, offset: u64, byte_count: u64) -> io::Result<()> {
        let Some(flush) = &mut self.flush_range else {
            return Ok(());
        };
        let end = offset + byte_count;
        let dirty_range = match &self.dirty_range {
            None => offset..end,
            Some(range) => range.start.min(offset)..range.end.max(end),
        };
        self.dirty_bytes += byte_count;
        if self.dirty_bytes < FLUSH_CHUNK_BYTES {
            self.dirty_range = Some(dirty_range);
            return Ok(());
        }
        (self.dirty_range, self.dirty_bytes) = (None, 0);
        flush(dirty_range)
    }
}

/// Makes the connection flush its database writes in chunks. Does nothing if the connection does
/// not use this shim.
pub fn enable_pacing(connection: &mut Connection, flush: FlushRangeFn) {
    // SAFETY: this shim's per-file state is a `CheckpointPacer`.
    if let Some(pacer) = unsafe { VFS_SHIM.database_state::<CheckpointPacer>(connection) } {
        *pacer = CheckpointPacer { flush_range: Some(flush), ..CheckpointPacer::default() };
    }
}

/// Returns a callback that flushes ranges of `database` with `sync_file_range`.
#[cfg(target_os = "linux")]
pub fn range_flusher(database: SharedFile) -> FlushRangeFn {
    use std::os::fd::AsRawFd;

    let mut is_supported = true;
    Box::new(move |range| {
        let (offset, byte_count) = (range.start.cast_signed(), range.end - range.start);
        let sync_flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | libc::SYNC_FILE_RANGE_WRITE
            | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        // SAFETY: the descriptor is open, and no memory is passed.
        let succeeded = !is_supported
            || unsafe {
                libc::sync_file_range(
                    database.as_raw_fd(),
                    offset,
                    byte_count.cast_signed(),
                    sync_flags,
                )
            } == 0;
        if succeeded {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EIO | libc::ENOSPC | libc::EDQUOT | libc::ENOMEM) => Err(error),
            // The kernel or file system does not support `sync_file_range`. Rely on the
            // checkpoint's final fsync.
            _ => {
                is_supported = false;
                Ok(())
            }
        }
    })
}

/// Returns a no-op callback, because `sync_file_range` is Linux-only.
#[cfg(not(target_os = "linux"))]
pub fn range_flusher(_: SharedFile) -> FlushRangeFn {
    Box::new(|_| Ok(()))
}

// SAFETY (all functions below): SQLite allocates the file struct with the size that the shim
// registered, calls `open` first and `close` last, and uses the file on one thread at a time.

unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    unsafe { VFS_SHIM.open((vfs, name, file, flags, out_flags), CheckpointPacer::default) }
}

unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    data: *const c_void,
    byte_count: c_int,
    offset: i64,
) -> c_int {
    let write = VFS_SHIM.base_methods().xWrite.expect("checked");
    let result_code = unsafe { write(file, data, byte_count, offset) };
    if result_code != ffi::SQLITE_OK {
        return result_code;
    }
    let pacer: &mut CheckpointPacer = unsafe { VFS_SHIM.shim_state(file) };
    match pacer.record_write(offset.cast_unsigned(), u64::from(byte_count.cast_unsigned())) {
        Ok(()) => ffi::SQLITE_OK,
        Err(error) => {
            tracing::error!(%error, "failed to flush checkpointed pages to disk");
            ffi::SQLITE_IOERR_FSYNC
        }
    }
}

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    unsafe { VFS_SHIM.close::<CheckpointPacer>(file) }
}
