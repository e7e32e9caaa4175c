//! Removes the files of deleted modules and of failed uploads.

use std::sync::{Arc, Weak};
use std::time::Duration;

use kinfold_node::Node;
use kinfold_reconcile::registry::Registry;

use super::host;

/// The time between two searches. A file goes if both found it unused. Before that, its module stays
/// loaded for longer than any catalog change takes.
const SEARCH_INTERVAL: Duration = Duration::from_secs(300);

/// Runs until the node is dropped.
pub(super) async fn remove_periodically(node: Weak<Node>, registry: Arc<Registry>) {
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        // A node that is not ready may not have the cluster's catalog yet.
        if node.readiness.check().is_err() {
            continue;
        }
        let (needed, registry) = (node.catalog().module_digests(), registry.clone());
        drop(node);
        if let Ok(Err(error)) = host::spawn_blocking(move || registry.remove_unused(&needed)).await
        {
            tracing::warn!(%error, "failed to remove the files of deleted modules");
        }
    }
}
