//! Garbage-collects strict-table data that regular writes do not clean up: expired responses in an
//! idle store, and change records of dropped tables.
//!
//! Guarantees: each step takes the writer a millisecond or two. A pass covers all data, and writes
//! nothing if there is no garbage.

use rusqlite::{Connection, OptionalExtension};

use super::answers::{Answers, Round};
use super::changes::Groups;
use super::logs::Logs;
use crate::protocol::id::{Partition, TableId};
use crate::sqlite::writing::tools::Statements;

/// Number of deduplication table rows examined per garbage collection step.
const ANSWERS: usize = 8;
/// Number of (table, Raft group) pairs checked for orphaned change records per garbage collection
/// step.
const PLACES: usize = 64;
const NOTES: u32 = 1_000;

/// Progress of the strict store's current garbage collection pass.
#[derive(Debug, Default)]
pub struct Cleaning {
    has_begun: bool,
    /// The pass over the deduplication table, or `None` once it has finished.
    answers: Option<Round>,
    /// The last (table, Raft group) checked for orphaned change records, or `None` once all have
    /// been checked.
    notes: Option<(i64, i64)>,
}

impl Groups {
    /// Runs one garbage collection step, starting a new pass if necessary. Returns whether more
    /// steps remain.
    pub fn clean(
        &mut self,
        statements: &mut Statements<'_>,
        places: &Answers,
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<bool> {
        let Groups { logs, cleaning, .. } = self;
        if !cleaning.has_begun {
            *cleaning = Cleaning {
                has_begun: true,
                answers: Some(Round::default()),
                notes: Some((i64::MIN, -1)),
            };
        }
        for _ in 0..ANSWERS {
            if let Some(round) = &mut cleaning.answers
                && !round.look_through(statements, places, buffer)?
            {
                cleaning.answers = None;
            }
        }
        if let Some(after) = cleaning.notes {
            cleaning.notes = forget_notes(statements.connection, logs, after)?;
        }
        cleaning.has_begun = cleaning.answers.is_some() || cleaning.notes.is_some();
        Ok(cleaning.has_begun)
    }
}

/// Deletes change records of tables that no longer have a change feed. Returns the cursor to resume
/// from, or `None` at the end.
fn forget_notes(
    connection: &Connection,
    logs: &Logs,
    mut after: (i64, i64),
) -> rusqlite::Result<Option<(i64, i64)>> {
    let mut next = connection.prepare_cached(
        "SELECT table_id, partition FROM notes WHERE (table_id, partition) > (?1, ?2)
         ORDER BY table_id, partition LIMIT 1",
    )?;
    for _ in 0..PLACES {
        let found = next.query_row(after, |row| Ok((row.get(0)?, row.get(1)?)));
        let Some((table, partition)) = found.optional()? else {
            return Ok(None);
        };
        let group = u32::try_from(partition).ok().map(Partition);
        let kin = group.and_then(|group| logs.groups.get(&group));
        let table_id = TableId(i64::cast_unsigned(table));
        if kin.is_none_or(|kin| !kin.group.state.followed.contains_key(&table_id)) {
            let mut delete = connection.prepare_cached(
                "DELETE FROM notes WHERE table_id = ?1 AND partition = ?2 AND at IN (
                     SELECT at FROM notes WHERE table_id = ?1 AND partition = ?2 LIMIT ?3)",
            )?;
            let gone = delete.execute((table, partition, NOTES))?;
            if gone == NOTES as usize {
                return Ok(Some(after));
            }
        }
        after = (table, partition);
    }
    Ok(Some(after))
}
