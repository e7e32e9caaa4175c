//! Secondary index queries.

use serde_json::Value;

use crate::list::parse_page;
use crate::path::segment;
use crate::{Call, Page, Request, Table};

/// Selects entries of a secondary index, for [`Table::query`]. Values are typed: the string `"42"`
/// does not match the number `42`. A multi-attribute key of a DynamoDB table takes arrays.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct IndexQuery {
    index: String,
    value: Option<Value>,
    partition_key: Option<Vec<u8>>,
    prefix: Option<Value>,
    start: Option<Value>,
    end: Option<Value>,
}

impl IndexQuery {
    /// Creates a query of the named index.
    pub fn new(index: impl Into<String>) -> Self {
        IndexQuery { index: index.into(), ..Self::default() }
    }

    /// Sets the partition key, which a local index requires.
    pub fn partition_key(self, key: impl AsRef<[u8]>) -> Self {
        IndexQuery { partition_key: Some(key.as_ref().to_owned()), ..self }
    }

    /// Sets the value to look up. Only a local index on a single field needs none.
    pub fn value(self, value: impl Into<Value>) -> Self {
        IndexQuery { value: Some(value.into()), ..self }
    }

    /// Restricts the sort field to strings with this prefix.
    pub fn prefix(self, prefix: impl Into<Value>) -> Self {
        IndexQuery { prefix: Some(prefix.into()), ..self }
    }

    /// Sets the inclusive lower bound of the sort field.
    pub fn start(self, start: impl Into<Value>) -> Self {
        IndexQuery { start: Some(start.into()), ..self }
    }

    /// Sets the exclusive upper bound of the sort field.
    pub fn end(self, end: impl Into<Value>) -> Self {
        IndexQuery { end: Some(end.into()), ..self }
    }
}

impl Table {
    /// Queries a secondary index. Items are ordered by its sort field, then by key. A global index
    /// is eventually consistent. Set bounds on the [`IndexQuery`], not on the returned call.
    pub fn query(&self, query: IndexQuery) -> Call<Page> {
        let (table, index) = (segment(self.name.as_bytes()), segment(query.index.as_bytes()));
        let mut path = format!("/v1/tables/{table}/indexes/{index}");
        if let Some(value) = query.value {
            path = format!("{path}/{}", segment(value.to_string().as_bytes()));
        }
        let mut request = Request::get(path);
        if let Some(key) = &query.partition_key {
            request = request.query_bytes("partition_key", key).route_by_key(&self.name, key);
        }
        for (name, bound) in [("prefix", query.prefix), ("start", query.start), ("end", query.end)]
        {
            if let Some(bound) = bound {
                request = request.query(name, &bound.to_string());
            }
        }
        Call::new(&self.client, request, parse_page)
    }
}
