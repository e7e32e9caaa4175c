//! Follows the advice in the error of a failed replication.
//!
//! The remedy is chosen from the message's text, as an operator would choose it, because the text
//! is what is being tested.

use anyhow::{Context, Result, bail, ensure};
use kinfold_replication::Error;

use crate::items;
use crate::site::{Site, TableStatus};
use crate::world::{EVENTUAL, World, retry};

/// Maximum number of remedies in a row. Three sites have 12 replicated tables at most.
const MAX_REMEDIES: usize = 12;

impl World {
    /// Restores the links, and applies remedies until no replication reports a failure.
    pub async fn apply_remedies(&self) -> Result<()> {
        self.heal_links();
        let mut remedies = 0;
        loop {
            self.let_clients_write().await;
            let stopped = self.client_gate.write().await;
            let failures = self.wait_until_converged_or_failed().await?;
            drop(stopped);

            // A table that is missing at one site must exist before others can replicate from it.
            let first =
                failures.iter().min_by_key(|(site, status)| site.definition(&status.table).is_ok());
            let Some((site, status)) = first else { return Ok(()) };
            let failure = format!("{site} reports {status:?}");
            self.trace(&failure);
            ensure!(remedies < MAX_REMEDIES, "the remedies have no effect: {failure}");
            let name = self.apply_remedy(site, status).await.context(failure)?;
            self.count_remedy(name);
            remedies += 1;
        }
    }

    /// Follows the advice for an eventual table that `restored` has replaced with a backup. The clients
    /// must be stopped.
    pub async fn apply_restore_remedy(&self, restored: &Site) -> Result<()> {
        let command = format!("`kinfold replication resync {restored} --table {EVENTUAL}`");
        let failures = self.wait_until_converged_or_failed().await?;
        for site in self.others(restored) {
            let advice = failures
                .iter()
                .find(|(other, status)| *other == site && status.error.contains(&command));
            let (_, status) =
                advice.with_context(|| format!("{site} does not advise {command}"))?;
            self.resync(site, status, &[EVENTUAL.to_owned()]).await?;
            self.count_remedy("resync-table");
        }
        for site in &self.sites {
            self.add_replications(site).await?;
        }
        Ok(())
    }

    fn count_remedy(&self, name: &'static str) {
        *self.report.borrow_mut().remedies.entry(name).or_default() += 1;
    }

    /// Applies the remedy that an error names, and returns its name in reports.
    async fn apply_remedy(&self, site: &Site, status: &TableStatus) -> Result<&'static str> {
        let source = self.sites.iter().find(|site| site.name == status.source).expect("a site");
        let says = |advice: &str| status.error.contains(advice);
        let table = &status.table;
        // The operator knows whether another site has been promoted in place of the source.
        let has_moved = table != EVENTUAL && source != self.primary();
        if has_moved && (says("delete this standby") || says("delete the standby")) {
            self.replace_with_standby(site).await?;
            Ok("replace-standby")
        } else if says(&format!("run `kinfold replication resync {source}`")) {
            self.resync(site, status, &[]).await?;
            Ok("resync")
        } else if says(&format!("`kinfold replication resync {source} --table {table}`"))
            && !says("if it was restored")
        {
            self.resync(site, status, std::slice::from_ref(table)).await?;
            Ok("resync-table")
        } else if says(&format!("run `kinfold table set {table} --read-only false`")) {
            source.make_writable(table).await?;
            Ok("make-writable")
        } else if says("add the replication again") {
            self.add_replication(site, source).await?;
            Ok("add-again")
        } else {
            bail!("the error names no remedy")
        }
    }

    /// Runs `replication resync`, which must not drop the failed table without confirmation.
    async fn resync(&self, site: &Site, status: &TableStatus, tables: &[String]) -> Result<()> {
        if site.definition(&status.table).is_ok() {
            let table_id = || anyhow::Ok(items::table(&site.server()?.node, &status.table)?.id);
            let before = table_id()?;
            let result = site.resync(&status.source, tables, false).await;
            let error = result.as_ref().err().and_then(anyhow::Error::downcast_ref);
            ensure!(
                matches!(error, Some(Error::NeedsConfirm(_))),
                "an unconfirmed resync returned {result:?}"
            );
            ensure!(table_id()? == before, "an unconfirmed resync replaced the table");
        }
        self.trace(format_args!("{site} resynchronizes from {}", status.source));
        retry(async || site.resync(&status.source, tables, true).await).await?;
        if tables.iter().any(|table| table == EVENTUAL) {
            let history = &mut *self.history.borrow_mut();
            history.replaced_after.insert(site.name, history.last_sequence);
        }
        Ok(())
    }
}
