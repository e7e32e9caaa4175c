//! Prepared statements and other state that a writer keeps between batches.
//!
//! Frequent statements are prepared on first use and live as long as the connection, because going
//! through the statement cache would cost a small batch a tenth of its instructions. Rare
//! statements use the connection's cache.

use std::collections::BTreeSet;

use kinfold_causality::id::TableId;
use kinfold_protocol::effect::StoreError;
use rusqlite::{Connection, Statement};

use super::batch::MAX_BATCH_BYTES;
use super::corrupt_pages::Probe;
use crate::sqlite::strict::raft_log;
use crate::sqlite::strict::writes::StrictWriterState;
use crate::sqlite::unindexed::IndexingCursor;

/// Number of rows indexed per `INSERT` statement. The per-statement overhead equals the cost of one
/// row.
pub const INDEX_ROWS_PER_STATEMENT: usize = 16;

/// A SQL statement that is prepared on first use.
pub struct LazyStatement<'c> {
    connection: &'c Connection,
    sql: &'static str,
    statement: Option<Statement<'c>>,
}

impl<'c> LazyStatement<'c> {
    fn new(connection: &'c Connection, sql: &'static str) -> Self {
        LazyStatement { connection, sql, statement: None }
    }

    /// Returns the statement, preparing it if necessary.
    pub fn get(&mut self) -> rusqlite::Result<&mut Statement<'c>> {
        match &mut self.statement {
            Some(statement) => Ok(statement),
            empty_slot => Ok(empty_slot.insert(self.connection.prepare(self.sql)?)),
        }
    }
}

/// The SQL statements that a writer runs frequently.
pub struct PreparedStatements<'c> {
    /// The write connection, for statements that are too rare to keep prepared.
    pub connection: &'c Connection,
    pub begin: LazyStatement<'c>,
    pub commit: LazyStatement<'c>,
    /// Selects a row and its id through the key index.
    pub select_row_by_key: LazyStatement<'c>,
    /// Selects a row's id from the key index.
    pub select_row_id: LazyStatement<'c>,
    /// Selects an item row by row id.
    pub select_row_by_id: LazyStatement<'c>,
    /// Inserts an item row.
    pub insert_row: LazyStatement<'c>,
    /// Overwrites an item row by row id, unless a corrupt index has led to another item's row.
    pub update_row: LazyStatement<'c>,
    /// Inserts one key index entry, unless the key is already indexed.
    pub insert_index_entry: LazyStatement<'c>,
    /// Inserts [`INDEX_ROWS_PER_STATEMENT`] key index entries.
    pub insert_index_entries: LazyStatement<'c>,
    /// Appends a record to the change log.
    pub insert_change: LazyStatement<'c>,
    /// Appends an entry to a Raft log.
    pub insert_log_entry: LazyStatement<'c>,
    /// Inserts a row of responses into the deduplication table.
    pub insert_dedup_row: LazyStatement<'c>,
    /// Selects the next row of the deduplication table, for garbage collection.
    pub select_next_dedup_row: LazyStatement<'c>,
    /// Appends a row of evicted idempotency keys.
    pub insert_evicted_keys: LazyStatement<'c>,
}

impl<'c> PreparedStatements<'c> {
    fn new(connection: &'c Connection) -> Self {
        let lazy_statement = |sql| LazyStatement::new(connection, sql);
        PreparedStatements {
            connection,
            begin: lazy_statement("BEGIN IMMEDIATE"),
            commit: lazy_statement("COMMIT"),
            select_row_by_key: lazy_statement(
                "SELECT p.id, i.row FROM places p LEFT JOIN items i ON i.id = p.id
                 WHERE p.partition = ?1 AND p.key = ?2",
            ),
            select_row_id: lazy_statement(
                "SELECT id FROM places WHERE partition = ?1 AND key = ?2",
            ),
            select_row_by_id: lazy_statement("SELECT id, row FROM items WHERE id = ?1"),
            insert_row: lazy_statement(
                "INSERT INTO items(id, partition, key, row) VALUES(?1, ?2, ?3, ?4)",
            ),
            update_row: lazy_statement("UPDATE items SET row = ?2 WHERE id = ?1 AND key = ?3"),
            insert_index_entries: lazy_statement(
                "INSERT OR IGNORE INTO places(partition, key, id) VALUES
                 (?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),
                 (?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?)",
            ),
            insert_change: lazy_statement(
                "INSERT INTO changes(table_id, sequence, item, partition, state, key)
                 VALUES(?1, ?2, ?3, ?4, ?5, ?6)",
            ),
            insert_log_entry: lazy_statement(raft_log::INSERT_ENTRY_SQL),
            insert_dedup_row: lazy_statement("INSERT INTO answers(id, answers) VALUES(?1, ?2)"),
            select_next_dedup_row: lazy_statement(
                "SELECT id, answers FROM answers WHERE id > ?1 ORDER BY id LIMIT 1",
            ),
            insert_evicted_keys: lazy_statement(
                "INSERT INTO evicted_keys(id, generation, keys) VALUES(?1, ?2, ?3)",
            ),
            insert_index_entry: lazy_statement(
                "INSERT OR IGNORE INTO places(partition, key, id) VALUES(?1, ?2, ?3)",
            ),
        }
    }
}

/// State that a writer thread keeps between transactions.
pub struct WriterState<'c> {
    pub statements: PreparedStatements<'c>,
    /// Row id for the next inserted item.
    pub next_row_id: i64,
    /// The position in the key space at which deferred indexing resumes.
    pub indexing_cursor: IndexingCursor,
    /// Number of rows indexed since the indexing watermark (the row id below which all rows are
    /// indexed) was last persisted.
    pub indexed_since_watermark: usize,
    /// Reusable buffer for encoding rows.
    pub encode_buffer: Vec<u8>,
    /// The tables whose writes are recorded in the change log.
    pub change_feed_tables: BTreeSet<TableId>,
    pub last_change_sequence: u64,
    /// Row id for the next evicted idempotency keys. `None` until first use.
    pub next_evicted_keys_id: Option<i64>,
    /// The Raft group state, in the strict store only. `None` until first use.
    pub strict_state: Option<StrictWriterState>,
    pub probe: Probe,
    /// Whether the transaction repeats a write that has failed.
    pub is_retry: bool,
}

impl<'c> WriterState<'c> {
    /// Frees the encoding buffer if a very large row has grown it beyond the batch size limit.
    pub fn release_oversized_buffer(&mut self) {
        if self.encode_buffer.capacity() > MAX_BATCH_BYTES {
            self.encode_buffer = Vec::new();
        }
    }

    /// Creates the initial state of a writer thread.
    pub fn new(connection: &'c Connection, next_row_id: i64, last_change_sequence: u64) -> Self {
        WriterState {
            statements: PreparedStatements::new(connection),
            next_row_id,
            indexing_cursor: IndexingCursor::default(),
            indexed_since_watermark: 0,
            encode_buffer: Vec::new(),
            change_feed_tables: BTreeSet::new(),
            last_change_sequence,
            next_evicted_keys_id: None,
            strict_state: None,
            probe: Probe::default(),
            is_retry: false,
        }
    }
    /// Returns the Raft group state, loading it on first use. The inner error reports corruption.
    pub fn strict_state(&mut self) -> rusqlite::Result<Result<&mut StrictWriterState, StoreError>> {
        if self.strict_state.is_none() {
            match StrictWriterState::load(self.statements.connection)? {
                Ok(strict_state) => self.strict_state = Some(strict_state),
                Err(error) => return Ok(Err(error)),
            }
        }
        Ok(Ok(self.strict_state.as_mut().expect("loaded above")))
    }
}
