//! Opens database files without breaking SQLite's file locks. All direct access to those files must
//! use this module.
//!
//! Closing any descriptor of a file releases all of the process's POSIX (`fcntl`) locks on that
//! file. SQLite works around this only for its own descriptors. If the locks are lost, the next
//! process to open the database assumes that it is the only user and deletes the WAL on exit, so
//! later commits go to an unlinked file.
//!
//! Guarantees: this module keeps one descriptor per file, and closes it when the file's last
//! [`SharedFile`] is dropped. If every SQLite connection is outlived by a `SharedFile` opened
//! before it, no connection loses its locks.

use std::collections::BTreeMap;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Deref;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The device and inode numbers, which identify a file regardless of its path.
type FileId = (u64, u64);

/// The process's shared descriptors. Files are only opened and closed under this lock.
static OPEN_FILES: Mutex<BTreeMap<FileId, Arc<File>>> = Mutex::new(BTreeMap::new());

fn open_files() -> MutexGuard<'static, BTreeMap<FileId, Arc<File>>> {
    OPEN_FILES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn file_id(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
}

/// A reference-counted, process-wide descriptor for reading and fsyncing a file. The file offset is
/// shared, so read with `read_at`.
#[derive(Clone)]
pub struct SharedFile {
    id: FileId,
    /// Always `Some`, except during `drop`.
    file: Option<Arc<File>>,
}

impl SharedFile {
    /// Opens an existing file.
    pub fn descriptors(path: &Path) -> io::Result<Self> {
        let mut descriptors = open_files();
        // Reuse the existing descriptor, because closing a second one would release the file's
        // locks.
        if let Some(file) = descriptors.get(&file_id(&std::fs::metadata(path)?)) {
            return Ok(SharedFile::new(file_id(&file.metadata()?), file));
        }
        let file = Arc::new(File::open(path)?);
        let id = file_id(&file.metadata()?);
        // If the path was concurrently replaced by a file that is already open, leak the duplicate
        // descriptor: closing it would release that file's POSIX locks.
        let file = match descriptors.get(&id) {
            Some(existing_file) => {
                std::mem::forget(file);
                existing_file
            }
            None => descriptors.entry(id).or_insert(file),
        };
        Ok(SharedFile::new(id, file))
    }

    /// Opens a file, creating an empty one if it does not exist.
    pub fn open_or_create(path: &Path, mode: u32) -> io::Result<Self> {
        match SharedFile::descriptors(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            open_result => return open_result,
        }
        let mut options = OpenOptions::new();
        let create_result = options.write(true).create_new(true).mode(mode).open(path);
        match create_result {
            // A new file has no locks yet, so it is safe to close this descriptor.
            Ok(_) => SharedFile::descriptors(path),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => SharedFile::descriptors(path),
            Err(error) => Err(error),
        }
    }

    fn new(id: FileId, file: &Arc<File>) -> Self {
        SharedFile { id, file: Some(file.clone()) }
    }
}

impl Deref for SharedFile {
    type Target = File;

    fn deref(&self) -> &File {
        self.file.as_ref().expect("the file is only taken on drop")
    }
}

impl Drop for SharedFile {
    fn drop(&mut self) {
        let mut files = open_files();
        drop(self.file.take());
        let is_last_handle = files.get(&self.id).is_some_and(|file| Arc::strong_count(file) == 1);
        if is_last_handle {
            files.remove(&self.id);
        }
    }
}

/// Fsyncs a directory, so that file creations, renames and deletions in it survive a crash.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn descriptor_is_shared_until_last_handle_drops() {
        let dir = tempfile::tempdir().expect("a folder");
        let path_of = |name: &str| dir.path().join(name);
        assert!(SharedFile::descriptors(&path_of("a")).is_err());
        let first_handle = SharedFile::open_or_create(&path_of("a"), 0o600).expect("made");
        std::fs::hard_link(path_of("a"), path_of("b")).expect("linked");
        std::fs::write(path_of("a"), "text").expect("written");
        let id = first_handle.id;
        let other_handles = [
            SharedFile::descriptors(&path_of("a")).expect("there"),
            SharedFile::descriptors(&path_of("b")).expect("there"),
            SharedFile::open_or_create(&path_of("a"), 0o600).expect("there"),
            first_handle.clone(),
        ];
        for other in &other_handles {
            assert_eq!(other.as_raw_fd(), first_handle.as_raw_fd());
        }
        drop(first_handle);
        let mut bytes = [0; 4];
        other_handles[1].read_exact_at(&mut bytes, 0).expect("it is open");
        assert_eq!(&bytes, b"text");
        assert!(open_files().contains_key(&id));
        drop(other_handles);
        assert!(!open_files().contains_key(&id));
    }
}
