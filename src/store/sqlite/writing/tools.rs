//! Prepared statements and other state that a writer keeps between batches.
//!
//! Frequent statements are prepared on first use and live as long as the connection, because going
//! through the statement cache would cost a small batch a tenth of its instructions. Rare
//! statements use the connection's cache.

use std::collections::BTreeSet;

use rusqlite::{Connection, Statement};

use super::batch::MAX_BATCH_BYTES;
use crate::protocol::effect::StoreError;
use crate::protocol::id::TableId;
use crate::sqlite::older::{self, OlderKeys};
use crate::sqlite::strict::changes::Groups;
use crate::sqlite::strict::logs;
use crate::sqlite::unfiled::Hand;

/// Number of rows indexed per `INSERT` statement. The per-statement overhead equals the cost of one
/// row.
pub const FILED_TOGETHER: usize = 16;

/// A SQL statement that is prepared on first use.
pub struct Kept<'c> {
    connection: &'c Connection,
    sql: &'static str,
    statement: Option<Statement<'c>>,
}

impl<'c> Kept<'c> {
    fn new(connection: &'c Connection, sql: &'static str) -> Self {
        Kept { connection, sql, statement: None }
    }

    /// Returns the statement, preparing it if necessary.
    pub fn get(&mut self) -> rusqlite::Result<&mut Statement<'c>> {
        match &mut self.statement {
            Some(statement) => Ok(statement),
            unprepared => Ok(unprepared.insert(self.connection.prepare(self.sql)?)),
        }
    }
}

/// The SQL statements that a writer runs frequently.
pub struct Statements<'c> {
    /// The write connection, for statements that are too rare to keep prepared.
    pub connection: &'c Connection,
    pub begin: Kept<'c>,
    pub commit: Kept<'c>,
    /// Selects a row and its id through the key index.
    pub select: Kept<'c>,
    /// Selects a row's id from the key index.
    pub find: Kept<'c>,
    /// Selects an item row by row id.
    pub select_at: Kept<'c>,
    /// Inserts an item row.
    pub insert: Kept<'c>,
    /// Overwrites an item row by row id.
    pub update: Kept<'c>,
    /// Inserts one key index entry, unless the key is already indexed.
    pub file: Kept<'c>,
    /// Inserts [`INDEX_ROWS_PER_STATEMENT`] key index entries.
    pub file_many: Kept<'c>,
    /// Appends a record to the change log.
    pub log: Kept<'c>,
    /// Appends an entry to a Raft log.
    pub insert_entry: Kept<'c>,
    /// Inserts a row of responses into the deduplication table.
    pub insert_answers: Kept<'c>,
    /// Selects the next row of the deduplication table, for garbage collection.
    pub next_answers: Kept<'c>,
    /// Looks up an idempotency key that was evicted from an item's causal context.
    pub find_older: Kept<'c>,
    /// Stores an idempotency key that was evicted from an item's causal context.
    pub keep_older: Kept<'c>,
}

impl<'c> Statements<'c> {
    fn new(connection: &'c Connection) -> Self {
        let kept = |sql| Kept::new(connection, sql);
        Statements {
            connection,
            begin: kept("BEGIN IMMEDIATE"),
            commit: kept("COMMIT"),
            select: kept(
                "SELECT p.id, i.row FROM places p LEFT JOIN items i ON i.id = p.id
                 WHERE p.partition = ?1 AND p.key = ?2",
            ),
            find: kept("SELECT id FROM places WHERE partition = ?1 AND key = ?2"),
            select_at: kept("SELECT id, row FROM items WHERE id = ?1"),
            insert: kept("INSERT INTO items(id, partition, key, row) VALUES(?1, ?2, ?3, ?4)"),
            update: kept("UPDATE items SET row = ?2 WHERE id = ?1"),
            file_many: kept(
                "INSERT OR IGNORE INTO places(partition, key, id) VALUES
                 (?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),
                 (?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?),(?,?,?)",
            ),
            log: kept(
                "INSERT INTO changes(table_id, sequence, item, partition, state, key)
                 VALUES(?1, ?2, ?3, ?4, ?5, ?6)",
            ),
            insert_entry: kept(logs::INSERT),
            insert_answers: kept("INSERT INTO answers(id, answers) VALUES(?1, ?2)"),
            next_answers: kept("SELECT id, answers FROM answers WHERE id > ?1 ORDER BY id LIMIT 1"),
            find_older: kept(older::FIND),
            keep_older: kept(older::KEEP),
            file: kept("INSERT OR IGNORE INTO places(partition, key, id) VALUES(?1, ?2, ?3)"),
        }
    }
}

/// State that a writer thread keeps between transactions.
pub struct Tools<'c> {
    pub statements: Statements<'c>,
    /// Row id for the next inserted item.
    pub next_id: i64,
    /// The position in the key space at which deferred indexing resumes.
    pub hand: Hand,
    /// Number of rows indexed since the indexing watermark was last persisted.
    pub filed_since_note: usize,
    /// Reusable buffer for encoding rows.
    pub buffer: Vec<u8>,
    /// The tables whose writes are recorded in the change log.
    pub kept: BTreeSet<TableId>,
    pub last_change: u64,
    /// Cached state of the table of evicted idempotency keys. `None` until first use.
    pub older: Option<OlderKeys>,
    /// The Raft group state, in the strict store only. `None` until first use.
    pub groups: Option<Groups>,
}

impl<'c> Tools<'c> {
    /// Frees the encoding buffer if a very large row has grown it beyond the batch size limit.
    pub fn give_back_room(&mut self) {
        if self.buffer.capacity() > MAX_BATCH_BYTES {
            self.buffer = Vec::new();
        }
    }

    /// Creates the initial state of a writer thread.
    pub fn new(connection: &'c Connection, next_id: i64, last_change: u64) -> Self {
        Tools {
            statements: Statements::new(connection),
            next_id,
            hand: Hand::default(),
            filed_since_note: 0,
            buffer: Vec::new(),
            kept: BTreeSet::new(),
            last_change,
            older: None,
            groups: None,
        }
    }
    /// Returns the Raft group state, loading it on first use. The inner error reports corruption.
    pub fn groups(&mut self) -> rusqlite::Result<Result<&mut Groups, StoreError>> {
        if self.groups.is_none() {
            match Groups::load(self.statements.connection)? {
                Ok(groups) => self.groups = Some(groups),
                Err(error) => return Ok(Err(error)),
            }
        }
        Ok(Ok(self.groups.as_mut().expect("they were read")))
    }
}
