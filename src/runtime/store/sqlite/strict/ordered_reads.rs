//! Reads that run on the strict store's writer thread, which owns the in-memory index of the Raft
//! logs.

use kinfold_causality::id::Partition;
use kinfold_protocol::effect::{StoreReply, StoreResult};
use kinfold_strict::entry::Index;
use kinfold_strict::storage::StrictStoreReply;

use super::expiry;
use crate::sqlite::SharedStoreState;
use crate::sqlite::write_path::statements::WriterState;

/// A read executed by the strict store's writer thread, in order with the writes.
pub enum StrictOrderedRead {
    LogEntries {
        group: Partition,
        from: Index,
        max_bytes: usize,
    },
    /// Lists the items that expire next.
    Expirations {
        from_us: u64,
        limit: usize,
    },
    /// Loads the bootstrap record and all Raft groups for node startup.
    StoredNode,
}

impl StrictOrderedRead {
    /// Executes the read on the writer's connection.
    pub fn execute(
        &self,
        writer: &mut WriterState<'_>,
        shared: &SharedStoreState,
    ) -> rusqlite::Result<StoreResult> {
        let connection = writer.statements.connection;
        let strict_state = match writer.strict_state()? {
            Ok(strict_state) => strict_state,
            Err(error) => return Ok(Err(error)),
        };
        match self {
            StrictOrderedRead::LogEntries { group, from, max_bytes } => {
                strict_state.read_log_entries(connection, *group, *from, *max_bytes)
            }
            StrictOrderedRead::Expirations { from_us, limit } => {
                let expirations = expiry::next_expirations(connection, *from_us, *limit)?;
                Ok(Ok(StoreReply::Strict(StrictStoreReply::Expiries(expirations))))
            }
            StrictOrderedRead::StoredNode => {
                let stored_node = strict_state.stored_node(connection, shared.incarnation())?;
                Ok(stored_node.map(|stored_node| {
                    StoreReply::Strict(StrictStoreReply::StoredNode(Box::new(stored_node)))
                }))
            }
        }
    }
}
