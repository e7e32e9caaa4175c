//! Makes SQLite report an exhausted quota (`EDQUOT`) as a full disk. It would be an I/O error, after
//! which the outcome of a commit is unknown.

use std::ffi::{c_int, c_void};
use std::io;
use std::sync::OnceLock;

use super::{PreadFn, replace_system_call, set_errno};

/// The system call that [`pwrite`] has replaced.
static SYSTEM_PWRITE: OnceLock<PreadFn> = OnceLock::new();

/// Installs the correction for the whole process. Call it once.
pub(super) fn install() {
    replace_system_call([c"pwrite", c"pwrite64"], pwrite, &SYSTEM_PWRITE)
        .expect("the bundled SQLite writes with pwrite");
}

/// # Safety
///
/// `buffer` must have `length` bytes.
unsafe extern "C" fn pwrite(file: c_int, buffer: *mut c_void, length: usize, offset: i64) -> isize {
    let system_pwrite = SYSTEM_PWRITE.get().expect("it is set before this function is used");
    let count = unsafe { system_pwrite(file, buffer, length, offset) };
    if count < 0 && io::Error::last_os_error().raw_os_error() == Some(libc::EDQUOT) {
        set_errno(libc::ENOSPC);
    }
    count
}
