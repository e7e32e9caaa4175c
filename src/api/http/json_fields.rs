//! Field types that several JSON responses share, each with its encoding and its schema.

use std::borrow::Cow;

use kinfold_cluster::catalog::Digest;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Serialize, Serializer};

use crate::siblings::rfc3339;

/// A time in microseconds since the Unix epoch, which is serialized in RFC 3339.
pub struct Timestamp(pub u64);

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&rfc3339(self.0))
    }
}

impl JsonSchema for Timestamp {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Timestamp".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "string", "format": "date-time"})
    }
}

/// The SHA-256 digest of a module.
#[derive(JsonSchema)]
#[schemars(rename = "Digest", extend("pattern" = "^sha256:[0-9a-f]{64}$"))]
pub(crate) struct DigestText(#[schemars(with = "String")] pub Digest);

impl Serialize for DigestText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}
