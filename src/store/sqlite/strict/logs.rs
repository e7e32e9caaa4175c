//! Stores the Raft logs and metadata of all groups in the strict store:
//!
//! ```text
//! log(id, partition, place, entry)  entries of all groups in arrival order; `place` is the
//!                                   log index, and row ids are indexed in memory
//! groups(partition, state)          rarely changing state: see `GroupMetadata`
//! applied(block, places)            applied index of each group
//! answers(id, answers)              request deduplication table
//! notes(…)                          change records
//! ```
//!
//! Items use the same tables as in the main store. Compacted log entries are deleted in batches,
//! because adjacent rows share pages.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use rusqlite::{Connection, OptionalExtension};
use serde::{Deserialize, Serialize};

use super::applied::{self, Progress, Reached};
use super::bytes::{decode, encode};
use crate::protocol::effect::StoreError;
use crate::protocol::id::Partition;
use crate::protocol::strict::derived::Adoptions;
use crate::protocol::strict::entry::{Entry, Index, Members, Term};
use crate::protocol::strict::storage::{Ended, Followings, Kept, Lack, State, Vote};
use crate::row::Damage;
use crate::sqlite::writing::tools::Statements;
use crate::strict::Group;

pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS log(
        id INTEGER PRIMARY KEY,
        partition INTEGER NOT NULL,
        place INTEGER NOT NULL,
        entry BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS groups(partition INTEGER PRIMARY KEY, state BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS applied(block INTEGER PRIMARY KEY, places BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS answers(id INTEGER PRIMARY KEY, answers BLOB NOT NULL);
";

/// SQL that inserts one Raft log entry.
pub const INSERT: &str = "INSERT INTO log(id, partition, place, entry) VALUES(?1, ?2, ?3, ?4)";

/// Number of compacted log entries deleted per batch, which takes a few milliseconds.
const DELETED_TOGETHER: usize = 4_096;
/// The log table is truncated and rewritten if no more than this many entries are live. That is
/// cheaper than deleting four times as many rows.
const MAX_REWRITTEN: usize = DELETED_TOGETHER / 4;
const MAX_REWRITTEN_BYTES: usize = 2 << 20;
/// Once this many bytes of log entries have accumulated, compacted entries are deleted without
/// waiting for a full batch.
const MAX_RELEASED_BYTES: usize = 16 << 20;

/// Key of the node's bootstrap record in the `meta` table.
const FOUNDING: &str = "founding";

/// The rarely changing state of a Raft group, stored in the `groups` table.
#[derive(Serialize, Deserialize)]
struct Settled {
    vote: Vote,
    members: Members,
    offset: u64,
    forgotten_us: u64,
    lack: Option<Lack>,
    followed: Followings,
    ended: Ended,
    adopted: Adoptions,
}

impl Settled {
    /// Returns the index and term of the last applied entry, and the higher of the two stored
    /// version offsets.
    fn with(&self, reached: Option<Reached>) -> ((Index, Term), u64) {
        let (entry, offset) = reached.map_or(((0, 0), 0), |it| (it.entry, it.offset));
        (entry, offset.max(self.offset))
    }
}

/// A Raft group's state and the row ids of its log entries.
#[derive(Debug)]
pub struct Kin {
    pub group: Group,
    /// Log index of the first entry in `row_ids`, or of the next entry if the log is empty.
    pub first: Index,
    /// The row id of each log entry, in log order.
    ids: VecDeque<i64>,
}

impl Kin {
    fn founded(group: Group) -> Self {
        Kin { first: group.state.applied.0 + 1, group, ids: VecDeque::new() }
    }

    /// Returns the index of the last log entry.
    pub fn last(&self) -> Index {
        self.first + self.ids.len() as Index - 1
    }
}

/// In-memory state and log positions of all Raft groups in the store.
///
/// A rollback makes it stale, so it must then be [reloaded](load).
#[derive(Debug, Default)]
pub struct Logs {
    pub groups: BTreeMap<Partition, Kin>,
    pub progress: Progress,
    next_id: i64,
    /// Row ids of log entries that have been compacted but not deleted yet.
    released: Vec<i64>,
    released_bytes: usize,
}

/// Encodes a log entry's group and index, which its checksum covers.
fn place(group: Partition, index: Index) -> [u8; 12] {
    let mut place = [0; 12];
    place[..4].copy_from_slice(&group.0.to_le_bytes());
    place[4..].copy_from_slice(&index.to_le_bytes());
    place
}

fn damaged(what: &dyn std::fmt::Display, damage: &Damage) -> StoreError {
    let text = format!("{what}: {damage}");
    match damage.is_newer() {
        true => StoreError::Io(text),
        false => StoreError::Corrupt(text),
    }
}

fn no_log(group: Partition, index: Index) -> StoreError {
    let group = group.0;
    StoreError::Corrupt(format!("entry {index} of the strict group {group} is gone"))
}

/// Loads the metadata and log row ids of all Raft groups, without the entries. The inner error
/// reports corruption.
pub fn load(connection: &Connection) -> rusqlite::Result<Result<Logs, StoreError>> {
    let progress = match applied::load(connection)? {
        Ok(loaded) => loaded,
        Err(damage) => return Ok(Err(damaged(&"what strict groups have applied", &damage))),
    };
    let mut logs = Logs { progress, ..Logs::default() };
    let mut select = connection.prepare("SELECT partition, state FROM groups")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let group = Partition(row.get(0)?);
        let found = decode(&group.0.to_le_bytes(), row.get_ref(1)?.as_blob()?);
        let settled: Settled = match found {
            Ok(settled) => settled,
            Err(damage) => {
                let what = format!("the state of the strict group {}", group.0);
                return Ok(Err(damaged(&what, &damage)));
            }
        };
        let (applied, offset) = settled.with(logs.progress.of(group));
        let state = State {
            members: settled.members,
            offset,
            forgotten_us: settled.forgotten_us,
            applied,
            followed: settled.followed,
            ended: settled.ended,
            adopted: settled.adopted,
        };
        let kin =
            Kin::founded(Group { vote: settled.vote, state, lack: settled.lack, last_commit: 0 });
        logs.groups.insert(group, kin);
    }
    let mut select = connection.prepare("SELECT id, partition, place FROM log ORDER BY id")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let (id, group) = (row.get(0)?, Partition(row.get(1)?));
        let index = row.get::<_, i64>(2)?.cast_unsigned();
        logs.next_id = id;
        let Some(kin) = logs.groups.get_mut(&group) else {
            return Ok(Err(no_log(group, 0)));
        };
        if kin.ids.is_empty() {
            kin.first = index;
        }
        if index != kin.last() + 1 || kin.first > kin.group.state.applied.0 + 1 {
            return Ok(Err(no_log(group, kin.last() + 1)));
        }
        kin.ids.push_back(id);
    }
    logs.next_id += 1;
    let short = logs.groups.iter().find(|(_, kin)| kin.last() < kin.group.state.applied.0);
    if let Some((group, kin)) = short {
        return Ok(Err(no_log(*group, kin.last() + 1)));
    }
    Ok(Ok(logs))
}

/// Returns whether any Raft group with readable metadata has more than one voter.
pub fn has_peers(connection: &Connection) -> rusqlite::Result<bool> {
    let mut select = connection.prepare("SELECT partition, state FROM groups")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let group: u32 = row.get(0)?;
        let settled = decode::<Settled>(&group.to_le_bytes(), row.get_ref(1)?.as_blob()?);
        if settled.is_ok_and(|settled| settled.members.voters.len() > 1) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads a Raft group's state from the connection's snapshot, or `None` if the group does not
/// exist. The inner error reports corruption.
pub fn state(
    connection: &Connection,
    group: Partition,
) -> rusqlite::Result<Result<Option<State>, StoreError>> {
    let mut select = connection.prepare_cached("SELECT state FROM groups WHERE partition = ?1")?;
    let settled: Option<Vec<u8>> = select.query_row([group.0], |row| row.get(0)).optional()?;
    let reached = applied::read(connection, group)?;
    let Some(settled) = settled else {
        return Ok(Ok(None));
    };
    let read = || -> Result<State, Damage> {
        let settled: Settled = decode(&group.0.to_le_bytes(), &settled)?;
        let (applied, offset) = settled.with(reached?);
        Ok(State {
            members: settled.members,
            offset,
            forgotten_us: settled.forgotten_us,
            applied,
            followed: settled.followed,
            ended: settled.ended,
            adopted: settled.adopted,
        })
    };
    let what = format!("the state of the strict group {}", group.0);
    Ok(read().map(Some).map_err(|damage| damaged(&what, &damage)))
}

impl Logs {
    /// Replaces the bootstrap record and creates the Raft groups that do not exist yet.
    pub fn found(
        &mut self,
        connection: &Connection,
        founding: &Bytes,
        groups: &[(Partition, Members)],
        offset: u64,
    ) -> rusqlite::Result<()> {
        let mut buffer = Vec::new();
        encode(FOUNDING.as_bytes(), founding, &mut buffer);
        connection
            .prepare_cached("INSERT OR REPLACE INTO meta(name, bytes) VALUES(?1, ?2)")?
            .execute((FOUNDING, &buffer[..]))?;
        for (group, members) in groups {
            if !self.groups.contains_key(group) {
                let founded = Kin::founded(Group::founded(members.clone(), offset));
                self.groups.insert(*group, founded);
                self.settle(connection, *group, &mut buffer)?;
            }
        }
        Ok(())
    }

    /// Writes a Raft group's row in the `groups` table.
    pub fn settle(
        &self,
        connection: &Connection,
        group: Partition,
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<()> {
        let Group {
            vote,
            state: State { members, offset, forgotten_us, applied: _, followed, ended, adopted },
            lack,
            last_commit: _,
        } = self.groups[&group].group.clone();
        let settled =
            Settled { vote, members, offset, forgotten_us, lack, followed, ended, adopted };
        encode(&group.0.to_le_bytes(), &settled, buffer);
        connection
            .prepare_cached("INSERT OR REPLACE INTO groups(partition, state) VALUES(?1, ?2)")?
            .execute((group.0, &buffer[..]))
            .map(drop)
    }

    /// Marks all Raft groups as needing their deduplication table from peers. Returns false,
    /// without changing anything, if any group has a single voter.
    pub fn lack_answers(&mut self, connection: &Connection) -> rusqlite::Result<bool> {
        if self.groups.values().any(|kin| kin.group.state.members.voters.len() == 1) {
            return Ok(false);
        }
        for kin in self.groups.values_mut() {
            let until = match &kin.group.lack {
                None => kin.group.state.applied.0,
                Some(Lack::Entries { until }) => *until,
                Some(_) => continue,
            };
            kin.group.lack = Some(Lack::Answers { until });
        }
        for group in self.groups.keys() {
            self.settle(connection, *group, &mut Vec::new())?;
        }
        Ok(true)
    }

    /// Appends entries to a group's log, first truncating any conflicting suffix (Ongaro's thesis,
    /// §3.5). The log must contain all preceding entries.
    pub fn append(
        &mut self,
        statements: &mut Statements<'_>,
        group: Partition,
        entries: &[Arc<Entry>],
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<()> {
        let (Some(first), Some(kin)) = (entries.first(), self.groups.get_mut(&group)) else {
            return Ok(());
        };
        let kept = (first.index - kin.first) as usize;
        for id in kin.ids.drain(kept..) {
            statements.connection.prepare_cached("DELETE FROM log WHERE id = ?1")?.execute([id])?;
        }
        let insert = statements.insert_entry.get()?;
        for entry in entries {
            encode(&place(group, entry.index), &**entry, buffer);
            let index = entry.index.cast_signed();
            insert.execute((self.next_id, group.0, index, &buffer[..]))?;
            kin.ids.push_back(self.next_id);
            self.next_id += 1;
        }
        Ok(())
    }

    /// Discards the log up to a snapshot's `index`, and also the later entries unless `keep_suffix`
    /// is set (Ongaro's thesis, §5.1). Deletes the rows immediately, so that the stored log has no
    /// gap.
    pub fn begin_after(
        &mut self,
        connection: &Connection,
        group: Partition,
        index: Index,
        keeps: bool,
    ) -> rusqlite::Result<()> {
        let Some(kin) = self.groups.get_mut(&group) else {
            return Ok(());
        };
        let first = index + 1;
        let count = match keeps {
            true => (first.saturating_sub(kin.first) as usize).min(kin.ids.len()),
            false => kin.ids.len(),
        };
        self.released.extend(kin.ids.drain(..count));
        kin.first = first;
        while !self.released.is_empty() {
            self.delete_released(connection)?;
        }
        Ok(())
    }

    /// Compacts a group's applied log entries below `before`. Their rows are deleted once a batch
    /// has accumulated.
    pub fn trim(
        &mut self,
        connection: &Connection,
        group: Partition,
        before: Index,
        bytes: usize,
    ) -> rusqlite::Result<()> {
        self.released_bytes += bytes;
        if let Some(kin) = self.groups.get_mut(&group) {
            let before = before.min(kin.group.state.applied.0 + 1);
            let count = before.saturating_sub(kin.first) as usize;
            self.released.extend(kin.ids.drain(..count));
            kin.first += count as Index;
        }
        let is_due = self.released.len() >= DELETED_TOGETHER
            || (self.released_bytes >= MAX_RELEASED_BYTES && !self.released.is_empty());
        if is_due && !self.rewrite(connection)? {
            self.delete_released(connection)?;
        }
        Ok(())
    }

    /// Removes all compacted entries by truncating the table and reinserting the live ones. Returns
    /// false if that is not worthwhile. SQLite rewrites each page from which it deletes a row, but
    /// no page of a truncated table.
    fn rewrite(&mut self, connection: &Connection) -> rusqlite::Result<bool> {
        let count: usize = self.groups.values().map(|kin| kin.ids.len()).sum();
        let is_usual = (DELETED_TOGETHER..2 * DELETED_TOGETHER).contains(&self.released.len());
        if count > MAX_REWRITTEN || !is_usual {
            return Ok(false);
        }
        let mut select = connection.prepare_cached("SELECT entry FROM log WHERE id = ?1")?;
        let (mut staying, mut bytes) = (Vec::with_capacity(count), 0);
        for (group, kin) in &self.groups {
            for (id, index) in kin.ids.iter().zip(kin.first..) {
                let found = select.query_row([id], |row| row.get::<_, Vec<u8>>(0));
                // Skip the rewrite if an entry is missing. The corruption is reported when that
                // entry is read.
                let Some(entry) = found.optional()? else {
                    return Ok(false);
                };
                bytes += entry.len();
                if bytes > MAX_REWRITTEN_BYTES {
                    return Ok(false);
                }
                staying.push((*id, group.0, index.cast_signed(), entry));
            }
        }
        staying.sort_unstable_by_key(|(id, ..)| *id);
        connection.prepare_cached("DELETE FROM log")?.execute([])?;
        let mut insert = connection.prepare_cached(INSERT)?;
        for row in staying {
            insert.execute(row)?;
        }
        self.released.clear();
        self.released_bytes = 0;
        Ok(true)
    }

    /// Deletes one batch of compacted log entries, oldest first, so that a crash leaves no gap in
    /// any group's log.
    fn delete_released(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        self.released_bytes = 0;
        self.released.sort_unstable();
        let count = self.released.len().min(DELETED_TOGETHER);
        let mut delete = connection.prepare_cached("DELETE FROM log WHERE id BETWEEN ?1 AND ?2")?;
        for run in self.released[..count].chunk_by(|id, next| *next == id + 1) {
            delete.execute((run[0], run[run.len() - 1]))?;
        }
        self.released.drain(..count);
        Ok(())
    }

    /// Reads log entries starting at `from`, up to `max_bytes` but at least one. Returns no entries
    /// if `from` has been compacted.
    pub fn read(
        &self,
        connection: &Connection,
        group: Partition,
        from: Index,
        max_bytes: usize,
    ) -> rusqlite::Result<Result<Vec<Entry>, StoreError>> {
        let Some(kin) = self.groups.get(&group) else {
            return Ok(Err(crate::strict::unknown(group)));
        };
        let Some(skipped) = from.checked_sub(kin.first) else {
            return Ok(Ok(Vec::new()));
        };
        let mut select = connection.prepare_cached("SELECT entry FROM log WHERE id = ?1")?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for (id, index) in kin.ids.iter().skip(skipped as usize).zip(from..) {
            let mut rows = select.query([id])?;
            let Some(row) = rows.next()? else {
                return Ok(Err(no_log(group, index)));
            };
            let found = row.get_ref(0)?.as_blob()?;
            bytes += found.len();
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            match decode(&place(group, index), found) {
                Ok(entry) => entries.push(entry),
                Err(damage) => {
                    let what = format!("entry {index} of the strict group {}", group.0);
                    return Ok(Err(damaged(&what, &damage)));
                }
            }
        }
        Ok(Ok(entries))
    }

    /// Reads the bootstrap record, and each Raft group's state and unapplied entries, for node
    /// startup.
    pub fn kept(
        &self,
        connection: &Connection,
        life: u64,
    ) -> rusqlite::Result<Result<Kept, StoreError>> {
        let founding: Option<Vec<u8>> = connection
            .query_row("SELECT bytes FROM meta WHERE name = ?1", [FOUNDING], |row| row.get(0))
            .optional()?;
        let founding = founding.map(|bytes| decode(FOUNDING.as_bytes(), &bytes));
        let founding = match founding.transpose() {
            Ok(founding) => founding,
            Err(damage) => {
                return Ok(Err(damaged(&"the note about the strict groups", &damage)));
            }
        };
        let mut groups = Vec::new();
        for (partition, kin) in &self.groups {
            let after = kin.group.state.applied.0 + 1;
            let tail = match self.read(connection, *partition, after, usize::MAX)? {
                Ok(tail) => tail,
                Err(error) => return Ok(Err(error)),
            };
            groups.push(kin.group.saved(*partition, kin.first, tail));
        }
        Ok(Ok(Kept { life, founding, groups }))
    }
}
