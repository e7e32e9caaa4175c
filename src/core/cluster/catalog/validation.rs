//! The catalog's rules for the write validation settings, `json_schema` and `validator`.

use std::borrow::Cow;
use std::sync::Arc;

use kinfold_attributes::{json, plain_json};

use super::json_schema::MAX_CHEAP_BYTES;
use super::{Catalog, CatalogChangeError, JsonSchema, ModuleInfo, TableApi, TableDefinition};

/// Maximum total size of all tables' JSON Schemas and options, because the catalog must fit into one frame.
const MAX_TOTAL_SCHEMA_BYTES: usize = 8 << 20;

impl TableDefinition {
    /// Returns the names of the table's reconciler and validator, where set.
    pub fn module_names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.reconciler.iter().chain(&self.validator)
    }

    /// Returns a stored value as a schema or validator sees it: a DynamoDB item as plain JSON, and
    /// any other value unchanged.
    pub fn plain_value<'v>(&self, stored: &'v [u8]) -> Cow<'v, [u8]> {
        if self.api == TableApi::DynamoDb
            && let Ok(item) = json::parse_item(stored)
        {
            return Cow::Owned(plain_json::format_item(&item).into_bytes());
        }
        Cow::Borrowed(stored)
    }

    /// Validates a value in its stored form against the table's JSON Schema, if there is one.
    ///
    /// # Errors
    ///
    /// Returns the message for the client; see [`JsonSchema::check`].
    pub fn check_json_schema(&self, stored: &[u8]) -> Result<(), String> {
        self.json_schema.as_ref().map_or(Ok(()), |schema| schema.check(&self.plain_value(stored)))
    }

    /// Like [`TableDefinition::check_json_schema`], but returns `None` instead of delaying the caller.
    pub fn check_json_schema_if_cheap(&self, stored: &[u8]) -> Option<Result<(), String>> {
        let Some(schema) = &self.json_schema else { return Some(Ok(())) };
        let is_cheap = stored.len() <= MAX_CHEAP_BYTES && schema.is_compiled();
        is_cheap.then(|| schema.check_if_cheap(&self.plain_value(stored)))?
    }
}

impl Catalog {
    /// Returns the current version of a table's validator, or `None` if the table names none. Fails
    /// if the module does not exist or cannot validate.
    pub(super) fn validator_of(
        &self,
        table: &TableDefinition,
    ) -> Result<Option<&ModuleInfo>, CatalogChangeError> {
        let Some(name) = &table.validator else { return Ok(None) };
        let reason = match self.reconciler(name).and_then(|entry| entry.module(entry.current)) {
            Some(module) if module.interfaces.validate => return Ok(Some(module)),
            Some(_) => format!(
                "{name:?} does not export the `validate` interface; `kinfold reconciler new NAME \
                 --validator` creates a module that does"
            ),
            None => format!("no module is named {name:?}; PUT /v1/reconcilers/{name} uploads one"),
        };
        Err(CatalogChangeError::InvalidTable(format!("validator: {reason}")))
    }

    /// Rejects a new version of the module `name` that would leave a table without its validator.
    pub(super) fn check_module_can_validate(
        &self,
        name: &str,
        module: &ModuleInfo,
    ) -> Result<(), CatalogChangeError> {
        match self.tables().find(|(_, table)| table.validator.as_deref() == Some(name)) {
            Some((table, _)) if !module.interfaces.validate => {
                Err(CatalogChangeError::InvalidModule(format!(
                    "the table {table} uses {name:?} as its validator, but this module does not \
                     export the `validate` interface; upload it under another name"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Rejects a definition that grows the total size of all JSON Schemas and options beyond the limit.
    pub(super) fn check_json_schema_capacity(
        &self,
        name: &str,
        definition: &TableDefinition,
    ) -> Result<(), CatalogChangeError> {
        let size = |table: &TableDefinition| {
            table.json_schema.as_ref().map_or(0, JsonSchema::size_bytes)
                + table.reconciler_options.as_ref().map_or(0, |options| options.as_bytes().len())
        };
        let growth = size(definition).saturating_sub(self.table(name).map_or(0, size));
        let total: usize = self.tables().map(|(_, table)| size(table)).sum();
        if growth > 0 && total + growth > MAX_TOTAL_SCHEMA_BYTES {
            return Err(CatalogChangeError::InvalidTable(format!(
                "json_schema: the schemas and reconciler_options of all tables would exceed {} MiB; \
                 remove or shorten one",
                MAX_TOTAL_SCHEMA_BYTES >> 20
            )));
        }
        Ok(())
    }
}
