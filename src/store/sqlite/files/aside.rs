//! Archives a store, or only its strict tables, by moving the files into a subdirectory. The node
//! then starts with an empty store.
//!
//! Guarantees: nothing is deleted, and the archived store can be opened in its subdirectory. After
//! a crash halfway, file 0, which identifies the node, is still in place, and marker files show
//! that the missing files were moved deliberately.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{file, repair};
use crate::held::sync_folder;
use crate::sqlite::OpenError;
use crate::sqlite::files::open::lock;
use crate::sqlite::strict;

/// Moves the store's files from `dir` into a new subdirectory named after `name`, and returns its
/// path.
pub fn set_aside(dir: &Path, name: &str) -> Result<PathBuf, OpenError> {
    let _lock = lock(dir)?;
    let failed = |source| OpenError::io(dir, source);
    let aside = new_folder(dir, name)?;
    let files = repair::files_by_name(dir).unwrap_or(0);
    for number in 0..files {
        repair::mark(dir, number).map_err(failed)?;
    }
    let strict = strict::folder(dir);
    let has_strict = strict.exists();
    if has_strict {
        fs::rename(&strict, strict::folder(&aside)).map_err(failed)?;
        // Leave a placeholder: while file 0 is in place, opening the store requires the strict
        // store's directory.
        fs::create_dir(&strict).map_err(failed)?;
        repair::mark(&strict, 0).map_err(failed)?;
    }
    for number in (0..files).rev() {
        // Move the WAL first: a database without its WAL would lack the latest commits.
        move_parts(&file::path(dir, number), ["-wal", "-shm", ""], &aside)?;
    }
    if has_strict {
        fs::remove_dir_all(&strict).map_err(failed)?;
    }
    for folder in [aside.as_path(), dir] {
        sync_folder(folder).map_err(|error| OpenError::io(folder, error))?;
    }
    repair::unmark(dir, files)?;
    Ok(aside)
}

/// Moves the strict-table store back out of a store that was just archived. Does nothing if there
/// is none.
pub fn take_strict_back(dir: &Path, aside: &Path) -> Result<(), OpenError> {
    let _lock = lock(dir)?;
    let strict = strict::folder(aside);
    if !strict.exists() {
        return Ok(());
    }
    let failed = |source| OpenError::io(dir, source);
    fs::rename(&strict, strict::folder(dir)).map_err(failed)?;
    // Leave a placeholder: opening the archived store requires the strict store's directory.
    fs::create_dir(&strict).map_err(failed)?;
    repair::mark(&strict, 0).map_err(failed)?;
    sync_folder(dir).map_err(failed)
}

/// Archives only the strict-table store, so that its replacement gets a new store id. Returns the
/// archive directory, or `None` if there is no such store.
pub fn set_strict_aside(dir: &Path, name: &str) -> Result<Option<PathBuf>, OpenError> {
    let _lock = lock(dir)?;
    let strict = strict::folder(dir);
    let path = file::path(&strict, 0);
    if !path.exists() {
        return Ok(None);
    }
    let aside = new_folder(dir, name)?;
    repair::mark(&strict, 0).map_err(|error| OpenError::io(&strict, error))?;
    // Move the database first: WAL and shared-memory files without it are recognized as leftovers.
    move_parts(&path, ["", "-wal", "-shm"], &aside)?;
    for folder in [aside.as_path(), &strict, dir] {
        sync_folder(folder).map_err(|error| OpenError::io(folder, error))?;
    }
    Ok(Some(aside))
}

/// Creates the subdirectory `name`, adding a numeric suffix if needed to preserve earlier archives.
fn new_folder(dir: &Path, name: &str) -> Result<PathBuf, OpenError> {
    let names = (1..).map(|turn| match turn {
        1 => name.to_owned(),
        _ => format!("{name}-{turn}"),
    });
    let mut folders = names.map(|name| dir.join(name));
    let aside = folders.find(|folder| !folder.exists());
    let aside = aside.expect("there are more names than folders");
    fs::create_dir(&aside).map_err(|error| OpenError::io(dir, error))?;
    Ok(aside)
}

/// Moves the files of one SQLite database into `directory`, in the order of `suffixes`. Skips
/// missing files.
fn move_parts(path: &Path, suffixes: [&str; 3], folder: &Path) -> Result<(), OpenError> {
    for suffix in suffixes {
        let mut from = path.as_os_str().to_owned();
        from.push(suffix);
        let from = PathBuf::from(from);
        let to = folder.join(from.file_name().expect("a file's path has a name"));
        match fs::rename(&from, &to) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(OpenError::io(&from, error)),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Store;
    use crate::sqlite::{Options, SqliteStore, records};

    fn open(dir: &Path, incarnation: u64) -> std::sync::Arc<SqliteStore> {
        let options = Options { files: Some(3), ..Options::new(dir, incarnation) };
        SqliteStore::open(options).expect("it opens")
    }

    #[test]
    fn what_is_set_aside_is_a_store_and_stays() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut folders = Vec::new();
        for incarnation in [7, 8] {
            let store = open(dir.path(), incarnation);
            assert_eq!(store.incarnation(), incarnation, "a new one takes its place");
            assert!(!store.was_replaced());
            store.close();
            folders.push(set_aside(dir.path(), "old").expect("it goes"));
        }
        assert!(records(dir.path()).expect("nobody has it").is_empty());
        for (folder, incarnation) in folders.iter().zip([7, 8]) {
            let store = open(folder, 9);
            assert_eq!(store.incarnation(), incarnation);
            store.close();
        }
    }

    #[test]
    fn an_end_amid_it_leaves_a_store_that_wants_to_be_filled() {
        let dir = tempfile::tempdir().expect("a folder");
        open(dir.path(), 7).close();
        // Simulate a crash during archiving, just before file 0 is moved.
        for number in 0..3 {
            repair::mark(dir.path(), number).expect("a mark");
        }
        for number in [1, 2] {
            fs::remove_file(file::path(dir.path(), number)).expect("it goes");
        }
        let store = open(dir.path(), 8);
        assert!(store.was_replaced());
        store.close();
    }
}
