//! SQLite VFS shims. Each shim delegates to the default VFS and overrides a few file operations.
//!
//! Guarantees: if the default VFS lacks required methods, connections use it without the shim. A
//! shim affects only one file type (main database or WAL).

#![allow(unsafe_code)]

pub mod checkpoint_pacing;
mod frame_buffer;
pub mod nonblocking_reads;
pub mod quota;
pub mod read_errors;
pub mod wal_buffer;

use std::ffi::{CStr, c_int, c_void};
use std::path::Path;
use std::sync::OnceLock;

use rusqlite::{Connection, OpenFlags, ffi};

/// Returns the number of pages that the connection has written to its WAL since the last call.
pub fn take_written_pages(connection: &Connection) -> u64 {
    let (mut pages, mut high_water_mark, reset) = (0, 0, 1);
    // SAFETY: the handle is valid while `connection` is borrowed, and the call writes only to the
    // two integers. It fails only for an unknown counter.
    unsafe {
        let (handle, counter) = (connection.handle(), ffi::SQLITE_DBSTATUS_CACHE_WRITE);
        ffi::sqlite3_db_status(handle, counter, &raw mut pages, &raw mut high_water_mark, reset);
    }
    pages.cast_unsigned().into()
}

/// Signature of the `pread` system call.
type PreadFn = unsafe extern "C" fn(c_int, *mut c_void, usize, i64) -> isize;

/// Makes the default VFS call `replacement` instead of `pread`, and saves the function that it has
/// called so far in `original`. Returns `None` if the VFS does not use `pread`.
fn replace_pread(replacement: PreadFn, original: &OnceLock<PreadFn>) -> Option<()> {
    replace_system_call([c"pread", c"pread64"], replacement, original)
}

/// Does the same for the first of `names` that the VFS uses. `pwrite` has an equivalent signature.
fn replace_system_call(
    names: [&CStr; 2],
    replacement: PreadFn,
    original: &OnceLock<PreadFn>,
) -> Option<()> {
    type SystemCallFn = unsafe extern "C" fn();
    // SAFETY: SQLite never unregisters its default VFS. It casts the pointers of these system calls to
    // `PreadFn`. A concurrent call uses either function, and both work.
    unsafe {
        let vfs = ffi::sqlite3_vfs_find(std::ptr::null());
        let (get, set) = (vfs.as_ref()?.xGetSystemCall?, vfs.as_ref()?.xSetSystemCall?);
        let mut names = names.into_iter();
        let (name, current) = names.find_map(|name| Some((name, get(vfs, name.as_ptr())?)))?;
        original.get_or_init(|| std::mem::transmute::<SystemCallFn, PreadFn>(current));
        let replacement = std::mem::transmute::<PreadFn, SystemCallFn>(replacement);
        (set(vfs, name.as_ptr(), Some(replacement)) == ffi::SQLITE_OK).then_some(())
    }
}

/// Sets whether the WAL file remains, empty, if the connection is the last to close.
pub fn set_persistent_wal(connection: &Connection, is_persistent: bool) {
    let mut flag = c_int::from(is_persistent);
    // SAFETY: the handle is valid while `connection` is borrowed, and this opcode takes an integer.
    unsafe {
        let (handle, opcode) = (connection.handle(), ffi::SQLITE_FCNTL_PERSIST_WAL);
        ffi::sqlite3_file_control(handle, c"main".as_ptr(), opcode, (&raw mut flag).cast());
    }
}

/// Sets the calling thread's `errno`, by which SQLite classifies a failed system call.
fn set_errno(code: c_int) {
    #[cfg(not(target_os = "macos"))]
    use libc::__errno_location as errno_location;
    #[cfg(target_os = "macos")]
    use libc::__error as errno_location;
    // SAFETY: the pointer is valid for the life of the thread.
    unsafe { *errno_location() = code };
}

/// Signature of the VFS method `xOpen`.
pub type OpenFileFn = unsafe extern "C" fn(
    *mut ffi::sqlite3_vfs,
    ffi::sqlite3_filename,
    *mut ffi::sqlite3_file,
    c_int,
    *mut c_int,
) -> c_int;

/// The I/O method tables of the default VFS and of the shim.
struct IoMethods {
    base_methods: &'static ffi::sqlite3_io_methods,
    shim_methods: ffi::sqlite3_io_methods,
}

/// A shim over SQLite's default VFS. Must be a static, because SQLite keeps pointers to it
/// indefinitely.
pub struct VfsShim {
    /// The VFS name registered with SQLite.
    name: &'static CStr,
    /// The file type that the shim intercepts: one of `SQLITE_OPEN_…_DB` or `SQLITE_OPEN_WAL`.
    file_type_flag: c_int,
    /// The shim's `xOpen` callback, which must delegate to [`VfsShim::open`].
    open: OpenFileFn,
    /// Installs the shim's overrides in a copy of the default I/O method table. All default methods
    /// are present, except possibly those for shared memory.
    override_methods: fn(&mut ffi::sqlite3_io_methods),
    base: OnceLock<Option<BaseVfs>>,
    methods: OnceLock<Option<IoMethods>>,
}

/// The parts of SQLite's default VFS that a shim needs to open files.
struct BaseVfs {
    open: OpenFileFn,
    /// Size of the default VFS's `sqlite3_file` struct, rounded up for alignment.
    file_struct_bytes: usize,
}

/// Pointer to the shim's per-file state, stored after the default VFS's `sqlite3_file` struct.
#[repr(C)]
struct FileExtension<T> {
    shim_state: *mut T,
}

impl VfsShim {
    /// Creates a shim, which is registered with SQLite on first use.
    const fn new(
        name: &'static CStr,
        file_type_flag: c_int,
        open: OpenFileFn,
        override_methods: fn(&mut ffi::sqlite3_io_methods),
    ) -> Self {
        VfsShim {
            name,
            file_type_flag,
            open,
            override_methods,
            base: OnceLock::new(),
            methods: OnceLock::new(),
        }
    }

    /// Opens a connection through this shim, or through the default VFS if registration failed.
    pub fn connect(&self, path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
        if self.base.get_or_init(|| self.register()).is_some() {
            Connection::open_with_flags_and_vfs(path, flags, self.name)
        } else {
            Connection::open_with_flags(path, flags)
        }
    }

    fn register(&self) -> Option<BaseVfs> {
        // SAFETY: SQLite never unregisters its default VFS, and copying its struct is the standard
        // way to build a shim. The copy is leaked, so it lives as long as SQLite requires.
        unsafe {
            if ffi::sqlite3_initialize() != ffi::SQLITE_OK {
                return None;
            }
            let default_vfs = ffi::sqlite3_vfs_find(std::ptr::null()).as_ref()?;
            let file_struct_bytes = usize::try_from(default_vfs.szOsFile).ok()?;
            let base_vfs = BaseVfs {
                open: default_vfs.xOpen?,
                file_struct_bytes: file_struct_bytes
                    .next_multiple_of(align_of::<FileExtension<()>>()),
            };
            let shim_vfs = ffi::sqlite3_vfs {
                szOsFile: c_int::try_from(
                    base_vfs.file_struct_bytes + size_of::<FileExtension<()>>(),
                )
                .ok()?,
                pNext: std::ptr::null_mut(),
                zName: self.name.as_ptr(),
                xOpen: Some(self.open),
                ..*default_vfs
            };
            let result_code = ffi::sqlite3_vfs_register(Box::leak(Box::new(shim_vfs)), 0);
            (result_code == ffi::SQLITE_OK).then_some(base_vfs)
        }
    }

    fn base_vfs(&self) -> &BaseVfs {
        let base = self.base.get().and_then(Option::as_ref);
        base.expect("the shim is registered before SQLite calls it")
    }

    /// Returns the I/O methods of the default VFS.
    fn base_methods(&self) -> &'static ffi::sqlite3_io_methods {
        let io_methods = self.methods.get().and_then(Option::as_ref);
        io_methods.expect("I/O methods are initialized when a file is opened").base_methods
    }

    /// Returns the shim's I/O method table, which wraps the default VFS's table `base_methods`.
    /// Returns `None` if `base_methods` lacks required methods or differs from the table that the
    /// shim already wraps.
    fn shim_methods(
        &'static self,
        base_methods: &'static ffi::sqlite3_io_methods,
    ) -> Option<&'static ffi::sqlite3_io_methods> {
        let io_methods = self.methods.get_or_init(|| {
            let has_required_methods = base_methods.xClose.is_some()
                && base_methods.xRead.is_some()
                && base_methods.xWrite.is_some()
                && base_methods.xTruncate.is_some()
                && base_methods.xSync.is_some()
                && base_methods.xFileSize.is_some();
            if !has_required_methods {
                return None;
            }
            let mut shim_methods = *base_methods;
            (self.override_methods)(&mut shim_methods);
            Some(IoMethods { base_methods, shim_methods })
        });
        let io_methods = io_methods.as_ref()?;
        std::ptr::eq(io_methods.base_methods, base_methods).then_some(&io_methods.shim_methods)
    }

    /// Opens a file through the default VFS, and attaches the shim's state and methods if the file
    /// type matches.
    ///
    /// # Safety
    ///
    /// The arguments must be those that SQLite passed to `xOpen`. The shim's `xClose` must call
    /// [`VfsShim::close`] with the same `T`.
    unsafe fn open<T>(
        &'static self,
        (vfs, name, file, flags, out_flags): (
            *mut ffi::sqlite3_vfs,
            ffi::sqlite3_filename,
            *mut ffi::sqlite3_file,
            c_int,
            *mut c_int,
        ),
        init_state: impl FnOnce() -> T,
    ) -> c_int {
        unsafe {
            let result_code = (self.base_vfs().open)(vfs, name, file, flags, out_flags);
            if result_code != ffi::SQLITE_OK || flags & self.file_type_flag == 0 {
                return result_code;
            }
            let base_methods = (*file).pMethods.as_ref();
            if let Some(methods) =
                base_methods.and_then(|base_methods| self.shim_methods(base_methods))
            {
                (*self.file_extension::<T>(file)).shim_state =
                    Box::into_raw(Box::new(init_state()));
                (*file).pMethods = methods;
            }
            result_code
        }
    }

    unsafe fn file_extension<T>(&self, file: *mut ffi::sqlite3_file) -> *mut FileExtension<T> {
        let offset = self.base_vfs().file_struct_bytes;
        unsafe { file.cast::<u8>().add(offset).cast() }
    }

    /// Returns the shim's state for an open file.
    ///
    /// # Safety
    ///
    /// The file must have been opened by [`VfsShim::open`] with the same `T` and must use the
    /// shim's methods. No other reference to the state may exist.
    unsafe fn shim_state<'f, T>(&self, file: *mut ffi::sqlite3_file) -> &'f mut T {
        unsafe { &mut *(*self.file_extension::<T>(file)).shim_state }
    }

    /// Frees the shim's state and closes the file.
    ///
    /// # Safety
    ///
    /// The requirements of [`VfsShim::shim_state`] apply, and the file must not be used afterwards.
    unsafe fn close<T>(&self, file: *mut ffi::sqlite3_file) -> c_int {
        let close = self.base_methods().xClose.expect("checked");
        unsafe {
            drop(Box::from_raw((*self.file_extension::<T>(file)).shim_state));
            close(file)
        }
    }

    /// Returns the shim's state for a connection's main database, or `None` if the connection does
    /// not use the shim.
    ///
    /// # Safety
    ///
    /// `T` must be the state type with which the shim opens files.
    unsafe fn database_state<'c, T>(&self, connection: &'c mut Connection) -> Option<&'c mut T> {
        let io_methods = self.methods.get().and_then(Option::as_ref)?;
        let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
        unsafe {
            let result_code = ffi::sqlite3_file_control(
                connection.handle(),
                c"main".as_ptr(),
                ffi::SQLITE_FCNTL_FILE_POINTER,
                (&raw mut file).cast(),
            );
            let methods = file.as_ref()?.pMethods;
            let uses_shim = result_code == ffi::SQLITE_OK
                && std::ptr::eq(methods, &raw const io_methods.shim_methods);
            uses_shim.then(|| self.shim_state(file))
        }
    }
}
