//! Reads a table's change feed and history.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use crate::item_json;
use crate::path::segment;
use crate::{Call, ClientError, Item, Key, Reply, Request, Table};

/// One page of a change feed or history.
#[derive(Clone, Debug)]
pub struct Changes<C = Change> {
    pub items: Vec<C>,
    /// Cursor to resume from with [`Call::since`]. Persist it after processing these changes.
    pub cursor: String,
}

/// A changed item, in its current state.
#[derive(Clone, Debug)]
pub struct Change {
    pub key: Key,
    /// The current item, or `Absent` if it was deleted.
    pub item: Item,
    /// Whether the item was removed because its TTL expired.
    pub expired: bool,
}

/// One change in the history of a strict table.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HistoryRecord {
    /// The key of the changed item.
    pub key: Key,
    /// The item after the change, or `Absent` if it was deleted.
    pub item: Item,
    /// The item before the change, or `None` if it did not exist.
    pub old: Option<Item>,
    /// Whether the item was removed because its TTL expired.
    pub expired: bool,
    /// Time of the change (RFC 3339).
    pub written_at: String,
    /// An id shared by all changes of one transaction, or `None` for a single write.
    pub transaction: Option<String>,
}

/// The endpoint that last served each table's change feed.
///
/// A cursor reads the change log of the node that issued it, and other nodes poll that log only
/// periodically. A feed therefore stays on one endpoint until it fails. It starts on the first one,
/// which is also where a cursor that an earlier process saved most likely came from.
#[derive(Default)]
pub(crate) struct FeedEndpoints(Mutex<BTreeMap<String, usize>>);

impl FeedEndpoints {
    /// Returns the index of the endpoint to try first.
    pub(crate) fn get(&self, table: &str) -> usize {
        let by_table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        by_table.get(table).copied().unwrap_or_default()
    }

    /// Keeps the feed on the endpoint that has just served it.
    pub(crate) fn set(&self, table: &str, endpoint_index: usize) {
        let mut by_table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        by_table.insert(table.to_owned(), endpoint_index);
    }
}

impl Table {
    /// Reads the table's change feed. Without a cursor, returns no changes, only a cursor for
    /// future ones. `parameter("cursor", "start")` starts at the oldest retained change.
    pub fn changes(&self) -> Call<Changes> {
        let path = format!("/v1/tables/{}/changes", segment(self.name.as_bytes()));
        let request = Request { feed_table: Some(self.name.to_string()), ..Request::get(path) };
        Call::new(&self.client, request, parse_changes)
    }

    /// Reads the history of a strict table: every change, in order for each item. Cursors work as
    /// in [`Table::changes`], but the two kinds are not interchangeable.
    pub fn history(&self) -> Call<Changes<HistoryRecord>> {
        self.changes().parameter("every", true).parse_with(parse_history)
    }
}

/// Change feed options. Use `parameter("limit", 1000)` to set the page size.
impl<C> Call<Changes<C>> {
    /// Resumes the change feed after `cursor`.
    pub fn since(self, cursor: &str) -> Self {
        self.parameter("cursor", cursor)
    }
}

fn parse_changes(reply: Reply) -> Result<Changes, ClientError> {
    let (items, cursor) = item_json::parse_page(&reply, |item| {
        Ok(Change { key: item.key()?, item: item.item()?, expired: item.expired })
    })?;
    Ok(Changes { items, cursor })
}

fn parse_history(reply: Reply) -> Result<Changes<HistoryRecord>, ClientError> {
    let (items, cursor) = item_json::parse_page(&reply, |item| {
        Ok(HistoryRecord {
            key: item.key()?,
            item: item.item()?,
            old: item.old.map(|old| old.item()).transpose()?,
            expired: item.expired,
            written_at: item.written_at,
            transaction: item.transaction,
        })
    })?;
    Ok(Changes { items, cursor })
}
