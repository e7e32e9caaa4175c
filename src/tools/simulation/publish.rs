//! Simulates catalog changes by operators and the distribution of modules.
//!
//! A received module is persisted after a delay and stays on disk until a wipe. Native modules have
//! no code, so a module's digest serves as its contents.

use bytes::Bytes;
use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::{Catalog, CatalogChange, Digest};
use kinfold_protocol::effect::{Address, Input, RequestId};
use kinfold_protocol::message::Message;
use kinfold_reconcile::native::COUNTER_DIGEST;

use crate::random::Choose;
use crate::tables::BUILT_IN_DIGESTS;
use crate::{SimEvent, Simulation};

#[cfg(test)]
mod tests;

/// Maximum time that a node takes to compile and store a module.
const MAX_MODULE_STORE_MS: u64 = 40;

impl Simulation {
    /// Submits a catalog change to a node. If the node is down, there is no response.
    pub fn publish(&mut self, node: usize, change: CatalogChange, timeout_ms: u64) -> RequestId {
        let request = self.next_request_id();
        if let CatalogChange::SetReconciler { module, .. } = &change
            && self.is_up(node)
        {
            self.store_module(node, module.digest);
        }
        let publish = Input::PublishCatalogChange { request, change, timeout_ms };
        self.step(node, publish);
        request
    }

    /// Reports the simulated tables' modules, and those on disk, to a starting node.
    pub(super) fn report_stored_modules(&mut self, node: usize) {
        let digests = vec![COUNTER_DIGEST];
        self.step(node, Input::DeduplicatingModules { digests });
        let stored_digests = self.nodes[node].disk.stored_modules.iter().copied();
        let digests = stored_digests.chain(BUILT_IN_DIGESTS).collect();
        self.step(node, Input::ModulesLoaded { digests });
    }

    pub(super) fn store_module(&mut self, node: usize, digest: Digest) {
        self.nodes[node].disk.stored_modules.insert(digest);
        let digests = vec![digest];
        self.step(node, Input::ModulesLoaded { digests });
    }

    /// Persists a received module after a random delay.
    pub(super) fn schedule_module_store(&mut self, node: usize, digest: Digest) {
        let delay_ms = (1 + self.rng.below(MAX_MODULE_STORE_MS)) * self.slowdown_factor(node)
            + self.nodes[node].compile_delay_ms;
        self.schedule(delay_ms, node, SimEvent::ModulePersisted(digest));
    }

    /// Responds to a peer's request for a module. A built-in one needs no file.
    pub(super) fn serve_module(
        &mut self,
        node: usize,
        to: NodeId,
        address: &Address,
        digest: Digest,
    ) {
        let catalog = self.machine(node).map(|machine| machine.catalog());
        let is_built_in = catalog
            .into_iter()
            .flat_map(Catalog::reconcilers)
            .filter_map(|(_, reconciler)| reconciler.module(digest))
            .any(|module| module.built_in);
        let has_module = is_built_in || self.nodes[node].disk.stored_modules.contains(&digest);
        let bytes = has_module.then(|| Bytes::copy_from_slice(&digest.0));
        self.send(node, to, address, Message::FetchModuleResponse { digest, bytes });
    }
}
