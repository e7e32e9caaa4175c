//! Applies the rest of a standby table's last cut, so that a backup reads whole transactions.
//!
//! The worker may have stopped between two batches, so waiting for it is not enough. Like a stale
//! worker, the barrier only resends committed batches in order, and stores no checkpoint.

use std::sync::Arc;
use std::time::Duration;

use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_strict::standby::batch::decode_changes;
use kinfold_strict::standby::checkpoint::Checkpoint;
use tokio::time::Instant;

use super::redo_log::RedoLog;
use super::session::read_checkpoint;
use crate::worker::{Worker, WorkerSpec};
use crate::{Replicator, WorkerError};

/// How long one call applies a backlog, so that the client does not time out. A retry resumes.
const MAX_APPLY_TIME: Duration = Duration::from_secs(5);

/// Applies all batches of `table` that were committed before the call. Returns false if the table
/// is a standby that is still copying or has lost a batch.
pub async fn apply_last_cut(
    replicator: &Arc<Replicator>,
    node: &Arc<Node>,
    table: &Table,
) -> Result<bool, WorkerError> {
    let Some(name) = table.definition.standby.as_deref() else { return Ok(true) };
    let (definitions, _) = replicator.load(node).await?;
    let Some(replication) = definitions.get(name) else { return Ok(false) };
    let Some(id) = replication.table(&table.name).map(|entry| entry.id) else { return Ok(false) };
    let entries = replication.standby_tables(node);
    let spec = WorkerSpec::new(replicator, node, name, replication, &entries)
        .ok_or_else(|| WorkerError::retry("this node has not received the standby tables"))?;
    let worker = Worker::new(replicator, node, spec);
    let checkpoint = read_checkpoint(&worker).await?;
    if !checkpoint.is_copied(id) {
        return Ok(false);
    }

    // After a partial rollback, applying a batch would hide the gap from the worker.
    let watermarks = RedoLog(node).watermarks(table, id).await?;
    let has_advanced = read_checkpoint(&worker).await? != checkpoint;
    let is_expected = |&(group, last): &(_, u64)| {
        checkpoint.allows_watermark(id, group, last)
            || has_advanced && last > checkpoint.tables[&id].applied
    };
    if !watermarks.iter().all(is_expected) {
        return Ok(false);
    }

    // A batch is sent only after all groups have applied the previous one.
    let first = watermarks.iter().map(|(_, last)| *last).max().unwrap_or(0);
    apply_from(&worker, table, id, checkpoint, first).await
}

/// Applies a table's committed batches from sequence number `first`. Returns false if one is lost.
async fn apply_from(
    worker: &Worker,
    table: &Table,
    id: u64,
    mut checkpoint: Checkpoint,
    mut first: u64,
) -> Result<bool, WorkerError> {
    checkpoint.retain_tables(&[id]);
    let log = RedoLog(&worker.node);
    let started_at = Instant::now();
    while let Some(batch) = checkpoint.next_batches().pop() {
        checkpoint.tables.entry(id).or_default().applied = batch.sequence;
        if batch.sequence < first {
            continue;
        }
        if started_at.elapsed() > MAX_APPLY_TIME {
            return Err(WorkerError::retry("the standby is applying a backlog"));
        }
        if let Some(changes) = log.load(table, batch).await?.as_deref().and_then(decode_changes) {
            log.apply(table, batch, changes, Duration::ZERO).await?;
            continue;
        }
        // The worker may have applied and trimmed the batch in the meantime.
        let latest = read_checkpoint(worker).await?;
        first = latest.tables.get(&id).map_or(0, |progress| progress.applied + 1);
        if batch.sequence >= first {
            return Ok(false);
        }
    }
    Ok(true)
}
