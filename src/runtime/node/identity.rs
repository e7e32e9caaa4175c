//! Node identity for cluster admission checks, and catalog import when a node moves to another
//! cluster.

use std::sync::atomic::Ordering;

use kinfold_cluster::catalog::{Catalog, TableDefinition};
use kinfold_cluster::membership::admission::{PeerReport, StoredIdentity};
use kinfold_cluster::membership::{Address, MembershipFault};

use crate::admin::map_join_error;
use crate::{AdminError, ModuleError, Node, host};

impl Node {
    /// Returns this node's knowledge of the member `name`, for a peer that is starting under that
    /// name.
    pub fn peer_report(&self, name: &str) -> PeerReport {
        self.machine.lock().peer_report(name)
    }

    /// Prevents this node from participating in the cluster because of `fault`.
    pub fn deny_admission(&self, fault: MembershipFault) {
        self.machine.lock().exclude_from_cluster(fault);
    }

    /// Returns the node's current identity, with the incarnation and lease that were stored at
    /// startup.
    pub fn identity_record(&self, startup_record: Option<&StoredIdentity>) -> StoredIdentity {
        self.machine.lock().membership().running_identity(startup_record)
    }

    /// Returns whether the node has detected that its strict-table data is stale (restored from a
    /// backup), and must restart.
    pub fn is_strict_outdated(&self) -> bool {
        self.machine.lock().is_raft_state_rolled_back()
    }

    /// Returns the seeds whose absence makes the cluster provisional.
    pub fn missing_seeds(&self) -> Vec<Address> {
        self.machine.lock().membership().missing_seeds().cloned().collect()
    }

    /// Returns whether this node has yet to import items from a cluster that it abandoned.
    pub fn is_importing(&self) -> bool {
        self.is_importing.load(Ordering::Relaxed)
    }

    /// Sets the result of [`Node::is_importing`].
    pub fn set_importing(&self, is_importing: bool) {
        self.is_importing.store(is_importing, Ordering::Relaxed);
    }

    /// Imports the reconcilers and eventual tables of an abandoned cluster that this cluster lacks.
    pub async fn import_catalog(&self, catalog: &Catalog) -> Result<(), AdminError> {
        for (name, reconciler) in catalog.reconcilers() {
            let module = reconciler.module(reconciler.current);
            let Some(module) = module.filter(|_| self.catalog().reconciler(name).is_none()) else {
                continue;
            };
            // A deleted module stays deleted, unless an imported table needs it.
            let local = self.catalog();
            let is_needed = catalog.tables_using(name).any(|table| local.generation(table) == 0);
            if local.is_reconciler_deleted(name) && !is_needed {
                continue;
            }
            self.update_local_catalog(|local| local.propose_reconciler(name, module.clone()))
                .await?;
        }

        // Only the former members have the modules' files. Load them, so that peers can fetch them.
        let modules = self.services.modules.clone();
        let digests = self.catalog().module_digests();
        let load_task = host::spawn_blocking(&self.runtime, move || {
            let loaded_digests = modules.loaded_digests();
            for digest in digests.into_iter().filter(|digest| !loaded_digests.contains(digest)) {
                if let Some(bytes) = modules.bytes(digest)? {
                    modules.install(digest, &bytes)?;
                }
            }
            Ok::<_, ModuleError>(modules.loaded_digests())
        });
        self.announce_loaded_modules(map_join_error(load_task.await)??);

        for (name, definition) in catalog.tables() {
            self.import_table(name, definition).await?;
        }
        Ok(())
    }

    /// Creates a table of an abandoned cluster. Returns false if the table is strict, or if this
    /// cluster has ever used the name.
    pub async fn import_table(
        &self,
        name: &str,
        definition: &TableDefinition,
    ) -> Result<bool, AdminError> {
        let catalog = self.catalog();
        if definition.is_strict() || catalog.table(name).is_some() || catalog.is_deleted(name) {
            return Ok(false);
        }
        // Only the current version of a module is imported, so a pinned one may be missing.
        let mut definition = definition.clone();
        definition.reconciler_digest.take_if(|digest| !catalog.module_digests().contains(digest));
        self.update_local_catalog(|local| local.propose_table(name, definition)).await?;
        Ok(true)
    }
}
