//! The response bodies of `/v1/access/keys`.

use std::sync::Arc;

use kinfold_cluster::access::{AccessKey, Grant, KeyCreator, KeyId, RateLimits};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;
use serde_json::Value;

use crate::json_fields::Timestamp;
use crate::openapi::schemas::extends;

/// An access key, without its secret.
#[derive(Serialize, JsonSchema)]
pub(super) struct Key {
    id: String,
    name: Arc<str>,
    allow: Vec<String>,
    expires: Option<Timestamp>,
    expired: bool,
    #[schemars(schema_with = "limits_schema")]
    limits: RateLimits,
    /// The id of the key that created it, or `secret`: a client with the cluster's secret.
    made_by: String,
    made_at: Timestamp,
    /// SHA-256 of the secret, in base64; only with `hashes=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
    /// The secret for the DynamoDB API, encrypted; only with `hashes=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("type" = "object"))]
    pub signing: Option<Value>,
}

/// Refers to the schema that requests use too, in which a rate can have a unit.
fn limits_schema(_: &mut SchemaGenerator) -> Schema {
    Schema::new_ref("#/components/schemas/Limits".to_owned())
}

impl Key {
    /// Describes a key, without the fields for backups.
    pub fn new(id: KeyId, key: &AccessKey, now_us: u64) -> Self {
        Key {
            id: id.to_string(),
            name: key.name.clone(),
            allow: key.grants.iter().map(Grant::to_string).collect(),
            expires: key.expires_at_us.map(Timestamp),
            expired: key.has_expired(now_us),
            limits: key.limits,
            made_by: match key.created_by {
                KeyCreator::ClusterSecret => "secret".to_owned(),
                KeyCreator::Key(id) => id.to_string(),
            },
            made_at: Timestamp(key.created_at_us),
            hash: None,
            signing: None,
        }
    }
}

/// A list of access keys.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct KeyList {
    pub(super) keys: Vec<Key>,
}

/// An access key after a change.
#[derive(Serialize, JsonSchema)]
pub(super) struct ChangedKey {
    #[serde(flatten)]
    #[schemars(schema_with = "extends::<Key>")]
    pub key: Key,
    /// The members that have not acknowledged the change yet.
    pub unconfirmed: Vec<Arc<str>>,
}

/// A new access key, with its secrets.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "MadeKey")]
pub struct CreatedKey {
    #[serde(flatten)]
    #[schemars(schema_with = "extends::<ChangedKey>")]
    pub(super) change: ChangedKey,
    /// The bearer token. It is returned only once.
    pub key: String,
    /// With `aws`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aws_access_key_id: Option<String>,
    /// With `aws`; shown once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aws_secret_access_key: Option<String>,
}

/// The result of a revocation.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct RevokedKeys {
    /// The ids of the revoked keys.
    pub revoked: Vec<String>,
    /// The members that have not acknowledged the change yet.
    pub unconfirmed: Vec<Arc<str>>,
}
