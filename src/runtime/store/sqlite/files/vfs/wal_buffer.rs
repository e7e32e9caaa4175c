//! VFS shim that coalesces WAL writes and preallocates WAL space.
//!
//! Frames are buffered until the commit frame is complete, so a commit takes one system call
//! instead of two per page (frame header, then page). When the WAL must grow, it is extended with
//! enough zeros for many commits: an fsync of a file that has grown costs two to three times the
//! CPU time, because the file system also writes its journal.
//!
//! Guarantees:
//! - The last write of a commit flushes the buffer or returns the error. SQLite fsyncs and
//!   publishes the commit only afterwards, so no connection sees a frame that is missing from the
//!   file.
//! - Every other operation (read, fsync, truncate, size, close, non-contiguous write) flushes the
//!   buffer first. SQLite's bytes and their order are preserved.
//! - Zeros are only appended, at most doubling the file and at most [`MAX_PREALLOCATION_BYTES`] at
//!   a time. SQLite treats them as the end of the WAL.
//! - At most [`MAX_BUFFER_BYTES`] are buffered. A WAL whose page size is not [`PAGE_BYTES`] is
//!   passed through.
//!
//! The connection must write frames only at commit (`cache_spill = OFF`). Then no frame is written
//! twice in a transaction, and frames are buffered only while the write lock is held, so they never
//! overwrite those of an external tool.

use std::ffi::{c_int, c_void};
use std::slice;

use rusqlite::ffi;

use super::VfsShim;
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

/// Capacity of the WAL frame buffer. A larger transaction is written in chunks of this size.
const MAX_BUFFER_BYTES: usize = 31 * FRAME_BYTES;

/// SQLite's default VFS cannot write more than 0x1ffff bytes in one call.
const _: () = assert!(MAX_BUFFER_BYTES <= 0x1_ffff);

/// Maximum WAL space preallocated per fsync: about a millisecond of disk time.
const MAX_PREALLOCATION_BYTES: i64 = 1 << 20;
/// Source buffer for zero-filling preallocated WAL space, one page per write. Linux caches a larger
/// write in one large folio, and marks that whole folio dirty whenever a commit modifies it.
static ZEROS: [u8; PAGE_BYTES as usize] = [0; PAGE_BYTES as usize];

const WAL_HEADER_BYTES: i64 = 32;
/// Size of a WAL frame header. Its `COMMIT_SIZE_FIELD` holds the database size in a commit frame,
/// and zero in all other frames.
const FRAME_HEADER_BYTES: usize = 24;
const COMMIT_SIZE_FIELD: std::ops::Range<usize> = 4..8;
const FRAME_BYTES: usize = FRAME_HEADER_BYTES + PAGE_BYTES as usize;

/// WAL frames that have not been written to the file yet.
#[derive(Default)]
struct FrameBuffer {
    /// WAL file offset of the first buffered byte.
    offset: i64,
    bytes: Vec<u8>,
    /// Whether the last buffered frame is the final frame of its transaction.
    is_commit_frame: bool,
    /// WAL file offset at which the last flush ended.
    written_end_offset: i64,
    /// The WAL file's last known length, including preallocated space.
    allocated_end_offset: i64,
}

impl FrameBuffer {
    fn end_offset(&self) -> i64 {
        self.offset + self.bytes.len() as i64
    }

    /// Returns whether a write can be buffered: it must be contiguous with the buffer, and be a
    /// frame header or the page that follows one.
    fn can_buffer(&self, bytes: &[u8], offset: i64) -> bool {
        let is_contiguous = self.bytes.is_empty() || offset == self.end_offset();
        let offset_in_frame = (offset - WAL_HEADER_BYTES).rem_euclid(FRAME_BYTES as i64) as usize;
        let is_header = offset_in_frame == 0 && bytes.len() == FRAME_HEADER_BYTES;
        let is_page = offset_in_frame == FRAME_HEADER_BYTES
            && bytes.len() == PAGE_BYTES as usize
            && !self.bytes.is_empty();
        is_contiguous && offset >= WAL_HEADER_BYTES && (is_header || is_page)
    }

    /// Buffers a write that passed [`FrameBuffer::can_buffer`]. Returns whether the buffer must be
    /// flushed now.
    fn push(&mut self, bytes: &[u8], offset: i64) -> bool {
        if self.bytes.is_empty() {
            self.offset = offset;
        }
        self.bytes.extend_from_slice(bytes);
        if bytes.len() == FRAME_HEADER_BYTES {
            self.is_commit_frame = bytes[COMMIT_SIZE_FIELD] != [0; 4];
            return false;
        }
        self.is_commit_frame || self.bytes.len() >= MAX_BUFFER_BYTES
    }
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
    unsafe { VFS_SHIM.open((vfs, name, file, flags, out_flags), FrameBuffer::default) }
}

unsafe fn frame_buffer<'f>(file: *mut ffi::sqlite3_file) -> &'f mut FrameBuffer {
    unsafe { VFS_SHIM.shim_state(file) }
}

/// Writes the buffered frames to the WAL. The frames are discarded on failure, because SQLite then
/// rolls back the transaction.
unsafe fn flush(file: *mut ffi::sqlite3_file) -> c_int {
    let buffer = unsafe { frame_buffer(file) };
    if buffer.bytes.is_empty() {
        return ffi::SQLITE_OK;
    }
    let base_write = VFS_SHIM.base_methods().xWrite.expect("checked");
    let byte_count = buffer.bytes.len() as c_int;
    let bytes = buffer.bytes.as_ptr().cast::<c_void>();
    let result_code = unsafe { base_write(file, bytes, byte_count, buffer.offset) };
    buffer.written_end_offset = buffer.end_offset();
    buffer.bytes.clear();
    result_code
}

/// Extends the WAL with zeros once its preallocated space is used up. Errors are ignored: SQLite
/// detects a full disk on its own next write.
unsafe fn preallocate(file: *mut ffi::sqlite3_file) {
    let buffer = unsafe { frame_buffer(file) };
    if buffer.written_end_offset < buffer.allocated_end_offset {
        return;
    }
    let base_file_size = VFS_SHIM.base_methods().xFileSize.expect("checked");
    let base_write = VFS_SHIM.base_methods().xWrite.expect("checked");
    let mut end_offset = 0;
    if unsafe { base_file_size(file, &raw mut end_offset) } != ffi::SQLITE_OK {
        return;
    }
    buffer.allocated_end_offset = end_offset;
    if end_offset > buffer.written_end_offset {
        return;
    }
    // Record the new end before writing the zeros, so that a failed preallocation is not retried
    // until the WAL reaches that offset.
    let allocated_end = end_offset + end_offset.min(MAX_PREALLOCATION_BYTES);
    buffer.allocated_end_offset = allocated_end;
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
        if !frame_buffer(file).can_buffer(bytes, offset) {
            let result_code = flush(file);
            if result_code != ffi::SQLITE_OK {
                return result_code;
            }
        }
        if !frame_buffer(file).can_buffer(bytes, offset) {
            return VFS_SHIM.base_methods().xWrite.expect("checked")(
                file, data, byte_count, offset,
            );
        }
        if frame_buffer(file).push(bytes, offset) { flush(file) } else { ffi::SQLITE_OK }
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
        frame_buffer(file).allocated_end_offset = 0;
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
        match VFS_SHIM.close::<FrameBuffer>(file) {
            ffi::SQLITE_OK => flush_code,
            code => code,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame_header(is_commit_frame: bool) -> Vec<u8> {
        let mut header = vec![1; FRAME_HEADER_BYTES];
        header[COMMIT_SIZE_FIELD].fill(u8::from(is_commit_frame));
        header
    }

    #[test]
    fn only_contiguous_frames_are_buffered_until_commit() {
        let mut buffer = FrameBuffer::default();
        let page = vec![7; PAGE_BYTES as usize];
        let mut offset = WAL_HEADER_BYTES;
        assert!(!buffer.can_buffer(&[0; WAL_HEADER_BYTES as usize], 0));
        assert!(!buffer.can_buffer(&page, offset + FRAME_HEADER_BYTES as i64), "no header");
        for frame in 0..3 {
            let header = frame_header(frame == 2);
            assert!(buffer.can_buffer(&header, offset));
            assert!(!buffer.push(&header, offset));
            offset += header.len() as i64;
            assert!(!buffer.can_buffer(&page[1..], offset), "half a page");
            assert!(!buffer.can_buffer(&page, offset + FRAME_BYTES as i64), "not contiguous");
            assert!(buffer.can_buffer(&page, offset));
            assert_eq!(buffer.push(&page, offset), frame == 2);
            offset += page.len() as i64;
        }
        assert_eq!(buffer.offset, WAL_HEADER_BYTES);
        assert_eq!(buffer.bytes.len(), 3 * FRAME_BYTES);
    }

    #[test]
    fn buffer_is_flushed_at_capacity() {
        let mut buffer = FrameBuffer::default();
        let page = vec![7; PAGE_BYTES as usize];
        let mut frame_count = 0;
        loop {
            let offset = WAL_HEADER_BYTES + (frame_count * FRAME_BYTES) as i64;
            assert!(!buffer.push(&frame_header(false), offset));
            frame_count += 1;
            if buffer.push(&page, offset + FRAME_HEADER_BYTES as i64) {
                break;
            }
        }
        assert_eq!(frame_count * FRAME_BYTES, MAX_BUFFER_BYTES);
    }
}
