//! The user's cache of compiled modules. Commands share it, because compilation dominates the startup
//! of `kinfold dev` and the time of a small backup.
//!
//! Guarantees: the cache directory is owned by the current user and not writable by others, because
//! its contents are executed. It is trimmed to `MAX_CACHE_BYTES`. If it is unavailable, modules are
//! compiled each time.

use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{env, fs, io};

/// Size limit of the module cache. The built-in modules use about 3 MB per release; the rest is for
/// user modules.
const MAX_CACHE_BYTES: u64 = 64 << 20;

/// Creates and trims the cache directory, and returns its path. Returns `None` if it is unavailable.
pub fn open() -> Option<PathBuf> {
    let cache_dir = default_cache_dir()?;
    let result = prepare_cache_dir(&cache_dir);
    result.inspect_err(|error| tracing::debug!(%error, "the module cache is unavailable")).ok()?;
    Some(cache_dir)
}

/// Symlinks the cache into a new node's data directory, if it is available.
pub fn link_into(data_dir: &Path) {
    let Some(cache_dir) = open() else { return };
    let result =
        fs::create_dir_all(data_dir).and_then(|()| symlink(cache_dir, data_dir.join("compiled")));
    if let Err(error) = result {
        tracing::debug!(%error, "failed to link the module cache; this node will compile its modules");
    }
}

/// Returns the cache path under `XDG_CACHE_HOME` or `~/.cache`, or `None` if neither is an absolute
/// path.
fn default_cache_dir() -> Option<PathBuf> {
    let absolute_path_from_env = |name| {
        let path = env::var_os(name).map(PathBuf::from);
        path.filter(|path| path.is_absolute())
    };
    let cache_root = absolute_path_from_env("XDG_CACHE_HOME")
        .or_else(|| Some(absolute_path_from_env("HOME")?.join(".cache")));
    Some(cache_root?.join("kinfold/compiled"))
}

/// Creates the cache directory, checks its ownership, and evicts the oldest files above the size
/// limit.
fn prepare_cache_dir(cache_dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(cache_dir)?;
    // Setting permissions fails if the directory belongs to another user or is read-only.
    fs::set_permissions(cache_dir, fs::Permissions::from_mode(0o700))?;
    if fs::metadata(cache_dir)?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other("the directory belongs to another user"));
    }
    let mut files: Vec<(SystemTime, u64, PathBuf)> = fs::read_dir(cache_dir)?
        .filter_map(|entry| {
            let entry = entry.ok()?;
            let metadata = entry.metadata().ok()?;
            Some((metadata.modified().ok()?, metadata.len(), entry.path()))
        })
        .collect();
    files.sort();
    let mut bytes = 0;
    for (_, size, path) in files.into_iter().rev() {
        bytes += size;
        if bytes > MAX_CACHE_BYTES {
            // Evict the file; its module is recompiled on demand. Ignore errors, because another
            // process may have deleted the file.
            let _removed = fs::remove_file(path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_files_are_evicted_above_size_limit() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let cache_dir = dir.path().join("new/compiled");
        prepare_cache_dir(&cache_dir).expect("created");
        for age in 0..4 {
            let file = fs::File::create(cache_dir.join(age.to_string())).expect("a file");
            file.set_len(MAX_CACHE_BYTES / 3).expect("a size");
            let modified = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(100 - age);
            file.set_modified(modified).expect("an age");
        }
        prepare_cache_dir(&cache_dir).expect("the directory exists");
        let remaining_files = fs::read_dir(&cache_dir).expect("the directory");
        let mut remaining_files: Vec<_> =
            remaining_files.map(|entry| entry.expect("a file").file_name()).collect();
        remaining_files.sort();
        assert_eq!(remaining_files, ["0", "1", "2"]);
        assert_eq!(fs::metadata(&cache_dir).expect("metadata").mode() & 0o777, 0o700);
    }
}
