//! Garbage-collects strict-table data that regular writes do not clean up: expired responses in an
//! idle store, and change records of dropped tables.
//!
//! Guarantees: each step takes the writer a millisecond or two. A pass covers all data, and writes
//! nothing if there is no garbage.

use kinfold_causality::id::{Partition, TableId};
use rusqlite::{Connection, OptionalExtension};

use super::dedup::{DedupGcPass, DedupTable};
use super::raft_log::RaftLogStore;
use super::writes::StrictWriterState;
use crate::sqlite::write_path::statements::PreparedStatements;

/// Number of deduplication table rows examined per garbage collection step.
const DEDUP_ROWS_PER_STEP: usize = 64;
/// Number of (table, Raft group) pairs checked for orphaned change records per garbage collection
/// step.
const CHANGE_FEEDS_PER_STEP: usize = 64;
const DELETE_BATCH_SIZE: u32 = 1_000;

/// Progress of the strict store's current garbage collection pass.
#[derive(Debug, Default)]
pub struct GcProgress {
    in_progress: bool,
    /// Progress of garbage-collecting the deduplication table, or `None` once that has finished.
    dedup_pass: Option<DedupGcPass>,
    /// The last (table, Raft group) checked for orphaned change records, or `None` once all have
    /// been checked.
    change_record_cursor: Option<(i64, i64)>,
}

impl StrictWriterState {
    /// Runs one garbage collection step, starting a new pass if necessary. Returns whether more
    /// steps remain.
    pub fn collect_garbage(
        &mut self,
        statements: &mut PreparedStatements<'_>,
        dedup_table: &DedupTable,
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<bool> {
        let StrictWriterState { raft_logs, gc_progress, .. } = self;
        if !gc_progress.in_progress {
            *gc_progress = GcProgress {
                in_progress: true,
                dedup_pass: Some(DedupGcPass::default()),
                change_record_cursor: Some((i64::MIN, -1)),
            };
        }
        for _ in 0..DEDUP_ROWS_PER_STEP {
            if let Some(pass) = &mut gc_progress.dedup_pass
                && !pass.collect_next_row(statements, dedup_table, buffer)?
            {
                gc_progress.dedup_pass = None;
            }
        }
        if let Some(after) = gc_progress.change_record_cursor {
            gc_progress.change_record_cursor =
                delete_orphaned_change_records(statements.connection, raft_logs, after)?;
        }
        gc_progress.in_progress =
            gc_progress.dedup_pass.is_some() || gc_progress.change_record_cursor.is_some();
        Ok(gc_progress.in_progress)
    }
}

/// Deletes change records of tables that no longer have a change feed. Returns the cursor to resume
/// from, or `None` at the end.
fn delete_orphaned_change_records(
    connection: &Connection,
    logs: &RaftLogStore,
    mut after: (i64, i64),
) -> rusqlite::Result<Option<(i64, i64)>> {
    let mut select_next = connection.prepare_cached(
        "SELECT table_id, partition FROM notes WHERE (table_id, partition) > (?1, ?2)
         ORDER BY table_id, partition LIMIT 1",
    )?;
    for _ in 0..CHANGE_FEEDS_PER_STEP {
        let next_feed = select_next.query_row(after, |row| Ok((row.get(0)?, row.get(1)?)));
        let Some((table, partition)) = next_feed.optional()? else {
            return Ok(None);
        };
        let group = u32::try_from(partition).ok().map(Partition);
        let group_log = group.and_then(|group| logs.groups.get(&group));
        let table_id = TableId(i64::cast_unsigned(table));
        if group_log.is_none_or(|group_log| {
            !group_log.group_record.state.tracked_tables.contains_key(&table_id)
        }) {
            let mut delete = connection.prepare_cached(
                "DELETE FROM notes WHERE table_id = ?1 AND partition = ?2 AND at IN (
                     SELECT at FROM notes WHERE table_id = ?1 AND partition = ?2 LIMIT ?3)",
            )?;
            let deleted_count = delete.execute((table, partition, DELETE_BATCH_SIZE))?;
            if deleted_count == DELETE_BATCH_SIZE as usize {
                return Ok(Some(after));
            }
        }
        after = (table, partition);
    }
    Ok(Some(after))
}
