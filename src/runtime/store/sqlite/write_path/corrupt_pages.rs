//! Lets a writer work around corrupt pages until a restart salvages its file.
//!
//! Once a statement has met corruption, SQLite rejects all writes of its transaction. In a file that
//! is known to be corrupt, the writer therefore reads doubtful rows through a second connection, the
//! *probe*. A row on a corrupt page can be neither updated nor deleted, so it is abandoned: the key
//! index stops pointing to it.
//!
//! Enlarging or deleting a row can also make SQLite rebalance the neighbouring pages, which fails if
//! one of them is corrupt. The retry of such a write empties the row instead, and abandons it too.

use std::cell::OnceCell;
use std::path::Path;

use kinfold_causality::id::{ItemKey, Partition};
use rusqlite::{Connection, OptionalExtension};

use super::statements::WriterState;
use crate::sqlite::files::corruption::is_corruption;
use crate::sqlite::files::file::{self, Database};
use crate::sqlite::{SharedStoreState, file_for_partition};

/// A read-only connection to a writer's file, which is opened on first use. It sees the last commit.
#[derive(Default)]
pub struct Probe(OnceCell<Database>);

impl Probe {
    /// Returns the connection, or `None` if the file is not known to be corrupt or cannot be opened.
    pub fn get(
        &self,
        writer: &Connection,
        shared: &SharedStoreState,
        file: u32,
    ) -> Option<&Connection> {
        if !shared.is_suspect(file) {
            return None;
        }
        if self.0.get().is_none() {
            let probe =
                file::open_reader(Path::new(writer.path()?), file::READER_CACHE_KIB).ok()?;
            self.0.get_or_init(|| probe);
        }
        self.0.get().map(|probe| &**probe)
    }
}

impl WriterState<'_> {
    fn probe_of(&self, shared: &SharedStoreState, partition: Partition) -> Option<&Connection> {
        let file = file_for_partition(partition, shared.file_count());
        self.probe.get(self.statements.connection, shared, file)
    }

    /// Returns whether the row with this id is on a corrupt page. Always returns false until a read
    /// or a failed transaction has found corruption in the file.
    pub fn is_on_corrupt_page(
        &self,
        shared: &SharedStoreState,
        partition: Partition,
        id: i64,
    ) -> rusqlite::Result<bool> {
        let Some(probe) = self.probe_of(shared, partition) else {
            return Ok(false);
        };
        match probe.prepare_cached("SELECT row FROM items WHERE id = ?1")?.exists([id]) {
            Err(error) if is_corruption(&error) => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Returns the id of an item's row if that is on a corrupt page, and `None` otherwise.
    pub fn find_on_corrupt_page(
        &mut self,
        shared: &SharedStoreState,
        (partition, key): (Partition, &ItemKey),
        unindexed_row_id: Option<i64>,
    ) -> rusqlite::Result<Option<i64>> {
        if self.probe_of(shared, partition).is_none() {
            return Ok(None);
        }
        let id = match unindexed_row_id {
            Some(id) => Some(id),
            None => {
                let select = self.statements.select_row_id.get()?;
                select.query_row((partition.0, key.as_bytes()), |row| row.get(0)).optional()?
            }
        };
        match id {
            Some(id) if self.is_on_corrupt_page(shared, partition, id)? => Ok(Some(id)),
            _ => Ok(None),
        }
    }

    /// Empties an item's row if the transaction is a retry in a corrupt file, which touches no other page
    /// of rows. Returns whether it did; the caller must then abandon the row, or unlink it.
    pub fn empty_row_in_retry(
        &self,
        shared: &SharedStoreState,
        (partition, key): (Partition, &ItemKey),
        id: i64,
    ) -> rusqlite::Result<bool> {
        if !self.is_retry || self.probe_of(shared, partition).is_none() {
            return Ok(false);
        }
        let sql = "UPDATE items SET row = x'' WHERE id = ?1 AND key = ?2";
        Ok(self.statements.connection.prepare_cached(sql)?.execute((id, key.as_bytes()))? > 0)
    }

    /// Abandons an item's row. The caller must insert the new one with the next row id.
    pub fn abandon_row(&self, partition: Partition, key: &ItemKey) -> rusqlite::Result<()> {
        // Deleting the entry instead would make the item absent until the commit is published.
        self.statements
            .connection
            .prepare_cached("UPDATE places SET id = ?3 WHERE partition = ?1 AND key = ?2")?
            .execute((partition.0, key.as_bytes(), self.next_row_id))
            .map(drop)
    }
}
