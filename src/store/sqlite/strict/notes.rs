//! Stores the change records of strict tables that have a change feed:
//!
//! ```text
//! notes(table_id, partition, at, at_us, fate, version, key)
//! ```
//!
//! Records are ordered by `at`, the Raft group's version at the change. `fate` is the kind of
//! change, and `version` is the item's version.
//!
//! Guarantees: a record is written in the commit that applies its log entry. A superseded record is
//! kept until its retention period ends.

use rusqlite::{Connection, Row};

use super::logs::Logs;
use crate::protocol::changes::Retention;
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::strict::request::Version;
use crate::protocol::strict::storage::{Fate, Followings, Note};

pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS notes(
        table_id INTEGER NOT NULL,
        partition INTEGER NOT NULL,
        at INTEGER NOT NULL,
        at_us INTEGER NOT NULL,
        fate INTEGER NOT NULL,
        version INTEGER NOT NULL,
        key BLOB NOT NULL,
        PRIMARY KEY(table_id, partition, at)) WITHOUT ROWID;
";

/// Retention of change records whose table is unknown or has no retention setting: the maximum that
/// a table can configure.
const LONGEST_US: u64 = 30 * 24 * 3_600 * 1_000_000;
/// Number of Raft groups checked for expired change records per call, which takes the writer a
/// millisecond or two.
const GROUPS: usize = 32;
const NOTES: u32 = 1_000;

const LIVES: i64 = 0;
const DELETED: i64 = 1;
const ENDED: i64 = 2;

/// Inserts change records for a Raft group.
pub fn write<'n>(
    connection: &Connection,
    group: Partition,
    notes: impl IntoIterator<Item = &'n Note>,
) -> rusqlite::Result<()> {
    for note in notes {
        let mut insert = connection.prepare_cached(
            "INSERT OR REPLACE INTO notes(table_id, partition, at, at_us, fate, version, key)
             VALUES(?1, ?2, ?3, ?4, ?5, ?6, ?7)",
        )?;
        let (fate, version) = match note.fate {
            Fate::Lives(version) => (LIVES, version),
            Fate::Deleted => (DELETED, note.at),
            Fate::Ended => (ENDED, note.at),
        };
        insert.execute((
            note.key.table().0.cast_signed(),
            group.0,
            note.at.0.cast_signed(),
            note.at_us.cast_signed(),
            fate,
            version.0.cast_signed(),
            note.key.as_bytes(),
        ))?;
    }
    Ok(())
}

/// Decodes a change record. Returns `None` if its key is malformed, since no client could address
/// that item.
fn read_one(row: &Row<'_>) -> rusqlite::Result<Option<Note>> {
    let number = |column| Ok::<_, rusqlite::Error>(row.get::<_, i64>(column)?.cast_unsigned());
    let fate = match row.get(2)? {
        DELETED => Fate::Deleted,
        ENDED => Fate::Ended,
        _ => Fate::Lives(Version(number(3)?)),
    };
    let key = ItemKey::decode(row.get_ref(4)?.as_blob()?);
    let (at, at_us) = (Version(number(0)?), number(1)?);
    Ok(key.map(|key| Note { key, at, at_us, fate }))
}

/// Returns up to `limit` change records of a table that follow the given version, and whether the
/// end was reached.
pub fn read(
    connection: &Connection,
    group: Partition,
    (table, after): (TableId, Version),
    limit: u32,
) -> rusqlite::Result<(Vec<Note>, bool)> {
    let mut select = connection.prepare_cached(
        "SELECT at, at_us, fate, version, key FROM notes
         WHERE table_id = ?1 AND partition = ?2 AND at > ?3 ORDER BY at LIMIT ?4",
    )?;
    let of = (table.0.cast_signed(), group.0, after.0.cast_signed(), limit);
    let rows = select.query_map(of, read_one)?;
    let notes: Vec<Option<Note>> = rows.collect::<rusqlite::Result<_>>()?;
    let is_whole = notes.len() < limit as usize;
    Ok((notes.into_iter().flatten().collect(), is_whole))
}

/// Snapshot cursors with this bit set refer to change records. The remaining bits hold the table id
/// and the version of the last record sent.
const FIRST_PLACE: u128 = 1 << 127;
const VERSION_BITS: u32 = 56;

/// Returns the next page of change records for a snapshot transfer, and the cursor to resume from
/// (`None` at the end). Change records are sent after the deduplication table.
pub fn page(
    connection: &Connection,
    group: Partition,
    followed: &Followings,
    after: u128,
) -> rusqlite::Result<(Vec<Note>, Option<u128>)> {
    let place = after & !FIRST_PLACE;
    let table = TableId((place >> VERSION_BITS) as u64);
    let version = Version((place as u64) & ((1 << VERSION_BITS) - 1));
    for table_id in followed.range(table..).map(|(table, _)| *table) {
        let after = match table_id == table {
            true => version,
            false => Version(0),
        };
        let (notes, _) = read(connection, group, (table_id, after), NOTES)?;
        if let Some(last) = notes.last() {
            let place = u128::from(table_id.0) << VERSION_BITS | u128::from(last.at.0);
            return Ok((notes, Some(FIRST_PLACE | place)));
        }
    }
    Ok((Vec::new(), None))
}

/// Returns whether a snapshot cursor refers to change records rather than to the deduplication
/// table.
pub fn is_place(after: u128) -> bool {
    after >= FIRST_PLACE
}

/// Returns the snapshot cursor before the first change record, or `None` if no table has a change
/// feed.
pub fn first_place(followed: &Followings) -> Option<u128> {
    (!followed.is_empty()).then_some(FIRST_PLACE)
}

/// Deletes change records past their table's retention period in one batch of Raft groups, and
/// advances `next_group`.
pub fn age(
    connection: &Connection,
    logs: &mut Logs,
    next: &mut u32,
    retention: &Retention,
) -> rusqlite::Result<()> {
    let groups = logs.groups.range(Partition(*next)..);
    let noting = groups.filter(|(_, kin)| !kin.group.state.followed.is_empty());
    let due: Vec<Partition> = noting.map(|(group, _)| *group).take(GROUPS).collect();
    *next = match due.last() {
        Some(last) if due.len() == GROUPS => last.0 + 1,
        _ => 0,
    };
    for group in due {
        let Some(kin) = logs.groups.get_mut(&group) else {
            continue;
        };
        let mut has_forgotten = false;
        for (table, first) in &mut kin.group.state.followed {
            let kept = retention.tables.iter().find(|(kept, _)| kept == table);
            let for_us = kept.map_or(LONGEST_US, |(_, for_us)| *for_us);
            let before_us = retention.now_us.saturating_sub(for_us);
            let (notes, _) = read(connection, group, (*table, Version(0)), NOTES)?;
            let old = notes.iter().take_while(|note| note.at_us < before_us);
            let Some(last) = old.last() else {
                continue;
            };
            connection
                .prepare_cached(
                    "DELETE FROM notes WHERE table_id = ?1 AND partition = ?2 AND at <= ?3",
                )?
                .execute((table.0.cast_signed(), group.0, last.at.0.cast_signed()))?;
            *first = last.at.max(*first);
            has_forgotten = true;
        }
        if has_forgotten {
            logs.settle(connection, group, &mut Vec::new())?;
        }
    }
    Ok(())
}
