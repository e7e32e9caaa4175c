//! The deduplication table of the Raft groups: stored responses by request id.
//!
//! Request ids are unordered, so a row or index entry per response would cost as much as writing
//! the item. Instead, each transaction packs its responses into one row, and an in-memory index
//! maps request ids to rows. Checking a new request, the common case, needs only a memory lookup.
//!
//! Guarantees:
//! - A lookup is at least as recent as any item that the reader has read before it.
//! - Each response takes about 30 bytes of memory and 50 bytes on disk, plus 50 bytes of memory per
//!   row.
//! - After responses expire, each new row triggers garbage collection of two old rows, so the table
//!   is at most twice its live size.
//! - While any row is corrupt, no request is reported as new.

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

/// Maximum number of responses packed into one row. A lookup decodes the entire row.
const MAX_TOGETHER: usize = 128;
/// A corrupt row is deleted once a row at least this many ids later has fully expired, which
/// implies that its own responses have expired too.
const OUTLIVED: i64 = 64;
/// Maximum row bytes read per snapshot page, including other groups' responses. A long read delays
/// WAL checkpoints, but each page costs the receiver an fsync, so the limit is in bytes rather than
/// rows.
const PAGE_READS_BYTES: usize = 2 << 20;
/// Maximum number of in-memory index entries examined per snapshot page. The lock held meanwhile
/// blocks the writer.
const PAGE_SPANS_ROWS: usize = 32_768;

/// Bitmap of the Raft groups that may have responses in a row. Groups share bits, modulo 128.
type GroupBits = u128;

fn bit(group: Partition) -> GroupBits {
    1 << (group.0 % GroupBits::BITS)
}

/// The responses packed into one row of the deduplication table, each with its Raft group.
type Together = Vec<(Partition, Answer)>;

#[derive(Default)]
struct Places {
    /// Expiry cutoff of each Raft group: responses to requests first sent earlier have expired. Has
    /// an entry for every group in the file.
    since_us: BTreeMap<Partition, u64>,
    /// Number of times that the expiry cutoffs have been updated.
    changes: u64,
    /// The row id of each stored response, by hash of Raft group and request id.
    rows: HashMap<u64, i64>,
    /// Additional row ids for the same hash, usually earlier responses to the same request.
    more: BTreeMap<u64, Vec<i64>>,
    /// The Raft groups present in each row, so that a snapshot of one group can skip unrelated
    /// rows.
    groups: BTreeMap<i64, GroupBits>,
    /// The rows that failed to decode, with their errors.
    damaged: BTreeMap<i64, StoreError>,
}

/// In-memory index of the on-disk request deduplication table. Only the writer thread modifies it.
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

    /// Records which Raft groups a row contains. The bits are merged, because a row id can be
    /// reused after a rollback.
    fn add_row(&mut self, row: i64, together: &[(Partition, Answer)]) {
        let bits = together.iter().fold(0, |all, (group, _)| all | bit(*group));
        *self.groups.entry(row).or_default() |= bits;
    }

    fn remove_row(&mut self, row: i64) {
        self.groups.remove(&row);
        self.damaged.remove(&row);
    }

    /// Returns the next row ids that may contain the group's responses, and the row id to resume
    /// after, or `None` at the end.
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

    /// Builds the in-memory index by reading the entire deduplication table.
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

    /// Returns true if there are unreadable rows and all of them are corrupt, as opposed to written
    /// by a newer release.
    pub fn are_damaged(&self) -> bool {
        let places = self.read();
        let mut damaged = places.damaged.values();
        let is_lost = |damage: &StoreError| matches!(damage, StoreError::Corrupt(_));
        !places.damaged.is_empty() && damaged.all(is_lost)
    }

    /// Deletes the unreadable rows. The Raft groups then fetch the responses from other members.
    pub fn let_go_of_damaged(&self, connection: &Connection) -> rusqlite::Result<()> {
        let damaged = std::mem::take(&mut self.write().damaged);
        for row in damaged.into_keys() {
            self.write().remove_row(row);
            connection.execute("DELETE FROM answers WHERE id = ?1", [row])?;
        }
        Ok(())
    }

    /// Updates the response expiry cutoffs of the given Raft groups. Call it after the commit.
    pub fn remember_since(&self, groups: Vec<(Partition, u64)>) {
        if !groups.is_empty() {
            let mut places = self.write();
            places.since_us.extend(groups);
            places.changes += 1;
        }
    }

    /// Returns whether the store contains the Raft group.
    pub fn knows(&self, group: Partition) -> bool {
        self.read().since_us.contains_key(&group)
    }

    /// Returns true if the Raft group exists and the in-memory index proves that it has no response
    /// for this request id.
    pub fn rule_out(&self, group: Partition, name: Name) -> bool {
        let places = self.read();
        places.since_us.contains_key(&group)
            && places.damaged.is_empty()
            && !places.rows.contains_key(&self.hash(group, name))
    }

    /// Returns the stored response for a request id, or `None` if there is none or it has expired.
    /// Read the item first, so that this result is at least as recent.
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
            // A missing row was either committed after this reader's snapshot or garbage-collected.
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

/// A page of stored responses, and the row id to resume after (`None` at the end).
type Part = (Vec<Answer>, Option<i64>);

impl Answers {
    /// Reads about `max_bytes` of a Raft group's unexpired responses from the rows following
    /// `after`.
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
            // A missing row was either committed after this page's snapshot or garbage-collected.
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

/// Writer-side state for appending to and garbage-collecting the deduplication table.
#[derive(Debug, Default)]
pub struct AnswerWriter {
    next_row: i64,
    round: Option<Round>,
    /// The number of expiry cutoff updates when the last garbage collection pass started.
    changes: u64,
}

/// Progress of a garbage collection pass that removes expired responses, oldest row first.
#[derive(Debug, Default)]
pub struct Round {
    /// Id of the last row that this garbage collection pass has visited.
    looked_at: i64,
    /// Id of the first corrupt row found and not yet deleted by this garbage collection pass.
    damaged_at: Option<i64>,
}

impl AnswerWriter {
    /// Creates a writer that appends after the last row of the deduplication table.
    pub fn new(connection: &Connection) -> rusqlite::Result<Self> {
        let last: Option<i64> =
            connection.query_row("SELECT max(id) FROM answers", [], |row| row.get(0))?;
        Ok(AnswerWriter { next_row: last.unwrap_or_default() + 1, ..AnswerWriter::default() })
    }

    /// Appends responses to the deduplication table, and incrementally garbage-collects expired
    /// ones.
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
            // Index the row before the commit makes it visible to readers.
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
            // Collect two old rows per new row. With only one, the pass would never catch up.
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
    /// Removes the expired responses from the next row, if more than half have expired. Returns
    /// false at the end of the table.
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
