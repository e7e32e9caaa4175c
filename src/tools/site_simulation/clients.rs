//! The clients, which keep writing while the operator works.

use anyhow::{Result, ensure};

use crate::items::{self, ItemId};
use crate::plan::Random;
use crate::site::Site;
use crate::world::{EVENTUAL, World};

/// Maximum pause between a client's writes. A few writes fall into every round of replication.
const MAX_PAUSE_MS: usize = 400;

/// The sets of items that a client may write again. The items of a set are always written together.
#[derive(Default)]
struct WorkingSet {
    sets: Vec<Vec<ItemId>>,
    last_key: u32,
}

impl WorkingSet {
    /// Removes a set, or creates one with an item in each of `tables`. New items keep later writes
    /// from hiding every skipped one.
    fn take(&mut self, random: &Random, tables: &[&'static str]) -> Vec<ItemId> {
        if !self.sets.is_empty() && !random.one_in(4) {
            return self.sets.swap_remove(random.below(self.sets.len()));
        }
        let items = tables.iter().map(|table| {
            self.last_key += 1;
            ItemId { table, key: self.last_key }
        });
        items.collect()
    }
}

impl World {
    /// Puts, deletes and runs transactions at the primary. Returns only if a version decreases.
    pub async fn run_strict_client(&self) -> Result<()> {
        let mut working_set = WorkingSet::default();
        loop {
            self.sleep_up_to(MAX_PAUSE_MS).await;
            let _running = self.client_gate.read().await;
            let count = self.random.pick(&[1, 1, 2, 3]);
            let tables: Vec<_> = (0..count).map(|_| self.random.pick(self.strict_tables)).collect();
            self.write(self.primary(), &tables, &mut working_set).await?;
        }
    }

    /// Puts and deletes items of the eventual table at all sites.
    pub async fn run_eventual_client(&self) -> Result<()> {
        let mut working_set = WorkingSet::default();
        loop {
            self.sleep_up_to(MAX_PAUSE_MS).await;
            let _running = self.client_gate.read().await;
            let site = &self.sites[self.random.below(self.sites.len())];
            self.write(site, &[EVENTUAL], &mut working_set).await?;
        }
    }

    async fn write(
        &self,
        site: &Site,
        tables: &[&'static str],
        working_set: &mut WorkingSet,
    ) -> Result<()> {
        let Ok(node) = site.server().map(|server| server.node) else { return Ok(()) };
        let items = working_set.take(&self.random, tables);
        let is_writable = || items.iter().all(|item| items::is_writable(&node, item.table));
        if !is_writable() {
            working_set.sets.push(items);
            return Ok(());
        }

        let is_delete = items.len() == 1 && self.random.one_in(5);
        let sequence = self.history.borrow_mut().begin(site.name, &items, is_delete);
        let value = (!is_delete).then_some(sequence);
        let result = match items[0].table {
            EVENTUAL => items::write_eventual(&node, items[0], value).await.map(|()| vec![0]),
            _ => items::write_strict(&node, &items, value).await,
        };
        let action = if is_delete { "delete" } else { "put" };
        let description = format!("write {sequence} at {site}: {action} {items:?}");
        // Like the API, do not acknowledge a write to a table that has become read-only.
        let Some(versions) = result.ok().filter(|_| is_writable()) else {
            self.trace(format_args!("{description}, outcome unknown"));
            return Ok(());
        };
        self.trace(format_args!("{description}, versions {versions:?}"));

        let mut history = self.history.borrow_mut();
        for (item, version) in items.iter().zip(versions) {
            let previous = history.max_version(*item);
            ensure!(
                version == 0 || version > previous,
                "the version of {item:?} went from {previous} to {version} at {site}"
            );
            history.acknowledge(*item, version);
        }
        working_set.sets.push(items);
        Ok(())
    }
}
