//! Deferred indexing: adds rows inserted by earlier transactions to the on-disk key index.
//!
//! Guarantees: rows are indexed in batches with multi-row statements, and deleted rows are skipped.
//! The progress is persisted periodically, which keeps startup recovery short.

use kinfold_causality::id::{ItemKey, Partition};

use super::statements::{INDEX_ROWS_PER_STATEMENT, WriterState};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::sqlite::unindexed::{self, UnindexedRow, UnindexedRows};
use crate::sqlite::{SharedStoreState, file_for_partition};

/// Adds a batch of rows to the on-disk key index if too many are waiting, and returns the rows
/// added. Skips `deleted_keys`, which this transaction has deleted.
pub fn index_pending_rows(
    writer: &mut WriterState<'_>,
    unindexed_rows: &UnindexedRows,
    deleted_keys: &[(Partition, ItemKey)],
    shared: &SharedStoreState,
) -> rusqlite::Result<Vec<UnindexedRow>> {
    let Some((mut batch, cursor)) = unindexed_rows.next_batch(&writer.indexing_cursor) else {
        return Ok(Vec::new());
    };
    if !deleted_keys.is_empty() {
        batch.retain(|row| {
            !deleted_keys
                .iter()
                .any(|(partition, key)| *partition == row.partition && *key == row.key)
        });
    }
    let mut bloom_filter = unindexed_rows.lock_bloom_filter();
    for row in &batch {
        bloom_filter.add(row.partition, row.key.as_bytes());
    }
    drop(bloom_filter);
    // Advance first, so that a corrupt page of the index fails only this transaction.
    writer.indexing_cursor = cursor;
    let (chunks, remainder) = batch.as_chunks::<INDEX_ROWS_PER_STATEMENT>();
    for rows in chunks {
        let statement = writer.statements.insert_index_entries.get()?;
        for (row, position) in rows.iter().zip(0..) {
            statement.raw_bind_parameter(3 * position + 1, row.partition.0)?;
            statement.raw_bind_parameter(3 * position + 2, row.key.as_bytes())?;
            statement.raw_bind_parameter(3 * position + 3, row.row_id)?;
        }
        if statement.raw_execute()? < INDEX_ROWS_PER_STATEMENT {
            for row in rows {
                index_row(writer, row, shared)?;
            }
        }
    }
    for row in remainder {
        index_row(writer, row, shared)?;
    }
    writer.indexed_since_watermark += batch.len();
    if writer.indexed_since_watermark >= unindexed_rows.limits().rows_per_watermark_update() {
        // Rows inserted by this transaction get ids of at least `next_row_id`.
        let mut row_ids = unindexed_rows.row_ids(&batch);
        if is_planted(PlantedBug::UnindexedRowLost) {
            row_ids.pop();
        }
        unindexed::save_progress(writer.statements.connection, &row_ids, writer.next_row_id)?;
        writer.indexed_since_watermark = 0;
    }
    Ok(batch)
}

/// Adds all remaining rows to the on-disk key index, for a store that is closing.
pub fn index_all_rows(
    writer: &mut WriterState<'_>,
    unindexed_rows: &UnindexedRows,
    shared: &SharedStoreState,
) -> rusqlite::Result<()> {
    unindexed_rows.all().iter().try_for_each(|row| index_row(writer, row, shared))?;
    unindexed::save_progress(writer.statements.connection, &[], writer.next_row_id)
}

fn index_row(
    writer: &mut WriterState<'_>,
    row: &UnindexedRow,
    shared: &SharedStoreState,
) -> rusqlite::Result<()> {
    let params = (row.partition.0, row.key.as_bytes(), row.row_id);
    if writer.statements.insert_index_entry.get()?.execute(params)? == 1 {
        return Ok(());
    }
    let updated_count = writer
        .statements
        .connection
        .prepare_cached("UPDATE places SET id = ?3 WHERE partition = ?1 AND key = ?2 AND id <> ?3")?
        .execute(params)?;
    if updated_count == 1 {
        // Flag the file as corrupt: the index already had this item key under another row id, so an
        // earlier lookup must have missed that entry.
        let file = file_for_partition(row.partition, shared.file_count());
        shared.schedule_integrity_check(file, "an index entry points to an outdated row");
    }
    Ok(())
}
