//! Executes the queries of the reader threads.
//!
//! Guarantees: a query sees every write acknowledged before it was submitted, and a consistent
//! snapshot of each file.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use kinfold_causality::evicted_keys;
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_protocol::changes;
use kinfold_protocol::effect::{
    BucketSet, DueQuery, FileScan, Hint, HintId, StoreError, StoreReply, StoreResult,
};
use kinfold_protocol::replica::Row;
use kinfold_protocol::scan::StoreScan;
use kinfold_protocol::trees::ReplicationFactor;
use kinfold_strict::request::{RangeScan, StrictRequestId, Version};
use kinfold_strict::storage::SnapshotCursor;
use rusqlite::{CachedStatement, Connection, OptionalExtension};

use super::change_feed::ChangeFeedReader;
use super::connections::ConnectionPool;
use super::scanner::PartitionScanner;
use super::threads::MAX_CLIENT_THREADS;
use crate::row;
use crate::sqlite::files::corruption::is_corruption;
use crate::sqlite::files::file::{self, Database, to_store_error};
use crate::sqlite::scheduling::{Sender, block_on, end_step};
use crate::sqlite::{EvictedKeyLog, OpenError, Responder, SharedStoreState, file_for_partition};

/// The lowest limit on the connections to one file. The files share [`MAX_CLIENT_THREADS`]
/// connections, but each must have more than background work can occupy.
const MIN_CONNECTION_LIMIT: usize = 16;

/// A request queued for the reader threads.
pub enum ReadQuery {
    /// A multi-row read. Runs on a background thread unless a client is waiting for it.
    BulkRead {
        partition: Partition,
        bulk_read: BulkRead,
        responder: Responder,
    },
    Read {
        partition: Partition,
        key: ItemKey,
        projection: RowProjection,
        responder: Responder,
    },
    Hints {
        target: NodeId,
        limit: usize,
        responder: Responder,
    },
    CountHints {
        responder: Responder,
    },
    /// Reads an item of a strict table.
    StrictRead {
        group: Partition,
        key: ItemKey,
        request_id: Option<StrictRequestId>,
        responder: Responder,
    },
    /// Reads a table's change feed from all database files.
    Changes {
        request: changes::ChangeLogRead,
        replication_factor: ReplicationFactor,
        max_bytes: usize,
        responder: Responder,
    },
    Meta {
        request_id: String,
        responder: Sender<Result<Option<Vec<u8>>, StoreError>>,
    },
}

impl ReadQuery {
    /// Returns whether this is a multi-row read for which no client waits.
    pub fn is_background_work(&self) -> bool {
        match self {
            ReadQuery::BulkRead { bulk_read: BulkRead::Scan(scan), .. } => !scan.high_priority,
            ReadQuery::BulkRead { bulk_read: BulkRead::StrictScan(scan), .. } => scan.background,
            ReadQuery::BulkRead { bulk_read: BulkRead::Changes { .. }, .. } => false,
            query => matches!(query, ReadQuery::BulkRead { .. }),
        }
    }

    /// Responds with an error instead of executing the query.
    pub fn fail(self, error: StoreError) {
        match self {
            ReadQuery::Read { responder, .. }
            | ReadQuery::BulkRead { responder, .. }
            | ReadQuery::Hints { responder, .. }
            | ReadQuery::Changes { responder, .. }
            | ReadQuery::StrictRead { responder, .. }
            | ReadQuery::CountHints { responder } => responder.send(Err(error)),
            ReadQuery::Meta { responder, .. } => responder.send(Err(error)),
        }
    }
}

/// The part of a row that a read returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RowProjection {
    Full,
    /// Only the state hash from the row header (a digest read).
    StateHash,
    /// Returns the data needed to deduplicate a retried write: the row, plus the idempotency key's
    /// record if that was evicted from the row.
    ForIdempotentWrite {
        keys: Arc<[IdempotencyRecord]>,
        hash_only: bool,
    },
}

/// A multi-row read of one partition.
pub enum BulkRead {
    BucketLeaves {
        buckets: BucketSet,
        after: Option<ItemKey>,
        limit: usize,
    },
    ChildHashes(BucketSet),
    Leaves(Vec<ItemKey>),
    DueRows(DueQuery),
    ReadMany {
        keys: Vec<ItemKey>,
        max_bytes: usize,
    },
    Scan(StoreScan),
    /// Also reads the other partitions in the file.
    File(FileScan),
    /// Reads one page of a Raft group's snapshot for transfer to another member.
    SnapshotPage {
        from: SnapshotCursor,
        max_bytes: usize,
    },
    Keys {
        limit: usize,
    },
    /// Estimates the size of a Raft group's rows.
    Size {
        max_bytes: u64,
    },
    CorruptKeys {
        after: Option<ItemKey>,
    },
    /// Scans a key range of a strict table.
    StrictScan(RangeScan),
    Changes {
        table: TableId,
        after: Option<Version>,
        limit: u32,
        max_bytes: u32,
    },
}

/// A hint's id and item key, without the item's row.
struct HintRef {
    id: HintId,
    partition: Partition,
    key: ItemKey,
}

/// Executes queries on pooled connections. All reader threads of a store share one.
pub struct QueryExecutor {
    /// The connections to each database file.
    pools: Vec<ConnectionPool>,
    shared: Arc<SharedStoreState>,
}

impl QueryExecutor {
    /// Opens the first connection to each of the store's files.
    pub fn open(dir: &Path, shared: Arc<SharedStoreState>) -> Result<Self, OpenError> {
        let max_connections = (MAX_CLIENT_THREADS / shared.file_count()).max(MIN_CONNECTION_LIMIT);
        let open_pool = |file| ConnectionPool::open(file::path(dir, file), max_connections);
        let pools = (0..shared.file_count).map(open_pool).collect::<Result<_, _>>()?;
        Ok(QueryExecutor { pools, shared })
    }

    fn with_file<T>(&self, file: usize, read: impl FnOnce(&Database) -> T) -> T {
        let connection = self.pools[file].take();
        let result = read(&connection);
        self.pools[file].put_back(connection);
        result
    }

    fn with_all_files<T>(&self, read: impl FnOnce(&[Database]) -> T) -> T {
        let connections: Vec<Database> = self.pools.iter().map(ConnectionPool::take).collect();
        let result = read(&connections);
        self.pools.iter().zip(connections).for_each(|(pool, connection)| pool.put_back(connection));
        result
    }

    /// Runs a point read, with the row's id if it is not in the key index yet.
    fn with_item(
        &self,
        partition: Partition,
        key: &ItemKey,
        read: impl FnOnce(&Database, (Partition, &ItemKey, Option<i64>)) -> StoreResult,
    ) -> StoreResult {
        let file = file_for_partition(partition, self.pools.len()) as usize;
        let unindexed_row_id = self.shared.unindexed_rows[file].row_id(partition, key);
        // Meanwhile, the writer may index or delete the row.
        block_on(end_step());
        self.with_file(file, |connection| read(connection, (partition, key, unindexed_row_id)))
    }

    /// Executes a query and sends its reply.
    pub fn execute(&self, query: ReadQuery) {
        let shared = &*self.shared;
        match query {
            ReadQuery::Read { partition, key, projection, responder } => {
                responder.send(self.with_item(partition, &key, |connection, item| {
                    shared.read(connection, item, &projection)
                }));
            }
            ReadQuery::StrictRead { group, key, request_id, responder } => {
                responder.send(self.with_item(group, &key, |connection, item| {
                    shared.read_strict(connection, item, request_id)
                }));
            }
            ReadQuery::BulkRead { partition, bulk_read, responder } => {
                let file = file_for_partition(partition, self.pools.len());
                let result = self.with_file(file as usize, |connection| {
                    self.execute_bulk_read(connection, partition, &bulk_read)
                });
                responder.send(
                    result.unwrap_or_else(|error| Err(shared.handle_sqlite_error(file, &error))),
                );
            }
            ReadQuery::Changes { request, replication_factor, max_bytes, responder } => {
                let result = self.with_all_files(|connections| {
                    ChangeFeedReader::new(connections, shared, &request, replication_factor)
                        .read(max_bytes)
                });
                responder.send(result.map(StoreReply::Changes));
            }
            ReadQuery::Hints { target, limit, responder } => {
                let result =
                    self.with_all_files(|connections| self.read_hints(connections, target, limit));
                responder.send(result.map(StoreReply::Hints))
            }
            ReadQuery::CountHints { responder } => {
                responder.send(self.count_hints().map(StoreReply::HintCounts));
            }
            ReadQuery::Meta { request_id, responder } => {
                responder.send(self.read_metadata(&request_id))
            }
        }
    }

    /// Reads a metadata record from file 0. Returns `None` if it does not exist.
    fn read_metadata(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let select_sql = "SELECT bytes FROM meta WHERE name = ?1";
        self.with_file(0, |connection| connection.query_row(select_sql, [name], |row| row.get(0)))
            .optional()
            .map_err(|error| self.shared.handle_sqlite_error(0, &error))
    }

    fn execute_bulk_read(
        &self,
        connection: &Database,
        partition: Partition,
        bulk_read: &BulkRead,
    ) -> rusqlite::Result<StoreResult> {
        let mut scanner = PartitionScanner::new(connection, &self.shared, partition)?;
        let reply = match bulk_read {
            BulkRead::BucketLeaves { buckets, after, limit } => {
                scanner.bucket_leaves(buckets, after.as_ref(), *limit)
            }
            BulkRead::ChildHashes(buckets) => return scanner.child_hashes(buckets),
            BulkRead::Leaves(keys) => scanner.read_leaves(keys),
            BulkRead::DueRows(query) => return scanner.due_rows(query),
            BulkRead::ReadMany { keys, max_bytes } => scanner.read_many(keys, *max_bytes),
            BulkRead::Scan(scan) => return scanner.scan(scan),
            BulkRead::File(scan) => return scanner.scan_file(scan),
            BulkRead::SnapshotPage { from, max_bytes } => {
                return scanner.read_snapshot_page(from, *max_bytes);
            }
            BulkRead::Keys { limit } => scanner.first_keys(*limit),
            BulkRead::Size { max_bytes } => scanner.estimate_size(*max_bytes),
            BulkRead::CorruptKeys { after } => scanner.find_corrupt_keys(after.as_ref()),
            BulkRead::StrictScan(request) => return scanner.scan_strict(request),
            BulkRead::Changes { table, after, limit, max_bytes } => {
                return scanner.read_strict_changes((*table, *after), (*limit, *max_bytes));
            }
        };
        reply.map(Ok)
    }

    /// Reads up to `limit` hints for `target`, round-robin over the files so that none starves. A
    /// hint whose row is corrupt is skipped but not deleted.
    fn read_hints(
        &self,
        connections: &[Database],
        target: NodeId,
        limit: usize,
    ) -> Result<Vec<Hint>, StoreError> {
        let mut hints = Vec::new();
        let mut sequence_cursors = vec![0; connections.len()];
        loop {
            let remaining_count = limit - hints.len();
            let hint_refs =
                self.read_hint_refs(connections, target, &mut sequence_cursors, remaining_count)?;
            let is_last_batch = hint_refs.len() < remaining_count;
            hints.extend(
                hint_refs.into_iter().filter_map(|hint_ref| self.load_hint(connections, hint_ref)),
            );
            if is_last_batch || hints.len() >= limit {
                return Ok(hints);
            }
        }
    }

    /// Loads the row that a hint refers to. Returns `None` if the row is unreadable.
    fn load_hint(&self, connections: &[Database], hint_ref: HintRef) -> Option<Hint> {
        let HintRef { id, partition, key } = hint_ref;
        let file = id.file as usize;
        // Look up the row id in memory before `read_row` opens its snapshot, so that a row being
        // indexed concurrently is not missed.
        let unindexed_row_id = self.shared.unindexed_rows[file].row_id(partition, &key);
        let item = (partition, &key, unindexed_row_id);
        let result = self.shared.read_row(&connections[file], item, row::decode);
        match result {
            Ok(row) => Some(Hint { id, partition, key, row }),
            Err(error) => {
                tracing::error!(%error, ?id, "skipping a hint whose row is unreadable");
                None
            }
        }
    }

    /// Reads up to `limit` hints without their rows, and advances each database file's cursor in
    /// `sequence_cursors`.
    fn read_hint_refs(
        &self,
        connections: &[Database],
        target: NodeId,
        sequence_cursors: &mut [i64],
        limit: usize,
    ) -> Result<Vec<HintRef>, StoreError> {
        let file_error = |file| move |error| self.shared.handle_sqlite_error(file, &error);
        let mut statements = connections
            .iter()
            .zip(0..)
            .map(|(connection, file)| {
                let statement = connection.prepare_cached(
                    "SELECT sequence, partition, key FROM hints
                     WHERE target = ?1 AND sequence > ?2 ORDER BY sequence",
                );
                statement.map_err(file_error(file))
            })
            .collect::<Result<Vec<CachedStatement<'_>>, StoreError>>()?;
        let mut cursors = statements
            .iter_mut()
            .zip(0u32..)
            .map(|(statement, file)| {
                let rows =
                    statement.query((target.0.cast_signed(), sequence_cursors[file as usize]));
                Ok((file, rows.map_err(file_error(file))?))
            })
            .collect::<Result<VecDeque<_>, StoreError>>()?;
        let mut hint_refs = Vec::new();
        while hint_refs.len() < limit
            && let Some((file, mut rows)) = cursors.pop_front()
        {
            let Some(sql_row) = rows.next().map_err(file_error(file))? else {
                continue;
            };
            let (sequence, item) = decode_hint(sql_row).map_err(file_error(file))?;
            sequence_cursors[file as usize] = sequence;
            if let Some((partition, key)) = item {
                hint_refs.push(HintRef { id: HintId { file, sequence }, partition, key });
            } else {
                self.shared.count_corrupt_row();
                tracing::error!(file, sequence, "skipping a hint with a corrupt key");
            }
            cursors.push_back((file, rows));
        }
        Ok(hint_refs)
    }

    fn count_hints(&self) -> Result<Vec<(NodeId, u64)>, StoreError> {
        let mut counts = BTreeMap::<NodeId, u64>::new();
        for file in 0..self.shared.file_count {
            self.with_file(file as usize, |connection| count_hints(connection, &mut counts))
                .map_err(|error| self.shared.handle_sqlite_error(file, &error))?;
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
fn decode_hint(
    sql_row: &rusqlite::Row<'_>,
) -> rusqlite::Result<(i64, Option<(Partition, ItemKey)>)> {
    let partition = u32::try_from(sql_row.get::<_, i64>(1)?).ok().map(Partition);
    let key = ItemKey::decode(sql_row.get_ref(2)?.as_blob()?);
    Ok((sql_row.get(0)?, partition.zip(key)))
}

impl SharedStoreState {
    /// Executes a point read. The third element of `item` is the row id if the row is not in the
    /// on-disk key index yet. The caller must look up that id before opening or validating the
    /// connection's snapshot.
    pub fn read(
        &self,
        connection: &Connection,
        item: (Partition, &ItemKey, Option<i64>),
        projection: &RowProjection,
    ) -> Result<StoreReply, StoreError> {
        match projection {
            RowProjection::Full => {
                self.read_row(connection, item, row::decode_with_hash).map(StoreReply::Row)
            }
            RowProjection::StateHash => {
                self.read_row(connection, item, row::state_hash).map(StoreReply::StateHash)
            }
            RowProjection::ForIdempotentWrite { keys, hash_only } => {
                self.read_for_idempotent_write(connection, item, keys, *hash_only)
            }
        }
    }

    /// Returns the evicted idempotency keys of a partition's file.
    pub fn evicted_keys_of(&self, partition: Partition) -> &EvictedKeyLog {
        &self.evicted_keys[file_for_partition(partition, self.file_count as usize) as usize]
    }

    fn read_for_idempotent_write(
        &self,
        connection: &Connection,
        item: (Partition, &ItemKey, Option<i64>),
        keys: &[IdempotencyRecord],
        hash_only: bool,
    ) -> Result<StoreReply, StoreError> {
        // Read the row before the evicted idempotency keys, so that a key evicted in between is not
        // missed.
        let log = self.evicted_keys_of(item.0);
        if hash_only {
            let state_hash = self.read_row(connection, item, row::state_hash)?;
            if !log.may_contain(keys) {
                return Ok(StoreReply::StateHash(state_hash));
            }
        }
        let row = self.read_row(connection, item, row::decode_with_hash)?;
        let hashes = evicted_keys::hashes_to_look_up(row.as_ref().map(|(row, _)| row), keys);
        let evicted_records = log.find(connection, &hashes).map_err(|error| {
            self.handle_sqlite_error(file_for_partition(item.0, self.file_count as usize), &error)
        })?;
        let stored_hash = row.as_ref().map(|(_, state_hash)| *state_hash);
        let row = evicted_keys::with_evicted_keys(row, &evicted_records);
        Ok(StoreReply::for_dedup(row, stored_hash, hash_only))
    }

    /// Reads a row and decodes it with `decode`. Returns `None` if the row does not exist.
    /// `unindexed_row_id` is set if the row is not in the on-disk key index yet (see
    /// [`SharedStoreState::read`]).
    pub fn read_row<T>(
        &self,
        connection: &Connection,
        (partition, key, unindexed_row_id): (Partition, &ItemKey, Option<i64>),
        decode: impl Fn(&ItemKey, &[u8]) -> Result<T, row::RowDecodeError>,
    ) -> Result<Option<T>, StoreError> {
        let file = file_for_partition(partition, self.file_count as usize);
        if unindexed_row_id.is_none()
            && self.unindexed_rows[file as usize].is_absent_from_index(partition, key)
        {
            return Ok(None);
        }
        let read = || -> rusqlite::Result<Option<Result<T, row::RowDecodeError>>> {
            if let Some(id) = unindexed_row_id {
                let mut statement =
                    connection.prepare_cached("SELECT row FROM items WHERE id = ?1")?;
                let mut rows = statement.query([id])?;
                if let Some(sql_row) = rows.next()? {
                    let bytes = sql_row.get_ref(0)?.as_blob()?;
                    self.large_rows.record_read(key, bytes.len());
                    return Ok(Some(decode(key, bytes)));
                }
                // The snapshot predates the row's insertion or follows its deletion. Fall back to
                // the key index.
            }
            let mut statement = connection.prepare_cached(
                "SELECT i.row, p.id FROM places p LEFT JOIN items i ON i.id = p.id
                 WHERE p.partition = ?1 AND p.key = ?2",
            )?;
            let mut rows = statement.query((partition.0, key.as_bytes()))?;
            match rows.next()? {
                None => Ok(None),
                Some(sql_row) => Ok(Some(match sql_row.get_ref(0)?.as_blob_or_null()? {
                    Some(bytes) => {
                        self.large_rows.record_read(key, bytes.len());
                        let row = decode(key, bytes);
                        if row.is_err() {
                            self.is_wrong_row(connection, (partition, key), sql_row.get(1)?)?;
                        }
                        row
                    }
                    None => Err(row::RowDecodeError::MissingRow),
                })),
            }
        };
        let row = read().map_err(|error| {
            let store_error = self.handle_sqlite_error(file, &error);
            if is_corruption(&error)
                && can_locate_row(connection, (partition, key, unindexed_row_id))
            {
                self.record_corrupt_row(partition, key, &error);
            }
            store_error
        })?;
        row.transpose().map_err(|corruption| {
            if matches!(corruption, row::RowDecodeError::MissingRow) {
                self.schedule_integrity_check(file, "an index entry points to a missing row");
            }
            self.record_unreadable_row(partition, key, &corruption);
            StoreError::unreadable(key, &corruption)
        })
    }
}

/// Returns whether an item's row id is readable. If not, a failed read says nothing about its row.
pub fn can_locate_row(
    connection: &Connection,
    (partition, key, unindexed_row_id): (Partition, &ItemKey, Option<i64>),
) -> bool {
    let select =
        connection.prepare_cached("SELECT id FROM places WHERE partition = ?1 AND key = ?2");
    unindexed_row_id.is_some()
        || select.and_then(|mut select| select.exists((partition.0, key.as_bytes()))) == Ok(true)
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
        let mut items = Vec::new();
        while let Some(columns) = rows.next()? {
            let key = columns.get_ref(0)?.as_blob()?;
            let Some(key) = ItemKey::decode(key) else {
                let escaped_key = key.escape_ascii();
                return Ok(Err(StoreError::Corrupt(format!("{escaped_key}: invalid item key"))));
            };
            match row::decode(&key, columns.get_ref(1)?.as_blob()?) {
                Ok(row) => items.push((key, row)),
                Err(corruption) => return Ok(Err(StoreError::unreadable(&key, &corruption))),
            }
        }
        Ok(Ok(items))
    };
    scan().unwrap_or_else(|error| Err(to_store_error(&error)))
}
