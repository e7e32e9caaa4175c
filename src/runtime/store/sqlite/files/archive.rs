//! Archives a store, or only its strict tables, by moving the files into a subdirectory. The node
//! then starts with an empty store.
//!
//! Guarantees: nothing is deleted, and the archived store can be opened in its subdirectory. After
//! a crash halfway, file 0, which identifies the node, is still in place, and marker files show
//! that the missing files were moved deliberately.

use std::path::{Path, PathBuf};
use std::{fs, io};

use kinfold_base::shared_file::sync_dir;

use super::{file, repair};
use crate::sqlite::files::open::lock_data_dir;
use crate::sqlite::{OpenError, strict};

/// Moves the store's files from `dir` into a new subdirectory named after `name`, and returns the
/// subdirectory's path.
pub fn archive_store(dir: &Path, name: &str) -> Result<PathBuf, OpenError> {
    let _lock = lock_data_dir(dir)?;
    let io_error = |source| OpenError::io(dir, source);
    let archive_dir = create_archive_dir(dir, name)?;
    let file_count = repair::file_count_from_names(dir).unwrap_or(0);
    for file_index in 0..file_count {
        repair::mark_suspect(dir, file_index).map_err(io_error)?;
    }
    let strict_dir = strict::store_dir(dir);
    let has_strict_store = strict_dir.exists();
    if has_strict_store {
        fs::rename(&strict_dir, strict::store_dir(&archive_dir)).map_err(io_error)?;
        // Recreate the strict-table directory as a placeholder: if archiving crashes before
        // database file 0 is moved, reopening the store requires that directory.
        fs::create_dir(&strict_dir).map_err(io_error)?;
        repair::mark_suspect(&strict_dir, 0).map_err(io_error)?;
    }
    for file_index in (0..file_count).rev() {
        // Move the WAL first: a database without its WAL would lack the latest commits.
        move_database_files(&file::path(dir, file_index), ["-wal", "-shm", ""], &archive_dir)?;
    }
    if has_strict_store {
        fs::remove_dir_all(&strict_dir).map_err(io_error)?;
    }
    for directory in [archive_dir.as_path(), dir] {
        sync_dir(directory).map_err(|error| OpenError::io(directory, error))?;
    }
    repair::clear_suspect_markers(dir, file_count)?;
    Ok(archive_dir)
}

/// Moves the strict-table store from `archive_dir` back into `dir`. Does nothing if the archive has
/// no strict-table store.
pub fn restore_strict_store(dir: &Path, archive_dir: &Path) -> Result<(), OpenError> {
    let _lock = lock_data_dir(dir)?;
    let strict_dir = strict::store_dir(archive_dir);
    if !strict_dir.exists() {
        return Ok(());
    }
    let io_error = |source| OpenError::io(dir, source);
    fs::rename(&strict_dir, strict::store_dir(dir)).map_err(io_error)?;
    // Leave a placeholder strict-table directory in the archive, because the archived store cannot
    // be opened without one.
    fs::create_dir(&strict_dir).map_err(io_error)?;
    repair::mark_suspect(&strict_dir, 0).map_err(io_error)?;
    sync_dir(dir).map_err(io_error)
}

/// Archives only the strict-table store, so that its replacement gets a new store id. Returns the
/// archive directory, or `None` if there is no such store.
pub fn archive_strict_store(dir: &Path, name: &str) -> Result<Option<PathBuf>, OpenError> {
    let _lock = lock_data_dir(dir)?;
    let strict_dir = strict::store_dir(dir);
    let path = file::path(&strict_dir, 0);
    if !path.exists() {
        return Ok(None);
    }
    let archive_dir = create_archive_dir(dir, name)?;
    repair::mark_suspect(&strict_dir, 0).map_err(|error| OpenError::io(&strict_dir, error))?;
    // Move the database file first: after a crash, orphaned WAL and shared-memory files are
    // recognized as leftovers.
    move_database_files(&path, ["", "-wal", "-shm"], &archive_dir)?;
    for directory in [archive_dir.as_path(), &strict_dir, dir] {
        sync_dir(directory).map_err(|error| OpenError::io(directory, error))?;
    }
    Ok(Some(archive_dir))
}

/// Creates the subdirectory `name`, adding a numeric suffix if needed to preserve earlier archives.
fn create_archive_dir(dir: &Path, name: &str) -> Result<PathBuf, OpenError> {
    let names = (1..).map(|suffix| match suffix {
        1 => name.to_owned(),
        _ => format!("{name}-{suffix}"),
    });
    let mut candidates = names.map(|name| dir.join(name));
    let archive_dir = candidates.find(|directory| !directory.exists());
    let archive_dir = archive_dir.expect("the candidate names are unbounded");
    fs::create_dir(&archive_dir).map_err(|error| OpenError::io(dir, error))?;
    Ok(archive_dir)
}

/// Moves the files of one SQLite database into `directory`, in the order of `suffixes`. Skips
/// missing files.
fn move_database_files(
    path: &Path,
    suffixes: [&str; 3],
    directory: &Path,
) -> Result<(), OpenError> {
    for suffix in suffixes {
        let mut source_path = path.as_os_str().to_owned();
        source_path.push(suffix);
        let source_path = PathBuf::from(source_path);
        let target_path =
            directory.join(source_path.file_name().expect("a file's path has a name"));
        match fs::rename(&source_path, &target_path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(OpenError::io(&source_path, error)),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Store;
    use crate::sqlite::{SqliteStore, StoreOptions, peek_metadata};

    fn open_store(dir: &Path, incarnation: u64) -> std::sync::Arc<SqliteStore> {
        let options = StoreOptions { file_count: Some(3), ..StoreOptions::new(dir, incarnation) };
        SqliteStore::open(options).expect("open store")
    }

    #[test]
    fn archived_stores_are_preserved_and_can_be_opened() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let mut archive_dirs = Vec::new();
        for incarnation in [7, 8] {
            let store = open_store(dir.path(), incarnation);
            assert_eq!(store.incarnation(), incarnation, "a new store is created");
            assert!(!store.needs_rebuild());
            store.close();
            archive_dirs.push(archive_store(dir.path(), "old").expect("archive store"));
        }
        assert!(peek_metadata(dir.path()).expect("the store is not locked").is_empty());
        for (directory, incarnation) in archive_dirs.iter().zip([7, 8]) {
            let store = open_store(directory, 9);
            assert_eq!(store.incarnation(), incarnation);
            store.close();
        }
    }

    #[test]
    fn interrupted_archiving_leaves_store_needing_rebuild() {
        let dir = tempfile::tempdir().expect("create temp dir");
        open_store(dir.path(), 7).close();
        // Simulate a crash during archiving, after every database file except the first has been
        // moved.
        for file_index in 0..3 {
            repair::mark_suspect(dir.path(), file_index).expect("create marker");
        }
        for file_index in [1, 2] {
            fs::remove_file(file::path(dir.path(), file_index)).expect("remove file");
        }
        let store = open_store(dir.path(), 8);
        assert!(store.needs_rebuild());
        store.close();
    }
}
