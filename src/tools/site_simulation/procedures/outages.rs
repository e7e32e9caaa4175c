//! Procedures that interrupt replication without losing data.

use std::time::Duration;

use anyhow::{Result, ensure};
use kinfold_protocol::changes::TOMBSTONE_EXTRA_RETENTION_MS;
use kinfold_replication::memory_source::Traffic;
use tokio::time::sleep;

use crate::site::Site;
use crate::world::{ALL_TRAFFIC, EVENTUAL, RETENTION_MS, World};

/// The shortest retention that a table can have.
const SHORT_RETENTION: Duration = Duration::from_secs(60);
/// Time within which a worker learns its source's retention.
const RETENTION_REFRESH: Duration = Duration::from_secs(12);
/// Time within which a worker stores the progress that it has reported.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(3);

impl World {
    /// Pauses and resumes the replications into a site.
    pub(super) async fn pause(&self, site: &Site) -> Result<()> {
        for source in self.others(site) {
            site.set_paused(source.name, true).await?;
        }
        self.let_clients_write().await;
        for status in site.statuses().await? {
            ensure!(status.state == "paused", "{site} reports {status:?} during a pause");
        }
        for source in self.others(site) {
            site.set_paused(source.name, false).await?;
        }
        Ok(())
    }

    /// Makes some or all of a site's requests to its sources fail.
    pub(super) async fn cut_link(&self, site: &Site) -> Result<()> {
        for source in self.others(site) {
            let traffic = self.random.pick(&[ALL_TRAFFIC, &[Traffic::Items], &[Traffic::Metadata]]);
            self.trace(format_args!("requests from {site} to {source} fail"));
            site.links[source.name].fail(traffic);
            self.let_clients_write().await;
        }
        Ok(())
    }

    /// Crashes and restarts one node or all nodes of a site.
    pub(super) async fn crash(&self, site: &Site) -> Result<()> {
        let node = self.random.below(site.size);
        let nodes = self.random.pick(&[node..node + 1, 0..site.size]);
        self.trace(format_args!("the nodes {nodes:?} of {site} crash"));
        site.kill(nodes.clone());
        self.let_clients_write().await;
        site.restart(nodes);
        site.wait_until_healthy().await
    }

    /// Steps a site's clocks, and later corrects them. An outage may follow, in which the lag has to
    /// grow.
    pub(super) async fn step_clock(&self, site: &Site, step_ms: i64) -> Result<()> {
        self.history.borrow_mut().has_aged_tombstones |=
            step_ms.unsigned_abs() > TOMBSTONE_EXTRA_RETENTION_MS;
        for delta_ms in [step_ms, -step_ms] {
            self.trace(format_args!("the clocks of {site} step by {delta_ms} ms"));
            site.clock.step_ms(delta_ms);
            if self.random.one_in(3) {
                self.isolate(site);
            }
            self.let_clients_write().await;
            self.sleep_up_to(8_000).await;
        }
        Ok(())
    }

    /// Raises the retention during an outage that outlasts the previous one.
    pub(super) async fn raise_retention(&self, site: &Site) -> Result<()> {
        self.isolate_with_short_retention(site).await?;
        self.set_retention(RETENTION_MS).await?;
        self.outlast_short_retention().await;
        Ok(())
    }

    /// Lets an outage outlast the retention.
    pub(super) async fn exceed_retention(&self, site: &Site) -> Result<()> {
        self.isolate_with_short_retention(site).await?;
        self.outlast_short_retention().await;
        self.apply_remedies().await?;
        self.set_retention(RETENTION_MS).await?;
        sleep(RETENTION_REFRESH).await;
        Ok(())
    }

    async fn isolate_with_short_retention(&self, site: &Site) -> Result<()> {
        // A checkpoint from before the previous outage could be outside the short retention.
        sleep(CHECKPOINT_DELAY).await;
        self.set_retention(SHORT_RETENTION.as_millis() as u64).await?;
        sleep(RETENTION_REFRESH).await;
        self.isolate(site);
        self.let_clients_write().await;
        Ok(())
    }

    async fn outlast_short_retention(&self) {
        // More writes would only slow the run down, and replace those that are about to expire.
        let _stopped = self.client_gate.write().await;
        sleep(SHORT_RETENTION + RETENTION_REFRESH).await;
    }

    async fn set_retention(&self, retention_ms: u64) -> Result<()> {
        self.trace(format_args!("all sites set the retention to {retention_ms} ms"));
        for site in &self.sites {
            site.edit_table(EVENTUAL, |table| table.changes = Some(retention_ms)).await?;
            for table in self.strict_tables {
                site.edit_table(table, |table| table.history = Some(retention_ms)).await?;
            }
        }
        Ok(())
    }
}
