//! Keeps the items of tables with `n = 1` when an outdated store is set aside.
//!
//! No peer could rebuild them, so they are copied back before the node starts. A marker file, which
//! is written before the store is moved, lets the next start finish or undo this after a crash.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use kinfold_base::clock::SeededRng;
use kinfold_base::shared_file::sync_dir;
use kinfold_cluster::membership::admission::SoleReplicas;
use kinfold_store::sqlite::{SqliteStore, StoreOptions};
use kinfold_store::{Store, copy_rows};
use serde::{Deserialize, Serialize};

const MARKER_FILE: &str = "sole-replicas.json";
/// The file that [`archive_store`](kinfold_store::sqlite::archive_store) moves last.
const LAST_MOVED_FILE: &str = "items-00.db";

/// The contents of [`MARKER_FILE`].
#[derive(Serialize, Deserialize)]
struct Marker {
    /// The subdirectory that holds the outdated store.
    directory: String,
    replicas: SoleReplicas,
}

/// Durably records that `replicas` must be copied back from the subdirectory `directory`.
pub fn mark(data_dir: &Path, directory: String, replicas: SoleReplicas) -> io::Result<()> {
    let temporary_path = data_dir.join(MARKER_FILE).with_extension("tmp");
    fs::write(&temporary_path, serde_json::to_vec(&Marker { directory, replicas })?)?;
    fs::File::open(&temporary_path)?.sync_all()?;
    fs::rename(temporary_path, data_dir.join(MARKER_FILE))?;
    sync_dir(data_dir)
}

fn read_marker(data_dir: &Path) -> io::Result<Option<Marker>> {
    if !data_dir.join(MARKER_FILE).exists() {
        return Ok(None);
    }
    Ok(Some(serde_json::from_slice(&fs::read(data_dir.join(MARKER_FILE))?)?))
}

fn remove_marker(data_dir: &Path) -> io::Result<()> {
    fs::remove_file(data_dir.join(MARKER_FILE))?;
    sync_dir(data_dir)
}

/// Moves the store back if a crash has interrupted setting it aside.
pub fn recover(data_dir: &Path) -> io::Result<()> {
    let archive_dir = read_marker(data_dir)?.map(|marker| data_dir.join(marker.directory));
    let Some(archive_dir) = archive_dir.filter(|dir| !is_archive_complete(dir)) else {
        return Ok(());
    };
    if archive_dir.exists() {
        undo_archiving(&archive_dir, data_dir)?;
    }
    remove_marker(data_dir)
}

/// Returns whether a whole store has been moved into `archive_dir`.
fn is_archive_complete(archive_dir: &Path) -> bool {
    archive_dir.join(LAST_MOVED_FILE).exists()
}

/// Moves the files of an incomplete archive back into the data directory.
fn undo_archiving(archive_dir: &Path, data_dir: &Path) -> io::Result<()> {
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

/// Copies the marked replicas into `store`, if there are any. Blocks until they are stored.
pub fn copy_back(data_dir: &Path, store: &SqliteStore) -> anyhow::Result<()> {
    let Some(Marker { directory, replicas }) = read_marker(data_dir)? else {
        return Ok(());
    };
    let archive_dir = data_dir.join(directory);
    let options = StoreOptions::new(&archive_dir, SeededRng::from_system().next_u64());
    let outdated_store = SqliteStore::open(options)?;
    let result = copy_rows(&*outdated_store, store, &replicas);
    outdated_store.close();
    result.with_context(|| {
        format!(
            "the items of tables with n = 1 could not be copied back from {}; keep that directory, \
             and restart the node to retry",
            archive_dir.display()
        )
    })?;
    Ok(remove_marker(data_dir)?)
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::{Partition, TableId};

    use super::*;

    #[test]
    fn marker_of_release_0_6_is_pinned() {
        let pinned = r#"{"directory":"old","replicas":{"tables":[1],"partitions":[2]}}"#;
        let dir = tempfile::tempdir().expect("a directory");
        let replicas =
            SoleReplicas { tables: [TableId(1)].into(), partitions: [Partition(2)].into() };
        mark(dir.path(), "old".into(), replicas.clone()).expect("a write");
        let stored = fs::read_to_string(dir.path().join("sole-replicas.json")).expect("a file");
        assert_eq!(stored, pinned);
        let marker = read_marker(dir.path()).expect("a read").expect("a marker");
        assert_eq!((&*marker.directory, marker.replicas), ("old", replicas));
    }
}
