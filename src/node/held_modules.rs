//! Finds modules that this node has on its disk already, so that they need not be fetched.

use std::collections::BTreeSet;

use super::Node;
use crate::protocol::catalog::{Catalog, Digest};

impl Node {
    /// Looks for the modules that the catalog newly names: a module may be here already, from an
    /// upload that met no majority, or from before a restart. It need not be fetched then.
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
                // A module that is damaged or missing here comes from a peer.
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
