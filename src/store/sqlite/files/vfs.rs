//! SQLite VFS shims. Each shim delegates to the default VFS and overrides a few file operations.
//!
//! Guarantees: if the default VFS lacks required methods, connections use it without the shim. A
//! shim affects only one file type (main database or WAL).

#![allow(unsafe_code)]

pub mod log_writes;
pub mod paced;

use std::ffi::{CStr, c_int};
use std::path::Path;
use std::sync::OnceLock;

use rusqlite::{Connection, OpenFlags, ffi};

/// Signature of the VFS method `xOpen`.
pub type OpenFile = unsafe extern "C" fn(
    *mut ffi::sqlite3_vfs,
    ffi::sqlite3_filename,
    *mut ffi::sqlite3_file,
    c_int,
    *mut c_int,
) -> c_int;

/// The I/O method tables of the default VFS and of the shim.
struct Methods {
    usual: &'static ffi::sqlite3_io_methods,
    ours: ffi::sqlite3_io_methods,
}

/// A shim over SQLite's default VFS. Must be a static, because SQLite keeps pointers to it
/// indefinitely.
pub struct Layer {
    /// The VFS name registered with SQLite.
    name: &'static CStr,
    /// The file type that the shim intercepts: one of `SQLITE_OPEN_…_DB` or `SQLITE_OPEN_WAL`.
    kind: c_int,
    /// The shim's `xOpen` callback, which must delegate to [`VfsShim::open`].
    open: OpenFile,
    /// Installs the shim's overrides in a copy of the default I/O method table. All default methods
    /// are present, except possibly those for shared memory.
    replace: fn(&mut ffi::sqlite3_io_methods),
    usual: OnceLock<Option<Usual>>,
    methods: OnceLock<Option<Methods>>,
}

/// The parts of SQLite's default VFS that a shim needs to open files.
struct Usual {
    open: OpenFile,
    /// Size of the default VFS's `sqlite3_file` struct, rounded up for alignment.
    file_bytes: usize,
}

/// Pointer to the shim's per-file state, stored after the default VFS's `sqlite3_file` struct.
#[repr(C)]
struct Tail<T> {
    own: *mut T,
}

impl Layer {
    /// Creates a shim, which is registered with SQLite on first use.
    const fn new(
        name: &'static CStr,
        kind: c_int,
        open: OpenFile,
        replace: fn(&mut ffi::sqlite3_io_methods),
    ) -> Self {
        Layer { name, kind, open, replace, usual: OnceLock::new(), methods: OnceLock::new() }
    }

    /// Opens a connection through this shim, or through the default VFS if registration failed.
    pub fn connect(&self, path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
        if self.usual.get_or_init(|| self.register()).is_some() {
            Connection::open_with_flags_and_vfs(path, flags, self.name)
        } else {
            Connection::open_with_flags(path, flags)
        }
    }

    fn register(&self) -> Option<Usual> {
        // SAFETY: SQLite never unregisters its default VFS, and copying its struct is the standard
        // way to build a shim. The copy is leaked, so it lives as long as SQLite requires.
        unsafe {
            if ffi::sqlite3_initialize() != ffi::SQLITE_OK {
                return None;
            }
            let found = ffi::sqlite3_vfs_find(std::ptr::null()).as_ref()?;
            let file_bytes = usize::try_from(found.szOsFile).ok()?;
            let usual = Usual {
                open: found.xOpen?,
                file_bytes: file_bytes.next_multiple_of(align_of::<Tail<()>>()),
            };
            let ours = ffi::sqlite3_vfs {
                szOsFile: c_int::try_from(usual.file_bytes + size_of::<Tail<()>>()).ok()?,
                pNext: std::ptr::null_mut(),
                zName: self.name.as_ptr(),
                xOpen: Some(self.open),
                ..*found
            };
            let registered = ffi::sqlite3_vfs_register(Box::leak(Box::new(ours)), 0);
            (registered == ffi::SQLITE_OK).then_some(usual)
        }
    }

    fn known(&self) -> &Usual {
        let usual = self.usual.get().and_then(Option::as_ref);
        usual.expect("SQLite knows the layer from there")
    }

    /// Returns the I/O methods of the default VFS.
    fn usual(&self) -> &'static ffi::sqlite3_io_methods {
        let made = self.methods.get().and_then(Option::as_ref);
        made.expect("a file of this layer has its methods by them").usual
    }

    /// Returns the shim's I/O methods that wrap `base`, or `None` if `base` is incomplete or
    /// differs from the table first wrapped.
    fn methods(
        &'static self,
        usual: &'static ffi::sqlite3_io_methods,
    ) -> Option<&'static ffi::sqlite3_io_methods> {
        let made = self.methods.get_or_init(|| {
            let is_whole = usual.xClose.is_some()
                && usual.xRead.is_some()
                && usual.xWrite.is_some()
                && usual.xTruncate.is_some()
                && usual.xSync.is_some()
                && usual.xFileSize.is_some();
            if !is_whole {
                return None;
            }
            let mut ours = *usual;
            (self.replace)(&mut ours);
            Some(Methods { usual, ours })
        });
        let made = made.as_ref()?;
        std::ptr::eq(made.usual, usual).then_some(&made.ours)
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
        (vfs, name, file, flags, out): (
            *mut ffi::sqlite3_vfs,
            ffi::sqlite3_filename,
            *mut ffi::sqlite3_file,
            c_int,
            *mut c_int,
        ),
        own: impl FnOnce() -> T,
    ) -> c_int {
        unsafe {
            let code = (self.known().open)(vfs, name, file, flags, out);
            if code != ffi::SQLITE_OK || flags & self.kind == 0 {
                return code;
            }
            let usual = (*file).pMethods.as_ref();
            if let Some(methods) = usual.and_then(|usual| self.methods(usual)) {
                (*self.tail::<T>(file)).own = Box::into_raw(Box::new(own()));
                (*file).pMethods = methods;
            }
            code
        }
    }

    unsafe fn tail<T>(&self, file: *mut ffi::sqlite3_file) -> *mut Tail<T> {
        let at = self.known().file_bytes;
        unsafe { file.cast::<u8>().add(at).cast() }
    }

    /// Returns the shim's state for an open file.
    ///
    /// # Safety
    ///
    /// The file must have been opened by [`VfsShim::open`] with the same `T` and must use the
    /// shim's methods. No other reference to the state may exist.
    unsafe fn own<'f, T>(&self, file: *mut ffi::sqlite3_file) -> &'f mut T {
        unsafe { &mut *(*self.tail::<T>(file)).own }
    }

    /// Frees the shim's state and closes the file.
    ///
    /// # Safety
    ///
    /// The requirements of [`VfsShim::shim_state`] apply, and the file must not be used afterwards.
    unsafe fn close<T>(&self, file: *mut ffi::sqlite3_file) -> c_int {
        let close = self.usual().xClose.expect("checked");
        unsafe {
            drop(Box::from_raw((*self.tail::<T>(file)).own));
            close(file)
        }
    }

    /// Returns the shim's state for a connection's main database, or `None` if the connection does
    /// not use the shim.
    ///
    /// # Safety
    ///
    /// `T` must be the state type with which the shim opens files.
    unsafe fn of_database<'c, T>(&self, connection: &'c mut Connection) -> Option<&'c mut T> {
        let made = self.methods.get().and_then(Option::as_ref)?;
        let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
        unsafe {
            let found = ffi::sqlite3_file_control(
                connection.handle(),
                c"main".as_ptr(),
                ffi::SQLITE_FCNTL_FILE_POINTER,
                (&raw mut file).cast(),
            );
            let methods = file.as_ref()?.pMethods;
            let is_ours = found == ffi::SQLITE_OK && std::ptr::eq(methods, &raw const made.ours);
            is_ours.then(|| self.own(file))
        }
    }
}
