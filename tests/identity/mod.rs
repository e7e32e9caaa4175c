//! Tests that a misconfigured, copied or restored data directory cannot harm a cluster.
//!
//! Each submodule covers one scenario: rejected startups, duplicate node names, cloned clusters,
//! outdated directories and nodes that bootstrap in the wrong order.

mod apart;
mod founding;
mod names;
mod past;
mod refused;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::common::{Node, eventually};

/// Reads all files under a directory recursively, keyed by path.
fn contents(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            let bytes = fs::read(&path).expect("a file");
            found.insert(path, bytes);
        }
    }
    found
}

/// Copies a directory recursively, replacing the destination.
pub fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("it goes");
    }
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a folder") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).expect("a copy");
        }
    }
}

/// Waits until a node's `/readyz` fails with a reason containing `expected`.
#[track_caller]
fn says(node: &Node, wanted: &str) {
    eventually(&format!("node {} says {wanted:?}", node.name), || {
        let reason = node.not_ready().ok_or("it is ready")?;
        match reason.contains(wanted) {
            true => Ok(()),
            false => Err(reason),
        }
    });
}

/// Waits until a node's log contains `expected`.
#[track_caller]
pub fn logs(node: &Node, wanted: &str) {
    eventually(&format!("node {} logs {wanted:?}", node.name), || {
        let said = node.said();
        match said.contains(wanted) {
            true => Ok(()),
            false => Err("not yet".to_owned()),
        }
    });
}
