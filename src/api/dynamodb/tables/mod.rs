//! DynamoDB table operations.
//!
//! All DynamoDB metadata of a table is stored in its [`Schema`], a setting of the strict table that
//! is replicated through the catalog. `CreateTable` and `DeleteTable` take effect before they
//! return.

pub mod backups;
pub mod counts;
pub mod create;
pub mod describe;
pub mod expiry;
mod informational;
mod schema_params;
pub mod tags;
pub mod update;

use std::sync::Arc;

use kinfold_api::tables::{lock_table_changes, publish};
use kinfold_attributes::schema::Schema;
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::CatalogChange;

use crate::context::{DynamoTable, RequestContext};
use crate::error::{self, Result};

/// Timeout for a table change, in milliseconds. Dropping a table writes to every Raft group, and
/// some may need a leader election first.
pub const TABLE_CHANGE_TIMEOUT_MS: u64 = 20_000;

impl RequestContext<'_> {
    /// Looks up a table after checking that the caller has permission for `action` on it.
    fn authorized_table(&self, name: &str, action: Action) -> Result<DynamoTable> {
        self.authorize_table(action, name)?;
        self.find_table(name).ok_or_else(|| error::table_not_found(name))
    }

    async fn publish(&self, change: CatalogChange) -> Result<()> {
        publish(self.node, self.call, change, TABLE_CHANGE_TIMEOUT_MS).await?;
        Ok(())
    }

    /// Applies `change` to a table's schema and publishes the result. Returns the table before and
    /// after the change.
    async fn update_schema(
        &self,
        name: &str,
        change: impl FnOnce(&mut Schema, &DynamoTable) -> Result<()>,
    ) -> Result<(DynamoTable, DynamoTable)> {
        self.authorize_table(Action::Define, name)?;
        let _lock = lock_table_changes(self.node, TABLE_CHANGE_TIMEOUT_MS).await?;
        let old_table = self.authorized_table(name, Action::Define)?;
        let mut schema = Schema::clone(&old_table.schema);
        change(&mut schema, &old_table)?;
        let definition = old_table.definition.clone();
        let change = CatalogChange::SetTable {
            name: old_table.name.clone(),
            definition: definition.with_schema(Arc::new(schema)),
            base: Some(Box::new(old_table.definition.clone())),
            file_edit: None,
        };
        self.publish(change).await?;
        Ok((old_table, self.authorized_table(name, Action::Define)?))
    }
}
