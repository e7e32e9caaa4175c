//! Index of strict-table items by expiry time, used to find items whose TTL has passed.
//!
//! Invariant: the SQL table `ends` has exactly one entry, keyed by row id, for each item with an
//! expiry time.

use kinfold_causality::id::{ItemKey, Partition};
use rusqlite::Connection;

pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS ends(id INTEGER PRIMARY KEY, ends_us INTEGER NOT NULL);
    CREATE INDEX IF NOT EXISTS ends_in_order ON ends(ends_us);
";

/// Maintains the index of item expiry times on the writer thread.
#[derive(Debug)]
pub struct ExpiryIndex {
    /// False if the index is known to be empty, so that writes without a TTL can skip deleting from
    /// it.
    may_have_entries: bool,
}

impl ExpiryIndex {
    pub fn load(connection: &Connection) -> rusqlite::Result<Self> {
        let exists_sql = "SELECT EXISTS(SELECT 1 FROM ends)";
        Ok(ExpiryIndex {
            may_have_entries: connection.query_row(exists_sql, [], |row| row.get(0))?,
        })
    }

    /// Sets the expiry time of a row. Pass `None` if the item has no TTL or was deleted.
    pub fn set(
        &mut self,
        connection: &Connection,
        id: i64,
        expires_at_us: Option<u64>,
    ) -> rusqlite::Result<()> {
        if let Some(expires_at_us) = expires_at_us {
            self.may_have_entries = true;
            // Clamp the time to SQLite's signed integer range, which is harmless: `i64::MAX`
            // microseconds is about 292,000 years.
            let expires_at_us = i64::try_from(expires_at_us).unwrap_or(i64::MAX);
            let sql = "INSERT OR REPLACE INTO ends(id, ends_us) VALUES(?1, ?2)";
            connection.prepare_cached(sql)?.execute((id, expires_at_us))?;
        } else if self.may_have_entries {
            let sql = "DELETE FROM ends WHERE id = ?1";
            connection.prepare_cached(sql)?.execute([id])?;
        }
        Ok(())
    }
}

/// Returns up to `limit` items that expire at or after `from_us`, earliest first.
pub fn next_expirations(
    connection: &Connection,
    from_us: u64,
    limit: usize,
) -> rusqlite::Result<Vec<(u64, Partition, ItemKey)>> {
    let mut select = connection.prepare_cached(
        "SELECT e.ends_us, i.partition, i.key FROM ends e JOIN items i ON i.id = e.id
         WHERE e.ends_us >= ?1 ORDER BY e.ends_us LIMIT ?2",
    )?;
    let from_us = i64::try_from(from_us).unwrap_or(i64::MAX);
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    let rows = select.query_map((from_us, limit), |row| {
        let (expires_at_us, partition, key): (i64, u32, Vec<u8>) = row.try_into()?;
        let key = ItemKey::decode(&key);
        Ok(key.map(|key| (expires_at_us.unsigned_abs(), Partition(partition), key)))
    })?;
    // Skip rows with malformed keys, which no client could address.
    rows.filter_map(Result::transpose).collect()
}
