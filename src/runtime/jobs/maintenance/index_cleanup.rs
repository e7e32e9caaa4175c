//! Deletes the rows of a table's dropped indexes and histories.
//!
//! The job repeats daily, because an entry that was in flight can arrive after its index was deleted.
//! History records are never in flight, so one pass is enough if the indexes have not changed.

use std::time::Duration;

use anyhow::Context;
use kinfold_cluster::catalog::Table;
use kinfold_node::strict_client::{PageOptions, Pager, table_request};
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::IndexTask;
use kinfold_strict::request::{RequestKind, ScanProjection};
use serde::{Deserialize, Serialize};

use crate::cluster::MAX_CONCURRENT_GROUPS;
use crate::{Cluster, JobProgress, Policy, Step, TableJob};

/// Number of rows deleted per Raft log entry, which takes a millisecond or two of disk time.
const DELETE_BATCH_SIZE: usize = 500;
const REPEAT_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// The position of the job: the number of an unused key range, and the scan of that range.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct IndexCleanup(Option<(usize, Pager)>);

impl TableJob for IndexCleanup {
    const NAME: &'static str = "index_cleanup";
    const POLICY: Policy = Policy { caches_targets: true, ..Policy::DEFAULT };

    fn revision(_: &Cluster, table: &Table) -> Option<String> {
        let versions = table.creation_versions.as_ref()?;
        versions.changed_since_creation.then(|| versions.entry_version.to_string())
    }

    async fn step(&mut self, cluster: &Cluster, table: &Table) -> anyhow::Result<Step> {
        let derivation = derivations::for_table(table).context("the table has no indexes")?;
        let (strict, revision) = (cluster.strict(), derivation.revision);
        let start_range = |number: usize| {
            let range = derivation.unused_ranges().into_iter().nth(number)?;
            Some((number, Pager::new(table.id, range, strict.groups())))
        };
        let Some((number, pager)) = &mut self.0 else {
            // The groups must stop writing the rows first.
            strict.sync_index_definitions(table, strict.groups(), None).await?;
            self.0 = start_range(0);
            return Ok(Step::Continue);
        };
        let options = PageOptions {
            groups: MAX_CONCURRENT_GROUPS,
            rows: DELETE_BATCH_SIZE,
            projection: ScanProjection::Metadata,
            ..PageOptions::default()
        };
        let pages = pager.next(strict, options).await?;
        let deletes = pages.into_iter().filter(|page| !page.items.is_empty()).map(|page| {
            let keys = page.items.into_iter().map(|(key, _)| key).collect();
            let task = IndexTask::RemoveRows { keys, revision };
            table_request(table.id, page.group, RequestKind::IndexTask(Box::new(task)))
        });
        strict.request_all(deletes.collect(), Some).await?;
        if pager.is_done() {
            self.0 = start_range(*number + 1);
        }
        Ok(match self.0 {
            Some(_) => Step::Continue,
            None if Self::saves_completion(table) => Step::Done,
            None => Step::Idle(REPEAT_INTERVAL),
        })
    }

    fn saves_completion(table: &Table) -> bool {
        table.creation_versions.as_ref().is_some_and(|versions| !versions.have_indexes_changed)
    }

    fn progress(&self, cluster: &Cluster, table: &Table) -> Option<JobProgress> {
        let (number, pager) = self.0.as_ref()?;
        let count = derivations::for_table(table)?.unused_ranges().len();
        Some(cluster.scan_progress(pager, *number, count))
    }
}
