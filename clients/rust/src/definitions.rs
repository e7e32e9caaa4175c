//! Table management: list, create, update and drop.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use hyper::header::{HeaderName, IF_NONE_MATCH};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::path::segment;
use crate::{Client, ClientError, ErrorKind, Problem, Reply, Request};

/// Maximum attempts to create a table. A client that loses the race finds the table on its second.
const MAX_CREATE_ATTEMPTS: u32 = 5;
/// Delay before the second attempt. It grows, so that all attempts span a few gossip rounds.
const CREATE_RETRY_DELAY: Duration = Duration::from_millis(250);

fn table_path(name: &str) -> String {
    format!("/v1/tables/{}", segment(name.as_bytes()))
}

fn change_request(method: Method, name: &str, settings: Bytes) -> Result<Request, ClientError> {
    Request::new(method, table_path(name)).body(settings).content_type("application/json")
}

/// Builds a PUT from settings in which `null` selects the default.
fn put_request(name: &str, mut settings: Map<String, Value>) -> Result<Request, ClientError> {
    settings.retain(|_, value| !value.is_null());
    change_request(Method::PUT, name, Value::Object(settings).to_string().into())
}

fn require_success(reply: Reply) -> Result<Reply, ClientError> {
    if reply.status.is_success() { Ok(reply) } else { Err(ClientError::Refused(reply.problem())) }
}

fn is_missing(reply: &Reply) -> bool {
    reply.problem().code == "no_such_table"
}

/// Fails if a table change was rejected, and otherwise logs its warnings.
fn finish_change(table: &str, reply: Reply) -> Result<(), ClientError> {
    let body: Value = require_success(reply)?.json().unwrap_or_default();
    for warning in body["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        tracing::warn!(table, "{warning}");
    }
    Ok(())
}

/// Table management.
impl Client {
    /// Returns the settings of all tables, by name.
    pub async fn tables(&self) -> Result<BTreeMap<String, Value>, ClientError> {
        #[derive(Deserialize)]
        struct TableJson {
            name: String,
            #[serde(flatten)]
            settings: Value,
        }
        #[derive(Deserialize)]
        struct TablesJson {
            tables: Vec<TableJson>,
        }
        let reply = self.send_with_retries(&Request::get("/v1/tables")).await?;
        let TablesJson { tables } = reply.success_json()?;
        Ok(tables.into_iter().map(|table| (table.name, table.settings)).collect())
    }

    /// Creates a table with JSON settings such as `{"reconciler":"lww"}` (see `docs/config.md`). If
    /// the table exists, changes only the given settings and keeps the indexes that they do not
    /// list. `null` resets a setting. Any number of services can call this at startup.
    ///
    /// The server's warnings are logged with `tracing`.
    pub async fn ensure_table(
        &self,
        name: &str,
        settings: impl Into<Bytes>,
    ) -> Result<(), ClientError> {
        let body = settings.into();
        let settings: Map<String, Value> = serde_json::from_slice(&body).map_err(|error| {
            let detail = format!("the table's settings must be a JSON object: {error}");
            ClientError::Refused(Problem::bad_request(&detail))
        })?;
        let update = change_request(Method::PATCH, name, body)?
            .header(HeaderName::from_static("prefer"), "keep-indexes")?;
        let create = put_request(name, settings)?.header(IF_NONE_MATCH, "*")?;
        let is_retryable = |error: &ClientError| {
            error.is_unavailable() || error.kind() == ErrorKind::PreconditionFailed
        };

        let mut attempt = 1;
        let created = loop {
            let reply = self.send_with_retries(&update).await?;
            if !is_missing(&reply) {
                return finish_change(name, reply);
            }
            // The loop retries the PUT itself, because it first looks for the table again.
            let (endpoint, result) = self.send_once(&create).await;
            match result.and_then(require_success) {
                Err(error) if is_retryable(&error) && attempt < MAX_CREATE_ATTEMPTS => {}
                result => break result?,
            }
            self.set_preferred_endpoint((endpoint + 1) % self.inner.endpoints.len());
            tokio::time::sleep(CREATE_RETRY_DELAY * attempt).await;
            attempt += 1;
        };

        // The defaults of a concurrent creation on another node may have overridden these settings.
        let reply = self.send_with_retries(&update).await?;
        finish_change(name, if is_missing(&reply) { created } else { reply })
    }

    /// Creates a table, or replaces its whole definition and keeps its items. Fails with the code
    /// `needs_confirm` if that would reset a setting or drop an index; a table with
    /// `deletion_protection` keeps omitted ones. At startup, use [`Client::ensure_table`].
    ///
    /// The server's warnings are logged with `tracing`.
    pub async fn make_table(
        &self,
        name: &str,
        settings: impl Into<Bytes>,
    ) -> Result<(), ClientError> {
        let request = change_request(Method::PUT, name, settings.into())?;
        finish_change(name, self.send_with_retries(&request).await?)
    }

    /// Like [`Client::make_table`], but accepts a change that would fail with `needs_confirm`, such as
    /// one that deletes the table's history.
    pub async fn make_table_confirmed(
        &self,
        name: &str,
        settings: impl Into<Bytes>,
    ) -> Result<(), ClientError> {
        let request = change_request(Method::PUT, name, settings.into())?.query("confirm", name);
        finish_change(name, self.send_with_retries(&request).await?)
    }

    /// Drops a table and all its items. Succeeds if the table does not exist. Fails with the code
    /// `deletion_protected` if the table has `deletion_protection`.
    pub async fn drop_table(&self, name: &str) -> Result<(), ClientError> {
        let request = Request::delete(table_path(name)).query("confirm", name);
        let reply = self.send_with_retries(&request).await?;
        // A missing table is not an error: an earlier attempt of this call may have dropped it.
        if is_missing(&reply) { Ok(()) } else { require_success(reply).map(drop) }
    }
}
