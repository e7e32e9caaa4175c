//! Detects deletion or replacement of the data directory while the node is running.
//!
//! A process can keep using unlinked files, so such a node would acknowledge writes that are lost
//! when it exits.
//!
//! Guarantees: the node reports the loss and exits within seconds. After a restart it rebuilds its
//! data from its peers.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;

use kinfold_node::Node;

use super::host;

/// Interval between checks of the data directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The path, device and inode number of a file or directory.
type FileIdentity = (PathBuf, u64, u64);

fn file_identity(path: &Path) -> std::io::Result<FileIdentity> {
    let metadata = std::fs::metadata(path)?;
    Ok((path.to_owned(), metadata.dev(), metadata.ino()))
}

/// Returns the identities of a store's directory, and of the databases and WALs in it.
fn identities(dir: &Path) -> std::io::Result<Vec<FileIdentity>> {
    let mut identities = vec![file_identity(dir)?];
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "db" || extension == "db-wal") {
            identities.push(file_identity(&path)?);
        }
    }
    Ok(identities)
}

/// Returns the same for the store of strict tables, which is created on first use. Returns none
/// until it has its database and WAL.
fn strict_identities(dir: &Path) -> Vec<FileIdentity> {
    let identities = identities(&dir.join("strict")).ok();
    identities.filter(|identities| identities.len() > 2).unwrap_or_default()
}

/// Returns the first path that was deleted or replaced, if any. A file that cannot be checked
/// counts as present.
fn first_lost_path(identities: &[FileIdentity]) -> Option<&Path> {
    let is_lost = |(path, dev, ino): &&FileIdentity| match std::fs::metadata(path) {
        Ok(metadata) => (metadata.dev(), metadata.ino()) != (*dev, *ino),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    identities.iter().find(is_lost).map(|(path, ..)| path.as_path())
}

/// Polls the data directory and returns the first path that is deleted or replaced. Returns `None`
/// if the node stops first.
pub async fn watch_data_dir(dir: PathBuf, node: Weak<Node>) -> Option<PathBuf> {
    let list = move || Ok::<_, std::io::Error>((identities(&dir)?, strict_identities(&dir), dir));
    let (mut main, mut strict, mut dir) = host::spawn_blocking(list).await.ok()?.ok()?;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        node.upgrade()?;
        let check = move || {
            if strict.is_empty() {
                strict = strict_identities(&dir);
            }
            let lost_path = first_lost_path(&main).or(first_lost_path(&strict)).map(Path::to_owned);
            (lost_path, main, strict, dir)
        };
        let lost_path;
        (lost_path, main, strict, dir) = host::spawn_blocking(check).await.ok()?;
        if let Some(path) = lost_path {
            // Report the loss only if the node is still running: a node that is stopping may have
            // moved the files itself.
            let is_running = node.upgrade().is_some_and(|node| !node.readiness.is_shutting_down());
            return is_running.then_some(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_or_replaced_files_are_detected() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let dir = parent.path().join("data");
        std::fs::create_dir(&dir).expect("created");
        let file = dir.join("items-00.db");
        std::fs::write(&file, "").expect("written");
        std::fs::write(dir.join("note"), "").expect("written");
        let original_identities = identities(&dir).expect("the directory exists");
        assert_eq!((original_identities.len(), first_lost_path(&original_identities)), (2, None));
        // Replace the database with a different file of the same name.
        std::fs::write(dir.join("other"), "").expect("written");
        std::fs::rename(dir.join("other"), &file).expect("renamed");
        assert_eq!(first_lost_path(&original_identities), Some(file.as_path()));
        std::fs::remove_dir_all(&dir).expect("deleted");
        assert_eq!(first_lost_path(&original_identities), Some(dir.as_path()));
    }
}
