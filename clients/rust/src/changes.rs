//! Reads a table's change feed.

use crate::item_json;
use crate::path::segment;
use crate::{Call, ClientError, Item, Key, Reply, Request, Table};

/// One page of a change feed.
#[derive(Clone, Debug)]
pub struct Changes {
    pub items: Vec<Change>,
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

impl Table {
    /// Reads the table's change feed. Without a cursor, returns no changes, only a cursor for
    /// future ones. `parameter("cursor", "start")` starts at the oldest retained change.
    pub fn changes(&self) -> Call<Changes> {
        let path = format!("/v1/tables/{}/changes", segment(self.name.as_bytes()));
        Call::new(&self.client, Request::get(path), parse_changes)
    }
}

/// Change feed options. Use `parameter("limit", 1000)` to set the page size.
impl Call<Changes> {
    /// Resumes the change feed after `cursor`.
    pub fn since(self, cursor: &str) -> Self {
        self.parameter("cursor", cursor)
    }

    /// Long-polls for a change, for a duration such as `30s` (at most one minute). The client's
    /// timeout must be longer: see [`Client::with_access`](crate::Client::with_access).
    pub fn wait(self, duration: &str) -> Self {
        self.parameter("wait", duration)
    }
}

fn parse_changes(reply: Reply) -> Result<Changes, ClientError> {
    let (items, cursor) = item_json::parse_page(&reply, |item| {
        Ok(Change { key: item.key()?, item: item.item()?, expired: item.expired })
    })?;
    Ok(Changes { items, cursor })
}
