//! The response body of an explained read, for eventual and strict tables.

use std::sync::Arc;

use kinfold_protocol::effect::ResourceLimit;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::json_fields::{DigestText, Timestamp};

/// Which replicas and siblings produced a read's result.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Explanation")]
pub struct ExplanationBody {
    /// The value: JSON where it is JSON by its type and bytes, else base64.
    pub value: Option<Box<RawValue>>,
    pub value_base64: bool,
    pub content_type: Option<Arc<str>>,
    pub table: Arc<str>,
    /// The status of a plain GET: 200, 300, 404, 500 or 503.
    pub status: u16,
    /// The code of the problem that a plain GET returns.
    pub code: Option<String>,
    pub detail: Option<String>,
    pub outcome: Outcome,
    /// A one-sentence summary.
    pub story: String,
    pub context: Option<String>,
    /// In strict tables: the node that responded for the item.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("nullable" = true))]
    pub leader: Option<Option<String>>,
    /// In strict tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// In strict tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    pub siblings: Vec<Sibling>,
    pub replicas: Vec<Replica>,
    pub reconciler: Option<Reconciler>,
    /// Why the siblings were not merged, or the read was rejected.
    pub reason: Option<String>,
    pub limit: Option<ResourceLimit>,
    pub fuel: Option<u64>,
    /// Duration of the module call, including queue time.
    pub time_us: Option<u64>,
}

/// The kind of a read's result.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Outcome {
    Value,
    Folded,
    Rendered,
    Deleted,
    Absent,
    Siblings,
    Unresolved,
    Failed,
    Missing,
    Overloaded,
    Quarantined,
    Refused,
}

/// A concurrent version that the read found.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Sibling {
    pub dot: String,
    /// The node that coordinated the write.
    pub node: String,
    pub written_at: Timestamp,
    pub size_bytes: usize,
    pub content_type: String,
    pub deleted: bool,
    /// SHA-256 of the stored value. For a data type, it needs `define`.
    pub hash: Option<String>,
    pub made_by_fold: bool,
    pub held_by: Vec<String>,
}

/// A replica that the read queried.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Replica {
    pub node: String,
    pub primary: bool,
    pub answered: bool,
    pub saw: Observation,
    /// The hash of the replica's state.
    pub state: Option<String>,
    pub siblings: Option<Vec<String>>,
}

/// How a replica responded.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Observation {
    State,
    Nothing,
    Failed,
    Silent,
}

/// The table's module.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Reconciler {
    pub name: Arc<str>,
    pub digest: DigestText,
}
