//! Checks whether a table is empty, before a change that is safe only for an empty table.
//!
//! Guarantees: a table counts as empty only if one replica of every partition was read and had no
//! items. After an error or [`SCAN_TIMEOUT`], it is assumed to have items.

use std::time::Duration;

use kinfold_causality::id::{Partition, TableId};
use kinfold_protocol::effect::{ScanPage, ScanPageRequest, ScanPosition};
use kinfold_protocol::scan::KeyRange;

use crate::Scans;

/// Timeout of the emptiness check. The scan is normally fast: it stops at the first item, and an
/// empty table has nothing to read.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

impl Scans {
    /// Returns false only if the table is known to be empty. Tombstones do not count as items.
    pub async fn may_hold_items(&self, table: TableId) -> bool {
        let result = tokio::time::timeout(SCAN_TIMEOUT, self.is_table_empty(table)).await;
        !matches!(result, Ok(true))
    }

    async fn is_table_empty(&self, table: TableId) -> bool {
        let mut cursor = ScanPosition::default();
        loop {
            match self.scan_page(self.raw_scan_request(table, cursor, None, 1)).await {
                Ok(page) if !page.items.is_empty() => return false,
                Ok(ScanPage { next_position: Some(next), .. }) => cursor = next,
                Ok(_) => return true,
                Err(_) => return false,
            }
        }
    }

    /// Builds a single-replica scan that returns unmerged siblings, from `cursor` through
    /// `last_partition` or the end of the table.
    pub(crate) fn raw_scan_request(
        &self,
        table: TableId,
        cursor: ScanPosition,
        last_partition: Option<Partition>,
        limit: u32,
    ) -> ScanPageRequest {
        ScanPageRequest {
            table,
            position: cursor,
            last_partition: last_partition.unwrap_or(Partition(u32::MAX)),
            range: KeyRange::for_table(table),
            buckets: None,
            reverse: false,
            limit,
            raw: true,
            hash_only: false,
            include_deleted: false,
            r: 1,
            strict_quorum: true,
            low_priority: false,
            timeout_ms: SCAN_TIMEOUT.as_millis() as u64,
        }
    }
}
