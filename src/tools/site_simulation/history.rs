//! The clients' writes, from which the invariants derive what a site must contain.
//!
//! Each write has a sequence number, which is also the value that it stores. An item has one write
//! at a time, and none after a write whose outcome is unknown. Its writes are therefore ordered.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::items::{ItemId, ItemState};
use crate::world::EVENTUAL;

/// A put or a delete of one item.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub sequence: u64,
    pub is_delete: bool,
    /// The name of the site that received the write.
    pub site: &'static str,
    /// `None` if the write was not acknowledged, or if a procedure was allowed to lose it.
    pub acknowledged_at: Option<Instant>,
    /// The version of a strict item, which its later writes must exceed. 0 if there is none.
    pub version: u64,
}

impl Write {
    /// Returns whether the item has this write's value, or is deleted if this is a delete.
    fn is_visible_in(&self, state: &ItemState) -> bool {
        if self.is_delete { state.is_deleted } else { state.values.contains(&self.sequence) }
    }
}

/// All writes of a run.
#[derive(Default)]
pub struct History {
    pub writes: BTreeMap<ItemId, Vec<Write>>,
    pub last_sequence: u64,
    /// The items of each transaction since the primary last lost data, by sequence number.
    pub transactions: BTreeMap<u64, Vec<ItemId>>,
    /// Whether a clock step has made recent tombstones look old enough to have been purged.
    pub has_aged_tombstones: bool,
    /// For each site that has replaced its eventual table, the last sequence number before that.
    pub replaced_after: BTreeMap<&'static str, u64>,
}

impl History {
    /// Records the start of a write, and returns its sequence number.
    pub fn begin(&mut self, site: &'static str, items: &[ItemId], is_delete: bool) -> u64 {
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        let write = Write { sequence, is_delete, site, acknowledged_at: None, version: 0 };
        items.iter().for_each(|item| self.writes.entry(*item).or_default().push(write));
        if items.len() > 1 {
            self.transactions.insert(sequence, items.to_vec());
        }
        sequence
    }

    /// Records that an item's latest write was acknowledged.
    pub fn acknowledge(&mut self, item: ItemId, version: u64) {
        let write = self.writes.get_mut(&item).and_then(|writes| writes.last_mut());
        let write = write.expect("the write has begun");
        write.acknowledged_at = Some(Instant::now());
        write.version = version;
    }

    /// Returns the highest version that a client has received for an item.
    pub fn max_version(&self, item: ItemId) -> u64 {
        self.writes[&item].iter().map(|write| write.version).max().unwrap_or(0)
    }

    /// Returns the items of a table that were ever written.
    pub fn items(&self, table: &str) -> Vec<ItemId> {
        self.writes.keys().filter(|item| item.table == table).copied().collect()
    }

    /// Returns each item's last acknowledged write that satisfies `filter`.
    pub fn acknowledged(
        &self,
        table: &str,
        filter: impl Fn(&Write) -> bool,
    ) -> BTreeMap<ItemId, Write> {
        let is_selected = |write: &&Write| write.acknowledged_at.is_some() && filter(write);
        let items = self.writes.iter().filter(|(item, _)| item.table == table);
        items
            .filter_map(|(item, writes)| Some((*item, *writes.iter().rfind(is_selected)?)))
            .collect()
    }

    /// Returns the first write from `sequence` on that `state` reflects. `None` means that the state
    /// is older than that write.
    pub fn first_visible(&self, item: ItemId, sequence: u64, state: &ItemState) -> Option<Write> {
        let mut writes = self.writes[&item].iter().copied();
        writes.find(|write| {
            write.sequence >= sequence
                && (write.is_visible_in(state) || self.is_overridden(item, write, state))
        })
    }

    /// Returns whether `write` is a delete that may have left no tombstone. Replication drops an old
    /// tombstone if the item was created independently: at another site, or in a table that was replaced.
    fn is_overridden(&self, item: ItemId, write: &Write, state: &ItemState) -> bool {
        let replaced_after = self.replaced_after.get(write.site).copied().unwrap_or(0);
        let mut local_writes = self.writes[&item]
            .iter()
            .filter(|other| other.site == write.site && other.sequence > replaced_after);
        self.has_aged_tombstones
            && item.table == EVENTUAL
            && write.is_delete
            && !local_writes.any(|other| other.is_visible_in(state))
    }

    /// Allows the loss of the writes that a site has acknowledged since the given time.
    pub fn allow_loss(&mut self, site: &str, tables: &[&str], since: Instant) {
        let items = self.writes.iter_mut().filter(|(item, _)| tables.contains(&item.table));
        for write in items.flat_map(|(_, writes)| writes).filter(|write| write.site == site) {
            write.acknowledged_at.take_if(|time| *time >= since);
        }
    }

    /// Allows later writes to reuse the versions of lost writes.
    pub fn forget_lost_versions(&mut self) {
        let writes = self.writes.values_mut().flatten();
        writes.filter(|write| write.acknowledged_at.is_none()).for_each(|write| write.version = 0);
    }
}
