//! Caches compiled modules across `kinfold dev` runs, because compilation dominates a node's first
//! startup.
//!
//! Guarantees: the cache directory is owned by the current user and not writable by others, because
//! its contents are executed. It is trimmed to [`MAX_CACHE_BYTES`]. If it is unavailable, each node
//! compiles its own modules.

use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{env, fs, io};

/// Size limit of the module cache. The built-in modules use about 3 MB per release; the rest is for
/// user modules.
const MAX_BYTES: u64 = 64 << 20;

/// Symlinks the shared module cache into a new node's data directory.
pub fn share(data_dir: &Path) {
    let shared = folder().ok_or_else(|| io::Error::other("HOME names no folder"));
    let shared = shared.and_then(|folder| {
        make(&folder)?;
        fs::create_dir_all(data_dir)?;
        symlink(folder, data_dir.join("compiled"))
    });
    if let Err(error) = shared {
        tracing::debug!(%error, "this node compiles its modules anew");
    }
}

/// Returns the cache path under `XDG_CACHE_HOME` or `~/.cache`, or `None` if neither is an absolute
/// path.
fn folder() -> Option<PathBuf> {
    let absolute = |name| {
        let path = env::var_os(name).map(PathBuf::from);
        path.filter(|path| path.is_absolute())
    };
    let caches = absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")));
    Some(caches?.join("kinfold/compiled"))
}

/// Creates the cache directory, checks its ownership, and evicts the oldest files above the size
/// limit.
fn make(folder: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    // Setting permissions fails if the directory belongs to another user or is read-only.
    fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    if fs::metadata(folder)?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other("the folder is another user's"));
    }
    let mut files: Vec<(SystemTime, u64, PathBuf)> = fs::read_dir(folder)?
        .filter_map(|entry| {
            let entry = entry.ok()?;
            let about = entry.metadata().ok()?;
            Some((about.modified().ok()?, about.len(), entry.path()))
        })
        .collect();
    files.sort();
    let mut bytes = 0;
    for (_, size, path) in files.into_iter().rev() {
        bytes += size;
        if bytes > MAX_BYTES {
            // An evicted module is recompiled on demand. Ignore errors, because another process may
            // have deleted the file.
            let _gone = fs::remove_file(path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_code_goes_when_there_is_too_much() {
        let dir = tempfile::tempdir().expect("a folder");
        let folder = dir.path().join("new/compiled");
        make(&folder).expect("made");
        for age in 0..4 {
            let file = fs::File::create(folder.join(age.to_string())).expect("a file");
            file.set_len(MAX_BYTES / 3).expect("a size");
            let made = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(100 - age);
            file.set_modified(made).expect("an age");
        }
        make(&folder).expect("it is there");
        let left = fs::read_dir(&folder).expect("the folder");
        let mut left: Vec<_> = left.map(|entry| entry.expect("a file").file_name()).collect();
        left.sort();
        assert_eq!(left, ["0", "1", "2"]);
        assert_eq!(fs::metadata(&folder).expect("it").mode() & 0o777, 0o700);
    }
}
