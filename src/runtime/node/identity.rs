//! Node identity for cluster admission checks, and catalog import when a node moves to another
//! cluster.

use kinfold_cluster::catalog::Catalog;
use kinfold_cluster::membership::MembershipFault;
use kinfold_cluster::membership::admission::{PeerReport, StoredIdentity};

use crate::Node;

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

    /// Imports the tables and reconcilers whose names this cluster has never used. Does not
    /// recreate tables or reconcilers that this cluster has deleted.
    pub fn import_catalog(&self, catalog: &Catalog) {
        let effects = {
            let mut machine = self.machine.lock();
            let now = self.services.clock.now();
            let import = |local_catalog: &mut Catalog| {
                for (name, reconciler) in catalog.reconcilers() {
                    if let Some(module) = reconciler.module(reconciler.current) {
                        local_catalog.propose_reconciler(name, module.clone());
                    }
                }
                for (name, definition) in catalog.tables() {
                    local_catalog.propose_table(name, definition.clone());
                }
            };
            machine.change_catalog(now, import).1
        };
        self.run_effects(effects);
    }
}
