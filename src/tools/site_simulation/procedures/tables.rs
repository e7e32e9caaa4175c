//! Procedures that drop, restore or change a replicated table.

use anyhow::{Result, ensure};
use kinfold_strict::request::RequestKind;
use tokio::time::Instant;

use crate::items;
use crate::site::Site;
use crate::world::{EVENTUAL, RETENTION_MS, World, retry};

impl World {
    /// Drops a table that the site can copy again from another one.
    pub(super) async fn drop_table(&self, site: &Site) -> Result<()> {
        let table = if site == self.primary() { EVENTUAL } else { self.random.pick(self.tables) };
        self.trace(format_args!("{site} deletes {table}"));
        site.delete_table(table).await?;
        self.history.borrow_mut().allow_loss(site.name, &[table], self.converged_at.get());
        self.apply_remedies().await
    }

    /// Backs up a strict table at the primary, and later replaces the table with the backup.
    pub(super) async fn restore_strict_table(&self) -> Result<()> {
        let site = self.primary();
        let node = site.server()?.node;
        let table = self.random.pick(self.strict_tables);
        let definition = site.definition(table)?;
        let backed_up_at = Instant::now();
        let ids = self.history.borrow().items(table);
        let backup = retry(async || items::read_strict(&node, &ids).await).await?;
        self.let_clients_write().await;

        let stopped = self.client_gate.write().await;
        self.trace(format_args!("{site} deletes and restores {table}"));
        self.history.borrow_mut().allow_loss(site.name, &[table], backed_up_at);
        self.history.borrow_mut().transactions.clear();
        site.delete_table(table).await?;
        site.create_table(table, definition).await?;
        let keeps_version = node.catalog().is_first_generation(table);
        let requests = ids.into_iter().zip(backup).filter_map(|(id, item)| {
            let restore = RequestKind::Restore { item: Box::new(item?), keeps_version };
            Some(items::strict_request(&node, id, restore))
        });
        let requests: Vec<_> = requests.collect::<Result<_>>()?;
        retry(async || Ok(node.strict().request_all(requests.clone(), Some).await?)).await?;

        for (item, state) in self.contents(site, &[table]).await? {
            let previous = self.history.borrow().max_version(item);
            ensure!(
                state.is_deleted || state.version >= previous,
                "the restore changed the version of {item:?} from {previous} to {}",
                state.version
            );
        }
        drop(stopped);
        self.apply_remedies().await
    }

    /// Replaces the eventual table with an earlier backup. All sites must end up with that backup.
    pub(super) async fn restore_eventual_table(&self, site: &Site) -> Result<()> {
        let node = site.server()?.node;
        let definition = site.definition(EVENTUAL)?;
        let ids = self.history.borrow().items(EVENTUAL);
        let backup = retry(async || items::read_eventual(&node, &ids).await).await?;
        self.let_clients_write().await;

        let _stopped = self.client_gate.write().await;
        self.trace(format_args!("{site} deletes and restores {EVENTUAL}"));
        for site in &self.sites {
            self.history.borrow_mut().allow_loss(site.name, &[EVENTUAL], self.converged_at.get());
        }
        site.delete_table(EVENTUAL).await?;
        site.create_table(EVENTUAL, definition).await?;
        for (item, set) in ids.into_iter().zip(&backup).filter(|(_, set)| !set.is_absent()) {
            retry(async || items::restore_eventual(&node, item, set).await).await?;
        }
        let restored = self.contents(site, &[EVENTUAL]).await?;

        self.heal_links();
        self.apply_restore_remedy(site).await?;
        self.wait_until_converged_or_failed().await?;
        ensure!(
            self.contents(site, &[EVENTUAL]).await? == restored,
            "the remedy undid the restore"
        );
        Ok(())
    }

    /// Changes the TTL of a strict table at one site. The standbys that now differ from the primary
    /// must report that, until they copy its settings.
    pub(super) async fn change_settings(&self, site: &Site) -> Result<()> {
        let primary = self.primary();
        let table = self.random.pick(self.strict_tables);
        self.trace(format_args!("{site} changes the TTL of {table}"));
        site.edit_table(table, |table| {
            table.expire_after = table.expire_after.xor(Some(RETENTION_MS))
        })
        .await?;
        self.heal_links();

        for standby in self.others(primary).filter(|standby| site == primary || site == *standby) {
            let differing_tables = async || -> Result<Vec<String>> {
                let statuses = standby.statuses().await?.into_iter();
                Ok(statuses
                    .filter(|status| status.has_differences)
                    .map(|status| status.table)
                    .collect())
            };
            retry(async || {
                ensure!(
                    differing_tables().await? == [table],
                    "{standby} does not report that only {table} differs"
                );
                Ok(())
            })
            .await?;

            standby.sync_settings(primary.name).await?;
            retry(async || {
                let ttl = standby.definition(table)?.expire_after;
                ensure!(
                    ttl == primary.definition(table)?.expire_after,
                    "{standby} did not copy the TTL"
                );
                ensure!(
                    differing_tables().await?.is_empty(),
                    "{standby} still reports differences"
                );
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}
