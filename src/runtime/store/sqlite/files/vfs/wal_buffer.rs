//! VFS shim that coalesces WAL writes and preallocates WAL space.
//!
//! Frames are [buffered](FrameBuffer) until the commit frame is complete, so a commit takes one system call
//! instead of two per page. When the WAL must grow, it is extended with
//! enough zeros for many commits: an fsync of a file that has grown costs two to three times the
//! CPU time, because the file system also writes its journal.
//!
//! Guarantees:
//! - The last write of a commit flushes the buffer or returns the error. SQLite fsyncs and
//!   publishes the commit only afterwards, so no connection sees a frame that is missing from the
//!   file.
//! - Every other operation (read, fsync, truncate, size, close, non-contiguous write) flushes the
//!   buffer first. SQLite's bytes are preserved.
//! - Zeros are only appended, at most doubling the file and at most [`MAX_PREALLOCATION_BYTES`] at
//!   a time. SQLite treats them as the end of the WAL.
//! - A WAL whose page size is not [`PAGE_BYTES`] is passed through.
//!
//! The connection must write frames only at commit (`cache_spill = OFF`). Then no frame is written
//! twice in a transaction, and frames are buffered only while the write lock is held, so they never
//! overwrite those of an external tool.

use std::ffi::{c_int, c_void};
use std::slice;

use rusqlite::ffi;

use super::VfsShim;
use super::frame_buffer::{FrameBuffer, WriteFn};
use crate::sqlite::files::file::PAGE_BYTES;

/// The VFS shim that buffers WAL writes.
pub static VFS_SHIM: VfsShim = VfsShim::new(c"kinfold", ffi::SQLITE_OPEN_WAL, open, |methods| {
    methods.xClose = Some(close);
    methods.xRead = Some(read);
    methods.xWrite = Some(write);
    methods.xTruncate = Some(truncate);
    methods.xSync = Some(sync);
    methods.xFileSize = Some(file_size);
});

/// Maximum WAL space preallocated per fsync: about a millisecond of disk time.
const MAX_PREALLOCATION_BYTES: i64 = 1 << 20;
/// Source buffer for zero-filling preallocated WAL space, one page per write. Linux caches a larger
/// write in one large folio, and marks that whole folio dirty whenever a commit modifies it.
static ZEROS: [u8; PAGE_BYTES as usize] = [0; PAGE_BYTES as usize];

#[cfg(test)]
thread_local! {
    /// The number of writes of frames that this thread has passed to the file.
    pub static WRITE_COUNT: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// The shim's state for one WAL.
#[derive(Default)]
struct WalState {
    buffer: FrameBuffer,
    /// WAL file offset at which the last write ended.
    written_end_offset: i64,
    /// The WAL file's last known length, including preallocated space.
    allocated_end_offset: i64,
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
    unsafe { VFS_SHIM.open((vfs, name, file, flags, out_flags), WalState::default) }
}

unsafe fn wal_state<'f>(file: *mut ffi::sqlite3_file) -> &'f mut WalState {
    unsafe { VFS_SHIM.shim_state(file) }
}

/// Runs an operation of the buffer with the function that writes to the file.
unsafe fn with_buffer(
    file: *mut ffi::sqlite3_file,
    operation: impl FnOnce(&mut FrameBuffer, WriteFn<'_>) -> Result<(), c_int>,
) -> c_int {
    let WalState { buffer, written_end_offset, .. } = unsafe { wal_state(file) };
    let base_write = VFS_SHIM.base_methods().xWrite.expect("checked");
    let result = operation(buffer, &mut |bytes, offset| {
        #[cfg(test)]
        WRITE_COUNT.set(WRITE_COUNT.get() + 1);
        *written_end_offset = offset + bytes.len() as i64;
        match unsafe { base_write(file, bytes.as_ptr().cast(), bytes.len() as c_int, offset) } {
            ffi::SQLITE_OK => Ok(()),
            error_code => Err(error_code),
        }
    });
    result.err().unwrap_or(ffi::SQLITE_OK)
}

unsafe fn flush(file: *mut ffi::sqlite3_file) -> c_int {
    unsafe { with_buffer(file, FrameBuffer::flush) }
}

/// Extends the WAL with zeros once its preallocated space is used up. Errors are ignored: SQLite
/// detects a full disk on its own next write.
unsafe fn preallocate(file: *mut ffi::sqlite3_file) {
    let state = unsafe { wal_state(file) };
    if state.written_end_offset < state.allocated_end_offset {
        return;
    }
    let base_file_size = VFS_SHIM.base_methods().xFileSize.expect("checked");
    let base_write = VFS_SHIM.base_methods().xWrite.expect("checked");
    let mut end_offset = 0;
    if unsafe { base_file_size(file, &raw mut end_offset) } != ffi::SQLITE_OK {
        return;
    }
    state.allocated_end_offset = end_offset;
    if end_offset > state.written_end_offset {
        return;
    }
    // Record the new end before writing the zeros, so that a failed preallocation is not retried
    // until the WAL reaches that offset.
    let allocated_end = end_offset + end_offset.min(MAX_PREALLOCATION_BYTES);
    state.allocated_end_offset = allocated_end;
    while end_offset < allocated_end {
        let byte_count = (allocated_end - end_offset).min(ZEROS.len() as i64);
        let zeros = ZEROS.as_ptr().cast::<c_void>();
        if unsafe { base_write(file, zeros, byte_count as c_int, end_offset) } != ffi::SQLITE_OK {
            return;
        }
        end_offset += byte_count;
    }
}

/// Flushes the buffered frames, then runs `operation`. Returns the error code instead if the flush
/// fails.
unsafe fn flush_then(file: *mut ffi::sqlite3_file, operation: impl FnOnce() -> c_int) -> c_int {
    match unsafe { flush(file) } {
        ffi::SQLITE_OK => operation(),
        error_code => error_code,
    }
}

unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    data: *const c_void,
    byte_count: c_int,
    offset: i64,
) -> c_int {
    unsafe {
        let bytes = slice::from_raw_parts(data.cast::<u8>(), byte_count as usize);
        with_buffer(file, |buffer, write| buffer.write(bytes, offset, write))
    }
}

unsafe extern "C" fn read(
    file: *mut ffi::sqlite3_file,
    destination: *mut c_void,
    byte_count: c_int,
    offset: i64,
) -> c_int {
    let read = VFS_SHIM.base_methods().xRead.expect("checked");
    unsafe { flush_then(file, || read(file, destination, byte_count, offset)) }
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> c_int {
    let truncate = VFS_SHIM.base_methods().xTruncate.expect("checked");
    unsafe {
        wal_state(file).allocated_end_offset = 0;
        flush_then(file, || truncate(file, size))
    }
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    let sync = VFS_SHIM.base_methods().xSync.expect("checked");
    unsafe {
        flush_then(file, || {
            preallocate(file);
            sync(file, flags)
        })
    }
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    let file_size = VFS_SHIM.base_methods().xFileSize.expect("checked");
    unsafe { flush_then(file, || file_size(file, size)) }
}

/// Closes the WAL. Buffered frames are uncommitted, but are flushed so that the file matches what
/// plain SQLite would leave.
unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    unsafe {
        let flush_code = flush(file);
        match VFS_SHIM.close::<WalState>(file) {
            ffi::SQLITE_OK => flush_code,
            code => code,
        }
    }
}
