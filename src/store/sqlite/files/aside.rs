//! Sets a whole store aside, or its part for strict tables, so that an empty one takes its place.
//!
//! Promises: nothing is deleted. The store that was set aside lies in a folder of its own, and can
//! be opened there. If the process ends halfway, file 0, which says whose store it is, is still in
//! its place, and the files that have gone are known to be set aside and not lost.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{file, repair};
use crate::held::sync_folder;
use crate::sqlite::OpenError;
use crate::sqlite::files::open::lock;
use crate::sqlite::strict;

/// Moves the files of the store in `dir` into a new folder there, called after `name`.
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
        // As long as file 0 is there, it asks for the folder.
        fs::create_dir(&strict).map_err(failed)?;
        repair::mark(&strict, 0).map_err(failed)?;
    }
    for number in (0..files).rev() {
        // The log goes first: a database without its log would be an older one.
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

/// Brings the part for strict tables back from a store that was just set aside, if it has one.
pub fn take_strict_back(dir: &Path, aside: &Path) -> Result<(), OpenError> {
    let _lock = lock(dir)?;
    let strict = strict::folder(aside);
    if !strict.exists() {
        return Ok(());
    }
    let failed = |source| OpenError::io(dir, source);
    fs::rename(&strict, strict::folder(dir)).map_err(failed)?;
    // The store that was set aside asks for the folder.
    fs::create_dir(&strict).map_err(failed)?;
    repair::mark(&strict, 0).map_err(failed)?;
    sync_folder(dir).map_err(failed)
}

/// Does the same as [`set_aside`] with the part for strict tables alone, which gets a new life; none if
/// there is none.
pub fn set_strict_aside(dir: &Path, name: &str) -> Result<Option<PathBuf>, OpenError> {
    let _lock = lock(dir)?;
    let strict = strict::folder(dir);
    let path = file::path(&strict, 0);
    if !path.exists() {
        return Ok(None);
    }
    let aside = new_folder(dir, name)?;
    repair::mark(&strict, 0).map_err(|error| OpenError::io(&strict, error))?;
    // The database goes first: what is left without it is recognised as a remnant.
    move_parts(&path, ["", "-wal", "-shm"], &aside)?;
    for folder in [aside.as_path(), &strict, dir] {
        sync_folder(folder).map_err(|error| OpenError::io(folder, error))?;
    }
    Ok(Some(aside))
}

/// Makes a folder that is called after `name`. Stores that were set aside earlier stay.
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

/// Moves those parts of a database that exist into a folder, in the order of these suffixes.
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
        // The store is left as if the process had ended before it moved file 0.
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
