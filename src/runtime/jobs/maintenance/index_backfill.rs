//! Sends a table's index and history definitions to its Raft groups, and backfills new indexes.
//!
//! Guarantees: a group marks an index as complete only after all its items' entries have been
//! delivered.

use std::collections::{BTreeMap, VecDeque};

use anyhow::Context;
use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::Table;
use kinfold_node::strict_client::{PageOptions, Pager, background_request};
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::history::row_version;
use kinfold_strict::derived::outbox::OutboxRecord;
use kinfold_strict::derived::{IndexTask, KeyPrefix};
use kinfold_strict::request::{RequestKind, Response, ScanProjection, Version, WriteOutcome};
use serde::{Deserialize, Serialize};

use crate::cluster::MAX_CONCURRENT_GROUPS;
use crate::{Cluster, JobProgress, Policy, Step, TableJob};

/// Number of items indexed per step: enough to share commits.
const BATCH_SIZE: usize = 512;

/// The position of the job.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct IndexBackfill {
    /// The number of indexes that the job has built, and that it has yet to build.
    built_count: usize,
    unbuilt_count: usize,
    current: Option<Backfill>,
}

/// The backfill of one index.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Backfill {
    name: String,
    index: KeyPrefix,
    pager: Pager,
    /// The version of the last backfill write in each group that is not complete yet.
    last_versions: BTreeMap<Partition, Version>,
    /// The groups that have been scanned, and may still be delivering their entries.
    scanned: VecDeque<Partition>,
}

impl TableJob for IndexBackfill {
    const NAME: &'static str = "index_backfill";
    const POLICY: Policy =
        Policy { is_leader_only: false, caches_targets: true, ..Policy::DEFAULT };

    fn revision(_: &Cluster, table: &Table) -> Option<String> {
        Some(table.creation_versions.as_ref()?.entry_version.to_string())
    }

    async fn step(&mut self, cluster: &Cluster, table: &Table) -> anyhow::Result<Step> {
        let Some(backfill) = &mut self.current else {
            return self.select_index(cluster, table).await;
        };
        let was_scanned = backfill.pager.is_done();
        backfill.index_items(cluster, table).await?;
        let completed_count = backfill.complete_groups(cluster, table).await?;
        let index = &backfill.name;
        if backfill.pager.is_done() && backfill.scanned.is_empty() {
            tracing::info!(table = %table.name, %index, "index backfill finished");
            self.current = None;
            self.built_count += 1;
            self.unbuilt_count -= 1;
        } else if was_scanned && completed_count == 0 {
            return Ok(Step::Blocked(format!(
                "entries of the index {index} are still undelivered"
            )));
        }
        Ok(Step::Continue)
    }

    fn saves_completion(table: &Table) -> bool {
        table.definition.indexes.0.is_empty()
    }

    fn progress(&self, cluster: &Cluster, table: &Table) -> Option<JobProgress> {
        let next = Pager::for_table(table.id, cluster.groups());
        let pager = self.current.as_ref().map_or(&next, |backfill| &backfill.pager);
        let count = self.built_count + self.unbuilt_count;
        (count > 0).then(|| cluster.scan_progress(pager, self.built_count, count))
    }
}

/// Returns whether the table was created with a stream log, and its history and indexes have not
/// changed since. No group can then have an outdated definition, or items from before it.
fn has_original_stream(table: &Table) -> bool {
    let mut streams = table.definition.schema.iter().flat_map(|schema| schema.streams());
    streams.any(|stream| stream.has_log && !stream.is_late)
        && (table.creation_versions.as_ref()).is_some_and(|versions| {
            !versions.changed_since_creation && !versions.has_retention_changed
        })
}

impl IndexBackfill {
    /// Sends the definitions to the groups, and starts on the first index that some group lacks.
    async fn select_index(&mut self, cluster: &Cluster, table: &Table) -> anyhow::Result<Step> {
        let (strict, mut groups) = (cluster.strict(), cluster.groups());
        if has_original_stream(table) && table.definition.indexes.0.is_empty() {
            // One group records when the history began. The others log the definition at their
            // first write or read, and have nothing to store or trim until then.
            groups.retain(|group| *group == Partition(0));
        }
        let built = strict.sync_index_definitions(table, groups.clone(), None).await?;
        let has_retention = strict.apply_history_retention(table, &groups).await?;
        let indexes = derivations::for_table(table).context("the table has no indexes")?.indexes;
        let mut backfills = indexes.iter().filter_map(|index| {
            let unbuilt =
                groups.iter().zip(&built).filter(|(_, built)| !built.contains(&index.key_prefix));
            let pager = Pager::for_table(table.id, unbuilt.map(|(group, _)| *group));
            (!pager.is_done()).then(|| Backfill {
                name: index.name.to_string(),
                index: index.key_prefix,
                pager,
                last_versions: BTreeMap::new(),
                scanned: VecDeque::new(),
            })
        });
        self.unbuilt_count = backfills.clone().count();
        self.current = backfills.next();
        Ok(match self.current {
            Some(_) => Step::Continue,
            None if has_retention => Step::Done,
            None => Step::Blocked(
                "some partitions have not applied the history's retention period".to_owned(),
            ),
        })
    }
}

impl Backfill {
    /// Creates the index entries of the next batch of items.
    async fn index_items(&mut self, cluster: &Cluster, table: &Table) -> anyhow::Result<()> {
        let options = cluster.batch_options(table, &self.pager, BATCH_SIZE);
        let options = PageOptions { projection: ScanProjection::Metadata, ..options };
        let task = IndexTask::RepairEntry { index: self.index, stale_entry: None };
        let (kind, mut requests) = (RequestKind::IndexTask(Box::new(task)), Vec::new());
        for page in self.pager.next(cluster.strict(), options).await? {
            self.scanned.extend(page.resume_after.is_none().then_some(page.group));
            let keys = page.items.into_iter().map(|(key, _)| key);
            requests.extend(keys.map(|key| background_request(page.group, key, kind.clone())));
        }
        let groups: Vec<Partition> = requests.iter().map(|request| request.partition).collect();
        let versions = cluster.strict().request_all(requests, |response| match response {
            Response::Written { outcome: WriteOutcome::Done { version }, .. } => Some(version),
            _ => None,
        });
        for (group, version) in groups.into_iter().zip(versions.await?) {
            let last_version = self.last_versions.entry(group).or_insert(version);
            *last_version = version.max(*last_version);
        }
        Ok(())
    }

    /// Marks the index as complete in the scanned groups whose outbox has delivered all backfill
    /// entries. Returns the number of those groups.
    async fn complete_groups(&mut self, cluster: &Cluster, table: &Table) -> anyhow::Result<usize> {
        // Check more groups than a step scans, because a group may need several checks.
        let groups = self.scanned.len().min(2 * MAX_CONCURRENT_GROUPS);
        let mut outboxes =
            Pager::new(table.id, OutboxRecord::key_range(), self.scanned.drain(..groups));
        let options =
            PageOptions { groups, projection: ScanProjection::Metadata, ..PageOptions::default() };
        let mut delivered = Vec::new();
        for outbox in outboxes.next(cluster.strict(), options).await? {
            // If the oldest record was deleted during the scan, the page is empty but more may follow.
            let oldest = outbox.items.first().map(|(key, _)| key).or(outbox.resume_after.as_ref());
            // An outbox record's sequence number is its write's item version plus 1.
            let last_version = self.last_versions.get(&outbox.group).map_or(0, |version| version.0);
            if oldest.is_some_and(|key| row_version(key).0 <= last_version.saturating_add(1)) {
                self.scanned.push_back(outbox.group);
            } else {
                self.last_versions.remove(&outbox.group);
                delivered.push(outbox.group);
            }
        }
        Ok(cluster.strict().sync_index_definitions(table, delivered, Some(self.index)).await?.len())
    }
}
