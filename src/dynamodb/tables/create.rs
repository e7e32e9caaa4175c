//! `CreateTable`.
//!
//! Guarantees: if several clients create the same table concurrently, even through different nodes,
//! only one succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_attributes::schema::{Key, Schema, Shape};
use kinfold_protocol::access::Action;
use kinfold_protocol::catalog::{CatalogChange, TableDefinition};

use super::describe::{description, key_attributes};
use super::parts::{self, Sketch};
use super::tags;
use crate::context::Context;
use crate::error::{self, Result};
use crate::members::{Bounds, Members, table_of_arn};
use crate::reply::Reply;

/// The request parameters that define secondary indexes, each paired with whether its indexes are
/// local.
const INDEXES: [(&str, bool); 2] =
    [("LocalSecondaryIndexes", true), ("GlobalSecondaryIndexes", false)];

fn schema(request: &Members<'_>, now_us: u64) -> Result<Schema> {
    let mut bounds = Bounds::default();
    bounds.require(request, "AttributeDefinitions");
    let defined = parts::definitions(&mut bounds, request)?;
    let elements = parts::elements(&mut bounds, request)?;
    let is_on_demand = parts::billing(&mut bounds, request)?.unwrap_or(false);
    let throughput = parts::throughput(&mut bounds, request, is_on_demand)?;
    let stream = parts::stream(&mut bounds, request)?.flatten();
    let tags = tags::read(&mut bounds, request)?;
    let sketches = INDEXES.map(|(member, _)| parts::each(&mut bounds, request, member, Sketch::of));
    bounds.done()?;
    match (is_on_demand, throughput) {
        (true, Some(_)) => return Err(error::needless_throughput()),
        (false, None) => return Err(error::no_throughput()),
        _ if elements.len() > defined.len() => return Err(error::keys_undefined()),
        _ => {}
    }
    let mut names = BTreeSet::new();
    if let Some(Key { name, .. }) = defined.iter().find(|key| !names.insert(&key.name)) {
        return Err(error::redefined(name));
    }
    let mut schema = Schema {
        shape: Shape {
            keys: parts::keys(&elements, &defined)?,
            indexes: Vec::new(),
            expires_by: None,
        },
        created_us: now_us,
        throughput,
        is_protected: request.get("DeletionProtectionEnabled")?.unwrap_or(false),
        tags: BTreeMap::new(),
        stream: stream.map(|view| parts::new_stream(view, now_us, false)),
        expiry_changed_us: 0,
        shown: BTreeMap::new(),
    };
    for ((member, is_local), sketches) in INDEXES.into_iter().zip(sketches) {
        let sketches = sketches?;
        if sketches.is_empty() && request.has(member) {
            return Err(error::no_indexes(member));
        }
        sketches.into_iter().try_for_each(|it| it.add(&mut schema, &defined, is_local))?;
    }
    if key_attributes(&schema.shape).len() < defined.len() {
        return Err(error::unused_definitions());
    }
    tags::put(&mut schema, tags)?;
    parts::note_shown(&mut schema, request)?;
    Ok(schema)
}

pub async fn table(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let name = request.text("TableName")?.ok_or_else(|| error::required("TableName"))?;
    let name = table_of_arn(&name).unwrap_or(&name);
    let mut bounds = Bounds::default();
    bounds.name("tableName", name);
    bounds.done()?;
    let schema = Arc::new(schema(request, context.node.shared_us())?);
    context.may(Action::Define, name)?;
    // Succeeds if the name is unused, or belongs to the table that this request created.
    let is_free = || match context.node.tables().get(name).map(|it| it.definition.schema.as_ref()) {
        Some(None) => Err(error::name_taken(name)),
        Some(Some(other)) if other.created_us != schema.created_us => {
            Err(error::table_exists(name))
        }
        _ => Ok(()),
    };
    is_free()?;
    let change = CatalogChange::SetTable {
        name: name.into(),
        definition: TableDefinition::default().with_schema(schema.clone()),
        seen: None,
    };
    let made = context.publish(change).await;
    is_free().and(made)?;
    let table = context.find(name).ok_or_else(|| error::no_table_called(name))?;
    let description = description(context, &table, "CREATING", &|_| "CREATING");
    Ok(Reply::default().with_object("TableDescription", description))
}
