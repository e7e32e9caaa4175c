//! Deferred indexing: adds rows inserted by earlier transactions to the on-disk key index.
//!
//! Guarantees: rows are indexed in batches with multi-row statements, and deleted rows are skipped.
//! The watermark below which all rows are indexed is persisted periodically, which keeps startup
//! recovery short.

use crate::protocol::id::{ItemKey, Partition};
use crate::sqlite::files::file;
use crate::sqlite::unfiled::{Entry, FILED_BELOW, Unfiled};
use crate::sqlite::{Shared, file_of};

use super::tools::{FILED_TOGETHER, Tools};

/// Indexes a batch of rows if too many are unindexed, and returns them. `deleted` lists the rows
/// that this transaction has deleted.
pub fn file(
    tools: &mut Tools<'_>,
    unfiled: &Unfiled,
    gone: &[(Partition, ItemKey)],
    shared: &Shared,
) -> rusqlite::Result<Vec<Entry>> {
    let Some((mut due, hand)) = unfiled.due(&tools.hand) else {
        return Ok(Vec::new());
    };
    if !gone.is_empty() {
        due.retain(|row| !gone.iter().any(|(of, key)| *of == row.partition && *key == row.key));
    }
    let mut filter = unfiled.filter();
    for row in &due {
        filter.add(row.partition, row.key.as_bytes());
    }
    drop(filter);
    let (together, rest) = due.as_chunks::<FILED_TOGETHER>();
    for rows in together {
        let many = tools.statements.file_many.get()?;
        for (row, at) in rows.iter().zip(0..) {
            many.raw_bind_parameter(3 * at + 1, row.partition.0)?;
            many.raw_bind_parameter(3 * at + 2, row.key.as_bytes())?;
            many.raw_bind_parameter(3 * at + 3, row.id)?;
        }
        if many.raw_execute()? < FILED_TOGETHER {
            for row in rows {
                file_one(tools, row, shared)?;
            }
        }
    }
    for row in rest {
        file_one(tools, row, shared)?;
    }
    tools.hand = hand;
    tools.filed_since_note += due.len();
    if tools.filed_since_note >= unfiled.bounds().rows_a_note() {
        // Rows inserted by this transaction get higher ids than all existing rows, so they stay
        // above the watermark.
        let least = unfiled.least_id(&due).unwrap_or(tools.next_id);
        file::set_number(tools.statements.connection, FILED_BELOW, least.cast_unsigned())?;
        tools.filed_since_note = 0;
    }
    Ok(due)
}

fn file_one(tools: &mut Tools<'_>, row: &Entry, shared: &Shared) -> rusqlite::Result<()> {
    let place = (row.partition.0, row.key.as_bytes(), row.id);
    if tools.statements.file.get()?.execute(place)? == 1 {
        return Ok(());
    }
    let changed = tools
        .statements
        .connection
        .prepare_cached("UPDATE places SET id = ?3 WHERE partition = ?1 AND key = ?2 AND id <> ?3")?
        .execute(place)?;
    if changed == 1 {
        // The key was already indexed, so an earlier lookup missed its row because of index
        // corruption.
        let file = file_of(row.partition, shared.files());
        shared.suspect_text(file, "the index knows an older row of an item");
    }
    Ok(())
}
