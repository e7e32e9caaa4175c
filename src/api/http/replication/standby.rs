//! Standby replication of strict tables. [`kinfold_strict::standby`] describes the protocol.
//!
//! - `endpoint` serves the source's side.
//! - `session` performs the I/O of the follower state machine.
//! - `promotion` makes the tables writable.

mod endpoint;
mod promotion;
mod session;

use kinfold_cluster::catalog::{STREAM_RETENTION_MS, TableDefinition};

pub(super) use self::promotion::{promote, resume_promotion};
use self::session::{Session, load_checkpoint};
use super::worker::{Worker, WorkerError};

/// Copies and follows the worker's tables. Returns `Ok` if another worker or a promotion takes over.
pub(super) async fn run(worker: &Worker) -> Result<(), WorkerError> {
    match follow(worker).await {
        Err(WorkerError::Fenced) => Ok(()),
        result => result,
    }
}

async fn follow(worker: &Worker) -> Result<(), WorkerError> {
    let checkpoint = load_checkpoint(worker).await?;
    if checkpoint.promotion.is_some() {
        return Ok(());
    }
    let mut session = Session::start(worker, checkpoint).await?;
    loop {
        session.run_round().await?;
    }
}

/// Makes a table a standby. It keeps a history, so that it can be a source after its promotion.
pub(super) fn destination_definition(
    definition: TableDefinition,
    replication: &str,
) -> TableDefinition {
    let history = definition.history.or(Some(STREAM_RETENTION_MS));
    TableDefinition { history, read_only: true, standby: Some(replication.into()), ..definition }
}
