//! Table handles and single-item operations.

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::IF_NONE_MATCH;

use crate::item::is_absent;
use crate::path::item_path;
use crate::{Call, Client, ClientError, Context, Item, Reply, Request};

/// A handle to a table.
#[derive(Clone)]
pub struct Table {
    pub(crate) client: Client,
    pub(crate) name: String,
}

/// An item key: a partition key and, in tables with sort keys, a sort key. Both may be arbitrary
/// bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    pub(crate) partition: Vec<u8>,
    pub(crate) sort: Option<Vec<u8>>,
}

impl Key {
    /// Returns the partition key.
    pub fn partition(&self) -> &[u8] {
        &self.partition
    }

    /// Returns the sort key, or `None` in tables without sort keys.
    pub fn sort(&self) -> Option<&[u8]> {
        self.sort.as_deref()
    }

    /// Creates a key for a table with sort keys.
    pub fn sorted(partition: impl AsRef<[u8]>, sort: impl AsRef<[u8]>) -> Self {
        Key { partition: partition.as_ref().to_owned(), sort: Some(sort.as_ref().to_owned()) }
    }
}

impl<T: AsRef<[u8]>> From<T> for Key {
    fn from(partition: T) -> Self {
        Key { partition: partition.as_ref().to_owned(), sort: None }
    }
}

impl Client {
    /// Returns a handle to a table without checking that it exists. Calls on a missing table fail
    /// with `no_such_table`.
    pub fn table(&self, name: impl Into<String>) -> Table {
        Table { client: self.clone(), name: name.into() }
    }
}

impl Table {
    /// Reads an item.
    pub fn get(&self, key: impl Into<Key>) -> Call<Item> {
        let key = key.into();
        let request = Request::get(self.path(&key));
        Call::new(&self.client, self.route_by_key(&key, request), Item::from_get_reply)
    }

    /// Reads an item, or returns `None` if it still has this ETag. In a strict table,
    /// [`Call::wait`] waits for a change. An absent item is returned immediately.
    pub fn get_if_changed(&self, key: impl Into<Key>, etag: &str) -> Call<Option<Item>> {
        self.get(key).header(IF_NONE_MATCH, etag).parse_with(|reply| match reply.status {
            StatusCode::NOT_MODIFIED => Ok(None),
            _ => Item::from_get_reply(reply).map(Some),
        })
    }

    /// Explains a read: which replicas responded, and how their siblings were merged.
    pub fn explain(&self, key: impl Into<Key>) -> Call<serde_json::Value> {
        self.get(key).parameter("explain", true).parse_with(|reply| reply.success_json())
    }

    /// Writes a value. The returned causal context covers this write and the item versions that the
    /// write replaced.
    ///
    /// In a text or list, the error code `stored_before` means that the edit was stored but has no
    /// context to continue from. Do not repeat the edit: read the item for a new context.
    pub fn put(&self, key: impl Into<Key>, value: impl Into<Bytes>) -> Call<Context> {
        let key = key.into();
        let request = Request::put(self.path(&key), value);
        Call::new(&self.client, self.route_by_key(&key, request), parse_write_reply)
    }

    /// Deletes an item. Succeeds if the item does not exist.
    pub fn delete(&self, key: impl Into<Key>) -> Call<Context> {
        let key = key.into();
        let request = Request::delete(self.path(&key));
        Call::new(&self.client, self.route_by_key(&key, request), parse_write_reply)
    }

    /// Applies a data type operation, such as `{"add":1}`, and returns the item's new value.
    /// The value is absent if the access key lacks read permission.
    pub fn operate(&self, key: impl Into<Key>, operation: impl Into<Bytes>) -> Call<Item> {
        let key = key.into();
        let request = Request::post(format!("{}/operations", self.path(&key)), operation);
        Call::new(&self.client, self.route_by_key(&key, request), Item::from_reply)
    }

    /// Sets the request's ring position. Skips the hashing if there is only one endpoint.
    pub(crate) fn route_by_key(&self, key: &Key, request: Request) -> Request {
        match self.client.inner.endpoints.len() {
            1 => request,
            _ => request.route_by_key(&self.name, &key.partition),
        }
    }

    pub(crate) fn path(&self, key: &Key) -> String {
        item_path(&self.name, &key.partition, key.sort.as_deref())
    }
}

/// Parses the response to a put or delete.
pub(crate) fn parse_write_reply(reply: Reply) -> Result<Context, ClientError> {
    if reply.status.is_success() || is_absent(&reply) {
        Ok(Context::from_reply(&reply))
    } else {
        Err(ClientError::Refused(reply.problem()))
    }
}
