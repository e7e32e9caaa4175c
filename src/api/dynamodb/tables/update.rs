//! `UpdateTable` and `DeleteTable`.
//!
//! A new index is backfilled in the background while the table stays available.

use kinfold_attributes::schema::{KeyAttribute, Schema, Throughput};
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::CatalogChange;

use super::describe::{key_attributes, table_description};
use super::schema_params::{self, IndexSpec};
use crate::context::{DynamoTable, RequestContext};
use crate::error::{self, Result};
use crate::params::{ParamValidator, Params};
use crate::reply::JsonObject;

/// An element of `GlobalSecondaryIndexUpdates`.
enum IndexChange {
    Create(IndexSpec),
    Update(String, Option<Throughput>),
    Delete(String),
}

impl IndexChange {
    fn from_request(validator: &mut ParamValidator, change: &Params<'_>) -> Result<Self> {
        let name = |validator: &mut ParamValidator, index| {
            validator.required_string(index, "IndexName", 3..=255)
        };
        match [change.object("Create")?, change.object("Update")?, change.object("Delete")?]
            .each_ref()
        {
            [Some(index), None, None] => validator
                .with_path("create", |validator| IndexSpec::from_request(validator, index))
                .map(Self::Create),
            [None, Some(index), None] => validator.with_path("update", |validator| {
                Ok(Self::Update(
                    name(validator, index)?,
                    schema_params::parse_throughput(validator, index, true)?,
                ))
            }),
            [None, None, Some(index)] => {
                validator.with_path("delete", |validator| name(validator, index)).map(Self::Delete)
            }
            _ => Err(error::exactly_one_action("Create, Update and Delete")),
        }
    }

    fn apply(self, schema: &mut Schema, definitions: &[KeyAttribute]) -> Result<()> {
        let indexes = &mut schema.shape.indexes;
        let position = |name: &str| {
            let position = indexes.iter().position(|index| index.name == name && !index.is_local);
            position.ok_or_else(|| error::index_not_found(name))
        };
        match self {
            Self::Create(spec) if position(&spec.name).is_ok() => {
                return Err(error::index_exists());
            }
            Self::Create(spec) => spec.add_to_schema(schema, definitions, false)?,
            Self::Update(name, throughput) => {
                let position = position(&name)?;
                indexes[position].throughput =
                    schema.throughput.and(throughput.or(indexes[position].throughput));
            }
            Self::Delete(name) => drop(indexes.remove(position(&name)?)),
        }
        Ok(())
    }
}

/// Updates the billing mode and provisioned throughput that the table reports.
fn update_billing(
    schema: &mut Schema,
    is_on_demand: Option<bool>,
    throughput: Option<Throughput>,
) -> Result<()> {
    match (is_on_demand.unwrap_or(schema.throughput.is_none()), throughput) {
        (true, Some(_)) => return Err(error::unexpected_throughput()),
        (true, None) => {
            schema.throughput = None;
            schema.shape.indexes.iter_mut().for_each(|index| index.throughput = None);
        }
        (false, None) if schema.throughput.is_none() => return Err(error::no_throughput()),
        (false, _) => schema.throughput = throughput.or(schema.throughput),
    }
    Ok(())
}

fn update_stream(
    schema: &mut Schema,
    table: &DynamoTable,
    view: Option<&str>,
    now_us: u64,
) -> Result<()> {
    match (schema.stream.as_mut().filter(|stream| stream.is_on), view) {
        (Some(_), Some(_)) => return Err(error::stream_unchanged("an enabled")),
        (None, None) => return Err(error::stream_unchanged("no")),
        (Some(stream), None) => stream.is_on = false,
        (None, Some(view)) => {
            schema.stream =
                Some(schema_params::new_stream(view, now_us, table.definition.history.is_some()));
        }
    }
    Ok(())
}

pub async fn update_table(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let (name, mut validator) = (request.table_name()?, ParamValidator::default());
    let definitions = schema_params::parse_attribute_definitions(&mut validator, request)?;
    let is_on_demand = schema_params::parse_billing_mode(&mut validator, request)?;
    let throughput =
        schema_params::parse_throughput(&mut validator, request, is_on_demand == Some(true))?;
    let stream_view_type = schema_params::parse_stream_specification(&mut validator, request)?;
    let changes = schema_params::parse_each(
        &mut validator,
        request,
        "GlobalSecondaryIndexUpdates",
        IndexChange::from_request,
    )?;
    let is_protected: Option<bool> = request.get("DeletionProtectionEnabled")?;
    validator.finish()?;
    if request.has("ReplicaUpdates") {
        return Err(error::no_replicas());
    }
    if changes.iter().filter(|entry| !matches!(entry, IndexChange::Update(..))).count() > 1 {
        return Err(error::multiple_index_updates());
    }
    let change = |schema: &mut Schema, table: &DynamoTable| {
        let existing_keys = key_attributes(table.shape());
        let is_redefined = |key: &&KeyAttribute| {
            existing_keys.iter().any(|entry| entry.name == key.name && entry != key)
        };
        if let Some(key) = definitions.iter().find(is_redefined) {
            return Err(error::redefined(&key.name));
        }
        let has_other_changes = schema_params::store_informational_settings(schema, request)?
            || stream_view_type.is_some()
            || is_protected.is_some()
            || !changes.is_empty();
        update_billing(schema, is_on_demand, throughput)?;
        match (has_other_changes, is_on_demand, throughput) {
            (false, None, None) => return Err(error::nothing_to_update()),
            (false, _, Some(_)) if *schema == *table.schema => return Err(error::same_throughput()),
            _ => {}
        }
        schema.is_protected = is_protected.unwrap_or(schema.is_protected);
        stream_view_type.map_or(Ok(()), |stream_view_type| {
            update_stream(schema, table, stream_view_type, context.node.cluster_time_us())
        })?;
        changes.into_iter().try_for_each(|change| change.apply(schema, &definitions))
    };
    let (old_table, new_table) = context.update_schema(&name, change).await?;
    let has_index = |table: &DynamoTable, name: &str| {
        table.shape().indexes.iter().any(|entry| entry.name == name)
    };
    let status = |name: &str| match (has_index(&old_table, name), has_index(&new_table, name)) {
        (false, _) => "CREATING",
        (_, false) => "DELETING",
        _ => "ACTIVE",
    };
    let index_deleted = new_table.shape().indexes.len() < old_table.shape().indexes.len();
    let description = table_description(
        context,
        if index_deleted { &old_table } else { &new_table },
        "UPDATING",
        &status,
    );
    Ok(JsonObject::default().with_object("TableDescription", description))
}

pub async fn delete_table(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let table = context.authorized_table(&request.table_name()?, Action::Define)?;
    if table.schema.is_protected {
        return Err(error::deletion_protected());
    }
    let description = table_description(context, &table, "DELETING", &|_| "DELETING");
    let name = table.name.clone();
    context.publish(CatalogChange::DeleteTable { name }).await?;
    Ok(JsonObject::default().with_object("TableDescription", description))
}
