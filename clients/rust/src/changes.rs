//! Lists the items of a table that changed.

use crate::in_json;
use crate::path::segment;
use crate::{Call, ClientError, Item, Key, Reply, Request, Table};

/// The changes since a cursor.
#[derive(Clone, Debug)]
pub struct Changes {
    pub items: Vec<Change>,
    /// The cursor to go on from, for [`Call::since`]. Store it once these changes have been
    /// processed.
    pub cursor: String,
}

/// An item that changed, in its present state.
#[derive(Clone, Debug)]
pub struct Change {
    pub key: Key,
    /// `Absent` when it was deleted.
    pub item: Item,
    /// Whether it is gone because it expired.
    pub expired: bool,
}

impl Table {
    /// The items that changed. Without a cursor there are none, only the cursor for later changes;
    /// `parameter("cursor", "start")` begins with the oldest change that is kept.
    pub fn changes(&self) -> Call<Changes> {
        let path = format!("/v1/tables/{}/changes", segment(self.name.as_bytes()));
        Call::new(&self.client, Request::get(path), changes)
    }
}

/// Options for the beginning of the changes, and for waiting. `parameter("limit", 1000)` sets how
/// many are returned.
impl Call<Changes> {
    /// Goes on after this cursor.
    pub fn since(self, cursor: &str) -> Self {
        self.parameter("cursor", cursor)
    }

    /// Waits for a change, for a span like `30s` up to a minute. The client's timeout must be
    /// longer than that: see [`Client::with_access`](crate::Client::with_access).
    pub fn wait(self, span: &str) -> Self {
        self.parameter("wait", span)
    }
}

fn changes(reply: Reply) -> Result<Changes, ClientError> {
    let (items, cursor) = in_json::page(&reply, |item| {
        Ok(Change { key: item.key()?, item: item.item()?, expired: item.expired })
    })?;
    Ok(Changes { items, cursor })
}
