//! Management of replication between clusters (see `docs/replication.md`).

use std::collections::BTreeMap;

use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::path::segment;
use crate::{Client, ClientError, Reply, Request};

/// The cluster and the tables that a replication pulls from. Has no `Debug`, which would print the
/// access key.
#[derive(Clone, Default, Serialize)]
pub struct ReplicationSource {
    /// URLs of the source's nodes, as the destination's nodes reach them.
    pub from: Vec<String>,
    /// Names of the tables, which are the same in both clusters.
    pub tables: Vec<String>,
    /// An access key of the source cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The source's CA certificates, in PEM format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
}

/// The definition and status of a replication.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Replication {
    /// The replication's name in the destination cluster.
    pub name: String,
    /// URLs of the source's nodes.
    pub from: Vec<String>,
    /// The source's CA certificates, in PEM format.
    pub ca: Option<String>,
    /// Whether the destination stores an access key of the source.
    pub has_key: bool,
    /// The source's cluster id.
    pub source_cluster: String,
    /// `copying`, `following`, `paused` or `failed`; `promoted` if no table is left.
    pub state: String,
    /// The highest lag of any table, in milliseconds.
    pub lag_ms: u64,
    /// Why some table makes no progress.
    pub error: Option<String>,
    /// The status of each table.
    pub tables: Vec<ReplicatedTable>,
    /// Preserves the remaining fields for serialization.
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

/// The status of one table of a [`Replication`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicatedTable {
    /// The table's name.
    pub name: String,
    /// `active` for an eventual table, and `standby` for a strict table.
    pub mode: String,
    /// `copying`, `following`, `paused` or `failed`.
    pub state: String,
    /// Age of the oldest change that may not be applied yet, in milliseconds.
    pub lag_ms: u64,
    /// Why the table makes no progress.
    pub error: Option<String>,
    /// A problem that does not stop the replication.
    pub warning: Option<String>,
    /// The names of the settings that differ from the source's.
    #[serde(default)]
    pub differences: Vec<String>,
    /// The node that pulls the table.
    pub node: Option<String>,
    /// Preserves the remaining fields for serialization.
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

/// Replication management. The client must be connected to the destination cluster.
impl Client {
    /// Creates a replication, or replaces its definition and restarts its failed tables. Fails with
    /// the code `invalid_replication` if the source cannot be used.
    pub async fn add_replication(
        &self,
        name: &str,
        source: &ReplicationSource,
    ) -> Result<Replication, ClientError> {
        let request = Request::put(replication_path(name), json!(source).to_string());
        successful(self.send(request.content_type("application/json")?).await?)?.json()
    }

    /// Lists the replications into this cluster.
    pub async fn replications(&self) -> Result<Vec<Replication>, ClientError> {
        #[derive(Deserialize)]
        struct Response {
            replications: Vec<Replication>,
        }
        let reply = self.send_with_retries(&Request::get("/v1/replications")).await?;
        Ok(successful(reply)?.json::<Response>()?.replications)
    }

    /// Returns a replication's status. Fails with the code `no_such_replication` if there is none.
    pub async fn replication(&self, name: &str) -> Result<Replication, ClientError> {
        successful(self.send_with_retries(&Request::get(replication_path(name))).await?)?.json()
    }

    /// Pauses or resumes a replication.
    pub async fn set_replication_paused(
        &self,
        name: &str,
        is_paused: bool,
    ) -> Result<Replication, ClientError> {
        let request = Request::new(Method::PATCH, replication_path(name))
            .body(json!({"paused": is_paused}).to_string())
            .content_type("application/json")?;
        successful(self.send(request).await?)?.json()
    }

    /// Makes a replication's standby tables writable, and returns the node's report.
    ///
    /// Without `force`, the source tables become read-only and no write is lost. With `force`, the
    /// source is not contacted, and the writes after the last consistent cut are lost.
    pub async fn promote_replication(&self, name: &str, force: bool) -> Result<Value, ClientError> {
        let request = Request::post(format!("{}/promote", replication_path(name)), "");
        let request = if force { request.query("force", "true") } else { request };
        successful(self.send(request).await?)?.json()
    }

    /// Deletes `tables`, or else the failed standby tables, and starts to copy them again. Fails with
    /// the code `needs_confirm` if that would delete a table and `is_confirmed` is false.
    pub async fn resync_replication(
        &self,
        name: &str,
        tables: &[String],
        is_confirmed: bool,
    ) -> Result<Replication, ClientError> {
        let mut request = Request::post(format!("{}/resync", replication_path(name)), "");
        if !tables.is_empty() {
            request = request.query("tables", tables.join(",").as_str());
        }
        if is_confirmed {
            request = request.query("confirm", name);
        }
        successful(self.send(request).await?)?.json()
    }

    /// Returns the names of the settings that differ from the source's, by table.
    pub async fn compare_replication_settings(
        &self,
        name: &str,
    ) -> Result<BTreeMap<String, Vec<String>>, ClientError> {
        let request = Request::get(format!("{}/settings", replication_path(name)));
        setting_differences(self.send_with_retries(&request).await?)
    }

    /// Copies the source's settings and modules. Returns the names of those that changed, by table.
    pub async fn sync_replication_settings(
        &self,
        name: &str,
    ) -> Result<BTreeMap<String, Vec<String>>, ClientError> {
        let request = Request::post(format!("{}/settings", replication_path(name)), "");
        setting_differences(self.send(request).await?)
    }

    /// Removes a replication and keeps its data. Promote or drop its standby tables first.
    pub async fn remove_replication(&self, name: &str) -> Result<(), ClientError> {
        successful(self.delete(&replication_path(name)).await?).map(drop)
    }
}

fn setting_differences(reply: Reply) -> Result<BTreeMap<String, Vec<String>>, ClientError> {
    #[derive(Deserialize)]
    struct Response {
        differences: BTreeMap<String, Vec<String>>,
    }
    Ok(successful(reply)?.json::<Response>()?.differences)
}

fn replication_path(name: &str) -> String {
    format!("/v1/replications/{}", segment(name.as_bytes()))
}

fn successful(reply: Reply) -> Result<Reply, ClientError> {
    if reply.status.is_success() { Ok(reply) } else { Err(ClientError::Refused(reply.problem())) }
}
