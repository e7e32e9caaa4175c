//! `UpdateTable` and `DeleteTable`.
//!
//! A new index is backfilled in the background while the table stays available.

use std::sync::Arc;

use kinfold_attributes::schema::{KeyAttribute, Schema, Throughput};
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::CatalogChange;

use super::describe::{key_attributes, table_description, table_summary};
use super::informational::{self, CapacitySettings, Resource};
use super::schema_params::{self, IndexSpec};
use crate::context::{DynamoTable, RequestContext};
use crate::error::{self, Result};
use crate::params::{ParamValidator, Params};
use crate::reply::JsonObject;
use crate::streams::lifecycle;

/// An element of `GlobalSecondaryIndexUpdates`.
enum IndexChange {
    Create(IndexSpec),
    Update(String, Option<Throughput>, CapacitySettings),
    Delete(String),
}

impl IndexChange {
    fn from_request(validator: &mut ParamValidator, change: &Params<'_>) -> Result<Self> {
        let name = |validator: &mut ParamValidator, index: &Params<'_>| -> Result<String> {
            validator.require(index, "IndexName");
            let name = index.string("IndexName")?;
            name.iter().for_each(|name| validator.check_name("indexName", name));
            Ok(name.unwrap_or_default())
        };
        match [change.object("Create")?, change.object("Update")?, change.object("Delete")?]
            .each_ref()
        {
            [Some(index), None, None] => validator
                .with_path("create", |validator| IndexSpec::from_request(validator, index, false))
                .map(Self::Create),
            [None, Some(index), None] => validator.with_path("update", |validator| {
                Ok(Self::Update(
                    name(validator, index)?,
                    schema_params::parse_throughput(validator, index, true)?,
                    CapacitySettings::from_request(index)?,
                ))
            }),
            [None, None, Some(index)] => {
                validator.with_path("delete", |validator| name(validator, index)).map(Self::Delete)
            }
            _ => Err(error::exactly_one_action("Create, Update and Delete")),
        }
    }

    fn index_name(&self) -> &String {
        match self {
            Self::Create(IndexSpec { name, .. }) | Self::Update(name, ..) | Self::Delete(name) => {
                name
            }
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
            Self::Update(name, throughput, capacity) => {
                let position = position(&name)?;
                let current = &mut indexes[position].throughput;
                schema_params::check_index_throughput(&name, schema.throughput, throughput)?;
                if capacity.is_empty() && throughput.is_none() {
                    return Err(error::empty_index_update(name));
                }
                if capacity.is_empty() && throughput == *current {
                    return Err(error::same_index_throughput(name));
                }
                *current = throughput.or(*current);
                capacity.store(schema, Resource::Index(&name))?;
            }
            Self::Delete(name) => {
                indexes.remove(position(&name)?);
                informational::remove_index_settings(schema, &name);
            }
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

/// Fails if a switch to provisioned mode leaves a global index without throughput.
fn check_indexes_provisioned(old: &Schema, new: &Schema) -> Result<()> {
    let is_switch = old.throughput.is_none() && new.throughput.is_some();
    let mut indexes = new.shape.indexes.iter();
    match indexes.find(|index| !index.is_local && index.throughput.is_none()) {
        Some(index) if is_switch => Err(error::no_index_throughput(&index.name)),
        _ => Ok(()),
    }
}

fn update_stream(
    schema: &mut Schema,
    table: &DynamoTable,
    (view, now_us): (Option<&str>, u64),
) -> Result<()> {
    match (schema.stream.as_mut().filter(|stream| stream.is_on), view) {
        (Some(_), Some(_)) => return Err(error::stream_unchanged("an enabled")),
        (None, None) => return Err(error::stream_unchanged("no")),
        (Some(stream), None) => (stream.is_on, stream.ended_us) = (false, Some(now_us)),
        (None, Some(view)) => {
            let stream =
                schema_params::new_stream(view, now_us, table.definition.history.is_some());
            lifecycle::replace_stream(schema, stream);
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
    let capacity = CapacitySettings::from_request(request)?;
    validator.finish()?;
    if request.has("ReplicaUpdates") {
        return Err(error::no_replicas());
    }
    schema_params::reject_unsupported_params(request)?;
    if changes.iter().filter(|entry| !matches!(entry, IndexChange::Update(..))).count() > 1 {
        return Err(error::multiple_index_updates());
    }
    let changed_indexes: Vec<String> =
        changes.iter().map(IndexChange::index_name).cloned().collect();
    if let Some(index) = schema_params::first_duplicate(&changed_indexes) {
        return Err(error::duplicate_index_update(index));
    }
    if let Some(name) = schema_params::first_duplicate(definitions.iter().map(|key| &key.name)) {
        return Err(error::redefined(name));
    }
    let stream_change = match stream_view_type {
        Some(view) => {
            let table = context.authorized_table(&name, Action::Define)?;
            Some((view, lifecycle::stream_boundary_us(context.node, &table).await))
        }
        None => None,
    };
    let change = |schema: &mut Schema, table: &DynamoTable| {
        let now_us = context.node.cluster.cluster_time_us();
        let existing_keys = key_attributes(table.shape());
        let is_redefined = |key: &&KeyAttribute| {
            existing_keys.iter().any(|entry| entry.name == key.name && entry != key)
        };
        if let Some(key) = definitions.iter().find(is_redefined) {
            return Err(error::redefined(&key.name));
        }
        informational::reject_encryption(context, request)?;
        let has_other_changes =
            informational::store_storage_settings(schema, request, Some(now_us))?
                || !capacity.is_empty()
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
        stream_change.map_or(Ok(()), |change| update_stream(schema, table, change))?;
        changes.into_iter().try_for_each(|change| change.apply(schema, &definitions))?;
        check_indexes_provisioned(&table.schema, schema)?;
        informational::record_capacity_changes(&table.schema, schema, now_us);
        capacity.store(schema, Resource::Table)
    };
    let (old_table, new_table) = context.update_schema(&name, change).await?;
    let has_index = |table: &DynamoTable, name: &str| {
        table.shape().indexes.iter().any(|entry| entry.name == name)
    };
    let status = |name: &str| match (has_index(&old_table, name), has_index(&new_table, name)) {
        (false, _) => "CREATING",
        (_, false) => "DELETING",
        _ if changed_indexes.iter().any(|index| index == name) => "UPDATING",
        _ => "ACTIVE",
    };
    // The response still lists a deleted index.
    let mut described = new_table.clone();
    let deleted =
        old_table.shape().indexes.iter().filter(|index| !has_index(&new_table, &index.name));
    Arc::make_mut(&mut described.schema).shape.indexes.extend(deleted.cloned());
    let description = table_description(context, &described, "UPDATING", &status);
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
    let description = table_summary(context, &table, "DELETING");
    let name = table.name.clone();
    context.publish(CatalogChange::DeleteTable { name }).await?;
    Ok(JsonObject::default().with_object("TableDescription", description))
}
