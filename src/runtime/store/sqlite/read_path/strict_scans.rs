//! Range scans and change feed reads for strict tables.
//!
//! Guarantees: a scan is a consistent snapshot, except for rows inserted or deleted while it runs,
//! which the Raft group tracks itself. An unreadable item causes an error and is never treated as
//! absent.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use kinfold_causality::id::{ItemKey, TableId};
use kinfold_protocol::effect::{StoreError, StoreReply, StoreResult};
use kinfold_strict::request::{
    ChangeBatch, ChangedItem, ItemAfterChange, RangeScan, RangeScanPage, Version, size_bytes,
};
use kinfold_strict::storage::{ChangeKind, ChangeRecord, StrictStoreReply};

use super::scanner::{PartitionScanner, RowLookup};
use crate::sqlite::strict::{change_records, encoding, raft_log};
use crate::strict::unknown_group_error;

/// Maximum number of change records read at once, including superseded ones. A response scans at
/// most three times as many.
const MAX_SCANNED_CHANGES: u32 = 4_096;
/// Number of change records read beyond the page limit, so that a few superseded records do not
/// shorten the page.
const LOOKAHEAD_CHANGES: u32 = 16;

impl PartitionScanner<'_> {
    /// Executes a range scan of a strict table and wraps the page in a store reply.
    pub fn scan_strict(&mut self, request: &RangeScan) -> rusqlite::Result<StoreResult> {
        let page = self.read_strict_items(request)?;
        Ok(page.map(|page| StoreReply::Strict(StrictStoreReply::ScanPage(page))))
    }

    /// Reads one page of strict-table items, for a range scan or a snapshot transfer.
    pub fn read_strict_items(
        &mut self,
        request: &RangeScan,
    ) -> rusqlite::Result<Result<RangeScanPage, StoreError>> {
        let limit = request.limit as usize;
        let (mut items, mut scanned_count, mut page_bytes, mut last_key) = (Vec::new(), 0, 0, None);
        let mut corrupt_key = None;
        let is_done =
            self.for_each_key(&request.range, request.reverse, limit, |scanner, location, key| {
                if scanned_count >= limit || page_bytes >= request.max_bytes as usize {
                    return Ok(ControlFlow::Break(()));
                }
                scanned_count += 1;
                match scanner.read_row(location, &key, |row| encoding::decode_item(&key, row))? {
                    RowLookup::Row(item) => {
                        let item = request.projection.apply(item);
                        page_bytes += size_bytes(&key, &item);
                        items.push((key.clone(), item));
                    }
                    RowLookup::Deleted => {}
                    RowLookup::Corrupt => {
                        corrupt_key = Some(key);
                        return Ok(ControlFlow::Break(()));
                    }
                }
                last_key = Some(key);
                Ok(ControlFlow::Continue(()))
            })?;
        if let Some(key) = corrupt_key {
            return Ok(Err(StoreError::Corrupt(format!("{key:?}"))));
        }
        let resume_after = last_key.filter(|_| !is_done);
        Ok(Ok(RangeScanPage { items, resume_after }))
    }

    /// Reads one page of a strict table's change feed. The reply holds `None` if the changes after
    /// the cursor are no longer retained.
    pub fn read_strict_changes(
        &mut self,
        (table, mut after): (TableId, Option<Version>),
        (limit, max_bytes): (u32, u32),
    ) -> rusqlite::Result<StoreResult> {
        // Size the scan by the limit, and extend it only while all records are superseded.
        let mut window = limit.saturating_add(LOOKAHEAD_CHANGES).min(MAX_SCANNED_CHANGES);
        loop {
            match self.read_change_window((table, after), (limit, max_bytes), window)? {
                Ok(StoreReply::Strict(StrictStoreReply::Changes(Some(page))))
                    if page.changes.is_empty()
                        && !page.is_caught_up
                        && window < MAX_SCANNED_CHANGES =>
                {
                    after = Some(page.cursor);
                    window = (2 * window).min(MAX_SCANNED_CHANGES);
                }
                reply => return Ok(reply),
            }
        }
    }

    /// Builds a page of the change feed from the next `window` change records.
    fn read_change_window(
        &mut self,
        (table, after): (TableId, Option<Version>),
        (limit, max_bytes): (u32, u32),
        window: u32,
    ) -> rusqlite::Result<StoreResult> {
        let snapshot = self.connection.unchecked_transaction()?;
        let state = match raft_log::read_group_state(self.connection, self.partition)? {
            Ok(Some(state)) => state,
            Ok(None) => return Ok(Err(unknown_group_error(self.partition))),
            Err(error) => return Ok(Err(error)),
        };
        // Look up where the table's change feed starts. This is `None` until the log entry that
        // enables the feed has been applied.
        let feed_start = state.tracked_tables.get(&table).copied();
        if after.is_some_and(|after| feed_start.is_some_and(|feed_start| after < feed_start)) {
            return Ok(Ok(StoreReply::Strict(StrictStoreReply::Changes(None))));
        }
        let after = after.or(feed_start).unwrap_or_default();
        let cursor = (table, after);
        let (records, reached_end) =
            change_records::read(self.connection, self.partition, cursor, window)?;
        // Release the snapshot and read the items in their current state. An item that has changed
        // again is skipped here and returned with its later change record.
        drop(snapshot);
        let applied_version = Version(state.applied.0 + state.version_offset);
        let mut page =
            ChangeBatch { changes: Vec::new(), cursor: after, is_caught_up: reached_end };
        let latest_version_by_key: BTreeMap<&ItemKey, Version> =
            records.iter().map(|record| (&record.key, record.version)).collect();
        let mut page_bytes = 0;
        for record in &records {
            if latest_version_by_key[&record.key] == record.version {
                let is_page_full =
                    page.changes.len() >= limit as usize || page_bytes >= max_bytes as usize;
                if is_page_full && !page.changes.is_empty() {
                    page.is_caught_up = false;
                    return Ok(Ok(StoreReply::Strict(StrictStoreReply::Changes(Some(page)))));
                }
                match self.resolve_change(record) {
                    Ok(None) => {}
                    Ok(Some(change)) => {
                        page_bytes += change.size_bytes();
                        page.changes.push(change);
                    }
                    Err(error) => return Ok(Err(error)),
                }
            }
            page.cursor = record.version;
        }
        if reached_end {
            page.cursor = page.cursor.max(applied_version);
        }
        Ok(Ok(StoreReply::Strict(StrictStoreReply::Changes(Some(page)))))
    }

    /// Joins a change record with its item. Returns `None` if a later change has superseded the
    /// record.
    fn resolve_change(&self, record: &ChangeRecord) -> Result<Option<ChangedItem>, StoreError> {
        let unindexed_row_id = self.unindexed_rows().row_id(self.partition, &record.key);
        let item = (self.partition, &record.key, unindexed_row_id);
        let item = self.shared.read_row(self.connection, item, encoding::decode_item)?;
        let new_state = match (record.kind, item) {
            (ChangeKind::Written(version), Some(item)) if item.version == version => {
                ItemAfterChange::Item(Box::new(item))
            }
            (ChangeKind::Deleted, None) => ItemAfterChange::Deleted,
            (ChangeKind::Expired, None) => ItemAfterChange::Expired,
            _ => return Ok(None),
        };
        Ok(Some(ChangedItem {
            key: record.key.clone(),
            version: record.version,
            changed_at_us: record.changed_at_us,
            new_state,
            source_version: record.source_version,
        }))
    }
}
