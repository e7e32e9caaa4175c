//! Checks that reads can find the rows of the strict store.
//!
//! The scrub of a Raft group follows the key index, so it cannot see a row whose index entry is
//! damaged. Each of its requests therefore also looks up the keys of a few rows, in storage order.

use std::sync::atomic::{AtomicI64, Ordering};

use kinfold_base::clock::SeededRng;
use rusqlite::Connection;

use super::unlinked_rows;
use crate::sqlite::unindexed;

/// Number of rows per step. Each lookup is a random read, so this is a sixteenth of a scrub request.
const ROWS_PER_STEP: u32 = 64;

/// The position of the check.
#[derive(Default)]
pub struct KeyCheck {
    /// The next row id, or 0 before the first step.
    next_id: AtomicI64,
}

impl KeyCheck {
    /// Checks the next rows. Returns true if one of them is missing from the key index.
    pub fn finds_unlisted_row(&self, connection: &Connection) -> rusqlite::Result<bool> {
        let _snapshot = connection.unchecked_transaction()?;
        let first_id = match self.next_id.load(Ordering::Relaxed) {
            0 => random_row_id(connection)?,
            id => id,
        };
        let mut select = connection.prepare_cached(&format!(
            "SELECT id, EXISTS (SELECT 1 FROM places p WHERE p.partition = i.partition AND p.key = i.key) OR {}
             FROM items i WHERE id >= ?1 ORDER BY id LIMIT {ROWS_PER_STEP}",
            unlinked_rows::may_be_unlinked_sql(connection)?
        ))?;
        let rows: Vec<(i64, bool)> =
            select.query_map([first_id], |row| row.try_into())?.collect::<Result<_, _>>()?;
        let next_id =
            rows.get(ROWS_PER_STEP as usize - 1).map_or(1, |(id, _)| id.saturating_add(1));
        self.next_id.store(next_id, Ordering::Relaxed);
        let unlisted_ids: Vec<i64> =
            rows.iter().filter(|(_, is_listed)| !is_listed).map(|(id, _)| *id).collect();
        Ok(!unlisted_ids.is_empty() && !unindexed::may_all_be_unindexed(connection, &unlisted_ids)?)
    }
}

/// Returns a random starting point, so that frequent restarts do not keep later rows unchecked.
fn random_row_id(connection: &Connection) -> rusqlite::Result<i64> {
    let last_id: i64 =
        connection.query_row("SELECT ifnull(max(id), 1) FROM items", [], |row| row.get(0))?;
    Ok(SeededRng::from_system().next_u64().cast_signed().rem_euclid(last_id.max(1)))
}
