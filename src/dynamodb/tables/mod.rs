//! DynamoDB table operations.
//!
//! All DynamoDB metadata of a table is stored in its [`Schema`], a setting of the strict table that
//! is replicated through the catalog. `CreateTable` and `DeleteTable` take effect before they
//! return.

pub mod counts;
pub mod create;
pub mod describe;
pub mod expiry;
mod parts;
pub mod tags;
pub mod update;

use std::sync::Arc;

use kinfold_api::tables::{publish, turn};
use kinfold_attributes::schema::Schema;
use kinfold_protocol::access::Action;
use kinfold_protocol::catalog::{CatalogChange, STREAM_MS};

use crate::context::{Context, Known};
use crate::error::{self, Result};

/// Timeout for a table change, in milliseconds. Dropping a table writes to every Raft group, and
/// some may need a leader election first.
const CHANGE_MS: u64 = 20_000;

impl Context<'_> {
    /// Looks up a table after checking that the caller has permission for `action` on it.
    fn defined(&self, name: &str, action: Action) -> Result<Known> {
        self.may(action, name)?;
        self.find(name).ok_or_else(|| error::no_table_called(name))
    }

    async fn publish(&self, change: CatalogChange) -> Result<()> {
        publish(self.node, self.call, change, CHANGE_MS).await?;
        Ok(())
    }

    /// Applies `change` to a table's schema and publishes the result. Returns the table before and
    /// after the change.
    async fn change(
        &self,
        name: &str,
        change: impl FnOnce(&mut Schema, &Known) -> Result<()>,
    ) -> Result<(Known, Known)> {
        self.may(Action::Define, name)?;
        let _turn = turn(self.node, CHANGE_MS).await?;
        let before = self.defined(name, Action::Define)?;
        let mut schema = Schema::clone(&before.schema);
        change(&mut schema, &before)?;
        let mut definition = before.definition.clone();
        let streams = |schema: &Schema| schema.stream.as_ref().is_some_and(|it| it.is_on);
        if streams(&before.schema) && !streams(&schema) {
            // Disable the change history along with the stream, unless an operator configured a
            // longer retention.
            definition.history.take_if(|history| *history == STREAM_MS);
        }
        let change = CatalogChange::SetTable {
            name: before.name.clone(),
            definition: definition.with_schema(Arc::new(schema)),
            seen: Some(Box::new(before.definition.clone())),
        };
        self.publish(change).await?;
        Ok((before, self.defined(name, Action::Define)?))
    }
}
