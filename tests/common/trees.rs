//! Observes a node's Merkle trees through the checksums that it serves to backups.

use bytes::Bytes;

use super::{Node, ResponseExt, eventually};

/// Waits until the node has loaded its trees, and returns the hashes of all their buckets for `table`.
/// The node must be a primary of every partition, and the table must not be changing.
pub fn merkle_checksums(node: &Node, table: &str, partitions: u32) -> Bytes {
    eventually("the node has loaded its trees", || {
        let count = node.try_metric("kinfold_partitions_derived_total")?;
        (count >= f64::from(partitions)).then_some(()).ok_or(format!("{count} partitions"))
    });
    node.wait_ready();
    let reply = node.http().get(&format!("/v1/tables/{table}/copies?sums=true&r=1"));
    reply.assert_status(200).body
}
