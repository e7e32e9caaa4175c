//! Keeps other local users out of an existing data directory.
//!
//! New files are private because of the process's umask. This module covers a directory that the
//! operator has created, and files that were copied or written with another umask.
//!
//! Guarantees: only the modes of kinfold's own files change. The directory itself keeps its mode if it
//! has other files, as a project's directory or `/tmp` does.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The mode bits of the group and of other users.
const SHARED_BITS: u32 = 0o077;
/// Marks a directory that belongs to all users.
const STICKY_BIT: u32 = 0o1000;
/// The entries that a node creates in its data directory.
const OWN_NAMES: [&str; 6] =
    ["compiled", "lock", "modules", "sole-replicas.json", "strict", "was-full"];
/// The beginnings of the names of the other such entries.
const OWN_PREFIXES: [&str; 3] = ["done-left-cluster-", "items-", "outdated-"];
/// The entry that a new file system has.
const LOST_AND_FOUND: &str = "lost+found";

/// Removes the access of the group and of other users to the data in `dir`, if that exists.
pub(super) fn restrict_data_dir(dir: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    let mut is_shared = fs::metadata(dir)?.permissions().mode() & STICKY_BIT != 0;
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if OWN_NAMES.contains(&&*name) || OWN_PREFIXES.iter().any(|it| name.starts_with(it)) {
            restrict_tree(&entry)?;
        } else {
            is_shared |= name != LOST_AND_FOUND;
        }
    }
    if is_shared { Ok(()) } else { restrict(dir) }
}

/// Restricts an entry and everything below it, without following symbolic links.
fn restrict_tree(entry: &fs::DirEntry) -> io::Result<()> {
    let path = entry.path();
    let result = entry.file_type().and_then(|file_type| {
        if file_type.is_dir() {
            fs::read_dir(&path)?.try_for_each(|child| restrict_tree(&child?))?;
        }
        if file_type.is_symlink() { Ok(()) } else { restrict(&path) }
    });
    match result {
        // Another program that reads a database, such as `sqlite3`, deletes the WAL when it closes.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn restrict(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode();
    if mode & SHARED_BITS == 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(mode & !SHARED_BITS)) {
        // Only the owner may change a mode. A Kubernetes volume belongs to root, and the node uses it
        // through its group.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_that_is_deleted_after_the_listing_is_skipped() {
        let dir = tempfile::tempdir().expect("a directory");
        let (file, subdir) = (dir.path().join("items-00.db-wal"), dir.path().join("strict"));
        fs::write(&file, "").expect("written");
        fs::create_dir(&subdir).expect("created");
        let entries = fs::read_dir(dir.path()).expect("listed");
        let entries = Vec::from_iter(entries.map(|entry| entry.expect("an entry")));
        assert_eq!(entries.len(), 2);
        fs::remove_file(&file).and_then(|()| fs::remove_dir(&subdir)).expect("removed");
        for entry in &entries {
            restrict_tree(entry).expect("a deleted entry needs no mode");
        }
    }
}
