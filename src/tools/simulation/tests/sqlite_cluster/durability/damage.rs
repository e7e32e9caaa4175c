//! Corrupts copies of items, and works out from the files which losses that makes unavoidable.

use std::collections::BTreeSet;

use kinfold_simulated_host::Corruption;

use super::Run;
use super::clients::Item;
use crate::{log, pages};

impl Run {
    /// Returns the indexes of the items of which a node's files have an intact copy.
    pub(super) fn intact_items(&self, node: usize) -> BTreeSet<usize> {
        let records = pages::records(&self.hosts.get(node).disk);
        records.iter().filter_map(|record| Item::index_in(&record.bytes)).collect()
    }

    fn primaries(&self, item: &Item) -> Vec<usize> {
        let n = self.tables.get(&item.table).map_or(0, |table| table.n as usize);
        self.preference_lists[item.partition.0 as usize].iter().copied().take(n).collect()
    }

    /// Damages some or all copies of an item, by flipping a bit of the value or zeroing its page.
    pub(super) fn damage_random_item(&mut self, zeroes_page: bool) {
        let index = self.random.below(self.items.len() as u64) as usize;
        for node in self.primaries(&self.items[index]) {
            if !self.random.one_in(3) {
                self.damage_copy(node, index, zeroes_page);
            }
        }
    }

    /// Damages a node's copy of an item, if it has one. Shuts the node down if the copy is in a WAL.
    pub(super) fn damage_copy(&mut self, node: usize, index: usize, zeroes_page: bool) {
        let (host, value) = (self.hosts.get(node), self.items[index].value.clone());
        let locate = || {
            pages::records(&host.disk).into_iter().find_map(|record| {
                Some((record.offset? + pages::find(&record.bytes, &value)? as u64, record.path))
            })
        };
        let location = locate().or_else(|| {
            host.shut_down();
            locate()
        });
        let Some((offset, path)) = location else { return };

        let intact_before = self.intact_items(node);
        let bit = self.random.below(8) as u8;
        host.corrupt(
            &path,
            offset,
            if zeroes_page { Corruption::ZeroPage } else { Corruption::FlipBit(bit) },
        );
        self.has_zeroed_pages |= zeroes_page;
        self.stale_caches.insert(node);

        let intact: Vec<_> = (0..self.sim.len()).map(|node| self.intact_items(node)).collect();
        for &victim in intact_before.difference(&intact[node]) {
            let mut copies = self.primaries(&self.items[victim]);
            copies.retain(|primary| intact[*primary].contains(&victim));
            log(format_args!("{} is left on {copies:?}", self.items[victim]));
            self.items[victim].may_be_lost |= copies.is_empty();
        }
    }

    /// Zeroes every page of a node that still has the key of an item whose row is destroyed.
    pub(super) fn destroy_key(&mut self, node: usize, index: usize) {
        let (host, key) = (self.hosts.get(node), &self.items[index].key);
        host.shut_down();
        for path in pages::database_files(&host.disk) {
            for (number, page) in host.disk.read(&path).chunks(pages::PAGE_BYTES).enumerate() {
                if pages::find(page, key.as_bytes()).is_some() {
                    host.corrupt(&path, (number * pages::PAGE_BYTES) as u64, Corruption::ZeroPage);
                }
            }
        }
    }
}
