//! The API through which a table is written, and the settings that it implies.
//!
//! DynamoDB's `CreateTable` creates a strict table with a `schema`. The schema defines the keys and
//! indexes, and the table's effective settings are derived from it.
//!
//! Guarantees: the derived settings always match the schema, even after concurrent changes.

use std::sync::Arc;

use kinfold_attributes::index_keys::field_name;
use kinfold_attributes::json;
use kinfold_attributes::schema::{Index, Schema};
use serde::{Deserialize, Serialize};

use super::table_spec::TableSpecError;
use super::{Consistency, IndexDefinition, Indexes, MAX_INDEXES, TableDefinition};

/// Retention of DynamoDB stream records: 24 hours, as in DynamoDB.
pub const STREAM_RETENTION_MS: u64 = 24 * 3_600 * 1_000;

/// Maximum number of open shards of a stream. One record lists all shards.
pub const MAX_STREAM_SHARDS: u32 = 32;

/// The API through which a table is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TableApi {
    /// The native HTTP API under `/v1`.
    #[default]
    Kinfold,
    /// The DynamoDB API at `POST /`.
    DynamoDb,
}

impl TableApi {
    /// Returns whether this is the default API. Serialization omits the default because earlier
    /// releases do not know the `api` setting.
    pub(super) fn is_default(&self) -> bool {
        *self == TableApi::default()
    }
}

/// Converts a DynamoDB index into a native index definition, with typed fields such as `N:price`.
fn index_definition_for(index: &Index) -> (Arc<str>, IndexDefinition) {
    let partition: Arc<str> = field_name(&index.keys.partition).into();
    let sort = (!index.keys.sort.is_empty()).then(|| Arc::from(field_name(&index.keys.sort)));
    let (lookup_field, sort_field) = match (index.is_local, sort) {
        (true, Some(sort)) => (sort, None),
        (_, sort) => (partition, sort),
    };
    let definition = IndexDefinition { lookup_field, sort_field, is_local: index.is_local };
    (index.name.as_str().into(), definition)
}

impl TableDefinition {
    /// Returns the definition with `schema` and all settings derived from it.
    pub fn with_schema(self, schema: Arc<Schema>) -> Self {
        let has_stream = schema.stream.as_ref().is_some_and(|stream| stream.is_on);
        TableDefinition {
            api: TableApi::DynamoDb,
            consistency: Consistency::Strict,
            sort_keys: schema.shape.keys.sort.is_some(),
            max_value_bytes: json::MAX_JSON_BYTES,
            indexes: Indexes(schema.shape.indexes.iter().map(index_definition_for).collect()),
            history: self.history.max(has_stream.then_some(STREAM_RETENTION_MS)),
            reconciler: None,
            reconciler_digest: None,
            expire_after: None,
            schema: Some(schema),
            ..self
        }
    }

    /// Replaces the streams that a restored table inherited from its source. An enabled stream gets
    /// a new ARN, so that consumers do not resume from the source's checkpoints.
    pub fn restart_stream(&mut self, now_us: u64) {
        let Some(schema) = self.schema.as_mut().map(Arc::make_mut) else { return };
        let had_readable_stream = schema.has_readable_stream();
        schema.closed_streams.clear();
        schema.stream.take_if(|stream| !stream.is_on);
        if let Some(stream) = &mut schema.stream {
            (stream.begun_us, stream.is_late) = (now_us, false);
        } else if had_readable_stream {
            // A history with this retention existed only for the disabled stream.
            self.history.take_if(|retention_ms| *retention_ms == STREAM_RETENTION_MS);
        }
    }

    /// Rejects settings that are incompatible with the table's API.
    pub(super) fn check_api(&self) -> Result<(), TableSpecError> {
        let reject = |key: &str, message: String| {
            let key = key.to_owned();
            Err(TableSpecError::InvalidSetting { key, message })
        };
        let (indexes, is_native) = (&self.indexes.0, self.api.is_default());
        let Some(schema) = &self.schema else {
            if self.stream_shards.is_some() || self.stream_rollover.is_some() {
                let key =
                    if self.stream_shards.is_some() { "stream_shards" } else { "stream_rollover" };
                return reject(key, "only a table of the DynamoDB API has a stream".into());
            }
            let typed_index = indexes.iter().find(|(_, index)| index.uses_typed_attributes());
            return match (is_native, indexes.len(), typed_index) {
                (false, ..) => reject("api", "CreateTable of that API creates such tables".into()),
                (_, _, Some((name, _))) => reject(
                    "indexes",
                    format!("{name}: a key is not a JSON pointer like \"/email\""),
                ),
                (_, 0..=MAX_INDEXES, None) => Ok(()),
                (_, count, None) => reject(
                    "indexes",
                    format!("there are {count}, and a table has {MAX_INDEXES} at most"),
                ),
            };
        };
        let (actual, expected) =
            (self.to_json(), self.clone().with_schema(schema.clone()).to_json());
        let mut keys = expected.keys().chain(actual.keys());
        match keys.find(|key| actual.get(*key) != expected.get(*key)) {
            None => Ok(()),
            Some(key) => reject(
                key,
                "in a table of the DynamoDB API this is derived from the schema, which \
                 UpdateTable changes; leave it unchanged"
                    .into(),
            ),
        }
    }
}
