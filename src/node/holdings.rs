//! Checks whether a table is empty, before a change that is safe only for an empty table.
//!
//! Guarantees: a table counts as empty only if one replica of every partition was read and had no
//! items. After an error or [`SCAN_TIMEOUT`], it is assumed to have items.

use std::time::Duration;

use super::Node;
use crate::protocol::effect::{Page, PageAsk, Place};
use crate::protocol::id::{Partition, TableId};
use crate::protocol::scan::KeyRange;

/// Timeout of the emptiness check. The scan is normally fast: it stops at the first item, and an
/// empty table has nothing to read.
const PATIENCE: Duration = Duration::from_secs(5);

impl Node {
    /// Returns false only if the table is known to be empty. Tombstones do not count as items.
    pub async fn may_hold_items(&self, table: TableId) -> bool {
        let looked = tokio::time::timeout(PATIENCE, self.is_empty(table)).await;
        !matches!(looked, Ok(true))
    }

    async fn is_empty(&self, table: TableId) -> bool {
        let mut place = Place::default();
        loop {
            match self.page(self.raw_page(table, place, None, 1)).await {
                Ok(page) if !page.items.is_empty() => return false,
                Ok(Page { next: Some(next), .. }) => place = next,
                Ok(_) => return true,
                Err(_) => return false,
            }
        }
    }

    /// Builds a single-replica scan that returns unmerged siblings, from `cursor` through
    /// `last_partition` or the end of the table.
    pub(super) fn raw_page(
        &self,
        table: TableId,
        place: Place,
        only: Option<Partition>,
        limit: u32,
    ) -> PageAsk {
        PageAsk {
            table,
            place,
            last: only.unwrap_or(Partition(u32::MAX)),
            range: KeyRange::of_table(table),
            buckets: None,
            reverse: false,
            limit,
            raw: true,
            brief: false,
            deleted: false,
            r: 1,
            strict: true,
            background: false,
            timeout_ms: PATIENCE.as_millis() as u64,
        }
    }
}
