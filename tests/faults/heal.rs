//! Waits until a cluster has recovered from its faults.
//!
//! [`wait_for_convergence`] returns once every node is ready and sees all others up, no node holds a hint, a read
//! of all replicas finds nothing to repair, and every node returns the same for each item.

use std::collections::BTreeSet;
use std::time::Duration;

use kinfold_base::clock::{Clock, SystemClock};

use crate::common::{Cluster, Node, Request, eventually};

/// Waits until every node is ready and sees all peers as up. Returns the elapsed time.
#[track_caller]
pub fn wait_for_recovery(cluster: &Cluster) -> Duration {
    let clock = SystemClock::new();
    assert!(cluster.wait_healthy(), "another process took a node's port");
    Duration::from_millis(clock.now().monotonic_ms)
}

/// Returns the number of read repairs that a node has performed since it started.
fn read_repair_count(node: &Node) -> Result<u64, String> {
    node.try_metric("kinfold_read_repairs_total").map(|count| count as u64)
}

/// Reads an item through a node and returns the status and ETag. Fails on any status but 200 and
/// 404.
fn read_status_and_etag(
    node: &Node,
    path: &str,
    query: &str,
) -> Result<(u16, Option<String>), String> {
    let request = Request::get(format!("{path}?siblings=true&{query}"));
    let response =
        node.http().try_send(request).map_err(|error| format!("{}: {error}", node.name))?;
    let status = response.status.as_u16();
    if status != 200 && status != 404 {
        return Err(format!("{}: {path}: {status}", node.name));
    }
    Ok((status, response.header("etag").map(str::to_owned)))
}

/// Waits until all replicas of the given items are identical. Returns the elapsed time.
#[track_caller]
pub fn wait_for_convergence<'p>(
    cluster: &Cluster,
    paths: impl IntoIterator<Item = &'p str>,
) -> Duration {
    let paths: BTreeSet<&str> = paths.into_iter().collect();
    let clock = SystemClock::new();
    assert!(cluster.wait_healthy(), "another process took a node's port");
    cluster.wait_no_hints();
    eventually("the nodes converge", || {
        let before: Vec<u64> =
            cluster.nodes.iter().map(read_repair_count).collect::<Result<_, _>>()?;
        for (index, path) in paths.iter().enumerate() {
            // Reading with `r=all` triggers read repair for anything that hinted handoff and
            // anti-entropy missed.
            let node = &cluster.nodes[index % cluster.nodes.len()];
            read_status_and_etag(node, path, "r=all")?;
        }
        let after: Vec<u64> =
            cluster.nodes.iter().map(read_repair_count).collect::<Result<_, _>>()?;
        if before != after {
            return Err(format!("repairs went from {before:?} to {after:?}"));
        }
        for path in &paths {
            let responses = cluster
                .nodes
                .iter()
                .map(|node| read_status_and_etag(node, path, "r=1"))
                .collect::<Result<Vec<_>, _>>()?;
            if responses.windows(2).any(|pair| pair[0] != pair[1]) {
                return Err(format!("{path}: {responses:?}"));
            }
        }
        let hints: Vec<_> = cluster.nodes.iter().map(Node::hints).collect();
        if hints.iter().any(|hints| !hints.is_empty()) {
            return Err(format!("hints {hints:?}"));
        }
        Ok(())
    });
    Duration::from_millis(clock.now().monotonic_ms)
}
