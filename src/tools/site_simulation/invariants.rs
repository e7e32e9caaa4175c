//! Compares what the sites report with what they contain.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kinfold_node::metrics::MetricSamples;
use kinfold_replication::memory_source::Server;
use tokio::time::{Instant, sleep};

use crate::history::Write;
use crate::items::{self, Contents, ItemId, ItemState};
use crate::site::{Site, TableStatus, statuses};
use crate::world::{EVENTUAL, World, retry};

/// Maximum interval between checks of the reported lag.
const MAX_MONITOR_INTERVAL_MS: usize = 2_000;
/// How far a lag may be too low, because the nodes' estimates of the cluster time differ.
const LAG_TOLERANCE: Duration = Duration::from_millis(100);
/// Interval between checks for two writable sites. It equals a node's tick.
const WRITABLE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A replicated table that a site reports as failed.
pub type Failure<'a> = (&'a Site, TableStatus);

/// Returns the value of a gauge for a replicated table, or `None` if it has no sample.
fn gauge(server: &Server, name: &str, status: &TableStatus) -> Option<f64> {
    let family =
        server.replicator.metric_families().into_iter().find(|family| family.name == name)?;
    let MetricSamples::Gauge(samples) = family.samples else { return None };
    let labels = [("replication", status.source.clone()), ("table", status.table.clone())];
    samples.into_iter().find(|sample| sample.0 == labels).map(|(_, value)| value)
}

/// Checks that the metrics, on which the alerts depend, agree with a status that was just read.
fn check_metrics(server: &Server, status: &TableStatus) -> Result<()> {
    let failed = gauge(server, "kinfold_replication_failed", status);
    let lag = gauge(server, "kinfold_replication_lag_seconds", status);
    ensure!(
        failed == Some(f64::from(status.state == "failed"))
            && lag == Some(status.lag.as_millis() as f64 / 1e3),
        "the metrics have failed = {failed:?} and lag = {lag:?}, but the status is {status:?}"
    );
    Ok(())
}

impl World {
    /// Checks the status of random nodes. Returns only if an invariant is violated.
    pub async fn run_monitor(&self) -> Result<()> {
        loop {
            self.sleep_up_to(MAX_MONITOR_INTERVAL_MS).await;
            for site in &self.sites {
                site.cluster.borrow_mut().restart_outdated_nodes();
                self.check_lag(site).await?;
            }
        }
    }

    /// Checks that a random table that is `following` has all writes that are older than its lag.
    /// Does nothing if the site is unavailable.
    async fn check_lag(&self, site: &Site) -> Result<()> {
        let Ok(server) = site.server() else { return Ok(()) };
        let mut statuses = statuses(&server).await.unwrap_or_default();
        statuses.retain(|status| status.state == "following");
        if statuses.is_empty() || site.is_recovering.get() {
            return Ok(());
        }
        let status = self.random.pick(&statuses);

        let is_older = |time: Instant| time.elapsed() > status.lag + LAG_TOLERANCE;
        let expected = self.history.borrow().acknowledged(&status.table, |write| {
            write.site == status.source && write.acknowledged_at.is_some_and(is_older)
        });
        let read = items::read(&server.node, &status.table, expected.keys().copied().collect());
        for (item, state) in read.await.unwrap_or_default() {
            self.check_has_write(item, &expected[&item], &state)
                .with_context(|| format!("{site} reports too low a lag in {status:?}"))?;
        }
        Ok(())
    }

    fn check_has_write(&self, item: ItemId, write: &Write, state: &ItemState) -> Result<()> {
        let Write { sequence, version, .. } = *write;
        let visible = self.history.borrow().first_visible(item, sequence, state);
        ensure!(visible.is_some(), "{item:?} lacks write {sequence}, and is {state:?}");
        ensure!(
            state.is_deleted || state.version >= version,
            "the version of {item:?} went from {version} to {}",
            state.version
        );
        Ok(())
    }

    /// Checks that a site has every acknowledged write that no procedure was allowed to lose.
    pub async fn check_durability(&self, site: &Site, tables: &[&str]) -> Result<()> {
        for table in tables {
            let expected = self.history.borrow().acknowledged(table, |_| true);
            let contents = self.contents(site, &[table]).await?;
            for (item, write) in expected {
                self.check_has_write(item, &write, &contents[&item])
                    .with_context(|| format!("{site} lost an acknowledged write"))?;
            }
        }
        Ok(())
    }

    /// Checks that a site to which no client writes has each transaction entirely or not at all.
    pub async fn check_atomicity(&self, site: &Site) -> Result<()> {
        let transactions = self.history.borrow().transactions.clone();
        let contents = self.contents(site, self.strict_tables).await?;
        for (sequence, items) in transactions {
            let (applied, missing): (Vec<ItemId>, Vec<ItemId>) =
                items.iter().partition(|item| contents[item].values.contains(&sequence));
            ensure!(
                applied.is_empty() || missing.is_empty(),
                "{site} has transaction {sequence} in {applied:?}, but not in {missing:?}"
            );
        }
        Ok(())
    }

    /// Runs `procedure`, and fails as soon as two sites accept writes to the same strict table.
    pub async fn with_one_primary<T>(
        &self,
        procedure: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let watch = async {
            loop {
                for table in self.strict_tables {
                    let writable = self.sites.iter().filter(|site| site.writable_nodes(table) > 0);
                    let names: Vec<_> = writable.map(|site| site.name).collect();
                    ensure!(names.len() <= 1, "{table} is writable at {names:?}");
                }
                sleep(WRITABLE_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            violation = watch => violation,
            result = Box::pin(procedure) => result,
        }
    }

    /// Checks that a site has the same values and versions as the primary.
    pub async fn check_equal(&self, site: &Site, tables: &[&str]) -> Result<()> {
        let primary = self.primary();
        let expected = self.contents(primary, tables).await?;
        for (item, state) in self.contents(site, tables).await? {
            let expected = &expected[&item];
            ensure!(
                state == *expected,
                "{item:?} is {state:?} at {site}, but {expected:?} at {primary}"
            );
        }
        Ok(())
    }

    /// Waits until every replicated table has either converged or failed, and returns the failures.
    /// The clients must be stopped.
    pub async fn wait_until_converged_or_failed(&self) -> Result<Vec<Failure<'_>>> {
        let stopped_at = Instant::now();
        let wait = retry(async || {
            let mut tables = Vec::new();
            for site in &self.sites {
                let statuses = final_statuses(site, stopped_at).await?;
                tables.extend(statuses.into_iter().map(|status| (site, status)));
            }
            let (failures, following): (Vec<_>, Vec<_>) =
                tables.into_iter().partition(|(_, status)| status.state == "failed");

            for (site, status) in following.iter().filter(|(_, status)| status.table != EVENTUAL) {
                self.check_equal(site, &[&status.table]).await?;
            }
            // The eventual table converges only if all of its links work.
            if failures.iter().all(|(_, status)| status.table != EVENTUAL) {
                for site in self.others(self.primary()) {
                    self.check_equal(site, &[EVENTUAL]).await?;
                }
            }
            Ok(failures)
        });
        wait.await.context("the sites neither converge nor report a failure")
    }

    /// Returns the items and sequence numbers of the puts that `standby` has and `primary` has lost.
    pub fn only_copies(&self, standby: &Contents, primary: &Contents) -> Vec<(ItemId, u64)> {
        let history = self.history.borrow();
        let puts = standby.iter().filter_map(|(item, state)| Some((*item, *state.values.first()?)));
        puts.filter(|(item, put)| history.first_visible(*item, *put, &primary[item]).is_none())
            .collect()
    }

    /// Checks that no write after `last_sequence` has replaced the only copy of a put.
    pub async fn check_preserved(
        &self,
        site: &Site,
        puts: &[(ItemId, u64)],
        last_sequence: u64,
    ) -> Result<()> {
        let contents = self.contents(site, self.strict_tables).await?;
        for (item, put) in puts {
            let visible = self.history.borrow().first_visible(*item, *put, &contents[item]);
            ensure!(
                visible.is_some_and(|write| write.sequence <= last_sequence),
                "{site} overwrote the only copy of write {put} to {item:?} without confirmation"
            );
        }
        Ok(())
    }
}

/// Returns a site's statuses if all nodes agree that each table has failed or has reached `time`.
async fn final_statuses(site: &Site, time: Instant) -> Result<Vec<TableStatus>> {
    let agreed = site.statuses().await?;
    for server in site.servers.running() {
        let statuses = statuses(&server).await?;
        for status in &statuses {
            check_metrics(&server, status)?;
            if status.state != "failed" && !status.has_reached(time) {
                bail!("{site} reports {status:?}");
            }
        }
        let states = statuses.iter().map(|status| &status.state);
        ensure!(
            states.eq(agreed.iter().map(|status| &status.state)),
            "the nodes of {site} disagree"
        );
    }
    Ok(agreed)
}
