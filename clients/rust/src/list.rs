//! Lists: many items, a page at a time.

use crate::in_json;
use crate::path::segment;
use crate::{Call, Client, ClientError, Item, Key, Reply, Request, Table};

/// A page of a list.
#[derive(Clone, Debug)]
pub struct Page {
    pub items: Vec<Entry>,
    /// The cursor of the next page, for [`Call::after`]; none after the last page. A page may be
    /// empty and still have a cursor, if many of its items were deleted.
    pub cursor: Option<String>,
}

/// An item of a list.
#[derive(Clone, Debug)]
pub struct Entry {
    pub key: Key,
    /// The item, as a single read would return it; `Absent` if only keys were requested.
    pub item: Item,
    /// Changes whenever the item's state changes.
    pub etag: String,
    /// When it was last written (RFC 3339).
    pub written_at: String,
}

impl Table {
    /// The items of a partition key, in the order of their sort keys' bytes.
    pub fn list(&self, partition: impl AsRef<[u8]>) -> Call<Page> {
        let partition = partition.as_ref();
        let path = format!("{}/{}", self.items(), segment(partition));
        let request = Request::get(path).about(&self.name, partition);
        Call::new(&self.client, request, page)
    }

    /// All items of the table, in an order without meaning; those of one partition key follow each
    /// other.
    pub fn list_all(&self) -> Call<Page> {
        Call::new(&self.client, Request::get(self.items()), page)
    }

    fn items(&self) -> String {
        format!("/v1/tables/{}/items", segment(self.name.as_bytes()))
    }
}

/// Options of a list. `parameter` sets further ones, such as `("reverse", true)`, `("limit", 1000)`
/// and `("keys_only", true)`.
impl Call<Page> {
    /// Goes on after an earlier page; begins at the start without a cursor.
    pub fn after(self, cursor: Option<&str>) -> Self {
        match cursor {
            Some(cursor) => self.parameter("cursor", cursor),
            None => self,
        }
    }

    /// Reads the whole list, a page at a time: `parameter("limit", 1000)` sets the size of a page.
    pub fn entries(self) -> Entries {
        let (client, request) = self.into_parts();
        Entries { client, request: Some(request), page: Vec::new().into_iter(), cursor: None }
    }

    /// Reverses the order: the greatest sort key comes first.
    pub fn reverse(self) -> Self {
        self.parameter("reverse", true)
    }

    /// Lists the items before this one, the nearest first. This replaces `start`, `end` and a
    /// cursor.
    pub fn before(self, key: &Key) -> Self {
        self.end(key.sort.as_deref().unwrap_or_default()).reverse()
    }

    /// Only sort keys that begin with these bytes.
    pub fn prefix(self, bytes: impl AsRef<[u8]>) -> Self {
        self.bytes("prefix", bytes.as_ref())
    }

    /// Only sort keys from this one on, included.
    pub fn start(self, key: impl AsRef<[u8]>) -> Self {
        self.bytes("start", key.as_ref())
    }

    /// Only sort keys before this one.
    pub fn end(self, key: impl AsRef<[u8]>) -> Self {
        self.bytes("end", key.as_ref())
    }
}

/// The items of a list, one after the other.
pub struct Entries {
    client: Client,
    /// The request for the next page; none after the last.
    request: Option<Result<Request, ClientError>>,
    page: std::vec::IntoIter<Entry>,
    cursor: Option<String>,
}

impl Entries {
    /// The next item; none after the last. An error ends the list.
    pub async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        loop {
            if let Some(entry) = self.page.next() {
                return Ok(Some(entry));
            }
            let Some(request) = self.request.take().transpose()? else {
                return Ok(None);
            };
            let asked = match &self.cursor {
                Some(cursor) => request.clone().query("cursor", cursor),
                None => request.clone(),
            };
            let page = page(self.client.send_until_final(&asked).await?)?;
            self.page = page.items.into_iter();
            self.request = page.cursor.is_some().then_some(Ok(request));
            self.cursor = page.cursor;
        }
    }
}

fn page(reply: Reply) -> Result<Page, ClientError> {
    let (items, cursor) = in_json::page(&reply, |item| {
        Ok(Entry {
            key: item.key()?,
            item: item.item()?,
            etag: item.etag,
            written_at: item.written_at,
        })
    })?;
    Ok(Page { items, cursor })
}
