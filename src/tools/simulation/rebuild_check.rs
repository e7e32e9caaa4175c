//! Checks that a wiped node has its data back at the moment when it reports that it is synced.
//!
//! The checks at the end of a run cannot see a skipped rebuild, because anti-entropy and read repair
//! have filled the node by then.

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::effect::StoreError;

use crate::Simulation;
use crate::coverage::Check;
use crate::disk::read_sibling_set;

/// A row that was on a disk when it was wiped.
pub(super) struct LostRow {
    partition: Partition,
    key: ItemKey,
    set: SiblingSet,
    replication_factor: usize,
}

impl Simulation {
    /// Kills a running node and erases its disk. Its next rebuild must restore every row that was
    /// fully replicated.
    pub fn lose_disk(&mut self, node: usize) {
        let tables = self.machine(node).expect("the node is up").tables();
        let rows = self.nodes[node].disk.rows().unwrap_or_default().into_iter();
        let rows = rows.filter_map(|(partition, key, row)| {
            let table = tables.values().find(|table| table.id == key.table())?;
            let replication_factor = table.definition.n as usize;
            Some(LostRow { partition, key, set: row.set, replication_factor })
        });
        let lost_rows = rows.filter(|row| self.must_restore(node, row)).collect();
        self.crash(node);
        self.wipe_disk(node);
        self.nodes[node].lost_rows = lost_rows;
    }

    /// Returns whether `node` is a primary of the row, and all other primaries store the row.
    fn must_restore(&self, node: usize, row: &LostRow) -> bool {
        let Some(ring) = self.machine(node).and_then(|machine| machine.read_ring()) else {
            return false;
        };
        let primaries = ring.primaries(row.partition, row.replication_factor);
        let mut peers =
            (0..self.len()).filter(|&peer| peer != node && primaries.contains(&self.node_id(peer)));
        row.set.has_versions()
            && primaries.len() > 1
            && primaries.contains(&self.node_id(node))
            && peers.all(|peer| self.stored_copy(peer, row) == row.set)
    }

    fn stored_copy(&self, node: usize, row: &LostRow) -> SiblingSet {
        read_sibling_set(&self.nodes[node].disk, row.partition, &row.key).unwrap_or_default()
    }

    /// Reports a violation if the node has just finished a rebuild without one of its lost rows.
    pub(super) fn check_rebuild(&mut self, node: usize) {
        let is_synced = self.machine(node).is_some_and(|machine| {
            machine.membership().local_member().layout_synced > 0
                && !machine.membership().has_bootstrapped()
        });
        if !is_synced {
            return;
        }
        for row in std::mem::take(&mut self.nodes[node].lost_rows) {
            if !self.must_restore(node, &row) {
                continue;
            }
            self.coverage.record(Check::Rebuild);
            let copy = read_sibling_set(&self.nodes[node].disk, row.partition, &row.key);
            // An I/O error means that the node is crashing.
            if !matches!(copy, Err(StoreError::Io(_))) && copy.unwrap_or_default().is_empty() {
                self.report_violation(1, Some(&row.key), || {
                    format!("n{node} reports that it is rebuilt, but lacks {:?}", row.key)
                });
            }
        }
    }
}
