//! Operations on tables.
//!
//! All that is said of a table is its [`Schema`], one setting of a strict table, which spreads as every
//! definition does. A table can be used as soon as its `CreateTable` is answered, and is gone as soon as its
//! `DeleteTable` is.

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

/// How long a change of a table may take, in milliseconds: a deletion is logged in every group, some of which
/// may have to elect a leader first.
const CHANGE_MS: u64 = 20_000;

impl Context<'_> {
    /// The table that the client wants to look at, or to change.
    fn defined(&self, name: &str, action: Action) -> Result<Known> {
        self.may(action, name)?;
        self.find(name).ok_or_else(|| error::no_table_called(name))
    }

    async fn publish(&self, change: CatalogChange) -> Result<()> {
        publish(self.node, self.call, change, CHANGE_MS).await?;
        Ok(())
    }

    /// Changes the schema of a table. Returns the table as it was, and as it is.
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
            // A longer history is one that an operator has asked for.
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
