//! Finds items in a node's database files. A read through the API could repair a missing replica,
//! and so hide it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use rusqlite::{Connection, OpenFlags};

use crate::common::Node;

const KEY_PREFIX: &str = "test-key-";
const KEY_DIGITS: usize = 8;

/// Returns an unused item key that [`stored_keys`] recognizes.
pub fn unique_key() -> String {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    format!("{KEY_PREFIX}{:0KEY_DIGITS$}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns the keys from [`unique_key`] that a node stores, as items or in its Raft logs.
pub fn stored_keys(node: &Node) -> BTreeSet<String> {
    let eventual = select_blobs(&node.data_dir(), "SELECT key FROM items");
    let strict = select_blobs(
        &node.data_dir().join("strict"),
        "SELECT key FROM items UNION ALL SELECT entry FROM log",
    );
    eventual
        .iter()
        .chain(&strict)
        .flat_map(|blob| blob.windows(KEY_PREFIX.len() + KEY_DIGITS))
        .filter(|window| window.starts_with(KEY_PREFIX.as_bytes()))
        .map(|key| String::from_utf8_lossy(key).into_owned())
        .collect()
}

/// Runs a query on every database in `dir`, which need not exist.
fn select_blobs(dir: &Path, sql: &str) -> Vec<Vec<u8>> {
    let select = |path: &Path| -> rusqlite::Result<Vec<Vec<u8>>> {
        let connection = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        connection.prepare(sql)?.query_map([], |row| row.get(0))?.collect()
    };
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .map(|entry| entry.expect("a directory entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "db"))
        .flat_map(|path| select(&path).unwrap_or_else(|error| panic!("{path:?}: {error}")))
        .collect()
}
