//! When items of strict tables end, so that a node finds those that have ended:
//!
//! ```text
//! ends(id, ends_us)    the rows of items that end, by their ids
//! ```
//!
//! Promises: an item has one entry as long as it ends, and none if it does not.

use rusqlite::Connection;

use crate::protocol::id::{ItemKey, Partition};

pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS ends(id INTEGER PRIMARY KEY, ends_us INTEGER NOT NULL);
    CREATE INDEX IF NOT EXISTS ends_in_order ON ends(ends_us);
";

/// What a writer knows of the table.
#[derive(Debug)]
pub struct Ends {
    /// Whether it may have entries. Writes of items that do not end need not look then.
    has_some: bool,
}

impl Ends {
    pub fn load(connection: &Connection) -> rusqlite::Result<Self> {
        let has_some = "SELECT EXISTS(SELECT 1 FROM ends)";
        Ok(Ends { has_some: connection.query_row(has_some, [], |row| row.get(0))? })
    }

    /// The item of this row ends then, or does not end, or is gone.
    pub fn set(
        &mut self,
        connection: &Connection,
        id: i64,
        ends_us: Option<u64>,
    ) -> rusqlite::Result<()> {
        if let Some(ends_us) = ends_us {
            self.has_some = true;
            // Later ends than a column can hold are in 292,000 years.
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

/// Which items end next, from this time on, in the order of their ends.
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
    // A key that cannot be read belongs to no item that anybody could ask for.
    rows.filter_map(Result::transpose).collect()
}
