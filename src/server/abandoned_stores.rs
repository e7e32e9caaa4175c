//! The subdirectories that hold the stores of clusters which this node has abandoned.
//!
//! A directory is named after the cluster. Its prefix records the progress, and changes by an atomic
//! rename: `leaving-cluster-` while files are moved into it, `left-cluster-` until its items are
//! [imported](super::rejoin), and then `done-left-cluster-`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use kinfold_base::shared_file::sync_dir;
use kinfold_causality::id::ClusterId;
use kinfold_store::sqlite;

const MOVING_PREFIX: &str = "leaving-cluster-";
const PENDING_PREFIX: &str = "left-cluster-";
const IMPORTED_PREFIX: &str = "done-left-cluster-";
/// The file that [`sqlite::archive_store`] moves last.
const LAST_MOVED_FILE: &str = "items-00.db";

/// The store of an abandoned cluster.
pub struct AbandonedStore {
    pub cluster: ClusterId,
    pub path: PathBuf,
}

impl AbandonedStore {
    /// Records that the import has finished, and returns the new path.
    pub fn mark_imported(&self) -> io::Result<PathBuf> {
        self.rename(IMPORTED_PREFIX)
    }

    fn rename(&self, prefix: &str) -> io::Result<PathBuf> {
        let mut path = self.path.with_file_name(format!("{prefix}{}", self.cluster));
        while path.exists() {
            path.as_mut_os_string().push("-2");
        }
        fs::rename(&self.path, &path)?;
        sync_dir(path.parent().expect("the store is in the data directory"))?;
        Ok(path)
    }
}

fn list(data_dir: &Path, prefix: &str) -> io::Result<Vec<AbandonedStore>> {
    if !data_dir.is_dir() {
        return Ok(Vec::new());
    }
    let parse = |path: PathBuf| {
        let id = path.file_name()?.to_str()?.strip_prefix(prefix)?.split('-').next()?;
        Some(AbandonedStore { cluster: ClusterId(u64::from_str_radix(id, 16).ok()?), path })
    };
    let entries = fs::read_dir(data_dir)?;
    entries.filter_map(|entry| entry.map(|entry| parse(entry.path())).transpose()).collect()
}

/// Returns the stores whose items have yet to be imported.
pub fn pending(data_dir: &Path) -> io::Result<Vec<AbandonedStore>> {
    list(data_dir, PENDING_PREFIX)
}

/// Returns the clusters that this node has abandoned.
pub fn clusters(data_dir: &Path) -> io::Result<Vec<ClusterId>> {
    let stores = pending(data_dir)?.into_iter().chain(list(data_dir, IMPORTED_PREFIX)?);
    Ok(stores.map(|store| store.cluster).collect())
}

/// Moves the node's store into a subdirectory, and returns its path.
pub fn abandon(data_dir: &Path, cluster: ClusterId) -> anyhow::Result<PathBuf> {
    let path = sqlite::archive_store(data_dir, &format!("{MOVING_PREFIX}{cluster}"))?;
    Ok(AbandonedStore { cluster, path }.rename(PENDING_PREFIX)?)
}

/// Completes or undoes an [`abandon`] that a crash interrupted, so that the store is in one place.
pub fn recover(data_dir: &Path) -> io::Result<()> {
    for store in list(data_dir, MOVING_PREFIX)? {
        if is_archive_complete(&store.path) {
            store.rename(PENDING_PREFIX)?;
        } else {
            undo_archiving(&store.path, data_dir)?;
        }
    }
    Ok(())
}

/// Returns whether [`sqlite::archive_store`] has finished moving a store into `archive_dir`.
pub fn is_archive_complete(archive_dir: &Path) -> bool {
    archive_dir.join(LAST_MOVED_FILE).exists()
}

/// Moves the files of an incomplete archive back into the data directory.
pub fn undo_archiving(archive_dir: &Path, data_dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(archive_dir)? {
        let entry = entry?;
        let original_path = data_dir.join(entry.file_name());
        if original_path.is_dir() {
            // This is the placeholder of the strict store.
            fs::remove_dir_all(&original_path)?;
        }
        fs::rename(entry.path(), original_path)?;
    }
    fs::remove_dir(archive_dir)?;
    sync_dir(data_dir)
}
