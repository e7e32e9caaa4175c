//! Loads modules that are already on this node's disk, to avoid fetching them from peers.

use std::collections::BTreeSet;

use kinfold_cluster::catalog::{Catalog, Digest};

use crate::Node;

impl Node {
    /// Loads any catalog modules that are stored locally but not loaded, such as after a restart or
    /// an upload that missed its quorum.
    pub(super) fn load_local_modules(&self, catalog: &Catalog) {
        let loaded_digests: BTreeSet<Digest> =
            self.services.modules.loaded_digests().into_iter().collect();
        let missing_digests: Vec<Digest> = catalog
            .module_digests()
            .into_iter()
            .filter(|digest| !loaded_digests.contains(digest))
            .collect();
        if missing_digests.is_empty() {
            return;
        }
        let node = self.to_arc();
        self.runtime.spawn_blocking(move || {
            for digest in missing_digests {
                // Skip a module that is missing or corrupt on disk. The node fetches such a module
                // from a peer instead.
                let Ok(Some(bytes)) = node.services.modules.bytes(digest) else {
                    continue;
                };
                match node.services.modules.install(digest, &bytes) {
                    Ok(()) => node.announce_loaded_modules(vec![digest]),
                    Err(error) => tracing::warn!(%digest, %error, "failed to load a module"),
                }
            }
        });
    }
}
