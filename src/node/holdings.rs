//! Finds out whether a table holds any items.
//!
//! The node asks this before a change that is harmless for an empty table only. Promises: the
//! answer is "no" only when one replica of each partition was read and held no item; when that
//! cannot be found out within [`PATIENCE`], the answer is that there may be some.

use std::time::Duration;

use super::Node;
use crate::protocol::effect::{Page, PageAsk, Place};
use crate::protocol::id::{Partition, TableId};
use crate::protocol::scan::KeyRange;

/// How long an operator waits for the answer. A table with items shows one at once, and an empty
/// one has nothing to be read.
const PATIENCE: Duration = Duration::from_secs(5);

impl Node {
    /// Whether a table may hold items. Deleted ones do not count.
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

    /// What one replica stores of a table from a place on, with unfolded siblings: of one
    /// partition, or of all.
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
