//! Reads the history of a strict table: every write with its old and new item. Polls the Raft
//! groups in the same way as the change feed.

mod backup;
mod retention;
pub(crate) mod tail;

use kinfold_cluster::catalog::Table;
use kinfold_protocol::changes::{ChangeFeedCursor, ChangeFeedRequest};
use kinfold_protocol::effect::PageItem;
use kinfold_protocol::message::Rejection;
use kinfold_strict::derived::KeyPrefix;
use kinfold_strict::derived::history::HistoryRecord;
use kinfold_strict::request::{ChangedItem, ItemAfterChange, RequestKind, StrictRequestId};

use crate::Feeds;
use crate::feeds::to_page_item;

/// One write in a table's history, with the item before and after it.
#[derive(Debug)]
pub struct HistoryEvent {
    /// The item after the write.
    pub new_item: PageItem,
    /// The item before the write, or `None` if it did not exist.
    pub old_item: Option<PageItem>,
    /// The id of the transaction that made the write, if any.
    pub transaction_id: Option<StrictRequestId>,
}

impl Feeds {
    /// Reads a page of the table's change history, whose rows are stored under `prefix`. Returns
    /// the events and the next cursor.
    pub async fn history(
        &self,
        table: &Table,
        prefix: KeyPrefix,
        request: ChangeFeedRequest,
    ) -> Result<(Vec<HistoryEvent>, ChangeFeedCursor), Rejection> {
        let build_request = |feed_request| RequestKind::ReadHistory(prefix, feed_request);
        let (rows, cursor, _) = self.long_poll_groups(table, request, &build_request).await?;
        let records: Option<Vec<HistoryEvent>> = rows.into_iter().map(decode_record).collect();
        Ok((records.ok_or(Rejection::CursorExpired)?, cursor))
    }
}

/// Returns the encoded history record in a row, or `None` if the row was deleted or has expired.
fn record_bytes(change: &ChangedItem) -> Option<&[u8]> {
    match &change.new_state {
        ItemAfterChange::Item(item) => Some(&item.value),
        ItemAfterChange::Deleted | ItemAfterChange::Expired => None,
    }
}

/// Decodes a history record. Returns `None` if it is missing or this release cannot read it.
fn decode_record(row: ChangedItem) -> Option<HistoryEvent> {
    let record = HistoryRecord::decode(self::record_bytes(&row)?)?;
    let page_item = |item_state| {
        to_page_item(ChangedItem {
            key: record.key.clone(),
            version: record.version,
            changed_at_us: row.changed_at_us,
            new_state: item_state,
            source_version: None,
        })
    };
    Some(HistoryEvent {
        new_item: page_item(record.new),
        old_item: record.old.map(|old| page_item(ItemAfterChange::Item(Box::new(old)))),
        transaction_id: record.transaction,
    })
}
