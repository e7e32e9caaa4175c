//! Replaces the C library's file functions in every program that links this crate.
//!
//! The linker prefers these definitions to those of the shared C library. A call that concerns no
//! disk of the current thread goes to the kernel unchanged. The code assumes a 64-bit target.
//!
//! SAFETY (whole file): each function has the contract of the C function that it replaces, and uses
//! its pointers only as that function would.

use std::ffi::{CStr, OsStr, c_char, c_int, c_long, c_uint, c_void};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use libc::{AT_FDCWD, mode_t};

use super::inode::PAGE_BYTES;
use super::mounts::{by_descriptor, by_path};
use super::namespace::{Entry, Operation};

/// The most that one `copy_file_range` copies, so that a fault can interrupt a longer copy.
const COPY_CHUNK_BYTES: usize = 64 << 10;

/// Makes a real system call.
macro_rules! syscall {
    ($number:ident $(, $argument:expr)*) => {
        usize::try_from(unsafe { libc::syscall(libc::$number $(, $argument as c_long)*) })
            .map_err(|_| io::Error::last_os_error())
    };
}

/// Defines C functions that are equivalent to a call of another one.
macro_rules! aliases {
    ($(fn $name:ident($($parameter:ident: $type:ty),*) -> $result:ty = $call:expr;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($parameter: $type),*) -> $result {
            unsafe { $call }
        }
    )*};
}

aliases! {
    fn open64(path: *const c_char, flags: c_int, mode: mode_t) -> c_int = open(path, flags, mode);
    fn pread64(fd: c_int, buffer: *mut c_void, length: usize, offset: i64) -> isize =
        pread(fd, buffer, length, offset);
    fn pwrite64(fd: c_int, buffer: *const c_void, length: usize, offset: i64) -> isize =
        pwrite(fd, buffer, length, offset);
    fn ftruncate64(fd: c_int, size: i64) -> c_int = ftruncate(fd, size);
    fn unlink(path: *const c_char) -> c_int = unlinkat(AT_FDCWD, path, 0);
    fn rmdir(path: *const c_char) -> c_int = unlinkat(AT_FDCWD, path, libc::AT_REMOVEDIR);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn open(path: *const c_char, flags: c_int, mut arguments: ...) -> c_int {
    // Callers pass a mode only if the call can create a file.
    let may_create = flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE;
    let mode: mode_t = if may_create { unsafe { arguments.next_arg() } } else { 0 };
    let real = || syscall!(SYS_openat, AT_FDCWD, path, flags, mode);
    let path = unsafe { to_path(path) };
    to_int(by_path(path, |fs| fs.open(path, flags, real)).unwrap_or_else(real))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn close(fd: c_int) -> c_int {
    by_descriptor(fd, |fs| fs.close(fd));
    to_int(syscall!(SYS_close, fd))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn read(fd: c_int, buffer: *mut c_void, length: usize) -> isize {
    let check = by_descriptor(fd, |fs| fs.check_read(fd, position(fd)?, length));
    to_size(check.transpose().and_then(|_| syscall!(SYS_read, fd, buffer, length)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pread(fd: c_int, buffer: *mut c_void, length: usize, offset: i64) -> isize {
    let check = by_descriptor(fd, |fs| fs.check_read(fd, offset as usize, length));
    to_size(check.transpose().and_then(|_| syscall!(SYS_pread64, fd, buffer, length, offset)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn preadv2(
    fd: c_int,
    slices: *const libc::iovec,
    count: c_int,
    offset: i64,
    flags: c_int,
) -> isize {
    let real = |flags: c_int| syscall!(SYS_preadv2, fd, slices, count, offset, 0, flags);
    let result = by_descriptor(fd, |fs| {
        let slices = unsafe { to_slice(slices, count as usize) };
        fs.check_read(fd, offset as usize, slices.iter().map(|slice| slice.iov_len).sum())?;
        if flags & libc::RWF_NOWAIT != 0 {
            fs.check_cached()?;
        }
        real(flags & !libc::RWF_NOWAIT)
    });
    to_size(result.unwrap_or_else(|| real(flags)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, buffer: *const c_void, length: usize) -> isize {
    let real = |bytes: &[u8]| syscall!(SYS_write, fd, bytes.as_ptr(), bytes.len());
    let bytes = unsafe { to_slice(buffer.cast(), length) };
    let result = by_descriptor(fd, |fs| fs.write(fd, position(fd)?, bytes, real));
    to_size(result.unwrap_or_else(|| real(bytes)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite(fd: c_int, buffer: *const c_void, length: usize, offset: i64) -> isize {
    let real = |bytes: &[u8]| syscall!(SYS_pwrite64, fd, bytes.as_ptr(), bytes.len(), offset);
    let bytes = unsafe { to_slice(buffer.cast(), length) };
    let result = by_descriptor(fd, |fs| fs.write(fd, offset as usize, bytes, real));
    to_size(result.unwrap_or_else(|| real(bytes)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn copy_file_range(
    from: c_int,
    from_offset: *mut i64,
    to: c_int,
    to_offset: *mut i64,
    length: usize,
    flags: c_uint,
) -> isize {
    if [from, to].iter().all(|&fd| by_descriptor(fd, |_| ()).is_none()) {
        let result = syscall!(SYS_copy_file_range, from, from_offset, to, to_offset, length, flags);
        return to_size(result);
    }
    assert!(from_offset.is_null() && to_offset.is_null(), "explicit offsets are not simulated");
    let mut buffer = vec![0_u8; length.min(COPY_CHUNK_BYTES)];
    match unsafe { read(from, buffer.as_mut_ptr().cast(), buffer.len()) } {
        count @ 1.. => unsafe { write(to, buffer.as_ptr().cast(), count as usize) },
        end_or_error => end_or_error,
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ftruncate(fd: c_int, size: i64) -> c_int {
    let real = || syscall!(SYS_ftruncate, fd, size);
    to_int(by_descriptor(fd, |fs| fs.truncate(fd, size as usize, real)).unwrap_or_else(real))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    to_int(by_descriptor(fd, |fs| fs.sync(fd)).unwrap_or_else(|| syscall!(SYS_fsync, fd)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    to_int(by_descriptor(fd, |fs| fs.sync(fd)).unwrap_or_else(|| syscall!(SYS_fdatasync, fd)))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sync_file_range(fd: c_int, offset: i64, length: i64, flags: c_uint) -> c_int {
    let real = || syscall!(SYS_sync_file_range, fd, offset, length, flags);
    to_int(by_descriptor(fd, |fs| fs.write_back(fd)).unwrap_or_else(real))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn posix_fadvise(fd: c_int, offset: i64, length: i64, advice: c_int) -> c_int {
    match by_descriptor(fd, |fs| fs.advise(fd, advice)) {
        Some(result) => result.map_or_else(|error| errno(&error), |_| 0),
        None => unsafe { libc::posix_fadvise64(fd, offset, length, advice) },
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mkdir(path: *const c_char, mode: mode_t) -> c_int {
    let real = || syscall!(SYS_mkdirat, AT_FDCWD, path, mode);
    let path = unsafe { to_path(path) };
    let operation = Operation::Create(path.to_owned(), Entry::Directory);
    to_int(by_path(path, |fs| fs.change_directory(operation, real)).unwrap_or_else(real))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let real = || syscall!(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
    let (from, to) = unsafe { (to_path(from), to_path(to)) };
    let result = [from, to].iter().find_map(|path| {
        let operation = Operation::Rename { from: from.to_owned(), to: to.to_owned() };
        by_path(path, |fs| fs.change_directory(operation, real))
    });
    to_int(result.unwrap_or_else(real))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlinkat(dir: c_int, path: *const c_char, flags: c_int) -> c_int {
    let real = || syscall!(SYS_unlinkat, dir, path, flags);
    // `fs::remove_dir_all` passes names that are relative to an open directory.
    let dir_path = std::fs::read_link(format!("/proc/self/fd/{dir}")).unwrap_or_default();
    let path = dir_path.join(unsafe { to_path(path) });
    let result = by_path(&path, |fs| fs.change_directory(Operation::Remove(path.clone()), real));
    to_int(result.unwrap_or_else(real))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs(path: *const c_char, stats: *mut libc::statvfs) -> c_int {
    if unsafe { libc::statvfs64(path, stats.cast()) } != 0 {
        return -1;
    }
    let result = by_path(unsafe { to_path(path) }, |fs| {
        let space = fs.space()?;
        let stats = unsafe { &mut *stats };
        stats.f_bsize = PAGE_BYTES as u64;
        stats.f_frsize = stats.f_bsize;
        stats.f_blocks = space.total_bytes / stats.f_frsize;
        stats.f_bfree = space.free_bytes / stats.f_frsize;
        stats.f_bavail = stats.f_bfree;
        Ok(0)
    });
    result.map_or(0, to_int)
}

/// Reports a disk as ext4, because the store reads differently from an in-memory file system.
#[unsafe(no_mangle)]
unsafe extern "C" fn fstatfs(fd: c_int, stats: *mut libc::statfs) -> c_int {
    let result = syscall!(SYS_fstatfs, fd, stats);
    by_descriptor(fd, |_| unsafe { (*stats).f_type = libc::EXT4_SUPER_MAGIC });
    to_int(result)
}

/// Returns the free space of a real file system, or 0 if it is unknown.
pub fn real_free_bytes(path: &CStr) -> u64 {
    // SAFETY: the structure consists of integers, and the call only writes to it.
    let mut stats = unsafe { std::mem::zeroed() };
    unsafe { libc::statvfs64(path.as_ptr(), &raw mut stats) };
    stats.f_bavail * stats.f_frsize
}

fn position(fd: c_int) -> io::Result<usize> {
    syscall!(SYS_lseek, fd, 0, libc::SEEK_CUR)
}

unsafe fn to_path<'a>(path: *const c_char) -> &'a Path {
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()))
}

/// Borrows a C array, whose pointer may be null if it is empty.
unsafe fn to_slice<'a, T>(start: *const T, length: usize) -> &'a [T] {
    if length == 0 { &[] } else { unsafe { std::slice::from_raw_parts(start, length) } }
}

fn errno(error: &io::Error) -> c_int {
    error.raw_os_error().unwrap_or(libc::EIO)
}

/// Converts a result to C's convention: an error sets `errno` and returns -1.
fn to_size(result: io::Result<usize>) -> isize {
    match result {
        Ok(value) => value.cast_signed(),
        Err(error) => {
            unsafe { *libc::__errno_location() = errno(&error) };
            -1
        }
    }
}

fn to_int(result: io::Result<usize>) -> c_int {
    to_size(result) as c_int
}
