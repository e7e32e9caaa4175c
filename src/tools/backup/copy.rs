//! Copies a live table into a new strict table, and switches clients over to it.
//!
//! The new table is unavailable to clients until the switchover. All items are copied first, and
//! the source table's change feed then supplies later changes. For the switchover, the source table
//! becomes read-only. Once every node has persisted that, the remaining changes are copied and the
//! two tables are compared.
//!
//! Guarantees: rerunning the command resumes an interrupted copy and fences off any earlier run.
//! Every acknowledged write is in the new table exactly once. If the switchover fails before the
//! new table becomes available, the source table accepts writes again.

mod copier;
mod cutover;
mod target;

use std::time::Duration;

use kinfold_base::clock::{Clock, Stopwatch, SystemClock};
use kinfold_base::logging;
use kinfold_causality::id::ItemKey;
use kinfold_client::{Changes, ClientError};
use kinfold_cluster::catalog::settings::COPY_SOURCE_PREFIX;
use serde_json::json;

use self::copier::ItemCopier;
use crate::cluster_client::{ClusterClient, ClusterInfo, TableInfo, check_endpoints};
use crate::restore::CLUSTER_CHECK_TIMEOUT;
use crate::table_setup::majority_quorum;
use crate::{BackupError, ProgressCallback};

/// Change feed retention period that a table copy sets if the source table has no change feed yet.
const CHANGE_FEED_RETENTION: &str = "1d";
/// Page size for reading the change feed. A shorter page means that the reader has caught up.
const CHANGE_BATCH_SIZE: usize = 1_000;
/// Time limit for catching up with the source table's change feed. The limit is reached if the
/// table changes faster than its changes can be copied.
const MAX_CATCH_UP_DURATION: Duration = Duration::from_secs(600);

/// The parameters of a table copy.
#[derive(Clone, Debug, Default)]
pub struct CopyPlan {
    pub from: String,
    pub to: String,
    /// Whether to switch over to the new table after copying.
    pub switch_over: bool,
}

/// The outcome of a table copy.
#[derive(Clone, Debug, Default)]
pub struct CopyReport {
    /// Number of items in the new table.
    pub items: u64,
    /// Number of items that this table copy run wrote to or deleted from the new table.
    pub sent_items: u64,
    /// Whether this run resumed an earlier, interrupted table copy.
    pub resumed: bool,
    /// Whether the switchover to the new table is complete.
    pub is_switched_over: bool,
    /// Whether an earlier invocation had already copied the table and switched clients over to the
    /// new table.
    pub was_already_complete: bool,
    /// How long neither table accepted writes during the switchover.
    pub write_downtime: Duration,
    /// The settings of the source table that the new table does not share.
    pub dropped_settings: Vec<String>,
}

/// Copies `plan.from` into the strict table `plan.to`, and switches over if requested.
pub fn copy_table(
    plan: &CopyPlan,
    cluster_clients: &[ClusterClient],
    on_progress: ProgressCallback<'_>,
) -> Result<CopyReport, BackupError> {
    let cluster_client = &cluster_clients[0];
    let cluster = cluster_client.fetch_cluster_info()?;
    let clock = check_endpoints(cluster_clients, &cluster.id, CLUSTER_CHECK_TIMEOUT)?;
    clock.warn_if_skewed();
    let tables = cluster_client.tables()?;
    let find_table = |name: &str| tables.iter().find(|table| table.name == name);
    let source_table = find_table(&plan.from)
        .ok_or_else(|| BackupError::NoSuchTable(plan.from.clone(), "in the cluster"))?;
    if is_already_switched(plan, source_table, find_table(&plan.to))? {
        return Ok(CopyReport {
            is_switched_over: true,
            was_already_complete: true,
            ..CopyReport::default()
        });
    }
    if plan.switch_over {
        cutover::check_not_replicated(cluster_client, source_table)?;
        cutover::check_all_nodes_up(cluster_clients, &plan.from)?;
    }
    let run_id = format!("{COPY_SOURCE_PREFIX}{},{}", plan.from, SystemClock::new().now().wall_us);
    let target = target::prepare_target(
        cluster_client,
        &cluster,
        source_table,
        find_table(&plan.to),
        &plan.to,
        &run_id,
    )?;
    if !target.dropped_settings.is_empty() {
        // Warn before copying, so that the operator can still interrupt the switchover.
        logging::print_to_stderr(&format!(
            "kinfold: warning: {0} does not inherit these settings of {1}: {2}; see `kinfold table \
             show {0}`",
            plan.to,
            plan.from,
            target.dropped_settings.join(", ")
        ));
    }
    if source_table.definition.changes.is_none() {
        cluster_client.patch_table(&plan.from, &json!({ "changes": CHANGE_FEED_RETENTION }))?;
    }
    let read_quorum = majority_quorum(source_table.definition.n, &cluster);
    let copier =
        ItemCopier::new(cluster_clients, &cluster, clock, source_table, &target, read_quorum);
    let mut feed_reader = ChangeFeedReader::start(cluster_client, source_table)?;
    if target.resumed {
        copier.copy_differences(on_progress)?;
    } else {
        copier.copy_all(on_progress)?
    }
    feed_reader.catch_up(&copier, on_progress)?;
    copier.check_conflicts()?;
    let mut report = CopyReport {
        resumed: target.resumed,
        dropped_settings: target.dropped_settings.clone(),
        ..CopyReport::default()
    };
    if plan.switch_over {
        let stopwatch = Stopwatch::start();
        cutover::cut_over(
            plan,
            &copier,
            all_replicas_quorum(source_table, &cluster),
            &mut feed_reader,
            on_progress,
        )?;
        report.is_switched_over = true;
        report.write_downtime = Duration::from_nanos(stopwatch.elapsed_ns());
    }
    (report.items, report.sent_items) = copier.item_counts();
    Ok(report)
}

/// Returns whether clients have already been switched over to the target table. Fails if a
/// different table has replaced the source table, or if an interrupted switchover left the source
/// table read-only and `plan.switch_over` is not set.
fn is_already_switched(
    plan: &CopyPlan,
    source_table: &TableInfo,
    target_table: Option<&TableInfo>,
) -> Result<bool, BackupError> {
    let is_target_available =
        target_table.is_some_and(|target_table| target_table.definition.restoring.is_none());
    match source_table.definition.moved_to.as_deref() {
        Some(target_table) if target_table != plan.to => {
            fail_as_unsupported(format!("the table {target_table} has replaced {}", plan.from))
        }
        Some(_) if !is_target_available && !plan.switch_over => fail_as_unsupported(format!(
            "{0} rejects writes because an earlier cutover was interrupted: add --switch to \
             finish it, or make {0} writable again with `kinfold table set {0} --moved-to ''`",
            plan.from
        )),
        moved_to => Ok(moved_to.is_some() && is_target_available),
    }
}

fn fail_as_unsupported<T>(reason: String) -> Result<T, BackupError> {
    Err(BackupError::Unsupported(reason))
}

/// Reads the source table's change feed during a copy.
struct ChangeFeedReader {
    cluster_client: ClusterClient,
    table: String,
    cursor: String,
}

impl ChangeFeedReader {
    /// Starts reading at the current end of the change feed.
    fn start(cluster_client: &ClusterClient, table: &TableInfo) -> Result<Self, BackupError> {
        let mut feed = ChangeFeedReader {
            cluster_client: cluster_client.clone(),
            table: table.name.clone(),
            cursor: String::new(),
        };
        feed.cursor = feed.fetch_changes()?.cursor;
        Ok(feed)
    }

    /// Fetches the next page of changes. The client retries transient errors.
    fn fetch_changes(&self) -> Result<Changes, BackupError> {
        let changes_request = self.cluster_client.client().table(&self.table).changes();
        let changes_request = if self.cursor.is_empty() {
            changes_request
        } else {
            changes_request.since(&self.cursor).parameter("limit", CHANGE_BATCH_SIZE)
        };
        Ok(self.cluster_client.block_on(changes_request.into_future())?)
    }

    /// Copies one page of changes. Returns the number of items and whether more changes may be
    /// waiting.
    fn copy_next_batch(
        &mut self,
        copier: &ItemCopier<'_>,
        on_progress: ProgressCallback<'_>,
    ) -> Result<(usize, bool), BackupError> {
        let changes = match self.fetch_changes() {
            Ok(changes) => changes,
            // Restart the change feed and compare the tables in full: the feed cursor has expired,
            // or the nodes that it refers to are gone.
            Err(BackupError::Client(ClientError::Refused(problem)))
                if matches!(&*problem.code, "cursor_expired" | "invalid_cursor") =>
            {
                self.cursor.clear();
                self.cursor = self.fetch_changes()?.cursor;
                copier.copy_differences(on_progress)?;
                return Ok((CHANGE_BATCH_SIZE, true));
            }
            Err(error) => return Err(error),
        };
        let keys = changes.items.iter().map(|change| ItemCopier::item_key(&change.key));
        let keys: Vec<ItemKey> = keys.collect();
        copier.copy_keys(keys, on_progress)?;
        self.cursor = changes.cursor;
        Ok((changes.items.len(), changes.items.len() >= CHANGE_BATCH_SIZE))
    }

    /// Copies changes until less than a full page remains. Fails after `MAX_CATCH_UP_DURATION`.
    fn catch_up(
        &mut self,
        copier: &ItemCopier<'_>,
        on_progress: ProgressCallback<'_>,
    ) -> Result<(), BackupError> {
        let stopwatch = Stopwatch::start();
        while self.copy_next_batch(copier, on_progress)?.1 {
            if stopwatch.elapsed_ns() > MAX_CATCH_UP_DURATION.as_nanos() as u64 {
                return fail_as_unsupported(format!(
                    "{} changes faster than it can be copied: retry when the write rate is lower",
                    self.table
                ));
            }
        }
        Ok(())
    }

    /// Copies changes until the change feed is empty.
    fn drain(
        &mut self,
        copier: &ItemCopier<'_>,
        on_progress: ProgressCallback<'_>,
    ) -> Result<(), BackupError> {
        while self.copy_next_batch(copier, on_progress)?.0 > 0 {}
        Ok(())
    }
}

/// Returns the read quorum that covers every replica of a table, so that no write can be missed.
fn all_replicas_quorum(table: &TableInfo, cluster: &ClusterInfo) -> u32 {
    table.definition.n.min(cluster.node_count)
}
