//! The node's identity, for admission, which decides whether a node may take part; and the tables
//! that a node brings along when it changes clusters.

use super::Node;
use crate::protocol::catalog::Catalog;
use crate::protocol::membership::admission::{Past, Testimony};
use crate::protocol::membership::{Fault, Status};

impl Node {
    /// What this node says about a name to a node that starts under it.
    pub fn testify(&self, name: &str) -> Testimony {
        self.machine.lock().testify(name)
    }

    /// Keeps the node out of the cluster, for this reason.
    pub fn keep_out(&self, fault: Fault) {
        self.machine.lock().keep_out(fault);
    }

    /// What the node is at present, with what its directory remembered at its start.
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

    /// Whether the node has learnt that its strict tables are an older copy, and has to start again.
    pub fn is_strict_outdated(&self) -> bool {
        self.machine.lock().is_strict_outdated()
    }

    /// Adds the tables and reconcilers of another catalog whose names this cluster has never known.
    /// What was deleted here stays deleted.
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
