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

use kinfold_causality::evicted_keys::{EvictedKey, RETENTION_PERIODS};
use kinfold_causality::idempotency::IdempotencyRecord;
use rusqlite::{Connection, OptionalExtension};

use super::files::file;
use super::write_path::statements::{LazyStatement, WriterState};

/// Maximum number of evicted idempotency keys per generation (time bucket) and database file. At
/// about 40 bytes per key, all generations total at most 250 MB. This sustains 7,000 evictions per
/// second.
const MAX_KEYS_PER_GENERATION: u64 = 1 << 21;

/// Number of expired idempotency keys deleted per batch, once a second. A batch takes the writer a
/// few milliseconds and deletes more keys than can be inserted in a second.
const EXPIRY_BATCH_SIZE: i64 = 8_192;

/// Name of the store property that holds the current generation (time bucket number) of evicted
/// idempotency keys.
const GENERATION_PROPERTY: &str = "older_keys_turn";

pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS older_keys(
        turn INTEGER NOT NULL,
        key INTEGER NOT NULL,
        request INTEGER NOT NULL,
        at_us INTEGER NOT NULL,
        PRIMARY KEY(turn, key, request)) WITHOUT ROWID";

/// Looks up an idempotency key in all retained generations (time buckets). Includes the next
/// generation, in case the reader's generation number is stale.
///
/// With `IN`, SQLite would build a temporary B-tree of the generations for every lookup.
pub const SELECT_KEY_SQL: &str = "
    SELECT key, request, at_us FROM older_keys WHERE turn = ?1 - 2 AND key = ?2 UNION ALL
    SELECT key, request, at_us FROM older_keys WHERE turn = ?1 - 1 AND key = ?2 UNION ALL
    SELECT key, request, at_us FROM older_keys WHERE turn = ?1 AND key = ?2 UNION ALL
    SELECT key, request, at_us FROM older_keys WHERE turn = ?1 + 1 AND key = ?2";

pub const INSERT_KEY_SQL: &str =
    "INSERT OR REPLACE INTO older_keys(turn, key, request, at_us) VALUES(?1, ?2, ?3, ?4)";

/// Returns the file's current generation (time bucket number) of evicted idempotency keys, or 0 if
/// their table does not exist.
pub fn current_generation(connection: &Connection) -> rusqlite::Result<u64> {
    let table_exists_sql =
        "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = 'older_keys'";
    if connection.prepare(table_exists_sql)?.exists([])? {
        Ok(file::get_property(connection, GENERATION_PROPERTY)?.unwrap_or(1))
    } else {
        Ok(0)
    }
}

/// Returns the stored records for the given idempotency keys, searching the time buckets around the
/// file's current `generation`.
pub fn find_keys(
    statement: &mut rusqlite::Statement<'_>,
    generation: u64,
    key_hashes: &[u64],
) -> rusqlite::Result<Vec<EvictedKey>> {
    let mut found_keys = Vec::new();
    for key in key_hashes {
        let mut rows = statement.query((generation.cast_signed(), key.cast_signed()))?;
        while let Some(row) = rows.next()? {
            let get_u64 = |column| row.get::<_, i64>(column).map(i64::cast_unsigned);
            found_keys.push(EvictedKey {
                idempotency: IdempotencyRecord::from_hashes(get_u64(0)?, get_u64(1)?),
                written_at_us: get_u64(2)?,
            });
        }
    }
    Ok(found_keys)
}

/// The writer thread's cached state of the table of evicted idempotency keys.
#[derive(Clone, Copy, Debug)]
pub struct EvictedKeysState {
    /// The number of the time bucket that receives evicted idempotency keys, or 0 if none has been
    /// evicted yet.
    pub generation: u64,
    /// Number of idempotency keys evicted in the current generation (time bucket).
    key_count: u64,
}

impl EvictedKeysState {
    fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let generation = current_generation(connection)?;
        let key_count = match generation {
            0 => 0,
            generation => connection.query_row(
                "SELECT count(*) FROM older_keys WHERE turn = ?1",
                [generation.cast_signed()],
                |row| row.get::<_, i64>(0),
            )?,
        };
        let key_count = key_count.cast_unsigned();
        Ok(EvictedKeysState { generation, key_count })
    }

    fn start_generation(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        self.generation += 1;
        self.key_count = 0;
        file::set_property(connection, GENERATION_PROPERTY, self.generation)
    }
}

/// Returns the writer's cached [`EvictedKeysState`], loading it from the database on first use and
/// after a failure.
fn cached_state(writer: &mut WriterState<'_>) -> rusqlite::Result<EvictedKeysState> {
    match writer.evicted_keys {
        Some(state) => Ok(state),
        None => {
            Ok(*writer.evicted_keys.insert(EvictedKeysState::read(writer.statements.connection)?))
        }
    }
}

/// Looks up evicted idempotency keys on the writer's connection.
pub fn look_up_evicted_keys(
    writer: &mut WriterState<'_>,
    key_hashes: &[u64],
) -> rusqlite::Result<Vec<EvictedKey>> {
    match cached_state(writer)?.generation {
        0 => Ok(Vec::new()),
        generation => {
            find_keys(writer.statements.select_evicted_key.get()?, generation, key_hashes)
        }
    }
}

/// Stores the idempotency keys that a write evicted from an item's causal context.
pub fn insert_evicted_keys(
    writer: &mut WriterState<'_>,
    keys: &[EvictedKey],
) -> rusqlite::Result<()> {
    let connection = writer.statements.connection;
    let mut state = cached_state(writer)?;
    if state.generation == 0 {
        connection.execute_batch(SCHEMA)?;
        state.start_generation(connection)?;
    }
    if state.key_count >= MAX_KEYS_PER_GENERATION {
        tracing::warn!("too many idempotency keys on hot items: the oldest will expire early");
        state.start_generation(connection)?;
    }
    let statement: &mut LazyStatement<'_> = &mut writer.statements.insert_evicted_key;
    for key in keys {
        statement.get()?.execute((
            state.generation.cast_signed(),
            key.idempotency.key_hash().cast_signed(),
            key.idempotency.request_hash().cast_signed(),
            key.written_at_us.cast_signed(),
        ))?;
    }
    state.key_count += keys.len() as u64;
    writer.evicted_keys = Some(state);
    Ok(())
}

/// Deletes one batch of expired idempotency keys, first starting a new generation (time bucket) if
/// `rotate` is set. Returns whether more expired keys remain.
pub fn expire_keys(writer: &mut WriterState<'_>, rotate: bool) -> rusqlite::Result<bool> {
    let connection = writer.statements.connection;
    let mut state = cached_state(writer)?;
    if state.generation == 0 {
        return Ok(false);
    }
    if rotate {
        state.start_generation(connection)?;
        writer.evicted_keys = Some(state);
    }
    let oldest_retained_generation =
        state.generation.saturating_sub(RETENTION_PERIODS).cast_signed();
    let batch_end: Option<(i64, i64)> = connection
        .prepare_cached(
            "SELECT turn, key FROM older_keys WHERE turn < ?1 ORDER BY turn, key LIMIT 1 OFFSET ?2",
        )?
        .query_row((oldest_retained_generation, EXPIRY_BATCH_SIZE), |row| {
            Ok((row.get(0)?, row.get(1)?))
        })
        .optional()?;
    let (generation, key) = batch_end.unwrap_or((oldest_retained_generation - 1, i64::MAX));
    connection
        .prepare_cached("DELETE FROM older_keys WHERE (turn, key) <= (?1, ?2)")?
        .execute((generation, key))?;
    Ok(batch_end.is_some())
}
