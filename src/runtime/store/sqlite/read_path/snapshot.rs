//! Reads a Raft group's items and deduplication table in pages, for snapshot transfer.
//!
//! Guarantees: a page is at least as recent as the group state it carries, and no more recent than
//! the log index it reports. An unreadable item causes an error, unless the request asks for the
//! intact items only.

use std::ops::ControlFlow;

use kinfold_causality::id::ItemKey;
use kinfold_protocol::effect::{StoreError, StoreReply, StoreResult};
use kinfold_protocol::scan::KeyRange;
use kinfold_strict::request::{RangeScan, RangeScanPage, ScanProjection};
use kinfold_strict::storage::{GroupState, SnapshotCursor, SnapshotPage, StrictStoreReply};

use super::scanner::{PartitionScanner, RowLookup};
use crate::sqlite::files::file::PAGE_BYTES;
use crate::sqlite::strict::{change_records, encoding, raft_log};
use crate::strict::unknown_group_error;

/// Maximum number of items per snapshot page. Reading them takes a few milliseconds; a longer read
/// transaction would delay WAL checkpoints.
const MAX_PAGE_ITEMS: u32 = 1_000;
/// Maximum row bytes checked for corruption per request, so that the read transaction does not
/// delay WAL checkpoints.
const MAX_SCRUB_BYTES: usize = 4 << 20;

impl PartitionScanner<'_> {
    /// Reads the Raft group's current applied state.
    fn group_state(&self) -> rusqlite::Result<Result<GroupState, StoreError>> {
        let _snapshot = self.connection.unchecked_transaction()?;
        let state = raft_log::read_group_state(self.connection, self.partition)?;
        Ok(state.and_then(|state| state.ok_or_else(|| unknown_group_error(self.partition))))
    }

    /// Reads the Raft snapshot page that starts at the cursor `from`. A snapshot consists of items,
    /// then deduplication records, then change records.
    pub fn read_snapshot_page(
        &mut self,
        from: &SnapshotCursor,
        max_bytes: usize,
    ) -> rusqlite::Result<StoreResult> {
        let state = match self.group_state()? {
            Ok(state) => state,
            Err(error) => return Ok(Err(error)),
        };
        let mut page = SnapshotPage {
            state,
            items: Vec::new(),
            dedup_records: Vec::new(),
            change_records: Vec::new(),
            next: None,
            catch_up_index: 0,
        };
        let result = match from {
            SnapshotCursor::Items { .. } => self.add_items(from, max_bytes, &mut page)?,
            SnapshotCursor::IntactItems { after } => {
                self.add_intact_items(after.as_ref(), max_bytes, &mut page)?
            }
            SnapshotCursor::StateOnly => Ok(()),
            SnapshotCursor::DedupRecords { after }
                if change_records::is_change_record_cursor(*after) =>
            {
                let change_feed_tables = &page.state.tracked_tables;
                let (records, next_cursor) = change_records::read_snapshot_page(
                    self.connection,
                    self.partition,
                    change_feed_tables,
                    *after,
                )?;
                page.change_records = records;
                page.next = next_cursor.map(|after| SnapshotCursor::DedupRecords { after });
                Ok(())
            }
            SnapshotCursor::DedupRecords { after } => {
                self.add_dedup_records(*after, max_bytes, &mut page)?
            }
        };
        Ok(match (result, self.group_state()?) {
            (Err(error), _) | (_, Err(error)) => Err(error),
            (Ok(()), Ok(state)) => {
                page.catch_up_index = state.applied.0;
                Ok(StoreReply::Strict(StrictStoreReply::SnapshotPage(Box::new(page))))
            }
        })
    }

    fn add_items(
        &mut self,
        from: &SnapshotCursor,
        max_bytes: usize,
        page: &mut SnapshotPage,
    ) -> rusqlite::Result<Result<(), StoreError>> {
        let SnapshotCursor::Items { after } = from else {
            return Ok(Ok(()));
        };
        // Items deleted concurrently are omitted from the page, but count toward its limit.
        let request = RangeScan {
            range: KeyRange::after(after.as_ref()),
            reverse: false,
            limit: MAX_PAGE_ITEMS,
            max_bytes: u32::try_from(max_bytes).unwrap_or(u32::MAX),
            projection: ScanProjection::ValuesAndState,
            background: true,
        };
        let RangeScanPage { items, resume_after } = match self.read_strict_items(&request)? {
            Ok(scan_page) => scan_page,
            Err(error) => return Ok(Err(error)),
        };
        page.items = items;
        page.next = Some(match resume_after {
            None => SnapshotCursor::DedupRecords { after: 0 },
            after => SnapshotCursor::Items { after },
        });
        Ok(Ok(()))
    }

    fn add_intact_items(
        &mut self,
        after: Option<&ItemKey>,
        max_bytes: usize,
        page: &mut SnapshotPage,
    ) -> rusqlite::Result<Result<(), StoreError>> {
        let (mut scanned_count, mut scanned_bytes, mut last_key, mut result) = (0, 0, None, Ok(()));
        let (range, limit) = (KeyRange::after(after), MAX_PAGE_ITEMS as usize);
        let is_done = self.for_each_key(&range, false, limit, |scanner, location, key| {
            if scanned_count >= limit || scanned_bytes > max_bytes {
                return Ok(ControlFlow::Break(()));
            }
            scanned_count += 1;
            scanner.read_row(location, &key, |row| {
                scanned_bytes += key.as_bytes().len() + row.len();
                match encoding::decode_item(&key, row) {
                    Ok(item) => page.items.push((key.clone(), item)),
                    // A row written by a newer release is intact, so it must not be omitted.
                    Err(error) if error.is_newer_format() => {
                        result = Err(StoreError::unreadable(&key, &error))
                    }
                    Err(error) => return Err(error),
                }
                Ok(())
            })?;
            last_key = Some(key);
            Ok(ControlFlow::Continue(()))
        })?;
        page.next = Some(if is_done {
            SnapshotCursor::DedupRecords { after: 0 }
        } else {
            SnapshotCursor::Items { after: last_key }
        });
        Ok(result)
    }

    fn add_dedup_records(
        &mut self,
        after_row_id: u128,
        max_bytes: usize,
        page: &mut SnapshotPage,
    ) -> rusqlite::Result<Result<(), StoreError>> {
        let after_row_id = i64::try_from(after_row_id).unwrap_or(i64::MAX);
        let dedup_table = &self.shared.dedup_table;
        let result =
            dedup_table.read_page(self.connection, self.partition, after_row_id, max_bytes)?;
        Ok(result.map(|(dedup_records, next_cursor)| {
            page.dedup_records = dedup_records;
            let next_cursor =
                next_cursor.map(|after_row_id| u128::from(after_row_id.cast_unsigned()));
            let next_cursor =
                next_cursor.or_else(|| change_records::first_cursor(&page.state.tracked_tables));
            page.next = next_cursor
                .map(|after_row_id| SnapshotCursor::DedupRecords { after: after_row_id });
        }))
    }

    /// Checks one batch of rows after the key `after` for corruption. Returns the keys of the
    /// corrupt rows and the key at which to resume.
    pub fn find_corrupt_keys(&mut self, after: Option<&ItemKey>) -> rusqlite::Result<StoreReply> {
        let (mut corrupt_keys, mut scanned_count, mut scanned_bytes, mut last_key) =
            (Vec::new(), 0, 0, None);
        let range = KeyRange::after(after);
        let limit = MAX_PAGE_ITEMS as usize;
        let is_done = self.for_each_key(&range, false, limit, |scanner, location, key| {
            if scanned_count >= limit || scanned_bytes >= MAX_SCRUB_BYTES {
                return Ok(ControlFlow::Break(()));
            }
            scanned_count += 1;
            let lookup = scanner.read_row(location, &key, |row| {
                scanned_bytes += key.as_bytes().len() + row.len();
                match encoding::decode_item(&key, row) {
                    // A row written by a newer release is not corrupt.
                    Err(corruption) if !corruption.is_newer_format() => Err(corruption),
                    _ => Ok(()),
                }
            })?;
            if let RowLookup::Corrupt = lookup {
                corrupt_keys.push(key.clone());
            }
            last_key = Some(key);
            Ok(ControlFlow::Continue(()))
        })?;
        match self.shared.key_check.finds_unlisted_row(self.connection) {
            Ok(false) => {}
            Ok(true) => {
                self.shared.schedule_integrity_check(0, "a row is missing from the key index")
            }
            // The failure may concern another group, and the check starts at the same row again.
            Err(error) => self.shared.mark_suspect_if_corrupt(0, &error),
        }
        let page_count: u32 =
            self.connection.pragma_query_value(None, "page_count", |row| row.get(0))?;
        Ok(StoreReply::Strict(StrictStoreReply::CorruptRows {
            keys: corrupt_keys,
            resume_after: last_key.filter(|_| !is_done),
            bytes_read: scanned_bytes as u64,
            store_bytes: u64::from(page_count) * PAGE_BYTES,
        }))
    }

    /// Returns the first `limit` item keys of the Raft group.
    pub fn first_keys(&mut self, limit: usize) -> rusqlite::Result<StoreReply> {
        let mut keys = Vec::new();
        self.for_each_key(&KeyRange::default(), false, limit, |_, _, key| {
            if keys.len() >= limit {
                return Ok(ControlFlow::Break(()));
            }
            keys.push(key);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(StoreReply::Strict(StrictStoreReply::Keys(keys)))
    }
}
