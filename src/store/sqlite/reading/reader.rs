//! The store's reader threads.
//!
//! Guarantees: a query sees every write acknowledged before it was submitted, and a consistent
//! snapshot of each file. A thread dequeues queries in batches and runs each batch with one
//! snapshot per file.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;

use rusqlite::{CachedStatement, Connection, OptionalExtension};

use super::changes::Follower;
use super::walk::Walk;
use crate::protocol::changes;
use crate::protocol::effect::{Hint, HintId, StoreError, StoreReply, Stored};
use crate::protocol::id::{ItemKey, NodeId, Partition, TableId};
use crate::protocol::older;
use crate::protocol::once::Once;
use crate::protocol::replica::Row;
use crate::protocol::scan::Scan;
use crate::protocol::siblings::StateHash;
use crate::protocol::strict::request::{Listing, Name, Version};
use crate::protocol::strict::storage::Mark;
use crate::protocol::trees::Class;
use crate::row;
use crate::sqlite::files::file::{Database, meaning};
use crate::sqlite::older as keys;
use crate::sqlite::queue::Queue;
use crate::sqlite::{Answer, Shared, file_of};

/// Maximum number of point reads that share a snapshot, so that it does not delay WAL checkpoints
/// for long.
pub const MAX_BATCH: usize = 64;

/// A request queued for the reader threads.
pub enum Query {
    /// A multi-row read. Runs on the bulk read thread unless a client is waiting for it.
    Survey {
        partition: Partition,
        survey: Survey,
        answer: Answer,
    },
    Read {
        partition: Partition,
        key: ItemKey,
        part: Part,
        answer: Answer,
    },
    Hints {
        target: NodeId,
        limit: usize,
        answer: Answer,
    },
    CountHints {
        answer: Answer,
    },
    /// Reads an item of a strict table.
    Strict {
        group: Partition,
        key: ItemKey,
        name: Option<Name>,
        answer: Answer,
    },
    /// Reads a table's change feed from all database files.
    Changes {
        ask: changes::Ask,
        class: Class,
        max_bytes: usize,
        answer: Answer,
    },
    Meta {
        name: String,
        answer: SyncSender<Result<Option<Vec<u8>>, StoreError>>,
    },
}

/// The part of a row that a read returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    Whole,
    /// Only the state hash from the row header (a digest read).
    State,
    /// The row with any evicted record of this idempotency key, to deduplicate a retried write.
    /// Used only if the file has evicted idempotency keys.
    For {
        once: Once,
        brief: bool,
    },
}

/// A multi-row read of one partition.
pub enum Survey {
    Leaves {
        buckets: Vec<u32>,
        width: u32,
        limit: usize,
    },
    ReadMany {
        keys: Vec<ItemKey>,
        max_bytes: usize,
    },
    Scan(Scan),
    /// Reads one page of a Raft group's snapshot for transfer to another member.
    Page {
        from: Mark,
        max_bytes: usize,
    },
    Keys {
        limit: usize,
    },
    Damaged {
        after: Option<ItemKey>,
    },
    /// Scans a key range of a strict table.
    List(Listing),
    Changes {
        table: TableId,
        after: Option<Version>,
        limit: u32,
        max_bytes: u32,
    },
}

/// A hint's id and item key, without the item's row.
struct Noted {
    id: HintId,
    partition: Partition,
    key: ItemKey,
}

/// The state of one reader thread.
pub struct Reader {
    /// One read-only connection per database file.
    pub connections: Vec<Database>,
    pub queue: Arc<Queue<Query>>,
    pub shared: Arc<Shared>,
    /// Maximum number of queries that share a snapshot.
    pub max_batch: usize,
}

impl Reader {
    /// Executes queries until the queue is closed and empty.
    pub fn run(self) {
        let mut queries = VecDeque::with_capacity(self.max_batch);
        // Per file with an open snapshot: the eviction count of its map of unindexed rows when the
        // snapshot was opened.
        let mut open = vec![None; self.connections.len()];
        while self.queue.take(self.max_batch, &mut queries) {
            let share = queries.len() > 1;
            for query in queries.drain(..) {
                self.answer(query, share, &mut open);
            }
            for (connection, open) in self.connections.iter().zip(&mut open) {
                end_snapshot(connection, open);
            }
        }
    }

    /// Ensures that the next read of the file sees all writes acknowledged before its query was
    /// submitted. With `share_snapshot`, keeps the snapshot open for the rest of the batch.
    fn begin(&self, file: usize, share: bool, open: &mut [Option<u64>]) -> Result<(), StoreError> {
        // SQLite takes the snapshot at the first read after BEGIN. As required, that is after the
        // query was submitted and after its key was looked up in the unindexed rows.
        let (connection, open) = (&self.connections[file], &mut open[file]);
        let forgotten = self.shared.unfiled[file].forgotten();
        if open.is_some_and(|before| before != forgotten) {
            end_snapshot(connection, open);
        }
        if share && open.is_none() {
            connection
                .prepare_cached("BEGIN")
                .and_then(|mut begin| begin.execute([]))
                .map_err(|error| self.shared.meaning(file as u32, &error))?;
            *open = Some(forgotten);
        }
        Ok(())
    }

    fn answer(&self, query: Query, share: bool, open: &mut [Option<u64>]) {
        let mut begin = |file: usize| self.begin(file, share, open);
        match query {
            Query::Read { partition, key, part, answer } => {
                let file = file_of(partition, self.connections.len()) as usize;
                let connection = &self.connections[file];
                let place = self.shared.unfiled[file].place(partition, &key);
                let item = (partition, &key, place);
                let reply = begin(file).and_then(|()| self.shared.read(connection, item, part));
                answer.give(reply);
            }
            Query::Strict { group, key, name, answer } => {
                let place = self.shared.unfiled[0].place(group, &key);
                let item = (group, &key, place);
                let connection = &self.connections[0];
                answer
                    .give(begin(0).and_then(|()| self.shared.read_strict(connection, item, name)));
            }
            Query::Survey { partition, survey, answer } => {
                let file = file_of(partition, self.connections.len()) as usize;
                // A bulk read opens its own snapshot.
                end_snapshot(&self.connections[file], &mut open[file]);
                answer.give(self.survey(file, partition, &survey));
            }
            Query::Changes { ask, class, max_bytes, answer } => {
                // The change feed reader opens its own snapshots.
                for (connection, open) in self.connections.iter().zip(open) {
                    end_snapshot(connection, open);
                }
                let found = Follower::new(&self.connections, &self.shared, &ask, class);
                answer.give(found.read(max_bytes).map(StoreReply::Changes));
            }
            Query::Hints { target, limit, answer } => {
                answer.give(self.hints(target, limit).map(StoreReply::Hints))
            }
            Query::CountHints { answer } => {
                answer.give(self.count_hints().map(StoreReply::HintCounts));
            }
            Query::Meta { name, answer } => {
                if answer.send(self.record(&name)).is_err() {
                    tracing::debug!("the one who asked for a record has gone");
                }
            }
        }
    }

    /// Reads a metadata record from file 0. Returns `None` if it does not exist.
    fn record(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let select = "SELECT bytes FROM meta WHERE name = ?1";
        self.connections[0]
            .query_row(select, [name], |row| row.get(0))
            .optional()
            .map_err(|error| self.shared.meaning(0, &error))
    }

    fn survey(
        &self,
        file: usize,
        partition: Partition,
        survey: &Survey,
    ) -> Result<StoreReply, StoreError> {
        let connection = &self.connections[file];
        let walk = || -> rusqlite::Result<Stored> {
            let mut walk = Walk::new(connection, &self.shared, partition)?;
            let reply = match survey {
                Survey::Leaves { buckets, width, limit } => walk.leaves(buckets, *width, *limit),
                Survey::ReadMany { keys, max_bytes } => walk.read_many(keys, *max_bytes),
                Survey::Scan(scan) => return walk.scan(scan),
                Survey::Page { from, max_bytes } => return walk.page(from, *max_bytes),
                Survey::Keys { limit } => walk.keys(*limit),
                Survey::Damaged { after } => walk.damaged(after.as_ref()),
                Survey::List(listing) => return walk.list(listing),
                Survey::Changes { table, after, limit, max_bytes } => {
                    return walk.changes((*table, *after), (*limit, *max_bytes));
                }
            };
            reply.map(Ok)
        };
        walk().unwrap_or_else(|error| Err(self.shared.meaning(file as u32, &error)))
    }

    /// Reads up to `limit` hints for `target`, round-robin over the files so that none starves. A
    /// hint whose row is corrupt is skipped but not deleted.
    fn hints(&self, target: NodeId, limit: usize) -> Result<Vec<Hint>, StoreError> {
        let mut hints = Vec::new();
        let mut after = vec![0; self.connections.len()];
        loop {
            let wanted = limit - hints.len();
            let noted = self.noted(target, &mut after, wanted)?;
            let is_last = noted.len() < wanted;
            hints.extend(noted.into_iter().filter_map(|noted| self.with_row(noted)));
            if is_last || hints.len() >= limit {
                return Ok(hints);
            }
        }
    }

    /// Loads the row that a hint refers to. Returns `None` if the row is unreadable.
    fn with_row(&self, noted: Noted) -> Option<Hint> {
        let Noted { id, partition, key } = noted;
        let file = id.file as usize;
        // Each hint's row is read in a new snapshot, opened after this lookup of the unindexed
        // rows.
        let place = self.shared.unfiled[file].place(partition, &key);
        let item = (partition, &key, place);
        let read = self.shared.read_row(&self.connections[file], item, row::decode);
        match read {
            Ok(row) => Some(Hint { id, partition, key, row }),
            Err(error) => {
                tracing::error!(%error, ?id, "a hint is passed over");
                None
            }
        }
    }

    /// Reads up to `limit` hints without their rows, and advances the per-file sequence cursors in
    /// `after`.
    fn noted(
        &self,
        target: NodeId,
        after: &mut [i64],
        limit: usize,
    ) -> Result<Vec<Noted>, StoreError> {
        let in_file = |file| move |error| self.shared.meaning(file, &error);
        let mut statements = self
            .connections
            .iter()
            .zip(0..)
            .map(|(connection, file)| {
                let hints = connection.prepare_cached(
                    "SELECT sequence, partition, key FROM hints
                     WHERE target = ?1 AND sequence > ?2 ORDER BY sequence",
                );
                hints.map_err(in_file(file))
            })
            .collect::<Result<Vec<CachedStatement<'_>>, StoreError>>()?;
        let mut files = statements
            .iter_mut()
            .zip(0u32..)
            .map(|(statement, file)| {
                let rows = statement.query((target.0.cast_signed(), after[file as usize]));
                Ok((file, rows.map_err(in_file(file))?))
            })
            .collect::<Result<VecDeque<_>, StoreError>>()?;
        let mut noted = Vec::new();
        while noted.len() < limit
            && let Some((file, mut rows)) = files.pop_front()
        {
            let Some(found) = rows.next().map_err(in_file(file))? else {
                continue;
            };
            let (sequence, item) = named(found).map_err(in_file(file))?;
            after[file as usize] = sequence;
            if let Some((partition, key)) = item {
                noted.push(Noted { id: HintId { file, sequence }, partition, key });
            } else {
                self.shared.count_damage();
                tracing::error!(file, sequence, "a hint names no item; it is passed over");
            }
            files.push_back((file, rows));
        }
        Ok(noted)
    }

    fn count_hints(&self) -> Result<Vec<(NodeId, u64)>, StoreError> {
        let mut counts = BTreeMap::<NodeId, u64>::new();
        for (connection, file) in self.connections.iter().zip(0..) {
            count_hints(connection, &mut counts)
                .map_err(|error| self.shared.meaning(file, &error))?;
        }
        Ok(counts.into_iter().collect())
    }
}

fn count_hints(
    connection: &Connection,
    counts: &mut BTreeMap<NodeId, u64>,
) -> rusqlite::Result<()> {
    let mut statement =
        connection.prepare_cached("SELECT target, count(*) FROM hints GROUP BY target")?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let target = NodeId(row.get::<_, i64>(0)?.cast_unsigned());
        *counts.entry(target).or_default() += row.get::<_, i64>(1)?.cast_unsigned();
    }
    Ok(())
}

/// Decodes a hint's sequence number and item key. The key is `None` if it is corrupt.
fn named(found: &rusqlite::Row<'_>) -> rusqlite::Result<(i64, Option<(Partition, ItemKey)>)> {
    let partition = u32::try_from(found.get::<_, i64>(1)?).ok().map(Partition);
    let key = ItemKey::decode(found.get_ref(2)?.as_blob()?);
    Ok((found.get(0)?, partition.zip(key)))
}

impl Shared {
    /// Executes a point read. The third element of `item` is the row id if the row is unindexed. It
    /// must have been looked up before the connection's snapshot was opened or validated.
    pub fn read(
        &self,
        connection: &Connection,
        item: (Partition, &ItemKey, Option<i64>),
        part: Part,
    ) -> Result<StoreReply, StoreError> {
        match part {
            Part::Whole => {
                self.read_row(connection, item, row::decode_with_state).map(StoreReply::Row)
            }
            Part::State => self.read_row(connection, item, row::state).map(StoreReply::State),
            Part::For { once, brief } => self.read_for(connection, item, once, brief),
        }
    }

    /// Chooses the projection for deduplicating a write. Skips the lookup of evicted idempotency
    /// keys if the file has none.
    pub fn recall(&self, partition: Partition, once: Once, brief: bool) -> Part {
        let file = file_of(partition, self.files as usize);
        match (self.older_turns[file as usize].load(Ordering::SeqCst), brief) {
            (0, true) => Part::State,
            (0, false) => Part::Whole,
            _ => Part::For { once, brief },
        }
    }

    fn read_for(
        &self,
        connection: &Connection,
        item: (Partition, &ItemKey, Option<i64>),
        once: Once,
        brief: bool,
    ) -> Result<StoreReply, StoreError> {
        // Read the row before the evicted idempotency keys, so that a key evicted in between is not
        // missed.
        let row = self.read_row(connection, item, row::decode_with_state)?;
        let is_wanted = |(row, _): &(Row, StateHash)| older::is_wanted(&row.set, once);
        let mut known = Vec::new();
        if row.as_ref().is_some_and(is_wanted) {
            let file = file_of(item.0, self.files as usize);
            let turn = self.older_turns[file as usize].load(Ordering::SeqCst);
            let find = connection.prepare_cached(keys::FIND);
            known = find
                .and_then(|mut find| keys::find(&mut find, turn, &[once.key()]))
                .map_err(|error| self.meaning(file, &error))?;
        }
        if brief && known.is_empty() {
            return Ok(StoreReply::State(row.map(|(_, state)| state)));
        }
        let row = row.map(|(row, state)| older::knowing(row, state, &known));
        Ok(StoreReply::Row(row))
    }

    /// Reads a row and decodes it with `decode`. Returns `None` if it does not exist. See
    /// [`SharedState::read`] for the row id.
    pub fn read_row<T>(
        &self,
        connection: &Connection,
        (partition, key, place): (Partition, &ItemKey, Option<i64>),
        decode: impl Fn(&ItemKey, &[u8]) -> Result<T, row::Damage>,
    ) -> Result<Option<T>, StoreError> {
        let file = file_of(partition, self.files as usize);
        let read = || -> rusqlite::Result<Option<Result<T, row::Damage>>> {
            if let Some(id) = place {
                let mut statement =
                    connection.prepare_cached("SELECT row FROM items WHERE id = ?1")?;
                let mut rows = statement.query([id])?;
                if let Some(found) = rows.next()? {
                    let bytes = found.get_ref(0)?.as_blob()?;
                    self.heavy.found(key, bytes.len());
                    return Ok(Some(decode(key, bytes)));
                }
                // The snapshot predates the row's insertion or follows its deletion. Fall back to
                // the key index.
            }
            let mut statement = connection.prepare_cached(
                "SELECT i.row FROM places p LEFT JOIN items i ON i.id = p.id
                 WHERE p.partition = ?1 AND p.key = ?2",
            )?;
            let mut rows = statement.query((partition.0, key.as_bytes()))?;
            match rows.next()? {
                None => Ok(None),
                Some(found) => Ok(Some(match found.get_ref(0)?.as_blob_or_null()? {
                    Some(bytes) => {
                        self.heavy.found(key, bytes.len());
                        decode(key, bytes)
                    }
                    None => Err(row::Damage::Gone),
                })),
            }
        };
        let row = read().map_err(|error| self.meaning(file, &error))?;
        row.transpose().map_err(|damage| {
            if matches!(damage, row::Damage::Gone) {
                self.suspect_text(file, "the index leads to a row that is not in the table");
            }
            self.note_unreadable(partition, key, &damage);
            StoreError::unreadable(key, &damage)
        })
    }
}

/// Ends the connection's read transaction, if one is open.
fn end_snapshot(connection: &Connection, open: &mut Option<u64>) {
    if open.take().is_some() {
        let ended = connection.prepare_cached("COMMIT").and_then(|mut end| end.execute([]));
        if let Err(error) = ended {
            tracing::error!(%error, "a snapshot did not end");
        }
    }
}

/// Returns all rows of a partition in key order. Fails if any row is corrupt.
pub fn scan(
    connection: &Connection,
    partition: Partition,
) -> Result<Vec<(ItemKey, Row)>, StoreError> {
    let scan = || -> rusqlite::Result<Result<Vec<(ItemKey, Row)>, StoreError>> {
        let mut statement = connection
            .prepare_cached("SELECT key, row FROM items WHERE partition = ?1 ORDER BY key")?;
        let mut rows = statement.query([partition.0])?;
        let mut found = Vec::new();
        while let Some(columns) = rows.next()? {
            let key = columns.get_ref(0)?.as_blob()?;
            let Some(key) = ItemKey::decode(key) else {
                let name = key.escape_ascii();
                return Ok(Err(StoreError::Corrupt(format!("{name}: no item's key"))));
            };
            match row::decode(&key, columns.get_ref(1)?.as_blob()?) {
                Ok(row) => found.push((key, row)),
                Err(damage) => return Ok(Err(StoreError::unreadable(&key, &damage))),
            }
        }
        Ok(Ok(found))
    };
    scan().unwrap_or_else(|error| Err(meaning(&error)))
}
