//! Scans a database file in the order of its row ids.
//!
//! Guarantees: each page of the file is read once, and large values of other partitions are not read.
//! Corrupt rows are recorded and skipped. A file that is known to be corrupt is not scanned, because only
//! its key index shows which rows a repair has replaced.

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_protocol::effect::{FilePage, FileRow, FileScan, StoreError, StoreReply, StoreResult};

use super::scanner::{PartitionScanner, RowLocation};
use crate::row;
use crate::sqlite::file_for_partition;

/// Omits the rows that have overflow pages.
const SELECT_SQL: &str = "
    SELECT id, partition, key, CASE WHEN length(row) < 4000 THEN row END
    FROM items WHERE id >= ?1 AND id <= ?2 ORDER BY id";

impl PartitionScanner<'_> {
    /// Reads one page from the file of the scanner's partition.
    pub fn scan_file(mut self, scan: &FileScan) -> rusqlite::Result<StoreResult> {
        let (connection, shared) = (self.connection, self.shared);
        let corruption =
            || Ok(Err(StoreError::Corrupt("the file needs an integrity check".into())));
        if shared.is_suspect(file_for_partition(self.partition, shared.file_count())) {
            return corruption();
        }
        let _snapshot = connection.unchecked_transaction()?;
        let last_id: i64 = connection
            .prepare_cached("SELECT ifnull(max(id), 0) FROM items")?
            .query_row([], |columns| columns.get(0))?;
        let mut page = FilePage::new(scan, last_id.max(0).cast_unsigned(), shared.file_count);
        let ids = [page.remaining_ids.start, page.remaining_ids.end.saturating_sub(1)];
        let mut select = connection.prepare_cached(SELECT_SQL)?;
        let mut results = select.query(ids.map(u64::cast_signed))?;
        while let Some(columns) = results.next()? {
            let id: i64 = columns.get(0)?;
            if !page.remaining_ids.contains(&id.cast_unsigned()) {
                self.mark_suspect("row ids are out of order");
                return corruption();
            }
            let row = self.decode_if_wanted(scan, id, columns)?;
            if page.advance(scan, id.cast_unsigned(), row) {
                return Ok(Ok(StoreReply::FileRows(page)));
            }
        }
        Ok(Ok(StoreReply::FileRows(page.into_last())))
    }

    /// Returns `None` if the row is corrupt, or the scan does not select its partition.
    fn decode_if_wanted(
        &mut self,
        scan: &FileScan,
        id: i64,
        columns: &rusqlite::Row<'_>,
    ) -> rusqlite::Result<Option<FileRow>> {
        let partition = Partition(columns.get(1)?);
        if !scan.partitions.contains(&partition) {
            return Ok(None);
        }
        let Some(key) = ItemKey::decode(columns.get_ref(2)?.as_blob()?) else {
            self.mark_suspect(&format!("row {id} has an invalid key"));
            return Ok(None);
        };
        self.partition = partition;
        let decode = |bytes: &[u8]| row::decode_with_hash(&key, bytes);
        let row = match columns.get_ref(3)?.as_blob().map(decode) {
            Ok(Ok(row)) => Some(row),
            // This reads a large row, or records a corrupt one.
            _ => self.read_row(RowLocation::unverified(id), &key, decode)?.into_row(),
        };
        Ok(row.map(|(row, state_hash)| FileRow { partition, key, set: row.set, state_hash }))
    }
}
