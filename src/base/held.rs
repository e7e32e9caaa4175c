//! Opens database files beside SQLite. Only this module may do so.
//!
//! A process that closes any descriptor of a file gives up all its locks on the file, whichever
//! descriptor it took them by (POSIX, `fcntl`). SQLite takes care of that for its own descriptors
//! and cannot for others. Once the locks are gone, the next program that opens the database takes
//! itself for the only user, and deletes the write-ahead log when it ends: what is committed from
//! then on goes into a file without a name.
//!
//! Promises: a file has one descriptor here, however often it is opened, and the descriptor is
//! closed with the last [`Held`] of the file. A caller that keeps a `Held` from before it opens a
//! connection until after it has closed it therefore takes no lock from that connection, nor from
//! any other connection that is guarded in this way.

use std::collections::BTreeMap;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Deref;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Identifies a file whatever its name: the device and the inode number.
type Id = (u64, u64);

/// The files that are open. Files are opened and closed while this is locked.
static OPEN: Mutex<BTreeMap<Id, Arc<File>>> = Mutex::new(BTreeMap::new());

fn open_files() -> MutexGuard<'static, BTreeMap<Id, Arc<File>>> {
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn id(found: &Metadata) -> Id {
    (found.dev(), found.ino())
}

/// This process's descriptor of a file, for reading and syncing. All holders share its position, so
/// read with `read_at`.
#[derive(Clone)]
pub struct Held {
    id: Id,
    /// Present until the drop.
    file: Option<Arc<File>>,
}

impl Held {
    /// Opens an existing file.
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut open = open_files();
        // A second descriptor would have to be closed again, and that would drop the locks.
        if let Some(file) = open.get(&id(&std::fs::metadata(path)?)) {
            return Ok(Held::of(id(&file.metadata()?), file));
        }
        let file = Arc::new(File::open(path)?);
        let id = id(&file.metadata()?);
        // Another file may have taken the name meanwhile, and be open here already. Then there are
        // two descriptors, and this one is never closed.
        let file = match open.get(&id) {
            Some(there) => {
                std::mem::forget(file);
                there
            }
            None => open.entry(id).or_insert(file),
        };
        Ok(Held::of(id, file))
    }

    /// Opens a file, and makes an empty one where there is none.
    pub fn open_or_make(path: &Path, mode: u32) -> io::Result<Self> {
        match Held::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            opened => return opened,
        }
        let mut options = OpenOptions::new();
        let made = options.write(true).create_new(true).mode(mode).open(path);
        match made {
            // A new file has no locks, so that closing this descriptor takes none away.
            Ok(_) => Held::open(path),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Held::open(path),
            Err(error) => Err(error),
        }
    }

    fn of(id: Id, file: &Arc<File>) -> Self {
        Held { id, file: Some(file.clone()) }
    }
}

impl Deref for Held {
    type Target = File;

    fn deref(&self) -> &File {
        self.file.as_ref().expect("it is there until the end")
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut open = open_files();
        drop(self.file.take());
        let is_last = open.get(&self.id).is_some_and(|file| Arc::strong_count(file) == 1);
        if is_last {
            open.remove(&self.id);
        }
    }
}

/// Syncs a folder, so that files made, renamed or deleted in it stay so after a crash.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_file_has_one_descriptor_until_nobody_holds_it() {
        let dir = tempfile::tempdir().expect("a folder");
        let at = |name: &str| dir.path().join(name);
        assert!(Held::open(&at("a")).is_err());
        let first = Held::open_or_make(&at("a"), 0o600).expect("made");
        std::fs::hard_link(at("a"), at("b")).expect("linked");
        std::fs::write(at("a"), "text").expect("written");
        let id = first.id;
        let others = [
            Held::open(&at("a")).expect("there"),
            Held::open(&at("b")).expect("there"),
            Held::open_or_make(&at("a"), 0o600).expect("there"),
            first.clone(),
        ];
        for other in &others {
            assert_eq!(other.as_raw_fd(), first.as_raw_fd());
        }
        drop(first);
        let mut bytes = [0; 4];
        others[1].read_exact_at(&mut bytes, 0).expect("it is open");
        assert_eq!(&bytes, b"text");
        assert!(open_files().contains_key(&id));
        drop(others);
        assert!(!open_files().contains_key(&id));
    }
}
