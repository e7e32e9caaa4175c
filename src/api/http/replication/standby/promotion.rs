//! Planned and forced promotion of a replication's standby tables.
//!
//! Each stage is stored in the checkpoint first. If the promoting node crashes, the worker aborts
//! the promotion, or completes it if it was committed. Repeating the request also completes it.
//!
//! Guarantees: the source is made writable again only after the promotion can no longer commit.

use std::time::Duration;

use hyper::Method;
use kinfold_cluster::catalog::{CatalogChange, TableDefinition};
use kinfold_strict::standby::batch::GroupBatch;
use kinfold_strict::standby::checkpoint::Promotion;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::session::{Session, load_checkpoint, save_checkpoint};
use crate::problem::{ErrorCode, Problem};
use crate::query::DEFAULT_CHANGE_TIMEOUT_MS;
use crate::replication::source::SourceError;
use crate::replication::worker::{ReplicatedTable, Worker, WorkerError};
use crate::siblings::rfc3339;
use crate::tables::lock_table_changes;

/// Number of attempts to replace the checkpoint, which the worker may be saving at the same time.
const MAX_TAKEOVER_ATTEMPTS: usize = 100;
/// How long a planned promotion may take to reach the source's latest write.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long all source nodes may take to store `read_only`. Clients cannot write meanwhile.
const READ_ONLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of failed requests to the source that a planned promotion retries, to survive an election.
const MAX_SOURCE_RETRIES: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Promotes the worker's tables, and returns the response body.
pub async fn promote(worker: &Worker, force: bool) -> Result<Value, Problem> {
    let mut session = take_over(worker, force).await?;
    if !session.follower.state().is_promoted() {
        let epoch = session.follower.state().epoch;
        if let Err(error) = drain_and_commit(worker, &mut session).await {
            let outcome = match abort(worker, epoch).await {
                Ok(()) => "the promotion failed, and nothing was changed",
                Err(_) => "the promotion was interrupted, and the source may still be read-only",
            };
            return Err(Problem::from(error).with_prefix(format_args!("{outcome}: ")));
        }
    }
    complete(worker, session).await.map_err(|error| {
        let detail =
            format!("the promotion has begun but is not complete ({error}); repeat the request");
        Problem::new(ErrorCode::WriteOutcomeUnknown, detail).with_unknown_outcome()
    })
}

/// Waits for a running promotion, and aborts or completes one that has stopped.
pub async fn resume_promotion(worker: &Worker) -> Result<(), WorkerError> {
    loop {
        let checkpoint = match load_checkpoint(worker).await {
            // The scheduler is about to replace this worker.
            Err(WorkerError::Fenced) => return Ok(()),
            result => result?,
        };
        if checkpoint.promotion.is_none() {
            return Ok(());
        } else if checkpoint.has_active_promotion(worker.now_us()) {
            sleep(POLL_INTERVAL).await;
        } else if checkpoint.is_promoted() {
            // Changing a table restarts its worker, so the promotion needs a task of its own.
            let worker = worker.clone();
            let task = tokio::spawn(async move {
                complete(&worker, Session::start(&worker, checkpoint).await?).await.map(drop)
            });
            return task.await.map_err(|error| WorkerError::Retry(error.to_string()))?;
        } else {
            return abort(worker, checkpoint.epoch).await;
        }
    }
}

/// Stores the first stage of the promotion, which stops the worker.
async fn take_over(worker: &Worker, force: bool) -> Result<Session<'_>, Problem> {
    for _ in 0..MAX_TAKEOVER_ATTEMPTS {
        let mut checkpoint = load_checkpoint(worker).await?;
        // The aborting node could clear `read_only` after this promotion has set it.
        let is_aborting = matches!(checkpoint.promotion, Some(Promotion::Aborting(_)));
        if !force && is_aborting && checkpoint.has_active_promotion(worker.now_us()) {
            let detail = "an earlier promotion is still clearing read_only at the source; retry";
            return Err(Problem::new(ErrorCode::NotReady, detail));
        }
        if !checkpoint.is_promoted() {
            if let Some(table) = worker.tables.iter().find(|table| !checkpoint.is_copied(table.id))
            {
                let detail = format!(
                    "the table {} is still copying, and has no consistent cut; wait until it is \
                     following, or delete it",
                    table.local.name
                );
                return Err(Problem::new(ErrorCode::ReplicationConflict, detail));
            }
            checkpoint.promotion = Some(if force {
                Promotion::Committed { is_forced: true }
            } else {
                Promotion::Draining(checkpoint.blocked_tables())
            });
        }
        match Session::start(worker, checkpoint).await {
            Err(WorkerError::Fenced) => {}
            result => return Ok(result?),
        }
    }
    Err(WorkerError::Fenced.into())
}

async fn patch_source(
    worker: &Worker,
    table: &ReplicatedTable,
    settings: Value,
) -> Result<Value, SourceError> {
    let response = worker.request(table, Method::PATCH, "", settings.to_string().into()).await?;
    serde_json::from_slice(response.body()).map_err(|error| SourceError::Invalid(error.to_string()))
}

/// Stops the source's writes, reads the last of them, and commits the promotion.
async fn drain_and_commit(worker: &Worker, session: &mut Session<'_>) -> Result<(), WorkerError> {
    let mut blocked = session.follower.state().blocked_tables();
    for table in &worker.tables {
        // An empty change checks the key's rights for all tables before the first one is changed.
        if patch_source(worker, table, json!({})).await?["read_only"] != true {
            blocked.insert(table.id);
        }
    }
    // Apply any backlog while clients can still write.
    catch_up(session).await?;
    session.apply_all().await?;
    session.follower.set_promotion(Promotion::Draining(blocked));
    for table in &worker.tables {
        session.save().await?;
        block_writes(worker, table).await?;
    }
    session.follower.start_drain();
    catch_up(session).await?;
    if !session.is_source_read_only {
        return Err(WorkerError::Failed(
            "another client cleared read_only at the source".to_owned(),
        ));
    }
    session.follower.set_promotion(Promotion::Committed { is_forced: false });
    session.save().await
}

async fn catch_up(session: &mut Session<'_>) -> Result<(), WorkerError> {
    let (started_at, mut retries) = (Instant::now(), 0);
    while !session.follower.is_drained() {
        if started_at.elapsed() > CATCH_UP_TIMEOUT {
            let reason = "the standby did not catch up in time; retry when its lag is lower";
            return Err(WorkerError::Retry(reason.to_owned()));
        }
        match session.run_round().await {
            Err(WorkerError::Source(_)) if retries < MAX_SOURCE_RETRIES => {
                retries += 1;
                sleep(POLL_INTERVAL).await;
            }
            result => result?,
        }
    }
    Ok(())
}

/// Sets `read_only` at the source, and waits until no node there acknowledges a write.
async fn block_writes(worker: &Worker, table: &ReplicatedTable) -> Result<(), WorkerError> {
    let started_at = Instant::now();
    loop {
        let nodes = &patch_source(worker, table, json!({"read_only": true})).await?["unconfirmed"];
        if *nodes == json!([]) {
            return Ok(());
        }
        if started_at.elapsed() > READ_ONLY_TIMEOUT {
            return Err(WorkerError::Retry(format!(
                "the source nodes {nodes} did not confirm read_only, and might accept more writes; \
                 start or remove them, or promote by force"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Aborts the planned promotion of `epoch`. Fails if it has committed or was taken over.
async fn abort(worker: &Worker, epoch: u64) -> Result<(), WorkerError> {
    let mut checkpoint = load_checkpoint(worker).await?;
    if checkpoint.epoch != epoch || checkpoint.is_promoted() {
        return Err(WorkerError::Fenced);
    }
    let blocked = checkpoint.blocked_tables();
    checkpoint.promotion = Some(Promotion::Aborting(blocked.clone()));
    for table in &worker.tables {
        if blocked.contains(&table.id) {
            checkpoint.saved_us = worker.now_us();
            save_checkpoint(worker, &checkpoint).await?;
            match patch_source(worker, table, json!({"read_only": false})).await {
                // The table is gone, or the key has lost its rights. A retry would fail as well.
                Err(error @ SourceError::Rejected { status: 403 | 409, .. }) => {
                    tracing::warn!(table = %table.local.name, %error, "failed to clear read_only at the source; clear it there");
                }
                result => drop(result?),
            }
        }
    }
    checkpoint.promotion = None;
    save_checkpoint(worker, &checkpoint).await
}

/// Completes a committed promotion. Every step is idempotent, and none needs the source.
async fn complete(worker: &Worker, mut session: Session<'_>) -> Result<Value, WorkerError> {
    let (mut worker, state) = (worker.clone(), session.follower.state().clone());
    // A table that was added after the commit stays a standby.
    worker.tables.retain(|table| state.tables.contains_key(&table.id));
    if let Some(Promotion::Committed { is_forced }) = state.promotion {
        session.apply_all().await?;
        for table in &worker.tables {
            let seal = GroupBatch::seal(table.id, state.promoted_version());
            worker.node.broadcast_batch(&table.local, seal).await?;
        }
        session.follower.set_promotion(Promotion::Sealed { is_forced });
        session.save().await?;
    }
    for table in &worker.tables {
        make_writable(&worker, table).await?;
    }
    for table in &worker.tables {
        worker.node.trim_redo_log(&table.local, table.id, u64::MAX).await?;
    }
    worker.remove_tables().await?;
    let tables: Vec<&str> = worker.tables.iter().map(|table| &*table.local.name).collect();
    let forced = session.follower.state().promotion == Some(Promotion::Sealed { is_forced: true });
    let cut_at = rfc3339(state.cut_us);
    tracing::info!(replication = worker.name, ?tables, forced, cut_at, "promoted standby tables");
    Ok(json!({"name": worker.name, "tables": tables, "forced": forced, "cut": cut_at}))
}

async fn make_writable(worker: &Worker, table: &ReplicatedTable) -> Result<(), Problem> {
    let (node, name) = (&worker.node, table.local.name.clone());
    let _guard = lock_table_changes(node, DEFAULT_CHANGE_TIMEOUT_MS).await?;
    let current = node.tables().get(&name).filter(|current| current.id == table.local.id).cloned();
    let Some(current) = current else { return Ok(()) };
    // Publish even an unchanged definition: an earlier attempt may have reached only this node.
    let definition =
        TableDefinition { standby: None, read_only: false, ..current.definition.clone() };
    let base = Some(Box::new(current.definition.clone()));
    let change = CatalogChange::SetTable { name, definition, base };
    node.publish_catalog_change(change, DEFAULT_CHANGE_TIMEOUT_MS).await?;
    Ok(())
}
