//! Reads the change feed of an eventual table.
//!
//! Guarantees: every returned item is a committed state. An item that changed several times is
//! returned only at its latest change. The returned cursor never skips an unread change.

use rusqlite::{Connection, OptionalExtension};

use crate::protocol::changes::{Ask, From, Reached, Row, Stretch};
use crate::protocol::effect::StoreError;
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::siblings::{SiblingSet, StateHash};
use crate::protocol::trees::Class;
use crate::row;
use crate::sqlite::files::file::Database;
use crate::sqlite::writing::logging::{brief, floor};
use crate::sqlite::{Shared, file_of};
use std::sync::atomic::Ordering;

/// Maximum number of change records scanned per response, including superseded ones. Takes a reader
/// thread tens of milliseconds.
const MAX_CHANGES: usize = 16_384;

/// Reads one page of a table's change feed from all database files.
pub struct Follower<'r> {
    connections: &'r [Database],
    shared: &'r Shared,
    ask: &'r Ask,
    class: Class,
    rows: Vec<Row>,
    bytes: usize,
    seen: usize,
}

impl<'r> Follower<'r> {
    /// Creates a reader. The connections must not have an open read transaction.
    pub fn new(
        connections: &'r [Database],
        shared: &'r Shared,
        ask: &'r Ask,
        class: Class,
    ) -> Self {
        Follower { connections, shared, ask, class, rows: Vec::new(), bytes: 0, seen: 0 }
    }

    /// Reads about `max_bytes` of changes. Returns `None` if the changes after the cursor are no
    /// longer retained.
    pub fn read(mut self, max_bytes: usize) -> Result<Option<Stretch>, StoreError> {
        let files = self.connections.len();
        // Load the head sequence numbers before opening the snapshots, so that the snapshots
        // include all changes up to them.
        let last = self.shared.last_changes.iter();
        let heads: Vec<u64> = last.map(|last| last.load(Ordering::SeqCst)).collect();
        let log = self.shared.incarnation.load(Ordering::SeqCst);
        let mut after = Vec::with_capacity(files);
        for (connection, file) in self.connections.iter().zip(0..) {
            let begin = self.begin(connection, file, heads[file as usize], log);
            match begin.map_err(|error| self.shared.meaning(file, &error))? {
                Some(begin) => after.push(begin),
                None => return Ok(None),
            }
        }
        let mut done = true;
        for ((connection, file), place) in self.connections.iter().zip(0..).zip(&mut after) {
            if self.ask.from == From::Now {
                break;
            }
            let through = self.read_file(connection, place, max_bytes);
            if !through.map_err(|error| self.shared.meaning(file, &error))? {
                done = false;
                break;
            }
            *place = (*place).max(heads[file as usize]);
        }
        Ok(Some(Stretch { rows: self.rows, reached: Reached { log, after }, done }))
    }

    /// Returns the sequence number after which to resume in a file's change log, or `None` if
    /// required changes are no longer retained.
    fn begin(
        &self,
        connection: &Connection,
        file: u32,
        head: u64,
        log: u64,
    ) -> rusqlite::Result<Option<u64>> {
        let _snapshot = connection.unchecked_transaction()?;
        let Some((since_us, floor)) = floor(connection, self.ask.table.0.cast_signed())? else {
            return Ok(None);
        };
        let floor = floor.cast_unsigned();
        let reached = match &self.ask.from {
            From::Now => return Ok(Some(head)),
            From::Start => return Ok(Some(floor)),
            From::After(reached) => reached,
        };
        let mut begin = None;
        let here = |partition: &Partition| file_of(*partition, self.connections.len()) == file;
        for partition in self.ask.partitions.iter().filter(here) {
            let place = reached.of(partition);
            let place = match reached.log == log && reached.after.len() == self.connections.len() {
                true => Some(place).filter(|place| *place >= floor),
                false => {
                    let noted = self.noted(connection, partition, reached.log, place)?;
                    let has_all = since_us.cast_unsigned() <= self.ask.since_us;
                    let is_whole = has_all && self.ask.is_recent;
                    let whole = is_whole.then_some(floor);
                    noted.filter(|place| *place >= floor).or(whole)
                }
            };
            let Some(place) = place else {
                return Ok(None);
            };
            begin = Some(begin.map_or(place, |least: u64| least.min(place)));
        }
        Ok(Some(begin.unwrap_or(head)))
    }

    /// Translates a position in another replica's change log to a local one. Uses the latest point
    /// at or before `sequence` at which the two replicas of the partition were in sync. Returns
    /// `None` if there is no such point.
    fn noted(
        &self,
        connection: &Connection,
        partition: Partition,
        log: u64,
        place: u64,
    ) -> rusqlite::Result<Option<u64>> {
        let noted = connection
            .prepare_cached(
                "SELECT mine FROM agreed
                 WHERE partition = ?1 AND class = ?2 AND log = ?3 AND theirs <= ?4
                 ORDER BY theirs DESC LIMIT 1",
            )?
            .query_row((partition.0, self.class, log.cast_signed(), place.cast_signed()), |row| {
                row.get::<_, i64>(0)
            })
            .optional()?;
        Ok(noted.map(i64::cast_unsigned))
    }

    /// Returns whether the item's row exists but is not in the on-disk key index yet.
    fn is_unfiled(&self, partition: Partition, key: &ItemKey) -> bool {
        let file = file_of(partition, self.connections.len());
        let unfiled = &self.shared.unfiled[file as usize];
        unfiled.place(partition, key).is_some()
    }

    /// Reads a file's changes after `sequence` and advances it. Returns false if the page filled up
    /// before the end of the log.
    fn read_file(
        &mut self,
        connection: &Connection,
        place: &mut u64,
        max_bytes: usize,
    ) -> rusqlite::Result<bool> {
        let mut changes = connection.prepare_cached(
            "SELECT c.sequence, c.partition, c.state, c.key, i.row
             FROM changes c LEFT JOIN items i
                 ON i.id = c.item AND i.partition = c.partition AND i.key = c.key
             WHERE c.table_id = ?1 AND c.sequence > ?2 ORDER BY c.sequence",
        )?;
        let mut is_there =
            connection.prepare_cached("SELECT 1 FROM places WHERE partition = ?1 AND key = ?2")?;
        let table = self.ask.table.0.cast_signed();
        let mut changes = changes.query((table, place.cast_signed()))?;
        while let Some(change) = changes.next()? {
            let is_full = self.rows.len() >= self.ask.limit as usize
                || self.bytes >= max_bytes
                || self.seen >= MAX_CHANGES;
            if is_full {
                return Ok(false);
            }
            self.seen += 1;
            *place = change.get::<_, i64>(0)?.cast_unsigned();
            let partition = Partition(change.get(1)?);
            let Some(key) = ItemKey::decode(change.get_ref(3)?.as_blob()?) else {
                self.shared.count_damage();
                continue;
            };
            if !self.ask.partitions.contain(partition) {
                continue;
            }
            let known: i64 = change.get(2)?;
            let found = match change.get_ref(4)?.as_blob_or_null()? {
                // The item was rewritten under a new row id, so a later change record covers it.
                None if self.is_unfiled(partition, &key)
                    || is_there.exists((partition.0, key.as_bytes()))? =>
                {
                    continue;
                }
                // The item was deleted and its tombstone has been purged.
                None => Ok((StateHash::OF_NOTHING, SiblingSet::new())),
                Some(bytes) => match row::state(&key, bytes) {
                    // This change was superseded, so a later change record covers the item.
                    Ok(state) if brief(state) != known => continue,
                    Ok(state) => row::decode(&key, bytes).map(|row| (state, row.set)),
                    Err(damage) => Err(damage),
                },
            };
            match found {
                Ok((state, set)) => {
                    self.bytes += set.room_bytes();
                    self.rows.push(Row { key, state, set });
                }
                // Skip the corrupt row. Repairing it logs a new change, which returns the item to
                // the feed.
                Err(damage) => self.shared.note_unreadable(partition, &key, &damage),
            }
        }
        Ok(true)
    }
}
