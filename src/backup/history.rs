//! Point-in-time restore of strict tables from the change history stored in a backup.
//!
//! A backup run scans a table page by page, so the items are not a consistent snapshot. After the
//! scan, the run fetches the table's history. A restore starts from the items of the latest run and
//! undoes every change after the requested time, which defaults to the start of that run. A
//! transaction's time is the time of its earliest record. Undoing a change also undoes all later
//! changes to the same item and the rest of its transaction, regardless of their timestamps.
//!
//! ```text
//! history     one row per change: item key, time, transaction id and previous item state
//! histories   per table and run: the restorable time range and the cursors for the next run
//! ```
//!
//! Guarantees: transactions are restored atomically, also across several tables that are restored
//! to the same time.

use std::collections::BTreeMap;

use rusqlite::{OptionalExtension, params};

use crate::BackupError;
use crate::file::File;
use crate::join::Latest;
use crate::protocol::format::copies;
use crate::protocol::groups::forms;
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::siblings::SiblingSet;
use crate::protocol::strict::derived::history::Record;
use crate::protocol::strict::request::{Changed, Followed, Left, Version};
use crate::source::{Found, Source};
use crate::verify::{self, each};

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS history (
        id INTEGER PRIMARY KEY, table_name TEXT NOT NULL, item_key BLOB NOT NULL, place INTEGER NOT NULL,
        at_us INTEGER NOT NULL, transaction_id BLOB, old BLOB, UNIQUE (table_name, item_key, place));
    CREATE INDEX IF NOT EXISTS history_by_transaction ON history (transaction_id)
        WHERE transaction_id IS NOT NULL;
    CREATE TABLE IF NOT EXISTS histories (
        table_name TEXT NOT NULL, backup INTEGER NOT NULL, since_us INTEGER NOT NULL,
        until_us INTEGER NOT NULL, shelf BLOB NOT NULL, places TEXT NOT NULL,
        PRIMARY KEY (table_name, backup));";

/// Finds, for each item of table `?2` that changed after time `?1`, the first change to undo. That
/// record holds the item's state at `?1`.
const REWIND: &str = "
    WITH RECURSIVE undone (id) AS (
        SELECT id FROM history AS one WHERE at_us > ?1 AND NOT EXISTS (
            SELECT 1 FROM history WHERE transaction_id = one.transaction_id AND at_us <= ?1)
        UNION SELECT (
            SELECT id FROM history
            WHERE table_name = one.table_name AND item_key = one.item_key AND place > one.place
            ORDER BY place LIMIT 1) FROM undone JOIN history AS one USING (id)
        UNION SELECT other.id FROM undone JOIN history AS one USING (id)
            JOIN history AS other ON other.transaction_id = one.transaction_id)
    INSERT INTO temp.rewound
    SELECT item_key, id, min(place) FROM history WHERE id IN undone AND table_name = ?2 GROUP BY item_key";

/// Extra retention before the oldest restorable time, in microseconds. Covers clock skew and the
/// few seconds over which one transaction's records are written.
const MARGIN_US: i64 = 30_000_000;

/// Number and timestamps of a backup run.
#[derive(Clone, Copy)]
pub struct Run {
    pub backup: i64,
    pub begun_us: u64,
    pub now_us: u64,
}

fn has_histories(file: &File<'_>) -> Result<bool, BackupError> {
    file.read(file.connection.table_exists(None, "histories"))
}

/// Appends a table's new history records to the backup, after the run has scanned the table's
/// items.
pub fn fetch(file: &File<'_>, source: &Source, table: &Found, run: Run) -> Result<(), BackupError> {
    let (name, sql) = (&table.name, &file.connection);
    let Some(kept_us) = table.definition.history.map(|kept_ms| kept_ms as i64 * 1_000) else {
        return forget(file, name, "", &[]);
    };
    file.run(SCHEMA)?;
    let settled = source.settled(name)?;
    let (begun_us, oldest_us) = (run.begun_us as i64, run.now_us as i64 - kept_us);
    // Resume from the previous run only if the cluster still retains every change since then.
    let last = sql.query_row(
        "SELECT since_us, places FROM histories WHERE table_name = ?1 AND shelf = ?2 AND until_us > ?3
         ORDER BY backup DESC",
        params![name, settled.shelf.0, oldest_us + MARGIN_US],
        |row| Ok((row.get::<_, i64>(0)?, row.get::<_, String>(1)?)),
    );
    let last = file.read(last.optional())?;
    let last = last.and_then(|(since_us, it)| {
        Some((since_us, serde_json::from_str::<Vec<Version>>(&it).ok()?))
    });
    if last.is_none() {
        forget(file, name, "", &[])?;
    }
    let (since_us, places) = last.unzip();
    let mut places = places.unwrap_or_else(|| vec![Version(0); settled.ends.len()]);
    loop {
        let wanted =
            places.iter().zip(&settled.ends).map(|(place, end)| Some(*place).filter(|it| it < end));
        let wanted: Vec<Option<Version>> = wanted.collect();
        if wanted.iter().all(Option::is_none) {
            break;
        }
        add(file, name, source.records(name, &wanted)?, &mut places)?;
    }
    // It is unknown when history was enabled, so the restorable range starts at the first record.
    let first =
        sql.query_row("SELECT min(at_us) FROM history WHERE table_name = ?1", [name], |row| {
            row.get(0)
        });
    let first_us = file.read::<Option<i64>>(first)?.unwrap_or(begun_us);
    let since_us = since_us.unwrap_or(first_us).max(oldest_us + MARGIN_US).min(begun_us);
    let places = serde_json::to_string(&places).expect("numbers");
    let noted = sql.execute(
        "INSERT OR REPLACE INTO histories VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
        params![name, run.backup, since_us, begun_us, settled.shelf.0, places],
    );
    file.read(noted)?;
    forget(file, name, "AND at_us < ?2", &[since_us - MARGIN_US])
}

/// Deletes a table's history records that match the SQL `condition`, and the restorable ranges that
/// depend on them.
fn forget(file: &File<'_>, table: &str, which: &str, before_us: &[i64]) -> Result<(), BackupError> {
    if !has_histories(file)? {
        return Ok(());
    }
    let values: Vec<&dyn rusqlite::ToSql> =
        [&table as _].into_iter().chain(before_us.iter().map(|it| it as _)).collect();
    for (from, which) in
        [("histories", which.replace("at_us", "until_us")), ("history", which.to_owned())]
    {
        let sql = format!("DELETE FROM {from} WHERE table_name = ?1 {which}");
        file.read(file.connection.execute(&sql, &values[..]))?;
    }
    Ok(())
}

/// Inserts the history records of one response and advances the cursor of each Raft group.
fn add(
    file: &File<'_>,
    table: &str,
    groups: Vec<(Partition, Followed)>,
    places: &mut [Version],
) -> Result<(), BackupError> {
    let all = file.read(file.connection.unchecked_transaction())?;
    let sql = "INSERT OR IGNORE INTO history VALUES (NULL, ?1, ?2, ?3, ?4, ?5, ?6)";
    let mut insert = file.read(file.connection.prepare_cached(sql))?;
    for (group, Followed { changes, reached, .. }) in groups {
        for Changed { at, at_us, left, .. } in changes {
            let record = match left {
                Left::Item(row) => Record::read(&row.value),
                _ => None,
            };
            let unreadable =
                || BackupError::Unfit(format!("the history of {table} is of another release"));
            let Record { key, old, transaction, .. } = record.ok_or_else(unreadable)?;
            let (_, partition_key, sort_key) = key.parts();
            let key = ItemKey::new(TableId(0), &partition_key, sort_key.as_deref());
            let old = old
                .as_ref()
                .map(forms::set)
                .map(|set| copies::row_bytes(&key, set.clone(), set.hash()));
            let row = params![
                table,
                key.as_bytes(),
                at.0 as i64,
                at_us as i64,
                transaction.map(|it| it.0),
                old
            ];
            file.read(insert.execute(row))?;
        }
        if let Some(place) = places.get_mut(group.0 as usize) {
            *place = reached.max(*place);
        }
    }
    file.read(all.commit())
}

/// Returns the run number and restore time of each table that can be restored to `at_us`. The time
/// defaults to, and is capped at, the start of the table's latest run.
pub fn moments(
    file: &File<'_>,
    at_us: Option<u64>,
) -> Result<BTreeMap<String, (i64, u64)>, BackupError> {
    if !has_histories(file)? {
        return Ok(BTreeMap::new());
    }
    let sql = "SELECT table_name, backup, min(until_us, ?1) FROM histories AS one
        WHERE (SELECT max(since_us) FROM histories WHERE table_name = one.table_name) <= max(?1, 0)
        AND backup = (SELECT max(backup) FROM tables WHERE table_name = one.table_name AND owners_read > 0)";
    let all = || -> rusqlite::Result<_> {
        let read = |row: &rusqlite::Row<'_>| {
            Ok((row.get(0)?, (row.get(1)?, row.get::<_, i64>(2)? as u64)))
        };
        let at_us = at_us.map_or(i64::MAX, |at_us| at_us as i64);
        file.connection.prepare(sql)?.query_map([at_us], read)?.collect()
    };
    file.read(all())
}

/// Calls `visit` for each item of a backed-up table, rewound to the table's restore time if it has
/// one.
pub fn each_item(
    file: &File<'_>,
    table: &str,
    latest: &Latest,
    visit: &mut dyn FnMut(ItemKey, SiblingSet) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let sql = &file.connection;
    file.run(
        "CREATE TEMP TABLE IF NOT EXISTS rewound (item_key BLOB PRIMARY KEY, id INTEGER, place INTEGER);
         DELETE FROM temp.rewound;",
    )?;
    let rewinds = latest.moment_us.map(|at_us| sql.execute(REWIND, params![at_us as i64, table]));
    let rewinds = file.read(rewinds.transpose())?.is_some_and(|items| items > 0);
    let mut has_changed =
        file.read(sql.prepare("SELECT 1 FROM temp.rewound WHERE item_key = ?1"))?;
    each(file, Some(table), &mut |found| match found {
        verify::Found::Whole(kept) if kept.was_there(latest.backup) => {
            let key = kept.item.key();
            let is_later = rewinds && file.read(has_changed.exists([key.as_bytes()]))?;
            kept.item.set().filter(|_| !is_later).map_or(Ok(()), |set| visit(key, set))
        }
        _ => Ok(()),
    })?;
    if !rewinds {
        return Ok(());
    }
    let earlier = "SELECT history.item_key, old FROM temp.rewound JOIN history USING (id) WHERE old IS NOT NULL";
    let mut earlier = file.read(sql.prepare(earlier))?;
    for row in file.read(
        earlier.query_map([], |row| Ok((row.get::<_, Vec<u8>>(0)?, row.get::<_, Vec<u8>>(1)?))),
    )? {
        let (key, old) = file.read(row)?;
        let read =
            ItemKey::decode(&key).and_then(|key| Some((copies::read_row(&key, &old).ok()?, key)));
        let damaged = || {
            BackupError::Damaged(format!(
                "the history of {table} is damaged; the table stays closed"
            ))
        };
        let ((set, _), key) = read.ok_or_else(damaged)?;
        visit(key, set)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index in `changes` of the first change to undo for each item of table `t`. A
    /// change is (table, item, time, transaction id).
    fn undone(changes: &[(&str, &str, i64, Option<&str>)], at_us: i64) -> Vec<i64> {
        let sql = rusqlite::Connection::open_in_memory().expect("memory");
        let rewound = "CREATE TEMP TABLE rewound (item_key, id, place)";
        sql.execute_batch(&format!("{SCHEMA}{rewound}")).expect("tables");
        for ((table, item, at_us, transaction), place) in changes.iter().zip(0..) {
            let insert = "INSERT INTO history VALUES (?1, ?2, ?3, ?1, ?4, ?5, NULL)";
            sql.execute(insert, params![place, table, item, at_us, transaction]).expect("a row");
        }
        sql.execute(REWIND, params![at_us, "t"]).expect("it runs");
        let mut first = sql.prepare("SELECT id FROM rewound ORDER BY id").expect("a query");
        let first = first.query_map([], |row| row.get(0)).expect("rows");
        first.collect::<Result<_, _>>().expect("numbers")
    }

    #[test]
    fn a_transaction_counts_from_its_first_record_in_any_table() {
        let changes =
            [("other", "a", 10, Some("x")), ("t", "b", 30, Some("x")), ("t", "b", 40, None)];
        assert_eq!(undone(&changes, 9), [1]);
        assert_eq!(undone(&changes, 20), [2]);
        assert_eq!(undone(&changes, 40), [0; 0]);
    }

    #[test]
    fn what_follows_an_undone_change_is_undone_whatever_clocks_say() {
        let changes = [
            ("t", "a", 30, None),
            ("t", "a", 10, Some("x")),
            ("t", "b", 10, Some("x")),
            ("t", "c", 10, None),
        ];
        assert_eq!(undone(&changes, 20), [0, 2]);
    }
}
