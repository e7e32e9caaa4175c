//! File system calls that the standard library lacks.
//!
//! Like SQLite's calls and those of `std`, they go through the C library, where simulations inject
//! faults.

#![allow(unsafe_code)]

use std::ffi::CString;
use std::io;
use std::mem::MaybeUninit;
#[cfg(target_os = "linux")]
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use kinfold_base::shared_file::SharedFile;

/// The size of a file system, and the part of it that this process can still use.
pub struct DiskSpace {
    /// 0 if the file system does not report its size.
    pub size_bytes: u64,
    pub free_bytes: u64,
}

/// Returns the space on the file system that contains `path`.
#[allow(clippy::unnecessary_cast, reason = "the types depend on the platform")]
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut stats = MaybeUninit::zeroed();
    // SAFETY: both pointers are valid, and the struct consists of integers.
    let stats = unsafe {
        if libc::statvfs(path.as_ptr(), stats.as_mut_ptr()) != 0 {
            return Err(io::Error::last_os_error());
        }
        stats.assume_init()
    };
    let block_bytes = stats.f_frsize as u64;
    Ok(DiskSpace {
        size_bytes: stats.f_blocks as u64 * block_bytes,
        free_bytes: stats.f_bavail as u64 * block_bytes,
    })
}

/// Returns whether a file is on a file system in memory.
#[cfg(target_os = "linux")]
pub fn is_in_memory(file: &SharedFile) -> bool {
    /// `TMPFS_MAGIC` and `RAMFS_MAGIC` of statfs(2).
    const IN_MEMORY_TYPES: [u32; 2] = [0x0102_1994, 0x8584_58f6];
    let mut stats = MaybeUninit::zeroed();
    // SAFETY: the descriptor is open, the pointer is valid, and the struct consists of integers.
    unsafe {
        libc::fstatfs(file.as_raw_fd(), stats.as_mut_ptr()) == 0
            && IN_MEMORY_TYPES.contains(&(stats.assume_init().f_type as u32))
    }
}

/// Returns false, because only Linux reports the type of a file system in this way.
#[cfg(not(target_os = "linux"))]
pub fn is_in_memory(_: &SharedFile) -> bool {
    false
}

/// Drops a file's clean pages from the OS page cache.
#[cfg(target_os = "linux")]
pub fn drop_cached_pages(file: &SharedFile) -> io::Result<()> {
    // SAFETY: the descriptor is open, and no memory is passed.
    match unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) } {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}
