//! Migrates the items of a strict table after its module has changed.
//!
//! The job requests a migration of each item from the item's Raft leader, which converts the state,
//! renders the view and updates the indexes. A record per table counts the completed partitions, so
//! that any node can report the progress and the result.
//!
//! Guarantees: a partition is scanned only after its leader has switched to the new version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::Table;
use kinfold_node::strict_client::{
    PageOptions, Pager, SystemRecord, SystemTable, background_request, table_request,
};
use kinfold_strict::request::{Item, Rejection, RequestKind, Response, ScanProjection};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Cluster, JobProgress, Policy, Step, TableJob};

/// Number of items migrated per step: a small part of a sandbox's queue, which clients share.
const BATCH_SIZE: usize = 64;
/// Timeout for reading the progress. Short, because modules must be listable without a quorum.
const PROGRESS_TIMEOUT_MS: u64 = 1_000;

/// The progress of a table's migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MigrationProgress {
    pub partitions_done: u32,
    /// Number of items processed, including those that were up to date or failed.
    pub items: u64,
    /// Number of items that could not be migrated. They keep their state and view.
    pub failed_items: u64,
}

impl MigrationProgress {
    /// Decodes a table's record. The progress is zero if the record is for another deployment.
    fn decode(record: Option<&Item>, deployment_id: &str) -> Self {
        let document =
            record.and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
        let document = document.filter(|document| document["deployment"] == deployment_id);
        document.and_then(|document| serde_json::from_value(document).ok()).unwrap_or_default()
    }

    fn encode(self, deployment_id: &str) -> String {
        let mut document = json!(self);
        document["deployment"] = deployment_id.into();
        document.to_string()
    }
}

/// The state of a table's latest migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MigrationStatus {
    /// The table is a standby or being restored, or some nodes run a release without migrations.
    Waiting,
    Running(MigrationProgress),
    Done(MigrationProgress),
    /// The Raft group that stores the progress did not respond.
    Unknown,
}

/// The position of the job.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ModuleMigration {
    deployment_id: Option<String>,
    progress: MigrationProgress,
    /// The scan of the next partitions, and their number.
    scan: Option<(Pager, u32)>,
}

impl TableJob for ModuleMigration {
    const NAME: &'static str = "module_migration";
    // The delay lets the nodes load the new version, and lets operations that were in flight commit.
    const POLICY: Policy =
        Policy { throttle_factor: 1, start_delay: Duration::from_secs(1), ..Policy::DEFAULT };

    fn revision(cluster: &Cluster, table: &Table) -> Option<String> {
        cluster
            .catalog()
            .deployment_id(table)
            .filter(|_| table.definition.restoring.is_none() && table.definition.standby.is_none())
    }

    async fn step(&mut self, cluster: &Cluster, table: &Table) -> anyhow::Result<Step> {
        let module = table.module.as_ref().context("the table has no module")?;
        let (strict, migrate) =
            (cluster.strict(), RequestKind::Migrate { module_digest: module.digest.0 });
        let (pager, width) = match &mut self.scan {
            Some(scan) => scan,
            None => {
                self.sync_record(cluster, table).await?;
                let groups =
                    (self.progress.partitions_done..cluster.partition_count()).map(Partition);
                let mut pager = Pager::for_table(table.id, groups);
                if pager.is_done() {
                    return Ok(Step::Done);
                }
                let width = cluster.batch_options(table, &pager, BATCH_SIZE).groups;
                pager.pending.truncate(width);
                // A leader that still uses the old version could create items behind the scan.
                let probes = pager
                    .pending
                    .iter()
                    .map(|(group, _)| table_request(table.id, *group, migrate.clone()));
                for response in strict.execute(probes.collect()).await {
                    item_failure(response)?;
                }
                self.scan.insert((pager, width as u32))
            }
        };
        let options = cluster.batch_options(table, pager, BATCH_SIZE);
        let mut requests = Vec::new();
        for page in pager
            .next(strict, PageOptions { projection: ScanProjection::Metadata, ..options })
            .await?
        {
            let keys = page.items.into_iter().map(|(key, _)| key);
            requests.extend(keys.map(|key| background_request(page.group, key, migrate.clone())));
        }
        for response in strict.execute(requests).await {
            self.progress.items += 1;
            if let Some(error) = item_failure(response)? {
                if self.progress.failed_items == 0 {
                    tracing::warn!(table = %table.name, %error, "failed to migrate an item; `kinfold reconciler list` counts further failures");
                }
                self.progress.failed_items += 1;
            }
        }
        if pager.is_done() {
            self.progress.partitions_done += *width;
            self.scan = None;
        }
        Ok(Step::Continue)
    }

    fn progress(&self, cluster: &Cluster, _: &Table) -> Option<JobProgress> {
        Some(JobProgress {
            done: self.progress.partitions_done.into(),
            total: cluster.partition_count().into(),
        })
    }
}

impl ModuleMigration {
    /// Stores the progress in the table's record, or takes it from there if the record is ahead.
    async fn sync_record(&mut self, cluster: &Cluster, table: &Table) -> anyhow::Result<()> {
        let current_id = cluster.catalog().deployment_id(table).context("the table has changed")?;
        let deployment_id = self.deployment_id.get_or_insert(current_id);
        let record = progress_record(cluster, table);
        let item = record.get().await?;
        let stored = MigrationProgress::decode(item.as_ref(), deployment_id);
        if stored.partitions_done >= self.progress.partitions_done {
            self.progress = stored;
            return Ok(());
        }
        let value = self.progress.encode(deployment_id).into();
        let version = record.compare_and_set(item.map(|item| item.version), value).await?;
        version.context("another node runs the same migration")?;
        if self.progress.partitions_done == cluster.partition_count() {
            let MigrationProgress { items, failed_items, .. } = self.progress;
            tracing::info!(table = %table.name, items, failed_items, "module migration finished");
        }
        Ok(())
    }
}

/// Returns why an item cannot be migrated, or `None` if it is now up to date. Fails if the request
/// must be retried.
fn item_failure(response: Response) -> Result<Option<Rejection>, Rejection> {
    match response {
        Response::Rejected(
            rejection @ (Rejection::ModuleFailed(_) | Rejection::ValueRejected(_)),
        ) => Ok(Some(rejection)),
        Response::Rejected(rejection) => Err(rejection),
        _ => Ok(None),
    }
}

fn progress_record<'a>(cluster: &'a Cluster, table: &Table) -> SystemRecord<'a> {
    cluster.strict().record(SystemTable::Migrations, &*table.name)
}

/// Returns the latest migration of each strict table whose module may have changed, by table name.
/// The result is the same on every node.
pub async fn migration_statuses(cluster: &Cluster) -> BTreeMap<Arc<str>, MigrationStatus> {
    let (catalog, tables) = (cluster.catalog(), cluster.tables());
    let deployments: Vec<(String, &Arc<Table>)> =
        tables.values().filter_map(|table| Some((catalog.deployment_id(table)?, table))).collect();
    let requests = deployments.iter().map(|(_, table)| {
        progress_record(cluster, table)
            .with_timeout_ms(PROGRESS_TIMEOUT_MS)
            .request(RequestKind::Get)
    });
    let responses = cluster.strict().execute(requests.collect()).await;
    let statuses = deployments.iter().zip(responses).map(|((id, table), response)| {
        let Response::Item(record) = response else {
            return (table.name.clone(), MigrationStatus::Unknown);
        };
        let progress = MigrationProgress::decode(record.as_ref(), id);
        let status = match ModuleMigration::revision(cluster, table) {
            _ if progress.partitions_done >= cluster.partition_count() => {
                MigrationStatus::Done(progress)
            }
            Some(_) => MigrationStatus::Running(progress),
            None => MigrationStatus::Waiting,
        };
        (table.name.clone(), status)
    });
    statuses.collect()
}
