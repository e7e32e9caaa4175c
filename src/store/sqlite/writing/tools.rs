//! What a writer keeps from batch to batch: statements, how far it has filed, and memory for
//! encoding rows.
//!
//! Promises: each statement is prepared when it is first needed, and then kept for as long as the
//! connection: taking a statement out of a cache and putting it back would cost a small batch a
//! tenth of its instructions. Rare statements are prepared from the connection's own cache, where
//! they are needed.

use std::collections::BTreeSet;

use rusqlite::{Connection, Statement};

use super::batch::MAX_BATCH_BYTES;
use crate::protocol::effect::StoreError;
use crate::protocol::id::TableId;
use crate::sqlite::older::{self, OlderKeys};
use crate::sqlite::strict::changes::Groups;
use crate::sqlite::strict::logs;
use crate::sqlite::unfiled::Hand;

/// How many rows one statement adds to the index: beginning and ending a statement costs as much as
/// a row does.
pub const FILED_TOGETHER: usize = 16;

/// One statement.
pub struct Kept<'c> {
    connection: &'c Connection,
    sql: &'static str,
    statement: Option<Statement<'c>>,
}

impl<'c> Kept<'c> {
    fn new(connection: &'c Connection, sql: &'static str) -> Self {
        Kept { connection, sql, statement: None }
    }

    /// The statement, ready to run.
    pub fn get(&mut self) -> rusqlite::Result<&mut Statement<'c>> {
        match &mut self.statement {
            Some(statement) => Ok(statement),
            unprepared => Ok(unprepared.insert(self.connection.prepare(self.sql)?)),
        }
    }
}

/// All statements.
pub struct Statements<'c> {
    /// For rare statements.
    pub connection: &'c Connection,
    pub begin: Kept<'c>,
    pub commit: Kept<'c>,
    /// Finds a row and its id by the index.
    pub select: Kept<'c>,
    /// Finds a row's id by the index.
    pub find: Kept<'c>,
    /// Finds a row by its id.
    pub select_at: Kept<'c>,
    /// Adds a row.
    pub insert: Kept<'c>,
    /// Replaces a row.
    pub update: Kept<'c>,
    /// Adds a row to the index, unless another row has that key there.
    pub file: Kept<'c>,
    /// Adds [`FILED_TOGETHER`] rows to the index.
    pub file_many: Kept<'c>,
    /// Writes a row's change to the log.
    pub log: Kept<'c>,
    /// Writes an entry to the log of a strict group.
    pub insert_entry: Kept<'c>,
    /// Keeps what strict groups remember of requests.
    pub insert_answers: Kept<'c>,
    /// Finds the next row of such answers.
    pub next_answers: Kept<'c>,
    /// Finds a key that a context has dropped.
    pub find_older: Kept<'c>,
    /// Keeps such a key.
    pub keep_older: Kept<'c>,
}

impl<'c> Statements<'c> {
    /// Begins with no statement prepared.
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

/// All that a writer keeps.
pub struct Tools<'c> {
    pub statements: Statements<'c>,
    /// The id of the next row that is made.
    pub next_id: i64,
    /// Where filing continues.
    pub hand: Hand,
    /// How many rows were filed since `FILED_BELOW` was noted.
    pub filed_since_note: usize,
    /// The memory in which rows are encoded.
    pub buffer: Vec<u8>,
    /// The tables whose changes are kept, and the number of the last change.
    pub kept: BTreeSet<TableId>,
    pub last_change: u64,
    /// What is known of the keys that contexts have dropped; none until it is needed.
    pub older: Option<OlderKeys>,
    /// The groups of a strict file; none until they are read.
    pub groups: Option<Groups>,
}

impl<'c> Tools<'c> {
    /// Forgets the memory of one huge row.
    pub fn give_back_room(&mut self) {
        if self.buffer.capacity() > MAX_BATCH_BYTES {
            self.buffer = Vec::new();
        }
    }

    /// The tools of a new writer.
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
    /// The groups of a strict file. The inner error says what is damaged.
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
