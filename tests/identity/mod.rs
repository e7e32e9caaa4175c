//! Tests that a misconfigured, copied or restored data directory cannot harm a cluster.
//!
//! Each submodule covers one scenario: rejected startups, duplicate node names, cloned clusters,
//! outdated directories and nodes that bootstrap in the wrong order.

mod bootstrap;
mod cloned_cluster;
mod node_names;
mod rejected_startup;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Reads all files under a directory recursively, keyed by path.
pub fn dir_contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(dir_contents(&path));
        } else if path.extension().is_none_or(|extension| extension != "code") {
            // `Node::start` itself adds the `.code` files that other tests have compiled meanwhile.
            let bytes = fs::read(&path).expect("a file");
            files.insert(path, bytes);
        }
    }
    files
}

/// Copies a directory recursively, replacing the destination.
pub fn copy_dir(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("remove destination");
    }
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy_dir(&path, &target);
        } else {
            fs::copy(&path, &target).expect("a copy");
        }
    }
}
