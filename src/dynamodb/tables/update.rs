//! `UpdateTable` and `DeleteTable`.
//!
//! A new index is backfilled in the background while the table stays available.

use kinfold_attributes::schema::{Key, Schema, Throughput};
use kinfold_protocol::access::Action;
use kinfold_protocol::catalog::CatalogChange;

use super::describe::{description, key_attributes};
use super::parts::{self, Sketch};
use crate::context::{Context, Known};
use crate::error::{self, Result};
use crate::members::{Bounds, Members};
use crate::reply::Reply;

/// An element of `GlobalSecondaryIndexUpdates`.
enum IndexChange {
    Create(Sketch),
    Update(String, Option<Throughput>),
    Delete(String),
}

impl IndexChange {
    fn of(bounds: &mut Bounds, change: &Members<'_>) -> Result<Self> {
        let name = |bounds: &mut Bounds, index| bounds.text(index, "IndexName", 3..=255);
        match [change.object("Create")?, change.object("Update")?, change.object("Delete")?]
            .each_ref()
        {
            [Some(index), None, None] => {
                bounds.at("create", |it| Sketch::of(it, index)).map(Self::Create)
            }
            [None, Some(index), None] => bounds.at("update", |bounds| {
                Ok(Self::Update(name(bounds, index)?, parts::throughput(bounds, index, true)?))
            }),
            [None, None, Some(index)] => {
                bounds.at("delete", |it| name(it, index)).map(Self::Delete)
            }
            _ => Err(error::one_action("Create, Update and Delete")),
        }
    }

    fn apply(self, schema: &mut Schema, defined: &[Key]) -> Result<()> {
        let indexes = &mut schema.shape.indexes;
        let place = |name: &str| {
            let place = indexes.iter().position(|it| it.name == name && !it.is_local);
            place.ok_or_else(|| error::no_index_called(name))
        };
        match self {
            Self::Create(sketch) if place(&sketch.name).is_ok() => {
                return Err(error::index_exists());
            }
            Self::Create(sketch) => sketch.add(schema, defined, false)?,
            Self::Update(name, throughput) => {
                let place = place(&name)?;
                indexes[place].throughput =
                    schema.throughput.and(throughput.or(indexes[place].throughput));
            }
            Self::Delete(name) => drop(indexes.remove(place(&name)?)),
        }
        Ok(())
    }
}

/// Updates the billing mode and provisioned throughput that the table reports.
fn bill(
    schema: &mut Schema,
    is_on_demand: Option<bool>,
    throughput: Option<Throughput>,
) -> Result<()> {
    match (is_on_demand.unwrap_or(schema.throughput.is_none()), throughput) {
        (true, Some(_)) => return Err(error::needless_throughput()),
        (true, None) => {
            schema.throughput = None;
            schema.shape.indexes.iter_mut().for_each(|index| index.throughput = None);
        }
        (false, None) if schema.throughput.is_none() => return Err(error::no_throughput()),
        (false, _) => schema.throughput = throughput.or(schema.throughput),
    }
    Ok(())
}

fn stream(schema: &mut Schema, table: &Known, view: Option<&str>, now_us: u64) -> Result<()> {
    match (schema.stream.as_mut().filter(|stream| stream.is_on), view) {
        (Some(_), Some(_)) => return Err(error::stream_is("an enabled")),
        (None, None) => return Err(error::stream_is("no")),
        (Some(stream), None) => stream.is_on = false,
        (None, Some(view)) => {
            schema.stream =
                Some(parts::new_stream(view, now_us, table.definition.history.is_some()));
        }
    }
    Ok(())
}

pub async fn table(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let (name, mut bounds) = (request.table()?, Bounds::default());
    let defined = parts::definitions(&mut bounds, request)?;
    let is_on_demand = parts::billing(&mut bounds, request)?;
    let throughput = parts::throughput(&mut bounds, request, is_on_demand == Some(true))?;
    let view = parts::stream(&mut bounds, request)?;
    let changes =
        parts::each(&mut bounds, request, "GlobalSecondaryIndexUpdates", IndexChange::of)?;
    let is_protected: Option<bool> = request.get("DeletionProtectionEnabled")?;
    bounds.done()?;
    if request.has("ReplicaUpdates") {
        return Err(error::no_replicas());
    }
    if changes.iter().filter(|it| !matches!(it, IndexChange::Update(..))).count() > 1 {
        return Err(error::one_index_a_call());
    }
    let change = |schema: &mut Schema, table: &Known| {
        let known = key_attributes(table.shape());
        let differs = |key: &&Key| known.iter().any(|it| it.name == key.name && it != key);
        if let Some(key) = defined.iter().find(differs) {
            return Err(error::redefined(&key.name));
        }
        let says_more = parts::note_shown(schema, request)?
            || view.is_some()
            || is_protected.is_some()
            || !changes.is_empty();
        bill(schema, is_on_demand, throughput)?;
        match (says_more, is_on_demand, throughput) {
            (false, None, None) => return Err(error::nothing_to_update()),
            (false, _, Some(_)) if *schema == *table.schema => return Err(error::same_throughput()),
            _ => {}
        }
        schema.is_protected = is_protected.unwrap_or(schema.is_protected);
        view.map_or(Ok(()), |view| stream(schema, table, view, context.node.shared_us()))?;
        changes.into_iter().try_for_each(|change| change.apply(schema, &defined))
    };
    let (before, after) = context.change(&name, change).await?;
    let has = |table: &Known, name: &str| table.shape().indexes.iter().any(|it| it.name == name);
    let status = |name: &str| match (has(&before, name), has(&after, name)) {
        (false, _) => "CREATING",
        (_, false) => "DELETING",
        _ => "ACTIVE",
    };
    let has_lost = after.shape().indexes.len() < before.shape().indexes.len();
    let description =
        description(context, if has_lost { &before } else { &after }, "UPDATING", &status);
    Ok(Reply::default().with_object("TableDescription", description))
}

pub async fn delete(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let table = context.defined(&request.table()?, Action::Define)?;
    if table.schema.is_protected {
        return Err(error::protected());
    }
    let description = description(context, &table, "DELETING", &|_| "DELETING");
    let name = table.name.clone();
    context.publish(CatalogChange::DeleteTable { name }).await?;
    Ok(Reply::default().with_object("TableDescription", description))
}
