//! Loads modules that are already on this node's disk, to avoid fetching them from peers.

use std::collections::BTreeSet;

use bytes::Bytes;
use kinfold_cluster::catalog::{Catalog, CatalogChange, Digest};

use crate::admin::map_join_error;
use crate::{AdminError, Node, host};

impl Node {
    /// Compiles a built-in module that `change` is the first to need. Returns whether there was one.
    pub(super) async fn load_on_demand(&self, change: &CatalogChange) -> Result<bool, AdminError> {
        let catalog = self.catalog();
        let mut modules = catalog.reconcilers().flat_map(|(_, reconciler)| &reconciler.modules);
        let needed = catalog.validate_change(change).unwrap_or_default();
        let module =
            modules.find(|module| module.is_loaded_on_demand() && needed.contains(&module.digest));
        let unused = module.filter(|module| !catalog.module_digests().contains(&module.digest));
        let Some((module, bytes)) =
            unused.and_then(|module| Some((module, self.module_bytes(module.digest)?)))
        else {
            return Ok(false);
        };
        self.install_module(module.digest, bytes).await.map(|()| true)
    }

    /// Stores and loads a module that has already passed the upload checks.
    pub(super) async fn install_module(
        &self,
        digest: Digest,
        bytes: Bytes,
    ) -> Result<(), AdminError> {
        let modules = self.services.modules.clone();
        let install = host::spawn_blocking(&self.runtime, move || modules.install(digest, &bytes));
        map_join_error(install.await)??;
        self.announce_loaded_modules(vec![digest]);
        Ok(())
    }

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
        host::spawn_blocking(&self.runtime, move || {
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
