//! A disk that fails calls and loses unsynced writes, as a seed decides.
//!
//! The store accesses files through both SQLite and `std::fs`, so the disk intercepts the C library
//! functions that they share. Real files in a temporary directory act as the page cache, and a model
//! tracks what would survive a power loss.
//!
//! Guarantees: the same seed and calls give the same results, regardless of the bytes written, the
//! file names, and the descriptor and inode numbers.
//!
//! Not simulated: calls from other threads, relative paths, links, vectored and memory-mapped
//! writes, and failures of `stat`, locks and directory listings.

mod faults;
mod file_system;
mod inode;
#[allow(unsafe_code)]
mod interpose;
mod mounts;
mod namespace;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use tempfile::TempDir;

pub use self::faults::Fault;
use self::file_system::FileSystem;
pub use self::inode::Corruption;

/// The free space that `/dev/shm` needs to hold the disks of concurrent tests. Containers often
/// limit it to 64 MiB.
const MIN_SHARED_MEMORY_BYTES: u64 = 1 << 30;

/// What a crash takes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Only the process. The page cache survives, and its dirty pages stay dirty.
    Process,
    /// The machine. Unsynced changes are dropped, reordered and torn.
    PowerLoss,
}

/// A temporary directory in which the current thread's file operations are simulated.
pub struct Disk {
    path: PathBuf,
    file_system: Rc<RefCell<FileSystem>>,
    _dir: TempDir,
}

impl Disk {
    /// Creates an empty disk without faults.
    pub fn new(seed: u64) -> Self {
        let dir = temporary_dir();
        // SQLite resolves symbolic links before it opens a file.
        let path = dir.path().canonicalize().expect("the directory exists");
        let file_system = Rc::new(RefCell::new(FileSystem::new(path.clone(), seed)));
        mounts::mount(&file_system);
        let disk = Disk { path, file_system, _dir: dir };

        let _root = disk.without_faults(|| File::open(&disk.path)).expect("the directory opens");
        assert!(disk.with(|fs| fs.has_open_files()), "the C library's functions were not replaced");
        disk
    }

    /// Returns the root directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Skips `after_calls` of the calls that `fault` affects, and then fails `count` of them. The
    /// fault persists across restarts, so a count of `u64::MAX` lasts until [`Disk::heal`].
    pub fn inject(&self, fault: Fault, after_calls: u64, count: u64) {
        self.with(|fs| fs.faults.inject(fault, after_calls, count));
    }

    /// Makes reads of the page at `offset` of a file fail with `EIO`, until it is overwritten.
    pub fn add_bad_page(&self, path: &Path, offset: u64) {
        self.with(|fs| fs.add_bad_page(&self.path.join(path), offset as usize));
    }

    /// Ends all injected faults and bad pages, except a halt that has already happened.
    pub fn heal(&self) {
        self.with(|fs| {
            fs.faults.heal();
            fs.bad_pages.clear();
        });
    }

    /// Sets the free space, which then follows the files' sizes. `None` makes it ample.
    pub fn set_free_bytes(&self, free_bytes: Option<u64>) {
        self.with(|fs| fs.set_free_bytes(free_bytes));
    }

    /// Sets the share of `RWF_NOWAIT` reads that miss the page cache.
    pub fn set_cache_miss_percent(&self, percent: u64) {
        self.with(|fs| fs.cache_miss_percent = percent);
    }

    /// Marks the instant of a crash: until [`Disk::restart`], calls fail and change nothing.
    /// Descriptors can still be closed.
    pub fn halt(&self) {
        self.with(|fs| fs.faults.is_halted = true);
    }

    /// Returns whether [`Disk::halt`] or [`Fault::Halt`] has stopped the disk.
    pub fn is_halted(&self) -> bool {
        self.with(|fs| fs.faults.is_halted)
    }

    /// Applies the effects of a crash, and ends the halt. Panics if a file is still open.
    pub fn restart(&self, crash: Crash) {
        self.with(|fs| fs.restart(crash)).expect("the temporary directory is writable");
    }

    /// Damages a file, both in the cache and on disk. Does nothing if the file does not exist or
    /// ends before `offset`.
    pub fn corrupt(&self, path: &Path, offset: u64, corruption: Corruption) {
        self.with(|fs| {
            if let Some(inode) = fs.namespace.file(&self.path.join(path)) {
                inode.borrow_mut().corrupt(offset as usize, corruption).expect("file is writable");
            }
        });
    }

    /// Returns a file's cached contents, without faults and without releasing its POSIX locks.
    /// Panics if the file does not exist.
    pub fn read(&self, path: &Path) -> Vec<u8> {
        self.with(|fs| {
            let inode = fs.namespace.file(&self.path.join(path));
            let inode = inode.unwrap_or_else(|| panic!("{} does not exist", path.display()));
            inode.borrow().cached_bytes().expect("the file is readable")
        })
    }

    /// Durably overwrites or creates a file, or deletes it if `contents` is `None`, without faults.
    pub fn replace(&self, path: &Path, contents: Option<&[u8]>) {
        let path = self.path.join(path);
        let dir = path.parent().expect("a file has a parent");
        if contents.is_some() {
            self.without_faults(|| std::fs::create_dir_all(dir)).expect("the directory is created");
        }
        self.with(|fs| fs.replace(&path, contents)).expect("the file is writable");
        self.with(|fs| fs.namespace.sync(dir));
    }

    /// Returns the sorted absolute paths and the sizes of all files, except SQLite's `-shm` files.
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        self.with(|fs| {
            let files = fs.namespace.files().filter(|(path, _)| !is_shared_memory(path));
            files.map(|(path, inode)| (path.clone(), inode.borrow().size() as u64)).collect()
        })
    }

    /// Runs `observe`, whose calls succeed and are neither counted nor hashed.
    pub fn without_faults<T>(&self, observe: impl FnOnce() -> T) -> T {
        struct Restore<'a>(&'a Disk, bool);

        impl Drop for Restore<'_> {
            fn drop(&mut self) {
                self.0.with(|fs| fs.faults.is_suspended = self.1);
            }
        }

        let was_suspended = self.with(|fs| std::mem::replace(&mut fs.faults.is_suspended, true));
        let _restore = Restore(self, was_suspended);
        observe()
    }

    /// Returns the number of calls so far, excluding `close` and calls to a halted disk.
    pub fn call_count(&self) -> u64 {
        self.with(|fs| fs.faults.call_count)
    }

    /// Returns how many of the counted calls failed because of a fault or a lack of space.
    pub fn failed_call_count(&self) -> u64 {
        self.with(|fs| fs.faults.failed_call_count)
    }

    /// Returns a hash of the counted calls: their kinds, files, ranges and injected errors.
    pub fn trace_hash(&self) -> u64 {
        self.with(|fs| fs.faults.trace_hash())
    }

    fn with<T>(&self, access: impl FnOnce(&mut FileSystem) -> T) -> T {
        mounts::without_interception(|| access(&mut self.file_system.borrow_mut()))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        mounts::unmount(&self.file_system);
    }
}

/// Creates a directory, in memory if possible.
fn temporary_dir() -> TempDir {
    const PREFIX: &str = "kinfold-disk-";
    if interpose::real_free_bytes(c"/dev/shm") >= MIN_SHARED_MEMORY_BYTES
        && let Ok(dir) = TempDir::with_prefix_in(PREFIX, "/dev/shm")
    {
        return dir;
    }
    TempDir::with_prefix(PREFIX).expect("the temporary directory is writable")
}

fn is_shared_memory(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b"-shm")
}
