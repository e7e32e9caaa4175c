//! Index of strict-table items by expiry time, used to find items whose TTL has passed.
//!
//! Invariant: the SQL table `ends` has exactly one entry, keyed by row id, for each item with an
//! expiry time.

use rusqlite::Connection;

use crate::protocol::id::{ItemKey, Partition};

pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS ends(id INTEGER PRIMARY KEY, ends_us INTEGER NOT NULL);
    CREATE INDEX IF NOT EXISTS ends_in_order ON ends(ends_us);
";

/// Maintains the index of item expiry times on the writer thread.
#[derive(Debug)]
pub struct Ends {
    /// False if the index is known to be empty, so that writes without a TTL can skip deleting from
    /// it.
    has_some: bool,
}

impl Ends {
    pub fn load(connection: &Connection) -> rusqlite::Result<Self> {
        let has_some = "SELECT EXISTS(SELECT 1 FROM ends)";
        Ok(Ends { has_some: connection.query_row(has_some, [], |row| row.get(0))? })
    }

    /// Sets the expiry time of a row. Pass `None` if the item has no TTL or was deleted.
    pub fn set(
        &mut self,
        connection: &Connection,
        id: i64,
        ends_us: Option<u64>,
    ) -> rusqlite::Result<()> {
        if let Some(ends_us) = ends_us {
            self.has_some = true;
            // Clamping is harmless: `i64::MAX` microseconds is about 292,000 years.
            let ends_us = i64::try_from(ends_us).unwrap_or(i64::MAX);
            let sql = "INSERT OR REPLACE INTO ends(id, ends_us) VALUES(?1, ?2)";
            connection.prepare_cached(sql)?.execute((id, ends_us))?;
        } else if self.has_some {
            let sql = "DELETE FROM ends WHERE id = ?1";
            connection.prepare_cached(sql)?.execute([id])?;
        }
        Ok(())
    }
}

/// Returns up to `limit` items that expire at or after `from_us`, earliest first.
pub fn next(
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
        let (ends_us, partition, key): (i64, u32, Vec<u8>) = row.try_into()?;
        let key = ItemKey::decode(&key);
        Ok(key.map(|key| (ends_us.unsigned_abs(), Partition(partition), key)))
    })?;
    // Skip rows with malformed keys, which no client could address.
    rows.filter_map(Result::transpose).collect()
}
