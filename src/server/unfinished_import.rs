//! Rejects a data directory in which an earlier release has left an import unfinished.
//!
//! Releases 0.5 to 0.8 could move a node's store into a subdirectory, join another cluster, and
//! import the items from there. Until the import ends, that subdirectory may have their only copy.

use std::fs;
use std::path::Path;

/// The subdirectory's prefix while the store is being moved, and while it is being imported.
const UNFINISHED_PREFIXES: [&str; 2] = ["leaving-cluster-", "left-cluster-"];

/// Fails if `data_dir` has an unfinished import, or cannot be listed. Changes nothing.
pub fn check_none(data_dir: &Path) -> anyhow::Result<()> {
    if !data_dir.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(data_dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        anyhow::ensure!(
            !UNFINISHED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)),
            "an earlier release has not finished importing the items in {name}, and this release \
             cannot import them; nothing was changed. Run this node with the earlier release until \
             `kinfold cluster status` on it no longer reports the import, then upgrade it"
        );
    }
    Ok(())
}
