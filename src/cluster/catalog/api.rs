//! The API through which a table is written, and the settings that it implies.
//!
//! DynamoDB's `CreateTable` creates a strict table with a `schema`. The schema defines the keys and
//! indexes, and the table's effective settings are derived from it.
//!
//! Guarantees: the derived settings always match the schema, even after concurrent changes.

use std::sync::Arc;

use kinfold_attributes::json;
use kinfold_attributes::schema::{Index, Key, Schema};
use serde::{Deserialize, Serialize};

use super::table_spec::TableSpecError;
use super::{Consistency, IndexDefinition, Indexes, MAX_INDEXES, TableDefinition};

/// Retention of DynamoDB stream records: 24 hours, as in DynamoDB.
pub const STREAM_MS: u64 = 24 * 3_600 * 1_000;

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
    /// Returns whether serde should omit the setting. The default is omitted because earlier
    /// releases do not know it.
    pub(super) fn is_default(&self) -> bool {
        *self == TableApi::default()
    }
}

/// Converts a DynamoDB index into a native index definition, with typed fields such as `N:price`.
fn derived(index: &Index) -> (Arc<str>, IndexDefinition) {
    let field = |key: &Key| Arc::from(format!("{}:{}", key.type_name, key.name));
    let (partition, sort) = (field(&index.keys.partition), index.keys.sort.as_ref().map(field));
    let (first, second) = match (index.is_local, sort) {
        (true, Some(sort)) => (sort, None),
        (_, sort) => (partition, sort),
    };
    let definition = IndexDefinition { first, second, within: index.is_local };
    (index.name.as_str().into(), definition)
}

impl TableDefinition {
    /// Returns the definition with `schema` and all settings derived from it.
    pub fn with_schema(self, schema: Arc<Schema>) -> Self {
        let streams = schema.stream.as_ref().is_some_and(|stream| stream.is_on);
        TableDefinition {
            api: TableApi::DynamoDb,
            consistency: Consistency::Strict,
            sort_keys: schema.shape.keys.sort.is_some(),
            max_value_bytes: json::MAX_BYTES,
            indexes: Indexes(schema.shape.indexes.iter().map(derived).collect()),
            history: self.history.max(streams.then_some(STREAM_MS)),
            reconciler: None,
            reconciler_digest: None,
            expire_after: None,
            schema: Some(schema),
            ..self
        }
    }

    /// Rejects settings that are incompatible with the table's API.
    pub(super) fn check_api(&self) -> Result<(), TableSpecError> {
        let refused = |key: &str, message: String| {
            let key = key.to_owned();
            Err(TableSpecError::Unreadable { key, message })
        };
        let (indexes, is_native) = (&self.indexes.0, self.api.is_default());
        let Some(schema) = &self.schema else {
            let typed = indexes.iter().find(|(_, index)| index.is_typed());
            return match (is_native, indexes.len(), typed) {
                (false, ..) => refused("api", "CreateTable of that API makes such tables".into()),
                (_, _, Some((name, _))) => {
                    refused("indexes", format!("{name}: a key is no JSON pointer like \"/email\""))
                }
                (_, 0..=MAX_INDEXES, None) => Ok(()),
                (_, count, None) => refused(
                    "indexes",
                    format!("there are {count}, and a table has {MAX_INDEXES} at most"),
                ),
            };
        };
        let (given, wanted) = (self.to_json(), self.clone().with_schema(schema.clone()).to_json());
        let mut keys = wanted.keys().chain(given.keys());
        match keys.find(|key| given.get(*key) != wanted.get(*key)) {
            None => Ok(()),
            Some(key) => refused(
                key,
                "in a table of the DynamoDB API it follows from the schema, which UpdateTable \
                 changes; leave it as it is"
                    .into(),
            ),
        }
    }
}
