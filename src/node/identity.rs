//! Node identity for cluster admission checks, and catalog import when a node moves to another
//! cluster.

use super::Node;
use crate::protocol::catalog::Catalog;
use crate::protocol::membership::admission::{Past, Testimony};
use crate::protocol::membership::{Fault, Status};

impl Node {
    /// Returns this node's knowledge of the member `name`, for a peer that is starting under that
    /// name.
    pub fn testify(&self, name: &str) -> Testimony {
        self.machine.lock().testify(name)
    }

    /// Prevents this node from participating in the cluster because of `fault`.
    pub fn keep_out(&self, fault: Fault) {
        self.machine.lock().keep_out(fault);
    }

    /// Returns the node's current identity, with the incarnation and lease that were stored at
    /// startup.
    pub fn past(&self, at_start: Option<&Past>) -> Past {
        let machine = self.machine.lock();
        let membership = machine.membership();
        let me = membership.me();
        let others = membership
            .members()
            .filter(|member| member.node != me.node && member.status != Status::Removed);
        Past {
            node: me.node,
            cluster: membership.cluster(),
            status: me.status,
            address: None,
            born: me.born,
            incarnation: at_start.map_or(0, |past| past.incarnation),
            others: others.map(|member| member.address.clone()).collect(),
            lease: at_start.and_then(|past| past.lease),
        }
    }

    /// Returns whether the node has detected that its strict-table data is stale (restored from a
    /// backup), and must restart.
    pub fn is_strict_outdated(&self) -> bool {
        self.machine.lock().is_strict_outdated()
    }

    /// Imports the tables and reconcilers whose names this cluster has never used. Deleted ones are
    /// not recreated.
    pub fn bring_along(&self, catalog: &Catalog) {
        let effects = {
            let mut machine = self.machine.lock();
            let now = self.ports.clock.now();
            let bring = |here: &mut Catalog| {
                for (name, reconciler) in catalog.reconcilers() {
                    if let Some(module) = reconciler.module(reconciler.current) {
                        here.propose_reconciler(name, module.clone());
                    }
                }
                for (name, definition) in catalog.tables() {
                    here.propose_table(name, definition.clone());
                }
            };
            machine.change_catalog(now, bring).1
        };
        self.perform(effects);
    }
}
