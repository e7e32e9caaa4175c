//! Keeps the keys of writes that items' contexts have dropped ([`older`](crate::protocol::older)),
//! in a table of their own:
//!
//! ```text
//! older_keys(turn, key, request, at_us)  a key, what it asked and when, by the turn in which it
//!                                        was let go
//! ```
//!
//! A file gets the table when it first needs it. Release 0.2 ignores the table and does no harm:
//! keys that contexts drop under 0.2 are lost, as always there.
//!
//! Promises: keys are stored in the commit of the change that dropped them; each file holds at most
//! [`MAX_A_TURN`] of a turn. When more come, the turn ends early, and the log says so: keys are
//! kept for a shorter time then.

use rusqlite::{Connection, OptionalExtension};

use super::files::file;
use super::writing::tools::{Kept, Tools};
use crate::protocol::older::{OlderKey, TURNS};
use crate::protocol::once::Once;

/// How many keys of one turn a file may hold. Each takes some 40 bytes, so that all turns together
/// come to 250 MB at most. This is enough for 7,000 writes a second during the whole time, each
/// under a key and to an item with more keys than its context has room for.
const MAX_A_TURN: u64 = 1 << 21;

/// How many keys are deleted at a time, once a second: this takes the file's writer some
/// milliseconds, and is more than may come in that time.
const MAX_FORGOTTEN: i64 = 8_192;

/// The name of the number of the present turn.
const TURN: &str = "older_keys_turn";

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS older_keys(
        turn INTEGER NOT NULL,
        key INTEGER NOT NULL,
        request INTEGER NOT NULL,
        at_us INTEGER NOT NULL,
        PRIMARY KEY(turn, key, request)) WITHOUT ROWID";

/// Finds a key in the turns that count. One more turn may have begun since the reader learned the
/// number.
pub const FIND: &str = "SELECT key, request, at_us FROM older_keys
    WHERE turn IN (?1 + 1, ?1, ?1 - 1, ?1 - 2) AND key = ?2";

pub const KEEP: &str =
    "INSERT OR REPLACE INTO older_keys(turn, key, request, at_us) VALUES(?1, ?2, ?3, ?4)";

/// The file's present turn; 0 where it has no such keys.
pub fn turn(connection: &Connection) -> rusqlite::Result<u64> {
    let has_table = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = 'older_keys'";
    match connection.prepare(has_table)?.exists([])? {
        true => Ok(file::number(connection, TURN)?.unwrap_or(1)),
        false => Ok(0),
    }
}

/// The known ones among these keys, in a file that is in this turn.
pub fn find(
    statement: &mut rusqlite::Statement<'_>,
    turn: u64,
    keys: &[u64],
) -> rusqlite::Result<Vec<OlderKey>> {
    let mut found = Vec::new();
    for key in keys {
        let mut rows = statement.query((turn.cast_signed(), key.cast_signed()))?;
        while let Some(row) = rows.next()? {
            let number = |at| row.get::<_, i64>(at).map(i64::cast_unsigned);
            found.push(OlderKey {
                once: Once::of_numbers(number(0)?, number(1)?),
                written_at_us: number(2)?,
            });
        }
    }
    Ok(found)
}

/// What a file's writer knows of its keys.
#[derive(Clone, Copy, Debug)]
pub struct OlderKeys {
    /// The present turn; 0 where there are no keys.
    pub turn: u64,
    /// How many keys were dropped in this turn.
    count: u64,
}

impl OlderKeys {
    fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let turn = turn(connection)?;
        let count = match turn {
            0 => 0,
            turn => connection.query_row(
                "SELECT count(*) FROM older_keys WHERE turn = ?1",
                [turn.cast_signed()],
                |row| row.get::<_, i64>(0),
            )?,
        };
        let count = count.cast_unsigned();
        Ok(OlderKeys { turn, count })
    }

    fn begin_turn(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        self.turn += 1;
        self.count = 0;
        file::set_number(connection, TURN, self.turn)
    }
}

/// The writer's state, which is read from the file the first time, and after a failure.
fn known(tools: &mut Tools<'_>) -> rusqlite::Result<OlderKeys> {
    match tools.older {
        Some(known) => Ok(known),
        None => Ok(*tools.older.insert(OlderKeys::read(tools.statements.connection)?)),
    }
}

/// The known ones among these keys, for a writer.
pub fn look_up(tools: &mut Tools<'_>, keys: &[u64]) -> rusqlite::Result<Vec<OlderKey>> {
    match known(tools)?.turn {
        0 => Ok(Vec::new()),
        turn => find(tools.statements.find_older.get()?, turn, keys),
    }
}

/// Keeps these keys, which a change has dropped.
pub fn keep(tools: &mut Tools<'_>, keys: &[OlderKey]) -> rusqlite::Result<()> {
    let connection = tools.statements.connection;
    let mut known = known(tools)?;
    if known.turn == 0 {
        connection.execute_batch(SCHEMA)?;
        known.begin_turn(connection)?;
    }
    if known.count >= MAX_A_TURN {
        tracing::warn!(
            "more Idempotency-Keys came to busy items than a file holds: the oldest are forgotten \
             before ten minutes are over"
        );
        known.begin_turn(connection)?;
    }
    let statement: &mut Kept<'_> = &mut tools.statements.keep_older;
    for key in keys {
        statement.get()?.execute((
            known.turn.cast_signed(),
            key.once.key().cast_signed(),
            key.once.request().cast_signed(),
            key.written_at_us.cast_signed(),
        ))?;
    }
    known.count += keys.len() as u64;
    tools.older = Some(known);
    Ok(())
}

/// Begins a turn if it is time, and deletes some keys whose turns are over. Returns whether more
/// are left to delete.
pub fn age(tools: &mut Tools<'_>, begins: bool) -> rusqlite::Result<bool> {
    let connection = tools.statements.connection;
    let mut known = known(tools)?;
    if known.turn == 0 {
        return Ok(false);
    }
    if begins {
        known.begin_turn(connection)?;
        tools.older = Some(known);
    }
    let first_kept = known.turn.saturating_sub(TURNS).cast_signed();
    let last: Option<(i64, i64)> = connection
        .prepare_cached(
            "SELECT turn, key FROM older_keys WHERE turn < ?1 ORDER BY turn, key LIMIT 1 OFFSET ?2",
        )?
        .query_row((first_kept, MAX_FORGOTTEN), |row| Ok((row.get(0)?, row.get(1)?)))
        .optional()?;
    let (turn, key) = last.unwrap_or((first_kept - 1, i64::MAX));
    connection
        .prepare_cached("DELETE FROM older_keys WHERE (turn, key) <= (?1, ?2)")?
        .execute((turn, key))?;
    Ok(last.is_some())
}
