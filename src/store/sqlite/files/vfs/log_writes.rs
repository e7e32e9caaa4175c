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

use super::Layer;
use crate::sqlite::files::file::PAGE_BYTES;

/// The VFS shim that buffers WAL writes.
pub static LAYER: Layer = Layer::new(c"kinfold", ffi::SQLITE_OPEN_WAL, open, |methods| {
    methods.xClose = Some(close);
    methods.xRead = Some(read);
    methods.xWrite = Some(write);
    methods.xTruncate = Some(truncate);
    methods.xSync = Some(sync);
    methods.xFileSize = Some(file_size);
});

/// Capacity of the WAL frame buffer. A larger transaction is written in chunks of this size.
const MOST_BYTES: usize = 31 * FRAME_BYTES;

/// SQLite's default VFS cannot write more than 0x1ffff bytes in one call.
const _: () = assert!(MOST_BYTES <= 0x1_ffff);

/// Maximum WAL space preallocated per fsync: about a millisecond of disk time.
const MOST_ROOM_BYTES: i64 = 1 << 20;
/// Source buffer for zero-filling preallocated WAL space.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

const LOG_HEADER_BYTES: i64 = 32;
/// Size of a WAL frame header. Its `COMMIT_SIZE_FIELD` holds the database size in a commit frame,
/// and zero in all other frames.
const FRAME_HEADER_BYTES: usize = 24;
const SIZE_AFTER_COMMIT: std::ops::Range<usize> = 4..8;
const FRAME_BYTES: usize = FRAME_HEADER_BYTES + PAGE_BYTES as usize;

/// WAL frames that have not been written to the file yet.
#[derive(Default)]
struct Waiting {
    /// WAL file offset of the first buffered byte.
    at: i64,
    bytes: Vec<u8>,
    /// Whether the last buffered frame is the final frame of its transaction.
    ends_commit: bool,
    /// WAL file offset at which the last flush ended.
    written_end: i64,
    /// The WAL file's last known length, including preallocated space.
    room_end: i64,
}

impl Waiting {
    fn end(&self) -> i64 {
        self.at + self.bytes.len() as i64
    }

    /// Returns whether a write can be buffered: it must be contiguous with the buffer, and be a
    /// frame header or the page that follows one.
    fn takes(&self, bytes: &[u8], at: i64) -> bool {
        let follows = self.bytes.is_empty() || at == self.end();
        let in_frame = (at - LOG_HEADER_BYTES).rem_euclid(FRAME_BYTES as i64) as usize;
        let is_header = in_frame == 0 && bytes.len() == FRAME_HEADER_BYTES;
        let is_page = in_frame == FRAME_HEADER_BYTES
            && bytes.len() == PAGE_BYTES as usize
            && !self.bytes.is_empty();
        follows && at >= LOG_HEADER_BYTES && (is_header || is_page)
    }

    /// Buffers a write that passed [`FrameBuffer::accepts`]. Returns whether the buffer must be
    /// flushed now.
    fn take(&mut self, bytes: &[u8], at: i64) -> bool {
        if self.bytes.is_empty() {
            self.at = at;
        }
        self.bytes.extend_from_slice(bytes);
        if bytes.len() == FRAME_HEADER_BYTES {
            self.ends_commit = bytes[SIZE_AFTER_COMMIT] != [0; 4];
            return false;
        }
        self.ends_commit || self.bytes.len() >= MOST_BYTES
    }
}

// SAFETY (all functions below): SQLite allocates the file struct with the size that the shim
// registered, calls `open` first and `close` last, and uses the file on one thread at a time.

unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out: *mut c_int,
) -> c_int {
    unsafe { LAYER.open((vfs, name, file, flags, out), Waiting::default) }
}

unsafe fn waiting<'f>(file: *mut ffi::sqlite3_file) -> &'f mut Waiting {
    unsafe { LAYER.own(file) }
}

/// Writes the buffered frames to the WAL. They are discarded on failure, because SQLite then rolls
/// back the transaction.
unsafe fn flush(file: *mut ffi::sqlite3_file) -> c_int {
    let waiting = unsafe { waiting(file) };
    if waiting.bytes.is_empty() {
        return ffi::SQLITE_OK;
    }
    let write = LAYER.usual().xWrite.expect("checked");
    let amount = waiting.bytes.len() as c_int;
    let bytes = waiting.bytes.as_ptr().cast::<c_void>();
    let code = unsafe { write(file, bytes, amount, waiting.at) };
    waiting.written_end = waiting.end();
    waiting.bytes.clear();
    code
}

/// Extends the WAL with zeros once its preallocated space is used up. Errors are ignored: SQLite
/// detects a full disk on its own next write.
unsafe fn make_room(file: *mut ffi::sqlite3_file) {
    let waiting = unsafe { waiting(file) };
    if waiting.written_end < waiting.room_end {
        return;
    }
    let file_size = LAYER.usual().xFileSize.expect("checked");
    let write = LAYER.usual().xWrite.expect("checked");
    let mut end = 0;
    if unsafe { file_size(file, &raw mut end) } != ffi::SQLITE_OK {
        return;
    }
    waiting.room_end = end;
    if end > waiting.written_end {
        return;
    }
    // Even if preallocation fails, it is not retried until the WAL reaches this offset.
    let room_end = end + end.min(MOST_ROOM_BYTES);
    waiting.room_end = room_end;
    while end < room_end {
        let amount = (room_end - end).min(ZEROS.len() as i64);
        let zeros = ZEROS.as_ptr().cast::<c_void>();
        if unsafe { write(file, zeros, amount as c_int, end) } != ffi::SQLITE_OK {
            return;
        }
        end += amount;
    }
}

/// Flushes the buffered frames, then runs `operation`. Returns the error code instead if the flush
/// fails.
unsafe fn flushed(file: *mut ffi::sqlite3_file, then: impl FnOnce() -> c_int) -> c_int {
    match unsafe { flush(file) } {
        ffi::SQLITE_OK => then(),
        code => code,
    }
}

unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    data: *const c_void,
    amount: c_int,
    at: i64,
) -> c_int {
    unsafe {
        let bytes = slice::from_raw_parts(data.cast::<u8>(), amount as usize);
        if !waiting(file).takes(bytes, at) {
            let code = flush(file);
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        if !waiting(file).takes(bytes, at) {
            return LAYER.usual().xWrite.expect("checked")(file, data, amount, at);
        }
        if waiting(file).take(bytes, at) { flush(file) } else { ffi::SQLITE_OK }
    }
}

unsafe extern "C" fn read(
    file: *mut ffi::sqlite3_file,
    into: *mut c_void,
    amount: c_int,
    at: i64,
) -> c_int {
    let read = LAYER.usual().xRead.expect("checked");
    unsafe { flushed(file, || read(file, into, amount, at)) }
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> c_int {
    let truncate = LAYER.usual().xTruncate.expect("checked");
    unsafe {
        waiting(file).room_end = 0;
        flushed(file, || truncate(file, size))
    }
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    let sync = LAYER.usual().xSync.expect("checked");
    unsafe {
        flushed(file, || {
            make_room(file);
            sync(file, flags)
        })
    }
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    let file_size = LAYER.usual().xFileSize.expect("checked");
    unsafe { flushed(file, || file_size(file, size)) }
}

/// Closes the WAL. Buffered frames are uncommitted, but are flushed so that the file matches what
/// plain SQLite would leave.
unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    unsafe {
        let flushed = flush(file);
        match LAYER.close::<Waiting>(file) {
            ffi::SQLITE_OK => flushed,
            code => code,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(ends_commit: bool) -> Vec<u8> {
        let mut header = vec![1; FRAME_HEADER_BYTES];
        header[SIZE_AFTER_COMMIT].fill(u8::from(ends_commit));
        header
    }

    #[test]
    fn frames_wait_for_the_end_of_their_commit_and_nothing_else_waits() {
        let mut waiting = Waiting::default();
        let page = vec![7; PAGE_BYTES as usize];
        let mut at = LOG_HEADER_BYTES;
        assert!(!waiting.takes(&[0; LOG_HEADER_BYTES as usize], 0));
        assert!(!waiting.takes(&page, at + FRAME_HEADER_BYTES as i64), "no header");
        for frame in 0..3 {
            let header = header(frame == 2);
            assert!(waiting.takes(&header, at));
            assert!(!waiting.take(&header, at));
            at += header.len() as i64;
            assert!(!waiting.takes(&page[1..], at), "half a page");
            assert!(!waiting.takes(&page, at + FRAME_BYTES as i64), "elsewhere");
            assert!(waiting.takes(&page, at));
            assert_eq!(waiting.take(&page, at), frame == 2);
            at += page.len() as i64;
        }
        assert_eq!(waiting.at, LOG_HEADER_BYTES);
        assert_eq!(waiting.bytes.len(), 3 * FRAME_BYTES);
    }

    #[test]
    fn no_more_than_the_bound_waits() {
        let mut waiting = Waiting::default();
        let page = vec![7; PAGE_BYTES as usize];
        let mut frames = 0;
        loop {
            let at = LOG_HEADER_BYTES + (frames * FRAME_BYTES) as i64;
            assert!(!waiting.take(&header(false), at));
            frames += 1;
            if waiting.take(&page, at + FRAME_HEADER_BYTES as i64) {
                break;
            }
        }
        assert_eq!(frames * FRAME_BYTES, MOST_BYTES);
    }
}
