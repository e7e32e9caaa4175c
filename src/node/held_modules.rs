//! Loads modules that are already on this node's disk, to avoid fetching them from peers.

use std::collections::BTreeSet;

use super::Node;
use crate::protocol::catalog::{Catalog, Digest};

impl Node {
    /// Loads any catalog modules that are stored locally but not loaded, such as after a restart or
    /// an upload that missed its quorum.
    pub(super) fn look_for_modules(&self, catalog: &Catalog) {
        let held: BTreeSet<Digest> = self.ports.modules.held().into_iter().collect();
        let lacking: Vec<Digest> =
            catalog.digests().into_iter().filter(|digest| !held.contains(digest)).collect();
        if lacking.is_empty() {
            return;
        }
        let node = self.arc();
        self.runtime.spawn_blocking(move || {
            for digest in lacking {
                // A missing or corrupt module is fetched from a peer instead.
                let Ok(Some(bytes)) = node.ports.modules.bytes(digest) else {
                    continue;
                };
                match node.ports.modules.keep(digest, &bytes) {
                    Ok(()) => node.hold_modules(vec![digest]),
                    Err(error) => tracing::warn!(%digest, %error, "a module does not load"),
                }
            }
        });
    }
}
