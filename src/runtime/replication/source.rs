//! The interface through which a destination uses its source cluster.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_cluster::access::Token;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::format::{OLDEST_PEER, release_name};
use kinfold_protocol::replication::{SourceRequest, SourceResponse};
use kinfold_strict::standby::messages::{PullRequest, PullResponse};
use serde::Deserialize;

use super::description::TableDescription;
use super::successor::Change;

/// The pending response of a [`Source`].
pub type SourceFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, SourceError>> + Send + 'a>>;
/// Creates a [`Source`] without contacting it. The error names the invalid field.
pub type Connector = Box<dyn Fn(SourceConfig) -> Result<Arc<dyn Source>, String> + Send + Sync>;

/// A source cluster. Every request must have a timeout, and is safe to repeat.
pub trait Source: Send + Sync {
    /// Returns a well-formed description of a table.
    fn describe(&self, table: &SourceTable) -> SourceFuture<'_, TableDescription>;

    /// Downloads a module that the table uses.
    fn module(&self, table: &SourceTable, digest: Digest) -> SourceFuture<'_, Bytes>;

    /// Lists or fetches the items of an eventual table.
    fn items(
        &self,
        table: &SourceTable,
        request: SourceRequest,
    ) -> SourceFuture<'_, SourceResponse>;

    /// Reads the history and the items of a strict table.
    fn history(&self, table: &SourceTable, request: PullRequest) -> SourceFuture<'_, PullResponse>;

    /// Changes a table's `read_only` setting. `None` only checks the permission to do so.
    fn set_read_only(
        &self,
        table: &SourceTable,
        change: Option<Change>,
    ) -> SourceFuture<'_, ReadOnlyStatus>;
}

/// How to reach a source.
#[derive(Clone, Default, PartialEq)]
pub struct SourceConfig {
    pub urls: Vec<String>,
    pub key: Option<Token>,
    /// The trusted CA certificates in PEM. `None` selects the system trust store.
    pub ca: Option<String>,
    /// The index of the URL to try first, modulo their number.
    pub first_url: usize,
}

/// The table that a request refers to.
#[derive(Clone, PartialEq)]
pub struct SourceTable {
    pub name: String,
    /// What the source must verify, see [`check_identity`](super::description::check_identity).
    pub identity: Option<String>,
}

impl SourceTable {
    /// Refers to whichever table has this name.
    pub(crate) fn named(name: &str) -> Self {
        SourceTable { name: name.to_owned(), identity: None }
    }
}

/// A table's `read_only` setting after a change.
#[derive(Debug, Deserialize)]
pub struct ReadOnlyStatus {
    #[serde(default)]
    pub read_only: bool,
    /// If `read_only` is set, the nodes that may still accept writes.
    pub unconfirmed: Option<Vec<Arc<str>>>,
}

/// The reason that a request to the source failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SourceError {
    #[error("the source is unreachable: {0}")]
    Unreachable(String),
    #[error("the source rejected the request with {status} {code}: {detail}")]
    Rejected { status: u16, code: String, detail: String },
    #[error("the source sent an invalid response: {0}")]
    Invalid(String),
    #[error(
        "replication needs release {} or later on every node of the source; upgrade that cluster",
        release_name(OLDEST_PEER)
    )]
    TooOld,
}

impl SourceError {
    /// Returns the source's error code, or an empty string if it sent none.
    pub fn code(&self) -> &str {
        match self {
            SourceError::Rejected { code, .. } => code,
            _ => "",
        }
    }
}
