//! Keeps SQLite from reporting a failed read as corruption.
//!
//! The default VFS takes `EIO` and a few other errors for a corrupt file system, and a statement
//! then fails with `SQLITE_CORRUPT`. But a network volume returns `EIO` whenever it is briefly
//! unavailable, and the store deletes and replaces what it takes for corrupt.
//!
//! Guarantees: after [`install`], a failed read is `SQLITE_IOERR_READ` on every connection.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::io;
use std::sync::{Once, OnceLock};

use super::{PreadFn, replace_pread, set_errno};
use crate::planted_bugs::{PlantedBug, is_planted};

/// The system call that [`pread`] has replaced.
static SYSTEM_PREAD: OnceLock<PreadFn> = OnceLock::new();

thread_local! {
    /// The `errno` of this thread's latest failed read.
    static LAST_ERROR: Cell<Option<c_int>> = const { Cell::new(None) };
    /// The number of this thread's reads that succeed before one fails with `EIO`.
    #[cfg(test)]
    pub static READS_UNTIL_FAILURE: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Installs the correction for the whole process. Call it before opening a database.
pub fn install() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        replace_pread(pread, &SYSTEM_PREAD).expect("the bundled SQLite reads with pread");
    });
}

/// Runs `read`, and returns an error instead of its result if one of its reads has failed. This
/// catches the failures that SQLite reports as findings, as `PRAGMA integrity_check` does.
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
    let count = unsafe { system_pread(file, buffer, length, offset) };
    #[cfg(test)]
    let count = inject_failure(count);
    if count < 0
        && let Some(code) = io::Error::last_os_error().raw_os_error()
        && code != libc::EINTR
        && !is_planted(PlantedBug::ReadErrorTakenForCorruption)
    {
        LAST_ERROR.set(Some(code));
        // SQLite attaches no meaning to this code.
        set_errno(libc::ECANCELED);
    }
    count
}

#[cfg(test)]
fn inject_failure(count: isize) -> isize {
    let remaining = READS_UNTIL_FAILURE.get();
    READS_UNTIL_FAILURE.set(remaining.and_then(|remaining| remaining.checked_sub(1)));
    if remaining != Some(0) {
        return count;
    }
    set_errno(libc::EIO);
    -1
}
