//! Inspects the disks, to verify the status that the operator has seen.

use kinfold_causality::id::{ItemKey, Partition, RingPosition};
use kinfold_strict::storage::StrictStoreReply;

use super::clients::Item;
use super::progress::CopyState;
use super::{Operator, Outcome, uploaded_module};
use crate::disk::read_sibling_set;

impl Operator {
    /// Records which items the next step must leave fully replicated.
    pub(super) fn record_replicated_items(&mut self) {
        let observer = self.sim.members()[0];
        let items = &self.clients.items;
        self.replicated_items = (0..items.len())
            .filter(|&index| self.check_item(observer, &items[index]).is_ok())
            .collect();
    }

    /// Checks that the recorded items and the uploaded module are fully replicated.
    pub(super) fn check_replicas(&self, observer: usize) -> Outcome {
        for &index in &self.replicated_items {
            self.check_item(observer, &self.clients.items[index])?;
        }
        let stored_modules = &self.sim.nodes[observer].disk.stored_modules;
        let ring = self.sim.machine(observer).and_then(|machine| machine.ring());
        let holds_data =
            ring.is_some_and(|ring| ring.layout().nodes().contains(&self.sim.node_id(observer)));
        if holds_data && !stored_modules.contains(&uploaded_module()) {
            return Err("it lacks the uploaded module".to_owned());
        }
        Ok(())
    }

    /// Returns which running nodes store each of the clients' first `item_count` items.
    pub(super) fn copy_states(&self, item_count: usize) -> Vec<CopyState> {
        let mut states = Vec::new();
        for (item_index, item) in self.clients.items[..item_count].iter().enumerate() {
            let Some(location) = self.sim.locate_item(item.table, item.key.as_bytes()) else {
                continue;
            };
            for node in (0..self.sim.len()).filter(|&node| self.sim.machine(node).is_some()) {
                let is_stored = self.is_stored(node, item, &location);
                states.push(CopyState { node, item_index, is_stored });
            }
        }
        states
    }

    fn is_stored(&self, node: usize, item: &Item, location: &(Partition, ItemKey)) -> bool {
        if item.table == crate::strict::TABLE {
            let reply = self.sim.read_strict_item(node, location);
            return matches!(reply, Some(StrictStoreReply::Item { item: Some(_), .. }));
        }
        read_sibling_set(&self.sim.nodes[node].disk, location.0, &location.1)
            .is_ok_and(|set| set.has_versions())
    }

    /// Checks that an item has as many replicas as it should. In an eventual table, only the
    /// primaries from which `observer` reads count.
    fn check_item(&self, observer: usize, item: &Item) -> Outcome {
        let sim = &self.sim;
        let machine = sim.machine(observer).ok_or("it is down")?;
        let table = machine.tables().get(item.table).ok_or("it lacks a table")?;
        let ring = machine.read_ring().ok_or("it has no layout")?;
        let partition = ring.partition(RingPosition::from_key(item.table, item.key.as_bytes()));
        let location = (partition, ItemKey::new(table.id, item.key.as_bytes(), None));
        let n = table.definition.n as usize;
        let is_replica = |&node: &usize| {
            let may_be_read = table.definition.is_strict()
                || ring.primaries(partition, n).contains(&sim.node_id(node));
            may_be_read && self.is_stored(node, item, &location)
        };
        let replicas: Vec<usize> = sim.members().into_iter().filter(is_replica).collect();
        if replicas.len() < n.min(sim.members().len()) {
            return Err(format!("{item}, with n = {n}, is only on the nodes {replicas:?}"));
        }
        Ok(())
    }
}
