//! Background task that migrates the items of a strict table after its module has changed.
//!
//! It runs on the live node with the lowest id, and requests a migration of each item from the
//! item's Raft leader. The leader converts the state, renders the view and updates the indexes.
//! Checkpoints are stored in a hidden strict table, so any node can report or resume the work.
//!
//! Guarantees: a partition is scanned only after its leader has switched to the new version. Every
//! step is idempotent and safe to run on two nodes concurrently.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_cluster::catalog::Table;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::scan::KeyRange;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{
    Condition, ExpiryPolicy, Item, Rejection as StrictRejection, RequestKind, Response,
    ScanProjection, Version, WriteOutcome,
};
use serde_json::{Value, json};

use crate::indexes::{background_request, background_scan, read_batch_size, table_request};
use crate::{Node, TaskFailures};

/// The format version that introduced [`RequestKind::Migrate`].
const MIGRATION_FORMAT_VERSION: u32 = 6;
/// Interval between checks for changed modules, which is also the longest throttling delay.
const POLL_INTERVAL_MS: u64 = 250;
/// Delay before a migration starts or retries. Lets the nodes load the new version, and lets the
/// operations that were in flight during the change commit.
const START_DELAY_MS: u64 = 1_000;
/// Minimum number of checkpoints per table, which bounds the work that is repeated after a failover.
const MIN_CHECKPOINTS: u32 = 16;
/// Number of Raft groups processed in parallel.
const MAX_CONCURRENT_GROUPS: u32 = 16;
/// Number of items migrated in parallel: a small part of a sandbox's queue, which clients share.
const MAX_CONCURRENT_ITEMS: usize = 64;
/// Timeout for reading the progress. Short, because modules must be listable without a quorum.
const PROGRESS_TIMEOUT_MS: u64 = 1_000;

/// The progress of a table's migration as of its last checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MigrationProgress {
    pub partitions_done: u32,
    /// Number of items processed, including those that were up to date or failed.
    pub items: u64,
    /// Number of items that could not be migrated. They keep their state and view.
    pub failed_items: u64,
}

impl MigrationProgress {
    /// Decodes a checkpoint. Returns `None` if it belongs to another deployment.
    fn decode(checkpoint: &Item, deployment_id: &str) -> Option<Self> {
        let document: Value = serde_json::from_slice(&checkpoint.value).ok()?;
        let progress = MigrationProgress {
            partitions_done: document["partitions_done"].as_u64()?.try_into().ok()?,
            items: document["items"].as_u64()?,
            failed_items: document["failed_items"].as_u64()?,
        };
        (document["deployment"] == deployment_id).then_some(progress)
    }

    fn encode(self, deployment_id: &str) -> String {
        let document = json!({
            "deployment": deployment_id,
            "partitions_done": self.partitions_done,
            "items": self.items,
            "failed_items": self.failed_items,
        });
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
    /// The Raft group that stores the checkpoint did not respond.
    Unknown,
}

/// The next step of a migration.
enum Phase {
    LoadCheckpoint,
    /// Selects the next partitions, and checks that their leaders use the new version.
    SelectPartitions,
    /// Migrates the selected partitions, which precede partition `end`.
    Migrate {
        end: u32,
    },
    Done,
}

/// One table's migration to one deployment of its module.
struct Migration {
    deployment_id: String,
    phase: Phase,
    next_step_ms: u64,
    progress: MigrationProgress,
    checkpoint_version: Option<Version>,
    /// The key ranges of the selected partitions that have not been scanned yet.
    scans: Vec<(Partition, KeyRange)>,
    /// The requests for scanned items that have no final response yet.
    requests: Vec<StrictItemRequest>,
}

/// Migrates the tables whose module has changed, until the node is dropped.
pub(crate) async fn run_migrations(node: Weak<Node>) {
    let mut migrations: BTreeMap<String, Migration> = BTreeMap::new();
    let mut failures = TaskFailures::new("module_migration");
    let mut delay_ms = POLL_INTERVAL_MS;
    loop {
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        delay_ms = POLL_INTERVAL_MS;
        let Some(node) = node.upgrade() else { return };
        let mut deployments = node.deployments();
        if deployments.is_empty() || !node.is_maintenance_leader() {
            migrations.clear();
            continue;
        }
        deployments.retain(|_, table| node.can_migrate(table));
        migrations.retain(|id, _| deployments.contains_key(id));
        let start_ms = node.now_ms();
        for (id, table) in deployments {
            let migration =
                migrations.entry(id).or_insert_with_key(|id| Migration::new(id, start_ms));
            if matches!(migration.phase, Phase::Done) || start_ms < migration.next_step_ms {
                continue;
            }
            let result = migration.step(&node, &table).await;
            failures.record(&node, &table.name, &result);
            match result {
                // Sleep as long as the steps took, to leave capacity for clients.
                Ok(()) => delay_ms = (node.now_ms() - start_ms).min(POLL_INTERVAL_MS),
                Err(_) => migration.next_step_ms = node.now_ms() + START_DELAY_MS,
            }
        }
    }
}

impl Migration {
    fn new(deployment_id: &str, now_ms: u64) -> Self {
        Migration {
            deployment_id: deployment_id.to_owned(),
            phase: Phase::LoadCheckpoint,
            next_step_ms: now_ms + START_DELAY_MS,
            progress: MigrationProgress::default(),
            checkpoint_version: None,
            scans: Vec::new(),
            requests: Vec::new(),
        }
    }

    /// Sends one batch of requests. A step that failed can be retried.
    async fn step(&mut self, node: &Node, table: &Table) -> Result<(), Rejection> {
        let module = table.module.as_ref().ok_or(Rejection::NoSuchTable)?;
        let migrate = RequestKind::Migrate { module_digest: module.digest.0 };
        let (start, partition_count) = (self.progress.partitions_done, node.partition_count());
        match self.phase {
            Phase::LoadCheckpoint => {
                let request = checkpoint_request(table, RequestKind::Get);
                let checkpoint = node.get_all(vec![request]).await?.pop().flatten();
                self.checkpoint_version = checkpoint.as_ref().map(|item| item.version);
                self.progress = checkpoint
                    .and_then(|item| MigrationProgress::decode(&item, &self.deployment_id))
                    .unwrap_or_default();
                self.phase = Phase::SelectPartitions;
            }
            Phase::SelectPartitions if start < partition_count => {
                let width = (partition_count / MIN_CHECKPOINTS).clamp(1, MAX_CONCURRENT_GROUPS);
                let end = partition_count.min(start + width);
                let groups = (start..end).map(Partition);
                // A leader that still uses the old version could create items behind the scan.
                let probes =
                    groups.clone().map(|group| table_request(table.id, group, migrate.clone()));
                for response in node.execute_strict_batch(probes.collect()).await {
                    item_failure(node, response)?;
                }
                self.scans = groups.map(|group| (group, KeyRange::for_table(table.id))).collect();
                self.phase = Phase::Migrate { end };
            }
            Phase::Migrate { .. } if !self.requests.is_empty() => {
                self.migrate_items(node, table).await?
            }
            Phase::Migrate { .. } if !self.scans.is_empty() => {
                self.scan(node, table, &migrate).await?
            }
            Phase::Migrate { end } => self.save_checkpoint(node, table, end).await?,
            Phase::SelectPartitions | Phase::Done => self.phase = Phase::Done,
        }
        Ok(())
    }

    /// Reads the next keys of each selected partition, and queues a request for each key.
    async fn scan(
        &mut self,
        node: &Node,
        table: &Table,
        migrate: &RequestKind,
    ) -> Result<(), Rejection> {
        let limit = read_batch_size(table).min(MAX_CONCURRENT_ITEMS).div_ceil(self.scans.len());
        let requests = self.scans.iter().map(|(group, range)| {
            table_request(
                table.id,
                *group,
                background_scan(range.clone(), limit, ScanProjection::Metadata),
            )
        });
        let pages = node.scan_all(requests.collect()).await?;
        for ((group, range), page) in std::mem::take(&mut self.scans).into_iter().zip(pages) {
            self.scans
                .extend(page.resume_after.map(|key| (group, range.advance_past(&key, false))));
            self.requests.extend(
                page.items
                    .into_iter()
                    .map(|(key, _)| background_request(group, key, migrate.clone())),
            );
        }
        Ok(())
    }

    /// Sends the queued requests, and keeps those that must be retried.
    async fn migrate_items(&mut self, node: &Node, table: &Table) -> Result<(), Rejection> {
        let responses = node.execute_strict_batch(self.requests.clone()).await;
        let mut result = Ok(());
        for (request, response) in std::mem::take(&mut self.requests).into_iter().zip(responses) {
            match item_failure(node, response) {
                Ok(None) => self.progress.items += 1,
                Ok(Some(error)) => {
                    if self.progress.failed_items == 0 {
                        tracing::warn!(table = %table.name, %error, "failed to migrate an item; `kinfold reconciler list` counts further failures");
                    }
                    self.progress.items += 1;
                    self.progress.failed_items += 1;
                }
                Err(error) => {
                    self.requests.push(request);
                    result = Err(error);
                }
            }
        }
        result
    }

    /// Stores the progress with compare-and-set. After a conflict, resumes from the stored progress.
    async fn save_checkpoint(
        &mut self,
        node: &Node,
        table: &Table,
        partitions_done: u32,
    ) -> Result<(), Rejection> {
        self.progress.partitions_done = partitions_done;
        let put = RequestKind::Put {
            value: self.progress.encode(&self.deployment_id).into(),
            content_type: "application/json".into(),
            expiry: ExpiryPolicy::Never,
            condition: self
                .checkpoint_version
                .map_or(Condition::Absent, |version| Condition::VersionIn(vec![version])),
        };
        self.phase = match node.execute_strict(checkpoint_request(table, put)).await {
            Response::Rejected(rejection) => return Err(node.to_scan_rejection(rejection)),
            Response::Written { outcome: WriteOutcome::Done { version }, .. } => {
                self.checkpoint_version = Some(version);
                if partitions_done == node.partition_count() {
                    let MigrationProgress { items, failed_items, .. } = self.progress;
                    tracing::info!(table = %table.name, items, failed_items, "module migration finished");
                }
                Phase::SelectPartitions
            }
            _ => Phase::LoadCheckpoint,
        };
        Ok(())
    }
}

/// Returns why an item cannot be migrated, or `None` if it is now up to date. Fails if the request
/// must be retried.
fn item_failure(node: &Node, response: Response) -> Result<Option<StrictRejection>, Rejection> {
    let Response::Rejected(rejection) = response else {
        return Ok(None);
    };
    match rejection {
        StrictRejection::ModuleFailed(_) | StrictRejection::ValueRejected(_) => Ok(Some(rejection)),
        _ => Err(node.to_scan_rejection(rejection)),
    }
}

/// Builds a request for a table's checkpoint. The hidden table's name is not a valid table name, so
/// it cannot collide with a user table.
fn checkpoint_request(table: &Table, kind: RequestKind) -> StrictItemRequest {
    let key = ItemKey::new(TableId::from_name("/migrations", 1), table.name.as_bytes(), None);
    background_request(Partition(0), key, kind)
}

impl Node {
    /// Returns the tables whose module may have changed, by deployment id.
    fn deployments(&self) -> BTreeMap<String, Arc<Table>> {
        let (catalog, tables) = (self.catalog(), self.tables());
        tables
            .values()
            .filter_map(|table| Some((catalog.deployment_id(table)?, table.clone())))
            .collect()
    }

    fn can_migrate(&self, table: &Table) -> bool {
        table.definition.restoring.is_none()
            && table.definition.standby.is_none()
            && self.all_members_support(MIGRATION_FORMAT_VERSION)
    }

    /// Returns the latest migration of each strict table whose module may have changed, by table
    /// name. The result is the same on every node.
    pub async fn migration_statuses(&self) -> BTreeMap<Arc<str>, MigrationStatus> {
        let deployments = self.deployments();
        let requests = deployments.values().map(|table| StrictItemRequest {
            timeout_ms: PROGRESS_TIMEOUT_MS,
            ..checkpoint_request(table, RequestKind::Get)
        });
        let responses = self.execute_strict_batch(requests.collect()).await;
        let statuses = deployments.iter().zip(responses).map(|((id, table), response)| {
            let Response::Item(checkpoint) = response else {
                return (table.name.clone(), MigrationStatus::Unknown);
            };
            let status = match checkpoint.and_then(|item| MigrationProgress::decode(&item, id)) {
                Some(progress) if progress.partitions_done >= self.partition_count() => {
                    MigrationStatus::Done(progress)
                }
                _ if !self.can_migrate(table) => MigrationStatus::Waiting,
                progress => MigrationStatus::Running(progress.unwrap_or_default()),
            };
            (table.name.clone(), status)
        });
        statuses.collect()
    }
}
