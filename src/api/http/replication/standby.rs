//! Standby replication of strict tables.

use kinfold_cluster::catalog::TableDefinition;

use super::worker::{Worker, WorkerError};
use crate::problem::Problem;

pub(super) async fn run(_: &Worker) -> Result<(), WorkerError> {
    std::future::pending().await
}

pub(super) async fn promote(_: &Worker, _: bool) -> Result<serde_json::Value, Problem> {
    Err(Problem::bad_request("promotion is not implemented"))
}

pub(super) fn destination_definition(definition: TableDefinition, _: &str) -> TableDefinition {
    TableDefinition { read_only: true, ..definition }
}
