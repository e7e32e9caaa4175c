//! What strict groups remember of requests.
//!
//! Each transaction writes the answers that it keeps into one row, and memory knows which row a
//! request's answer is in: names come in any order, and a row or an index entry for each would cost
//! as much as the item. So a request that was never answered, as nearly all are, costs a look into
//! memory.
//!
//! Promises: what a reader finds belongs to the state of the items that it saw before it looked
//! here, or to a later one; each answer takes some 30 bytes of memory and 50 on the disk, and each row
//! 50 of memory; with every row that is written two older ones are looked through, if groups have
//! forgotten something since they last were, and forgotten answers go, so that there are at most twice as
//! many as are remembered. While a row is damaged, nobody is told that a request was never answered.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher;
use std::ops::Bound;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use foldhash::quality::RandomState;
use rusqlite::{Connection, OptionalExtension};

use super::bytes::{decode, encode};
use crate::protocol::effect::StoreError;
use crate::protocol::id::Partition;
use crate::protocol::strict::entry::Answer;
use crate::protocol::strict::request::Name;
use crate::row::Damage;
use crate::sqlite::writing::tools::Statements;

/// How many answers one row holds: reading one reads all of them.
const MAX_TOGETHER: usize = 128;
/// How many rows later all answers must be forgotten until a damaged row is given up: its own are
/// older.
const OUTLIVED: i64 = 64;
/// How many bytes of rows a page reads, which have answers of other groups, too. Its snapshot holds
/// back checkpoints; but each page costs whoever copies it a sync, so short rows must not make it short.
const PAGE_READS_BYTES: usize = 2 << 20;
/// Among how many rows a page looks for those of its group. The writer waits meanwhile.
const PAGE_SPANS_ROWS: usize = 32_768;

/// Groups of which a row may have answers. Each has a bit, which it shares with others.
type GroupBits = u128;

fn bit(group: Partition) -> GroupBits {
    1 << (group.0 % GroupBits::BITS)
}

/// The answers of one row.
type Together = Vec<(Partition, Answer)>;

#[derive(Default)]
struct Places {
    /// Since when each group remembers requests, by the time when they were first sent. Every group
    /// of the file is here.
    since_us: BTreeMap<Partition, u64>,
    /// How often that changed.
    changes: u64,
    /// The row of each answer, by the hash of group and name.
    rows: HashMap<u64, i64>,
    /// Other rows of answers with the same hash: mostly older answers to the same request.
    more: BTreeMap<u64, Vec<i64>>,
    /// The groups of each row, so that a copy of one group does not read the rows of all.
    groups: BTreeMap<i64, GroupBits>,
    /// The rows that cannot be read.
    damaged: BTreeMap<i64, StoreError>,
}

/// Where the answers of a file lie. Only the file's writer changes it.
#[derive(Default)]
pub struct Answers {
    hasher: RandomState,
    places: RwLock<Places>,
}

fn about(row: i64) -> [u8; 8] {
    row.to_le_bytes()
}

fn damaged(row: i64, damage: &Damage) -> StoreError {
    let text = format!("row {row} of the remembered answers of strict tables: {damage}");
    match damage.is_newer() {
        true => StoreError::Io(text),
        false => StoreError::Corrupt(text),
    }
}

impl Places {
    fn add(&mut self, hash: u64, row: i64) {
        if let Some(before) = self.rows.insert(hash, row)
            && before != row
        {
            self.more.entry(hash).or_default().push(before);
        }
    }

    fn remove(&mut self, hash: u64, row: i64) {
        let mut rest = self.more.remove(&hash).unwrap_or_default();
        rest.retain(|other| *other != row);
        if self.rows.get(&hash) == Some(&row) {
            match rest.pop() {
                Some(other) => self.rows.insert(hash, other),
                None => self.rows.remove(&hash),
            };
        }
        if !rest.is_empty() {
            self.more.insert(hash, rest);
        }
    }

    /// Notes a row's groups. Its number may have been that of a row which was rolled back.
    fn add_row(&mut self, row: i64, together: &[(Partition, Answer)]) {
        let bits = together.iter().fold(0, |all, (group, _)| all | bit(*group));
        *self.groups.entry(row).or_default() |= bits;
    }

    fn remove_row(&mut self, row: i64) {
        self.groups.remove(&row);
        self.damaged.remove(&row);
    }

    /// The next rows that may have answers of a group, and the row after which there may be more.
    fn rows_of(&self, group: Partition, after: i64) -> (Vec<i64>, Option<i64>) {
        let later = self.groups.range((Bound::Excluded(after), Bound::Unbounded));
        let mut rows = Vec::new();
        for (count, (row, bits)) in (1..).zip(later) {
            if bits & bit(group) != 0 {
                rows.push(*row);
            }
            if count == PAGE_SPANS_ROWS {
                return (rows, Some(*row));
            }
        }
        (rows, None)
    }

    fn remembers(&self, group: Partition, answer: &Answer) -> bool {
        let since_us = self.since_us.get(&group);
        since_us.is_none_or(|since_us| answer.sent_us >= *since_us)
    }
}

impl Answers {
    fn read(&self) -> RwLockReadGuard<'_, Places> {
        self.places.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Places> {
        self.places.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn hash(&self, group: Partition, name: Name) -> u64 {
        self.hasher.hash_one((group, name))
    }

    /// Reads where all answers are.
    pub fn load(&self, connection: &Connection) -> rusqlite::Result<()> {
        let mut select = connection.prepare("SELECT id, answers FROM answers ORDER BY id")?;
        let mut rows = select.query([])?;
        let mut places = self.write();
        while let Some(found) = rows.next()? {
            let row = found.get(0)?;
            let together: Together = match decode(&about(row), found.get_ref(1)?.as_blob()?) {
                Ok(together) => together,
                Err(damage) => {
                    let damage = damaged(row, &damage);
                    tracing::error!(%damage, "strict tables cannot tell all repeated requests");
                    places.damaged.insert(row, damage);
                    places.groups.insert(row, GroupBits::MAX);
                    continue;
                }
            };
            places.add_row(row, &together);
            for (group, answer) in together {
                places.add(self.hash(group, answer.name), row);
            }
        }
        Ok(())
    }

    /// Whether rows cannot be read that other members have as well.
    pub fn are_damaged(&self) -> bool {
        let places = self.read();
        let mut damaged = places.damaged.values();
        let is_lost = |damage: &StoreError| matches!(damage, StoreError::Corrupt(_));
        !places.damaged.is_empty() && damaged.all(is_lost)
    }

    /// Deletes the rows that cannot be read: the groups get the answers from others.
    pub fn let_go_of_damaged(&self, connection: &Connection) -> rusqlite::Result<()> {
        let damaged = std::mem::take(&mut self.write().damaged);
        for row in damaged.into_keys() {
            self.write().remove_row(row);
            connection.execute("DELETE FROM answers WHERE id = ?1", [row])?;
        }
        Ok(())
    }

    /// Notes since when groups remember requests, once that is committed.
    pub fn remember_since(&self, groups: Vec<(Partition, u64)>) {
        if !groups.is_empty() {
            let mut places = self.write();
            places.since_us.extend(groups);
            places.changes += 1;
        }
    }

    /// Whether the file has this group.
    pub fn knows(&self, group: Partition) -> bool {
        self.read().since_us.contains_key(&group)
    }

    /// Whether the file has this group, and certainly no answer to this request.
    pub fn rule_out(&self, group: Partition, name: Name) -> bool {
        let places = self.read();
        places.since_us.contains_key(&group)
            && places.damaged.is_empty()
            && !places.rows.contains_key(&self.hash(group, name))
    }

    /// The answer to a request. The reader has to read the item before: see the top of the file.
    pub fn find(
        &self,
        connection: &Connection,
        group: Partition,
        name: Name,
    ) -> rusqlite::Result<Result<Option<Answer>, StoreError>> {
        let hash = self.hash(group, name);
        let rows: Vec<i64> = {
            let places = self.read();
            let Some(newest) = places.rows.get(&hash) else {
                let damage = places.damaged.values().next();
                return Ok(damage.cloned().map_or(Ok(None), Err));
            };
            let older = places.more.get(&hash).into_iter().flatten().rev();
            std::iter::once(newest).chain(older).copied().collect()
        };
        let mut select = connection.prepare_cached("SELECT answers FROM answers WHERE id = ?1")?;
        for row in rows {
            // A row that is not there was not committed when the reader began, or is forgotten.
            let mut found = select.query([row])?;
            let Some(found) = found.next()? else { continue };
            let together: Together = match decode(&about(row), found.get_ref(0)?.as_blob()?) {
                Ok(together) => together,
                Err(damage) => return Ok(Err(damaged(row, &damage))),
            };
            let is_it = |(of, answer): &(Partition, Answer)| (*of, answer.name) == (group, name);
            if let Some((_, answer)) = together.into_iter().rfind(is_it) {
                let is_known = self.read().remembers(group, &answer);
                return Ok(Ok(is_known.then_some(answer)));
            }
        }
        Ok(Ok(None))
    }
}

/// Some answers, and the row after which the next ones begin.
type Part = (Vec<Answer>, Option<i64>);

impl Answers {
    /// Reads answers of a group in the rows after this one, until it has about `max_bytes` of them.
    pub fn page(
        &self,
        connection: &Connection,
        group: Partition,
        after: i64,
        max_bytes: usize,
    ) -> rusqlite::Result<Result<Part, StoreError>> {
        let _snapshot = connection.unchecked_transaction()?;
        let mut select = connection.prepare_cached("SELECT answers FROM answers WHERE id = ?1")?;
        let (rows, next) = self.read().rows_of(group, after);
        let (mut answers, mut seen_bytes, mut taken_bytes) = (Vec::new(), 0, 0);
        for row in rows {
            // A row that is not there is newer than the page has to be, or forgotten.
            let mut found = select.query([row])?;
            let Some(found) = found.next()? else { continue };
            let bytes = found.get_ref(0)?.as_blob()?;
            let together: Together = match decode(&about(row), bytes) {
                Ok(together) => together,
                Err(damage) => return Ok(Err(damaged(row, &damage))),
            };
            let (before, each_bytes) = (answers.len(), bytes.len() / together.len().max(1));
            let known = self.read();
            let of_group = together.into_iter().filter(|(of, _)| *of == group);
            let remembered = of_group.filter(|(_, answer)| known.remembers(group, answer));
            answers.extend(remembered.map(|(_, answer)| answer));
            seen_bytes += bytes.len();
            taken_bytes += (answers.len() - before) * each_bytes;
            if seen_bytes >= PAGE_READS_BYTES || taken_bytes > max_bytes {
                return Ok(Ok((answers, Some(row))));
            }
        }
        Ok(Ok((answers, next)))
    }
}

/// The writer's part.
#[derive(Debug, Default)]
pub struct AnswerWriter {
    next_row: i64,
    round: Option<Round>,
    /// How often groups had forgotten something when the last round began.
    changes: u64,
}

/// A walk through the rows, from the oldest on, in which forgotten answers go.
#[derive(Debug, Default)]
pub struct Round {
    /// Rows up to this one were looked through.
    looked_at: i64,
    /// A damaged row that was met.
    damaged_at: Option<i64>,
}

impl AnswerWriter {
    /// Continues after the last row of the file.
    pub fn new(connection: &Connection) -> rusqlite::Result<Self> {
        let last: Option<i64> =
            connection.query_row("SELECT max(id) FROM answers", [], |row| row.get(0))?;
        Ok(AnswerWriter { next_row: last.unwrap_or_default() + 1, ..AnswerWriter::default() })
    }

    /// Writes answers, and deletes some that are forgotten.
    pub fn keep(
        &mut self,
        statements: &mut Statements<'_>,
        places: &Answers,
        answers: &[(Partition, Answer)],
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<()> {
        for together in answers.chunks(MAX_TOGETHER) {
            let row = self.next_row;
            encode(&about(row), &together, buffer);
            let insert = statements.insert_answers.get()?;
            insert.execute((row, &buffer[..]))?;
            self.next_row += 1;
            // Readers must know the row when the commit shows it to them.
            let mut known = places.write();
            known.add_row(row, together);
            for (group, answer) in together {
                known.add(places.hash(*group, answer.name), row);
            }
            if self.round.is_none() && self.changes != known.changes {
                self.changes = known.changes;
                self.round = Some(Round::default());
            }
            drop(known);
            // With one for each new row, the end of the round would stay as far away as it is.
            for _ in 0..2 {
                if let Some(round) = &mut self.round
                    && !round.look_through(statements, places, buffer)?
                {
                    self.round = None;
                }
            }
        }
        Ok(())
    }
}

impl Round {
    /// Deletes what is forgotten of the next row. If that is little, it stays until the next round.
    /// Returns false at the end of this one.
    pub fn look_through(
        &mut self,
        statements: &mut Statements<'_>,
        places: &Answers,
        buffer: &mut Vec<u8>,
    ) -> rusqlite::Result<bool> {
        let next = statements.next_answers.get()?;
        let next: Option<(i64, Vec<u8>)> =
            next.query_row([self.looked_at], |row| Ok((row.get(0)?, row.get(1)?))).optional()?;
        let Some((row, bytes)) = next else {
            return Ok(false);
        };
        self.looked_at = row;
        let Ok(together) = decode::<Together>(&about(row), &bytes) else {
            self.damaged_at = self.damaged_at.or(Some(row));
            return Ok(true);
        };
        let mut known = places.write();
        let (kept, forgotten): (Together, Together) =
            together.into_iter().partition(|(group, answer)| known.remembers(*group, answer));
        if forgotten.len() <= kept.len() {
            return Ok(true);
        }
        for (group, answer) in &forgotten {
            known.remove(places.hash(*group, answer.name), row);
        }
        let connection = statements.connection;
        if !kept.is_empty() {
            encode(&about(row), &kept, buffer);
            return connection
                .prepare_cached("UPDATE answers SET answers = ?2 WHERE id = ?1")?
                .execute((row, &buffer[..]))
                .map(|_| true);
        }
        let outlived = self.damaged_at.take_if(|at| *at + OUTLIVED <= row);
        let mut delete = connection.prepare_cached("DELETE FROM answers WHERE id = ?1")?;
        for row in outlived.into_iter().chain([row]) {
            delete.execute([row])?;
            known.remove_row(row);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_find_each_row_of_their_group_once_and_no_other() {
        let count = 3 * PAGE_SPANS_ROWS as i64 - 1;
        let rows = (1..=count).map(|row| (row, bit(Partition(row as u32 % 4))));
        let places = Places { groups: rows.collect(), ..Places::default() };
        let (mut found, mut next, mut pages) = (Vec::new(), Some(0), 0);
        while let Some(after) = next {
            let rows;
            (rows, next) = places.rows_of(Partition(0), after);
            found.extend(rows);
            pages += 1;
        }
        assert!(found.into_iter().eq((4..=count).step_by(4)));
        assert_eq!(pages, 3);
    }
}
