//! Layers between SQLite and its files ("VFS"). Each layer does all that SQLite's usual one does,
//! by calling it, and changes one thing.
//!
//! Promises: if SQLite's usual layer is not as expected, a layer is not registered, and its
//! connections use the usual one. A layer only affects the kind of file that it is for.

#![allow(unsafe_code)]

pub mod log_writes;
pub mod paced;

use std::ffi::{CStr, c_int};
use std::path::Path;
use std::sync::OnceLock;

use rusqlite::{Connection, OpenFlags, ffi};

/// The function that opens a file.
pub type OpenFile = unsafe extern "C" fn(
    *mut ffi::sqlite3_vfs,
    ffi::sqlite3_filename,
    *mut ffi::sqlite3_file,
    c_int,
    *mut c_int,
) -> c_int;

/// The functions for an open file: those of the usual layer, and those of this one.
struct Methods {
    usual: &'static ffi::sqlite3_io_methods,
    ours: ffi::sqlite3_io_methods,
}

/// A layer. Each is a static, since SQLite keeps the pointer forever.
pub struct Layer {
    /// The name under which SQLite knows the layer.
    name: &'static CStr,
    /// The kind of file that it is for: one of `SQLITE_OPEN_…_DB` or `SQLITE_OPEN_WAL`.
    kind: c_int,
    /// Opens a file; it calls [`Layer::open`] in the end.
    open: OpenFile,
    /// Replaces some of the usual methods by the layer's own. All usual methods are present except
    /// those for shared memory.
    replace: fn(&mut ffi::sqlite3_io_methods),
    usual: OnceLock<Option<Usual>>,
    methods: OnceLock<Option<Methods>>,
}

/// SQLite's usual layer.
struct Usual {
    open: OpenFile,
    /// The size of its description of an open file.
    file_bytes: usize,
}

/// The layer's own data, which lie behind the usual layer's description of an open file.
#[repr(C)]
struct Tail<T> {
    own: *mut T,
}

impl Layer {
    /// A layer that is not registered yet.
    const fn new(
        name: &'static CStr,
        kind: c_int,
        open: OpenFile,
        replace: fn(&mut ffi::sqlite3_io_methods),
    ) -> Self {
        Layer { name, kind, open, replace, usual: OnceLock::new(), methods: OnceLock::new() }
    }

    /// Opens a connection that uses this layer, or the usual one where this one is not available.
    pub fn connect(&self, path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
        if self.usual.get_or_init(|| self.register()).is_some() {
            Connection::open_with_flags_and_vfs(path, flags, self.name)
        } else {
            Connection::open_with_flags(path, flags)
        }
    }

    fn register(&self) -> Option<Usual> {
        // SAFETY: SQLite never removes its default layer, and copying its description is the way to
        // build one layer upon another. Ours lives forever, as SQLite demands.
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

    /// The usual layer's methods.
    fn usual(&self) -> &'static ffi::sqlite3_io_methods {
        let made = self.methods.get().and_then(Option::as_ref);
        made.expect("a file of this layer has its methods by them").usual
    }

    /// The layer's methods, for files that usually have these methods.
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

    /// Opens a file, and adds the layer's own data if the file is of the layer's kind.
    ///
    /// # Safety
    ///
    /// The arguments are those with which SQLite called the layer's `open`, and the layer's methods
    /// end in [`Layer::close`], with the same `T`.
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

    /// The layer's own data of an open file.
    ///
    /// # Safety
    ///
    /// The file was opened by [`Layer::open`] with this `T`, and has the layer's methods; there is
    /// no other reference to these data at this time.
    unsafe fn own<'f, T>(&self, file: *mut ffi::sqlite3_file) -> &'f mut T {
        unsafe { &mut *(*self.tail::<T>(file)).own }
    }

    /// Closes a file.
    ///
    /// # Safety
    ///
    /// As with [`Layer::own`], and the file is not used any more.
    unsafe fn close<T>(&self, file: *mut ffi::sqlite3_file) -> c_int {
        let close = self.usual().xClose.expect("checked");
        unsafe {
            drop(Box::from_raw((*self.tail::<T>(file)).own));
            close(file)
        }
    }

    /// The layer's own data of a connection's database, if the connection uses the layer.
    ///
    /// # Safety
    ///
    /// The layer opens files with this `T`.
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
