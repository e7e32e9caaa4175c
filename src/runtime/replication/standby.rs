//! Standby replication of strict tables. [`kinfold_strict::standby`] describes the protocol.
//!
//! - `export` serves the source's side.
//! - `session` performs the I/O of the follower state machine, and `redo_log` stores its batches.
//! - `promotion` makes the tables writable.

mod export;
pub(crate) mod promotion;
mod redo_log;
mod session;

use kinfold_cluster::catalog::{STREAM_RETENTION_MS, TableDefinition};

pub use self::export::export;
pub(crate) use self::promotion::recover_promotion;
pub use self::promotion::{Promoted, promote};
pub use self::redo_log::broadcast_batch;
pub(crate) use self::session::Session;
use self::session::load_checkpoint;
use super::WorkerError;
use super::worker::Worker;

/// Starts to copy and follow the worker's tables. Fails with `Fenced` during a promotion.
pub(crate) async fn follow(worker: &Worker) -> Result<Session, WorkerError> {
    let checkpoint = load_checkpoint(worker).await?;
    if checkpoint.promotion.is_some() {
        return Err(WorkerError::Fenced);
    }
    Session::start(worker, checkpoint).await
}

/// Makes a table a standby. It keeps a history, so that it can be a source after its promotion.
pub(super) fn destination_definition(
    definition: TableDefinition,
    replication: &str,
) -> TableDefinition {
    let history = definition.history.or(Some(STREAM_RETENTION_MS));
    TableDefinition { history, read_only: true, standby: Some(replication.into()), ..definition }
}
