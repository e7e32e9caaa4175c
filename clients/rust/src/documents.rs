//! Calls for tables of JSON documents.

use hyper::Method;
use hyper::header::CONTENT_TYPE;
use kinfold_net::headers::{JSON_PATCH, MERGE_PATCH};
use serde::Deserialize;
use serde_json::Value;

use crate::item::is_absent;
use crate::{Call, Item, Key, Request, Table};

/// A field that clients have changed concurrently. Writing the field resolves it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct FieldConflict {
    /// A JSON Pointer.
    pub path: String,
    /// The concurrent values, with the winner first.
    pub values: Vec<Value>,
    /// The index of the value that stands for the field's removal, if any.
    pub removed: Option<usize>,
}

impl Table {
    /// Changes a JSON document, and returns the result. An array is a JSON Patch (RFC 6902), whose
    /// indexes refer to the version of [`Call::context`]. Any other value is a merge patch (RFC 7396).
    pub fn patch(&self, key: impl Into<Key>, patch: &Value) -> Call<Item> {
        let key = key.into();
        let request = Request::new(Method::PATCH, self.path(&key)).body(patch.to_string());
        Call::new(&self.client, self.route_by_key(&key, request), Item::from_reply)
            .header(CONTENT_TYPE, if patch.is_array() { JSON_PATCH } else { MERGE_PATCH })
    }

    /// Returns the conflicts of a JSON document. An absent item has none.
    pub fn conflicts(&self, key: impl Into<Key>) -> Call<Vec<FieldConflict>> {
        let call = self.get(key).parameter("view", "conflicts");
        call.parse_with(
            |reply| if is_absent(&reply) { Ok(Vec::new()) } else { reply.success_json() },
        )
    }
}
