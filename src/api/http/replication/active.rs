//! Active-active replication of an eventual table.

use kinfold_node::Node;

use super::worker::{Worker, WorkerError};

pub(super) async fn run(_: &Worker) -> Result<(), WorkerError> {
    std::future::pending().await
}

pub(super) async fn check_lag(_: &Worker) -> Result<(), WorkerError> {
    Ok(())
}

pub(super) async fn hold_tombstones(_: &Node, _: &[Worker]) {}
