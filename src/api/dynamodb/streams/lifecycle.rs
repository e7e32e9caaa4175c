//! Enabling and disabling streams.
//!
//! A stream is a time range of its table's history. A disabled stream keeps the history enabled for
//! another 24 hours.

use std::time::Duration;

use kinfold_attributes::schema::{Schema, StreamSettings};
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::strict_tables::derivations;

/// Maximum number of earlier streams per table. They are stored in the gossiped catalog.
const MAX_CLOSED_STREAMS: usize = 32;
/// The expected maximum difference between the nodes' estimates of the cluster time.
const CLOCK_UNCERTAINTY: Duration = Duration::from_millis(100);

/// Returns a time at which a stream can start or end. Writes acknowledged before the call have
/// earlier history records, and writes sent after it have later ones.
pub async fn stream_boundary_us(node: &Node, table: &Table) -> u64 {
    let Some(history) = derivations::history_definition(table) else {
        return node.cluster.cluster_time_us();
    };
    // Wait for the records of committed transactions.
    if let Err(error) = node.strict().history_barrier(table, history.key_prefix).await {
        tracing::warn!(table = %table.name, %error, "failed to wait for unfinished transactions; their records will follow the change of the stream");
    }
    tokio::time::sleep(CLOCK_UNCERTAINTY).await;
    let boundary_us = node.cluster.cluster_time_us();
    tokio::time::sleep(CLOCK_UNCERTAINTY).await;
    boundary_us
}

/// Makes `stream` the table's latest stream. The previous stream stays readable.
pub fn replace_stream(schema: &mut Schema, stream: StreamSettings) {
    if let Some(previous) = schema.stream.replace(stream).filter(StreamSettings::is_readable) {
        schema.closed_streams.insert(0, previous);
        schema.closed_streams.truncate(MAX_CLOSED_STREAMS);
    }
}
