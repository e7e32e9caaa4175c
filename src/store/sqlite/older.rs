//! Stores the idempotency keys that were evicted from items' causal contexts:
//!
//! ```text
//! older_keys(turn, key, request, at_us)  generation, key hash, request hash, write time
//! ```
//!
//! The table is created on first use. Release 0.2 safely ignores it and simply discards the keys
//! that it evicts.
//!
//! Guarantees: a key is stored in the same commit as the write that evicted it. Each file holds at
//! most [`MAX_KEYS_PER_GENERATION`] keys per generation. Beyond that, the next generation starts
//! early and a warning is logged, because retention becomes shorter.

use rusqlite::{Connection, OptionalExtension};

use super::files::file;
use super::writing::tools::{Kept, Tools};
use crate::protocol::older::{OlderKey, TURNS};
use crate::protocol::once::Once;

/// Maximum number of evicted idempotency keys per generation and file. At about 40 bytes per key,
/// all generations total at most 250 MB. This sustains 7,000 evictions per second.
const MAX_A_TURN: u64 = 1 << 21;

/// Number of expired keys deleted per batch, once a second. A batch takes the writer a few
/// milliseconds and outpaces the supported insert rate.
const MAX_FORGOTTEN: i64 = 8_192;

/// Name of the store property that holds the current generation of evicted idempotency keys.
const TURN: &str = "older_keys_turn";

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS older_keys(
        turn INTEGER NOT NULL,
        key INTEGER NOT NULL,
        request INTEGER NOT NULL,
        at_us INTEGER NOT NULL,
        PRIMARY KEY(turn, key, request)) WITHOUT ROWID";

/// Looks up an idempotency key in all retained generations. Includes the next generation, which may
/// have started since the reader loaded the current one.
pub const FIND: &str = "SELECT key, request, at_us FROM older_keys
    WHERE turn IN (?1 + 1, ?1, ?1 - 1, ?1 - 2) AND key = ?2";

pub const KEEP: &str =
    "INSERT OR REPLACE INTO older_keys(turn, key, request, at_us) VALUES(?1, ?2, ?3, ?4)";

/// Returns the file's current generation of evicted idempotency keys, or 0 if the table does not
/// exist.
pub fn turn(connection: &Connection) -> rusqlite::Result<u64> {
    let has_table = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = 'older_keys'";
    match connection.prepare(has_table)?.exists([])? {
        true => Ok(file::number(connection, TURN)?.unwrap_or(1)),
        false => Ok(0),
    }
}

/// Returns the stored records for the given idempotency keys. `generation` is the file's current
/// generation.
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

/// The writer thread's cached state of the table of evicted idempotency keys.
#[derive(Clone, Copy, Debug)]
pub struct OlderKeys {
    /// The current generation, or 0 if no idempotency key has been evicted yet.
    pub turn: u64,
    /// Number of idempotency keys evicted in the current generation.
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

/// Returns the writer's cached generation and key count, loading them on first use and after a
/// failure.
fn known(tools: &mut Tools<'_>) -> rusqlite::Result<OlderKeys> {
    match tools.older {
        Some(known) => Ok(known),
        None => Ok(*tools.older.insert(OlderKeys::read(tools.statements.connection)?)),
    }
}

/// Looks up evicted idempotency keys on the writer's connection.
pub fn look_up(tools: &mut Tools<'_>, keys: &[u64]) -> rusqlite::Result<Vec<OlderKey>> {
    match known(tools)?.turn {
        0 => Ok(Vec::new()),
        turn => find(tools.statements.find_older.get()?, turn, keys),
    }
}

/// Stores the idempotency keys that a write evicted from an item's causal context.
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

/// Starts a new generation if `rotate` is set, and deletes one batch of keys from expired
/// generations. Returns whether more remain.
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
