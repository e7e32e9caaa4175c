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

use crate::node::Node;

/// Interval between checks of the data directory.
const LOOK: Duration = Duration::from_secs(1);

/// The path, device and inode number of a file or directory.
type Mark = (PathBuf, u64, u64);

fn mark(path: &Path) -> std::io::Result<Mark> {
    let found = std::fs::metadata(path)?;
    Ok((path.to_owned(), found.dev(), found.ino()))
}

/// Returns the identities of the data directory and of the database files in it.
fn marks(dir: &Path) -> std::io::Result<Vec<Mark>> {
    let mut marks = vec![mark(dir)?];
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "db") {
            marks.push(mark(&path)?);
        }
    }
    Ok(marks)
}

/// Returns the first path that was deleted or replaced, if any. A file that cannot be checked
/// counts as present.
fn lost(marks: &[Mark]) -> Option<&Path> {
    let is_lost = |(path, dev, ino): &&Mark| match std::fs::metadata(path) {
        Ok(found) => (found.dev(), found.ino()) != (*dev, *ino),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    marks.iter().find(is_lost).map(|(path, ..)| path.as_path())
}

/// Polls the data directory and returns the first path that is deleted or replaced. Returns `None`
/// if the node stops first.
pub async fn watch(dir: PathBuf, node: Weak<Node>) -> Option<PathBuf> {
    let looked = tokio::task::spawn_blocking(move || marks(&dir)).await;
    let Ok(Ok(marks)) = looked else {
        return None;
    };
    let marks = std::sync::Arc::new(marks);
    loop {
        tokio::time::sleep(LOOK).await;
        node.upgrade()?;
        let marks = marks.clone();
        let looked = tokio::task::spawn_blocking(move || lost(&marks).map(Path::to_owned)).await;
        if let Ok(Some(path)) = looked {
            // A node that is stopping to repeat its admission check may have moved the files
            // itself.
            let runs = node.upgrade().is_some_and(|node| !node.is_draining());
            return runs.then_some(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_or_its_folder_is_missed_when_it_is_gone_or_another() {
        let parent = tempfile::tempdir().expect("a folder");
        let dir = parent.path().join("data");
        std::fs::create_dir(&dir).expect("made");
        let file = dir.join("items-00.db");
        std::fs::write(&file, "").expect("written");
        std::fs::write(dir.join("note"), "").expect("written");
        let before = marks(&dir).expect("it is there");
        assert_eq!((before.len(), lost(&before)), (2, None));
        // Replace the database with a different file of the same name.
        std::fs::write(dir.join("other"), "").expect("written");
        std::fs::rename(dir.join("other"), &file).expect("renamed");
        assert_eq!(lost(&before), Some(file.as_path()));
        std::fs::remove_dir_all(&dir).expect("deleted");
        assert_eq!(lost(&before), Some(dir.as_path()));
    }
}
