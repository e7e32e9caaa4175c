//! Deletes the rows of dropped tables in the order of their ids.
//!
//! Raft groups purge a table in key order, but its rows are stored in insertion order, so each deletion
//! would rewrite a page. Where rows of the table are adjacent, a purge therefore only *unlinks* a row: it
//! removes the row from the key index, and marks the row's block of ids. Once the purge has ended, a
//! sweep deletes the unlinked rows of each marked block, which frees whole pages.
//!
//! Guarantees: no read finds an unlinked row, also after a crash. The mark commits with the unlinking,
//! so a sweep resumes after a restart. The sweep deletes only rows that the key index does not list.

use std::collections::BTreeSet;

use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use rusqlite::Connection;

use crate::sqlite::unindexed::UnindexedRows;

/// `prefix` is the table id as it starts a key.
pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS unlinked(
        block INTEGER NOT NULL,
        prefix BLOB NOT NULL,
        PRIMARY KEY(block, prefix)) WITHOUT ROWID;
";

/// Number of row ids per block. A billion rows need 250,000 marks, and a mark that was not worthwhile
/// costs a few megabytes of sequential reads.
const BLOCK_ROWS: i64 = 4_096;
/// A block is marked if at least half of this many ids around a row belong to the row's table.
const NEIGHBOUR_COUNT: i64 = 8;
/// The number and approximate size of the rows that the sweep deletes between two checks of its budget.
const SWEEP_ROWS: i64 = 64;
const SWEEP_BYTES: i64 = 256 << 10;
/// How long the sweep waits for a purge that makes no progress, for example for lack of a quorum.
const MAX_PURGE_PAUSE_MS: u64 = 600_000;

/// The blocks that hold unlinked rows, and the progress of the sweep.
#[derive(Debug)]
pub struct UnlinkedRows {
    blocks: BTreeSet<(i64, TableId)>,
    /// The id from which the sweep of the last block has deleted all unlinked rows.
    swept_from: Option<i64>,
    since_last_unlink: Stopwatch,
}

/// Returns an SQL condition for whether the row `i` of `items` may be unlinked.
pub fn may_be_unlinked_sql(connection: &Connection) -> rusqlite::Result<String> {
    if !connection.table_exists(None, "unlinked")? {
        return Ok("FALSE".to_owned());
    }
    Ok(format!(
        "EXISTS (SELECT 1 FROM unlinked WHERE block = i.id / {BLOCK_ROWS} AND prefix = substr(i.key, 1, 8))"
    ))
}

impl UnlinkedRows {
    /// Loads the marks.
    pub fn load(connection: &Connection) -> rusqlite::Result<Self> {
        let blocks = connection
            .prepare("SELECT block, prefix FROM unlinked")?
            .query_map([], |row| Ok((row.get(0)?, TableId(u64::from_be_bytes(row.get(1)?)))))?
            .collect::<rusqlite::Result<_>>()?;
        Ok(UnlinkedRows { blocks, swept_from: None, since_last_unlink: Stopwatch::start() })
    }

    /// Returns whether no row is unlinked.
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Returns whether the sweep should run although a purge is unfinished.
    pub fn is_overdue(&self) -> bool {
        self.since_last_unlink.elapsed_ms() >= MAX_PURGE_PAUSE_MS
    }

    /// Returns true if the sweep will delete this row of a dropped table, so that the caller need only
    /// remove it from the key index.
    pub fn try_add(
        &mut self,
        connection: &Connection,
        id: i64,
        table: TableId,
    ) -> rusqlite::Result<bool> {
        let (block, prefix) = (id / BLOCK_ROWS, table.0.to_be_bytes());
        if !self.blocks.contains(&(block, table)) {
            let first_id = id - NEIGHBOUR_COUNT / 2;
            let neighbour_count: i64 = connection
                .prepare_cached(
                    "SELECT count(*) FROM items WHERE id >= ?1 AND id < ?2 AND substr(key, 1, 8) = ?3",
                )?
                .query_row((first_id, first_id + NEIGHBOUR_COUNT, prefix), |row| row.get(0))?;
            if neighbour_count < NEIGHBOUR_COUNT / 2 {
                return Ok(false);
            }
            connection
                .prepare_cached("INSERT OR IGNORE INTO unlinked(block, prefix) VALUES(?1, ?2)")?
                .execute((block, prefix))?;
            self.blocks.insert((block, table));
        }
        (self.swept_from, self.since_last_unlink) = (None, Stopwatch::start());
        Ok(true)
    }

    /// Deletes unlinked rows for as long as `has_budget` returns true. Starts at the end of the file,
    /// whose free pages can be truncated without moving others.
    pub fn sweep(
        &mut self,
        connection: &Connection,
        unindexed_rows: &UnindexedRows,
        mut has_budget: impl FnMut() -> rusqlite::Result<bool>,
    ) -> rusqlite::Result<()> {
        let mut find_in_index =
            connection.prepare_cached("SELECT 1 FROM places WHERE partition = ?1 AND key = ?2")?;
        let mut delete = connection.prepare_cached("DELETE FROM items WHERE id = ?1")?;
        while let Some(&(block, table)) = self.blocks.last() {
            let first_id = block * BLOCK_ROWS;
            let end_id = self.swept_from.unwrap_or(first_id + BLOCK_ROWS);
            let rows = last_rows_before(connection, first_id, end_id)?;
            if rows.is_empty() {
                connection
                    .prepare_cached("DELETE FROM unlinked WHERE block = ?1 AND prefix = ?2")?
                    .execute((block, table.0.to_be_bytes()))?;
                self.blocks.pop_last();
                self.swept_from = None;
            }
            for (id, partition, key) in rows {
                if let Some(key) = key.filter(|key| key.table() == table)
                    && unindexed_rows.row_id(partition, &key).is_none()
                    && !find_in_index.exists((partition.0, key.as_bytes()))?
                {
                    delete.execute([id])?;
                }
                self.swept_from = Some(id);
            }
            if !has_budget()? {
                break;
            }
        }
        Ok(())
    }
}

/// Returns the id, partition and key of the last few rows in `first_id..end_id`, in descending order.
fn last_rows_before(
    connection: &Connection,
    first_id: i64,
    end_id: i64,
) -> rusqlite::Result<Vec<(i64, Partition, Option<ItemKey>)>> {
    let mut select = connection.prepare_cached(
        "SELECT id, partition, key, length(row) FROM items WHERE id >= ?1 AND id < ?2
         ORDER BY id DESC LIMIT ?3",
    )?;
    let mut sql_rows = select.query((first_id, end_id, SWEEP_ROWS))?;
    let (mut rows, mut bytes) = (Vec::new(), 0);
    while bytes < SWEEP_BYTES
        && let Some(row) = sql_rows.next()?
    {
        let key = ItemKey::decode(row.get_ref(2)?.as_blob()?);
        rows.push((row.get(0)?, Partition(row.get(1)?), key));
        bytes += row.get::<_, i64>(3)?;
    }
    Ok(rows)
}
