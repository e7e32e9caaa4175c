//! Runs one worker: compares its tables with the source, restarts it and records its errors.

use std::time::Duration;

use kinfold_node::TaskFailures;
use tokio::time::sleep;

use super::definition::{self, Failure, TableEntry};
use super::description::{OTHER_CLUSTER, TABLE_DROPPED, TableDescription};
use super::worker::{ReplicatedTable, Worker, WorkerError};
use super::{active, standby};
use crate::problem::Problem;

/// Interval between comparisons with the source. It is also the longest delay before a restart.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before the first restart. It doubles with each consecutive error.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of tables compared per interval, which bounds the traffic of an idle link.
const TABLES_PER_CHECK: usize = 4;

/// The consecutive errors of a worker.
struct Retries {
    delay: Duration,
    failures: TaskFailures,
}

/// Runs a worker until its task is aborted. A paused worker only checks its lag.
pub async fn supervise(worker: Worker, is_paused: bool) {
    let mut retries =
        Retries { delay: MIN_RESTART_DELAY, failures: TaskFailures::new("replication") };
    loop {
        if let Err(error) = attempt(&worker, is_paused, &mut retries).await {
            retries.failures.record(&worker.node, &worker.name, &Err::<(), _>(&error));
            record_error(&worker, &worker.tables, &error).await;
        }
        sleep(retries.delay).await;
        retries.delay = (retries.delay * 2).min(CHECK_INTERVAL);
    }
}

async fn attempt(
    worker: &Worker,
    is_paused: bool,
    retries: &mut Retries,
) -> Result<(), WorkerError> {
    let is_standby = worker.tables[0].local.definition.is_strict();
    if is_standby {
        // This also loads the checkpoint, which provides the lag if the source is unreachable.
        standby::resume_promotion(worker).await?;
    } else {
        active::check_lag(worker).await?;
    }
    record_finished_copies(worker).await?;
    if is_paused {
        return Ok(());
    }
    check_tables(worker, &worker.tables).await?;
    let run =
        async { if is_standby { standby::run(worker).await } else { active::run(worker).await } };
    tokio::select! {
        result = run => result,
        result = monitor(worker, retries) => result,
    }
}

/// Compares the tables of a running worker with the source, until the worker has to stop.
async fn monitor(worker: &Worker, retries: &mut Retries) -> Result<(), WorkerError> {
    for tables in worker.tables.chunks(TABLES_PER_CHECK).cycle() {
        sleep(CHECK_INTERVAL).await;
        record_finished_copies(worker).await?;
        check_tables(worker, tables).await?;
        retries.delay = MIN_RESTART_DELAY;
        retries.failures.record(&worker.node, &worker.name, &Ok::<(), &str>(()));
        for table in &worker.tables {
            worker.report(&table.local.name, |progress| progress.error = None);
        }
    }
    Ok(())
}

/// Fails unless each table still exists at the source and can be replicated now.
async fn check_tables(worker: &Worker, tables: &[ReplicatedTable]) -> Result<(), WorkerError> {
    for table in tables {
        let description = match worker.describe(table).await {
            Err(WorkerError::Source(error))
                if [TABLE_DROPPED, OTHER_CLUSTER].contains(&error.code()) =>
            {
                // Fail only this table. The scheduler restarts the worker with the others.
                record_error(
                    worker,
                    std::slice::from_ref(table),
                    &identity_error(table, error.code()),
                )
                .await;
                return Err(error.into());
            }
            result => result?,
        };
        if description.definition.restoring.is_some() || table.local.definition.restoring.is_some()
        {
            let reason = "the table is being restored; replication resumes afterwards";
            return Err(WorkerError::Paused(reason.to_owned()));
        }
        if !table.local.definition.is_strict() {
            check_eventual_table(worker, table, &description)?;
        }
        worker.report(&table.local.name, |progress| {
            progress.warning = description.module_difference(&table.local);
            if std::mem::take(&mut progress.is_paused) {
                progress.error = None;
            }
        });
    }
    Ok(())
}

fn identity_error(table: &ReplicatedTable, code: &str) -> WorkerError {
    let cause = if code == OTHER_CLUSTER {
        "the source URLs now belong to another cluster, whose table is a different table"
    } else {
        "the table was dropped at the source, and a table that is created again is a different \
         table"
    };
    let remedy = if table.local.definition.is_strict() {
        "promote the standby by force, or delete it and add the replication again"
    } else {
        "add the replication again to merge the new table into this one"
    };
    WorkerError::Failed(format!("{cause}; {remedy}"))
}

/// Fails if the reverse direction has a gap, or if the two sides would merge siblings differently.
fn check_eventual_table(
    worker: &Worker,
    table: &ReplicatedTable,
    source: &TableDescription,
) -> Result<(), WorkerError> {
    let cluster = worker.node.replication_cluster_id().map_err(Problem::from)?.to_string();
    // Ignore a gap from before this direction was added: the operator adds one side at a time.
    let mut reverse = source.inbound.iter().filter(|inbound| inbound.source_cluster == cluster);
    if reverse.any(|inbound| inbound.gap_at_us > Some(table.source_added_us)) {
        let gap =
            WorkerError::gap("the reverse direction lagged by more than the `changes` retention");
        return Err(WorkerError::Failed(gap.to_string()));
    }
    let difference = source.module_difference(&table.local);
    match difference.or_else(|| source.limit_difference(&table.local.definition)) {
        Some(difference) => {
            Err(WorkerError::Paused(format!("{difference}; replication resumes when they match")))
        }
        None => Ok(()),
    }
}

/// Reports an error for `tables`, and stores it if it is permanent.
async fn record_error(worker: &Worker, tables: &[ReplicatedTable], error: &WorkerError) {
    for table in tables {
        worker.report(&table.local.name, |progress| {
            progress.error = Some(error.to_string());
            progress.is_paused = matches!(error, WorkerError::Paused(_));
        });
    }
    let gap_at_us = match error {
        WorkerError::Gap(_) => Some(worker.now_us()),
        WorkerError::Failed(_) => None,
        _ => return,
    };
    tracing::warn!(replication = worker.name, table = %tables[0].local.name, %error, "replication failed");
    let ids: Vec<u64> = tables.iter().map(|table| table.id).collect();
    let fail = |entry: &mut TableEntry| {
        entry.failure.get_or_insert_with(|| Failure { reason: error.to_string(), gap_at_us });
    };
    // The worker must not resume, so retry until the failure is stored or the task is aborted.
    while edit_entries(worker, &ids, &fail).await.is_err() {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Stores which tables have finished their copy, so that their state survives a restart.
async fn record_finished_copies(worker: &Worker) -> Result<(), Problem> {
    let (definitions, _) = worker.replicator.cached_definitions();
    let mut ids = Vec::new();
    for table in &worker.tables {
        let is_stored =
            definition::entries(&definitions).any(|entry| entry.id == table.id && entry.is_copied);
        if !is_stored && worker.progress(table).applied_until_us > 0 {
            ids.push(table.id);
        }
    }
    if ids.is_empty() {
        return Ok(());
    }
    edit_entries(worker, &ids, &|entry| entry.is_copied = true).await
}

async fn edit_entries(
    worker: &Worker,
    ids: &[u64],
    edit: &(dyn Fn(&mut TableEntry) + Sync),
) -> Result<(), Problem> {
    let update = worker.replicator.update(&worker.node, |definitions| {
        let entries = definitions.values_mut().flat_map(|replication| &mut replication.tables);
        entries.filter(|entry| ids.contains(&entry.id)).for_each(edit);
        Ok(())
    });
    update.await.map(drop)
}
