//! Paginated range queries and table scans.

use serde::{Deserialize, Serialize};

use crate::item_json;
use crate::path::segment;
use crate::{Call, Client, ClientError, Item, Key, Reply, Request, Table};

/// One page of a range query or table scan.
#[derive(Clone, Debug)]
pub struct Page {
    pub items: Vec<Entry>,
    /// Cursor of the next page, for [`Call::after`], or `None` after the last page. A page can be
    /// empty and still have a cursor if the scan passed many items that are deleted or do not match.
    pub cursor: Option<String>,
}

/// An item returned by a range query or table scan.
#[derive(Clone, Debug)]
pub struct Entry {
    pub key: Key,
    /// The item, as a single read would return it. `Absent` if only keys were requested.
    pub item: Item,
    /// The item's ETag, which changes whenever the item does.
    pub etag: String,
    /// Time of the last write (RFC 3339).
    pub written_at: String,
}

impl Table {
    /// Lists the items with a partition key, in bytewise order of their sort keys.
    pub fn list(&self, partition: impl AsRef<[u8]>) -> Call<Page> {
        let partition = partition.as_ref();
        let path = format!("{}/{}", self.items_path(), segment(partition));
        let request = Request::get(path).route_by_key(&self.name, partition);
        Call::new(&self.client, request, parse_page)
    }

    /// Scans the entire table. The order is unspecified, except that items with the same partition
    /// key are adjacent.
    pub fn list_all(&self) -> Call<Page> {
        Call::new(&self.client, Request::get(self.items_path()), parse_page)
    }

    fn items_path(&self) -> String {
        format!("/v1/tables/{}/items", segment(self.name.as_bytes()))
    }
}

/// Range query options. Use `parameter` for others, such as `("limit", 1000)` and `("keys_only",
/// true)`.
impl Call<Page> {
    /// Resumes from the cursor of an earlier page. `None` starts at the beginning.
    pub fn after(self, cursor: Option<&str>) -> Self {
        match cursor {
            Some(cursor) => self.parameter("cursor", cursor),
            None => self,
        }
    }

    /// Iterates over all results, fetching pages as needed. `parameter("limit", 1000)` sets the
    /// page size.
    pub fn entries(self) -> Entries {
        let (client, request) = self.into_parts();
        Entries { client, request: Some(request), page: Vec::new().into_iter(), cursor: None }
    }

    /// Returns only the items that satisfy a condition, such as `value.total > ?`. `params` is a tuple,
    /// array or slice with a value for each `?`, or `()` if there is none.
    pub fn filter(self, condition: &str, params: impl Serialize) -> Self {
        self.parameter("filter", condition).json_parameter("params", &params)
    }

    /// Counts the results on the nodes, without fetching them.
    pub async fn count(self) -> Result<u64, ClientError> {
        #[derive(Deserialize)]
        struct CountPage {
            count: u64,
            cursor: Option<String>,
        }
        let (client, request) = self.parameter("count", true).into_parts();
        let request = request?;
        let (mut total, mut page_request) = (0, request.clone());
        loop {
            let page: CountPage = client.send_with_retries(&page_request).await?.success_json()?;
            total += page.count;
            let Some(cursor) = page.cursor else { return Ok(total) };
            page_request = request.clone().query("cursor", &cursor);
        }
    }

    /// Returns items in descending order of their sort keys.
    pub fn reverse(self) -> Self {
        self.parameter("reverse", true)
    }

    /// Lists the items whose sort key is below that of `key`, in descending order. Use this method
    /// instead of `start`, `end` or a cursor.
    pub fn before(self, key: &Key) -> Self {
        self.end(key.sort.as_deref().unwrap_or_default()).reverse()
    }

    /// Restricts the query to sort keys with this prefix.
    pub fn prefix(self, bytes: impl AsRef<[u8]>) -> Self {
        self.bytes_parameter("prefix", bytes.as_ref())
    }

    /// Sets the inclusive lower bound on sort keys.
    pub fn start(self, key: impl AsRef<[u8]>) -> Self {
        self.bytes_parameter("start", key.as_ref())
    }

    /// Sets the exclusive upper bound on sort keys.
    pub fn end(self, key: impl AsRef<[u8]>) -> Self {
        self.bytes_parameter("end", key.as_ref())
    }
}

/// An async iterator over the results of a range query or table scan.
pub struct Entries {
    client: Client,
    /// The request for the next page, or `None` after the last page.
    request: Option<Result<Request, ClientError>>,
    page: std::vec::IntoIter<Entry>,
    cursor: Option<String>,
}

impl Entries {
    /// Returns the next item, or `None` at the end. An error also ends the iteration.
    pub async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        loop {
            if let Some(entry) = self.page.next() {
                return Ok(Some(entry));
            }
            let Some(request) = self.request.take().transpose()? else {
                return Ok(None);
            };
            let page_request = match &self.cursor {
                Some(cursor) => request.clone().query("cursor", cursor),
                None => request.clone(),
            };
            let page = parse_page(self.client.send_with_retries(&page_request).await?)?;
            self.page = page.items.into_iter();
            self.request = page.cursor.is_some().then_some(Ok(request));
            self.cursor = page.cursor;
        }
    }
}

pub(crate) fn parse_page(reply: Reply) -> Result<Page, ClientError> {
    let (items, cursor) = item_json::parse_page(&reply, |item| {
        Ok(Entry {
            key: item.key()?,
            item: item.item()?,
            etag: item.etag,
            written_at: item.written_at,
        })
    })?;
    Ok(Page { items, cursor })
}
