//! Standby replication of strict tables. [`kinfold_strict::standby`] describes the protocol.
//!
//! - `export` serves the source's side, where `anchors` checks the standby's timeline.
//! - `session` performs the I/O of the follower state machine, and `redo_log` stores its batches.
//! - `promotion` makes the tables writable.
//! - `barrier` completes the last cut for a backup.

mod anchors;
mod barrier;
mod export;
pub(crate) mod promotion;
mod redo_log;
mod session;

use kinfold_cluster::catalog::{STREAM_RETENTION_MS, TableDefinition};

pub use self::barrier::apply_last_cut;
pub use self::export::{export, group_versions};
use self::promotion::MAX_TAKEOVER_ATTEMPTS;
pub(crate) use self::promotion::recover_promotion;
pub use self::promotion::{Promoted, promote};
pub use self::redo_log::broadcast_batch;
pub(crate) use self::session::Session;
use self::session::{encode, load_checkpoint, read_checkpoint};
use super::WorkerError;
use super::worker::Worker;

/// Starts to copy and follow the worker's tables. Fails with `Fenced` during a promotion.
pub(crate) async fn follow(worker: &Worker) -> Result<Session, WorkerError> {
    let checkpoint = load_checkpoint(worker).await?;
    if checkpoint.promotion.is_some() {
        return Err(WorkerError::Fenced);
    }
    let session = Session::start(worker, checkpoint).await?;
    session.check_watermarks().await?;
    Ok(session)
}

/// Fails with `Failed` if a part of the standby was rolled back, so that it lacks changes which its
/// lag implies. Needs no source, and stores nothing.
pub(crate) async fn check_not_rolled_back(worker: &Worker) -> Result<(), WorkerError> {
    let checkpoint = load_checkpoint(worker).await?;
    if checkpoint.promotion.is_some() {
        return Ok(());
    }
    session::check_watermarks(worker, &checkpoint).await
}

/// Returns whether a promotion of the worker's tables is in progress.
pub(crate) async fn is_promoting(worker: &Worker) -> Result<bool, WorkerError> {
    Ok(read_checkpoint(&worker.detached()).await?.promotion.is_some())
}

/// Removes tables from the checkpoint, after which they cannot be promoted. Fails with `Fenced`
/// during a promotion.
pub(crate) async fn forget_tables(worker: &Worker, ids: &[u64]) -> Result<(), WorkerError> {
    for _ in 0..MAX_TAKEOVER_ATTEMPTS {
        let mut checkpoint = load_checkpoint(worker).await?;
        if checkpoint.promotion.is_some() {
            break;
        }
        let kept: Vec<u64> =
            checkpoint.tables.keys().copied().filter(|id| !ids.contains(id)).collect();
        checkpoint.retain_tables(&kept);
        match worker.save_checkpoint(encode(&checkpoint)).await {
            Err(WorkerError::Fenced) => {}
            result => return result,
        }
    }
    Err(WorkerError::Fenced)
}

/// Makes a table a standby. It keeps a history, so that it can be a source after its promotion.
pub(super) fn destination_definition(
    definition: TableDefinition,
    replication: &str,
) -> TableDefinition {
    let history = definition.history.or(Some(STREAM_RETENTION_MS));
    TableDefinition { history, read_only: true, standby: Some(replication.into()), ..definition }
}
