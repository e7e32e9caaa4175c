//! Makes SQLite's reads on one thread fail instead of waiting for the disk.
//!
//! This replaces the `pread` system call of the default VFS rather than a file method, because it
//! needs the descriptors of both the database and its WAL.
//!
//! Guarantees: reads outside [`NonblockingReads::if_cached`] are unchanged. A failed read is an I/O
//! error to SQLite, never a short read, which it would fill with zeros and report as corruption.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::OnceLock;

use kinfold_base::shared_file::SharedFile;

use super::{PreadFn, read_errors, replace_pread, set_errno};
use crate::sqlite::files::system::is_in_memory;

/// The system call that [`pread`] has replaced.
static BLOCKING_PREAD: OnceLock<PreadFn> = OnceLock::new();

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Blocking,
    CachedOnly,
    /// Like `CachedOnly`, after a read has failed.
    Missed,
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::Blocking) };
}

/// How a file system allows reads that do not wait for a disk.
#[derive(Clone, Copy, Debug)]
pub enum NonblockingReads {
    /// Reads with `RWF_NOWAIT` fail if a page is not cached.
    NoWait,
    /// The files are in memory, as on tmpfs, so ordinary reads do not wait.
    InMemory,
}

impl NonblockingReads {
    /// Prepares the reads for the file system of `file`. Returns `None` if any read there may block.
    pub fn enable(file: &SharedFile) -> Option<Self> {
        static IS_INSTALLED: OnceLock<bool> = OnceLock::new();
        if is_in_memory(file) {
            return Some(NonblockingReads::InMemory);
        }
        let mut byte = 0_u8;
        // SAFETY: the buffer has the given length.
        let result = unsafe { read_cached(file.as_raw_fd(), (&raw mut byte).cast(), 1, 0) };
        let is_supported =
            result.err().is_none_or(|error| error.kind() == io::ErrorKind::WouldBlock);
        let is_enabled = is_supported && *IS_INSTALLED.get_or_init(|| install().is_some());
        is_enabled.then_some(NonblockingReads::NoWait)
    }

    /// Runs `read`, and discards its result if it needed a page that is not in the OS page cache.
    pub fn if_cached<T>(self, read: impl FnOnce() -> T) -> Option<T> {
        MODE.set(match self {
            NonblockingReads::NoWait => Mode::CachedOnly,
            NonblockingReads::InMemory => Mode::Blocking,
        });
        let _restore_mode = RestoreMode;
        let value = read();
        (MODE.get() != Mode::Missed).then_some(value)
    }
}

/// Returns whether this thread's read has failed only because a page was not cached.
pub fn has_missed() -> bool {
    MODE.get() == Mode::Missed
}

/// Lets the thread's reads block again, also after a panic.
struct RestoreMode;

impl Drop for RestoreMode {
    fn drop(&mut self) {
        MODE.set(Mode::Blocking);
    }
}

fn install() -> Option<()> {
    // This comes first, because two replacements must not run concurrently.
    read_errors::install();
    replace_pread(pread, &BLOCKING_PREAD)
}

// SAFETY (both functions below): `buffer` must have room for `length` bytes.

unsafe extern "C" fn pread(file: c_int, buffer: *mut c_void, length: usize, offset: i64) -> isize {
    if MODE.get() == Mode::Blocking {
        let blocking_pread = BLOCKING_PREAD.get().expect("it is set before this function is used");
        return unsafe { blocking_pread(file, buffer, length, offset) };
    }
    if unsafe { read_cached(file, buffer, length, offset) }.is_ok_and(|count| count == length) {
        return length.cast_signed();
    }
    MODE.set(Mode::Missed);
    // SQLite inspects `errno`, which a partial read does not set.
    set_errno(libc::EAGAIN);
    -1
}

#[cfg(target_os = "linux")]
unsafe fn read_cached(
    file: c_int,
    buffer: *mut c_void,
    length: usize,
    offset: i64,
) -> io::Result<usize> {
    type Preadv2Fn = unsafe extern "C" fn(c_int, *const libc::iovec, c_int, i64, c_int) -> isize;
    // Looked up at run time, because releases are linked against a glibc that predates the function.
    static PREADV2: OnceLock<Option<Preadv2Fn>> = OnceLock::new();
    // SAFETY: this is the function's signature on 64-bit targets, and null converts to `None`.
    let preadv2 = PREADV2.get_or_init(|| unsafe {
        let address = libc::dlsym(libc::RTLD_DEFAULT, c"preadv2".as_ptr());
        std::mem::transmute::<*mut c_void, Option<Preadv2Fn>>(address)
    });
    let preadv2 = preadv2.ok_or(io::ErrorKind::Unsupported)?;
    let slice = libc::iovec { iov_base: buffer, iov_len: length };
    let count = unsafe { preadv2(file, &raw const slice, 1, offset, libc::RWF_NOWAIT) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}

#[cfg(not(target_os = "linux"))]
unsafe fn read_cached(_: c_int, _: *mut c_void, _: usize, _: i64) -> io::Result<usize> {
    Err(io::ErrorKind::Unsupported.into())
}
