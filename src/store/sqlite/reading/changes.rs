//! Lists the items of a table that changed, for a reader of changes.
//!
//! Promises: every item that is returned was committed, in a state that it had at one moment; an
//! item that changed again comes at its last change; the place that is returned covers only the
//! changes up to it.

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

/// How many changes are read for one answer, most of which may be of items that changed again: this
/// takes a reading thread some tens of milliseconds.
const MAX_CHANGES: usize = 16_384;

/// Reads the changes after a place.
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
    /// Reads on these connections, on which no snapshot may be open.
    pub fn new(
        connections: &'r [Database],
        shared: &'r Shared,
        ask: &'r Ask,
        class: Class,
    ) -> Self {
        Follower { connections, shared, ask, class, rows: Vec::new(), bytes: 0, seen: 0 }
    }

    /// The changes, up to about this many bytes; none when the changes after the place are no
    /// longer all kept.
    pub fn read(mut self, max_bytes: usize) -> Result<Option<Stretch>, StoreError> {
        let files = self.connections.len();
        // Read before the snapshots are taken, so that those have all these changes.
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

    /// The number after which to begin in a file; none if some of the changes since then are not
    /// kept.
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

    /// Where this log was when the partition was the same as in another log, which had not got
    /// further than this number.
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

    /// Whether the item is so new that it is missing in the index.
    fn is_unfiled(&self, partition: Partition, key: &ItemKey) -> bool {
        let file = file_of(partition, self.connections.len());
        let unfiled = &self.shared.unfiled[file as usize];
        unfiled.place(partition, key).is_some()
    }

    /// Reads on in a file. Returns whether it came to the file's end.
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
                // The item was written anew as another row since, and comes later.
                None if self.is_unfiled(partition, &key)
                    || is_there.exists((partition.0, key.as_bytes()))? =>
                {
                    continue;
                }
                // The item was deleted, and its deletion is forgotten.
                None => Ok((StateHash::OF_NOTHING, SiblingSet::new())),
                Some(bytes) => match row::state(&key, bytes) {
                    // The item has changed since, and comes later.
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
                // Mending the row is a change, too, and lists the item then.
                Err(damage) => self.shared.note_unreadable(partition, &key, &damage),
            }
        }
        Ok(true)
    }
}
