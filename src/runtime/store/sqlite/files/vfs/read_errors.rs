//! Distinguishes a bad page from a disk that fails all reads.
//!
//! The default VFS takes `EIO` and a few other errors for a corrupt file system, and a statement
//! then fails with `SQLITE_CORRUPT`. But a network volume returns `EIO` whenever it is briefly
//! unavailable, and the store replaces what it takes for corrupt. A page is therefore *bad* only if
//! it keeps failing while the disk delivers the file's first page.
//!
//! Guarantees: after [`install`], the read of a bad page is `SQLITE_CORRUPT` on every connection, and
//! any other failed read is `SQLITE_IOERR_READ`. Nothing is remembered, so a page can recover.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::io;
use std::sync::{Once, OnceLock};

use super::{PreadFn, quota, replace_pread, set_errno};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::sqlite::files::file::PAGE_BYTES;

/// Number of further attempts before a page counts as bad. A disk can take seconds for each.
const RETRIES: usize = 2;

/// The system call that [`pread`] has replaced.
static SYSTEM_PREAD: OnceLock<PreadFn> = OnceLock::new();

thread_local! {
    /// The `errno` of this thread's latest failed read.
    static LAST_ERROR: Cell<Option<c_int>> = const { Cell::new(None) };
    /// Whether this thread has read a bad page since [`take_bad_page`].
    static HAS_BAD_PAGE: Cell<bool> = const { Cell::new(false) };
    /// The number of this thread's reads that succeed before one fails with `EIO`.
    #[cfg(test)]
    pub static READS_UNTIL_FAILURE: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Installs the correction for the whole process. Call it before opening a database.
pub fn install() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        replace_pread(pread, &SYSTEM_PREAD).expect("the bundled SQLite reads with pread");
        quota::install();
    });
}

/// Returns whether this thread has read a bad page since the last call.
pub fn take_bad_page() -> bool {
    HAS_BAD_PAGE.take()
}

/// Runs `read`, and returns an error instead of its result if a read has failed, except of a bad page.
/// This catches the failures that SQLite reports as findings, as `PRAGMA integrity_check` does.
pub fn without_failures<T>(read: impl FnOnce() -> T) -> io::Result<T> {
    LAST_ERROR.set(None);
    let result = read();
    LAST_ERROR.take().map_or(Ok(result), |code| Err(io::Error::from_raw_os_error(code)))
}

/// # Safety
///
/// `buffer` must have room for `length` bytes.
unsafe extern "C" fn pread(file: c_int, buffer: *mut c_void, length: usize, offset: i64) -> isize {
    let system_pread = SYSTEM_PREAD.get().expect("it is set before this function is used");
    let read = || unsafe { system_pread(file, buffer, length, offset) };
    let mut count = read();
    #[cfg(test)]
    let is_injected = inject_failure(&mut count);
    #[cfg(not(test))]
    let is_injected = false;
    if count >= 0 || is_planted(PlantedBug::ReadErrorTakenForCorruption) {
        return count;
    }
    let code = io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);
    if code == libc::EINTR {
        return count;
    }

    let mut is_bad_page =
        code == libc::EIO && !is_injected && !is_planted(PlantedBug::BadPageRetried);
    for _ in 0..RETRIES {
        is_bad_page = is_bad_page && is_first_page_readable(*system_pread, file);
        if is_bad_page {
            count = read();
        }
        if count >= 0 {
            return count;
        }
    }
    if is_bad_page && is_first_page_readable(*system_pread, file) {
        HAS_BAD_PAGE.set(true);
        set_errno(libc::EIO);
    } else {
        LAST_ERROR.set(Some(code));
        // SQLite attaches no meaning to this code.
        set_errno(libc::ECANCELED);
    }
    count
}

/// Reads a file's first page, from the disk unless the page is dirty.
fn is_first_page_readable(system_pread: PreadFn, file: c_int) -> bool {
    let mut page = [0_u8; PAGE_BYTES as usize];
    // SAFETY: SQLite has the descriptor open, and the buffer has the given length.
    unsafe {
        // The kernel evicts only whole folios, which can span many pages.
        #[cfg(target_os = "linux")]
        libc::posix_fadvise(file, 0, 2 << 20, libc::POSIX_FADV_DONTNEED);
        system_pread(file, page.as_mut_ptr().cast(), page.len(), 0) >= 0
    }
}

#[cfg(test)]
fn inject_failure(count: &mut isize) -> bool {
    let remaining = READS_UNTIL_FAILURE.get();
    READS_UNTIL_FAILURE.set(remaining.and_then(|remaining| remaining.checked_sub(1)));
    if remaining == Some(0) {
        set_errno(libc::EIO);
        *count = -1;
    }
    remaining == Some(0)
}
