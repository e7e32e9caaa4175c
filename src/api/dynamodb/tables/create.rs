//! `CreateTable`.
//!
//! Guarantees: if several clients create the same table concurrently, even through different nodes,
//! only one succeeds.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_attributes::schema::{ItemSchema, Schema};
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::{CatalogChange, Table, TableDefinition};

use super::describe::{key_attributes, table_description};
use super::informational::{self, CapacitySettings, Resource};
use super::schema_params::{self, IndexSpec};
use super::tags;
use crate::context::{DynamoTable, RequestContext};
use crate::error::{self, Result};
use crate::params::{ParamValidator, Params, parse_table_arn};
use crate::reply::JsonObject;

/// The request parameters that define secondary indexes, each paired with whether its indexes are
/// local.
const INDEX_PARAMS: [(&str, bool); 2] =
    [("LocalSecondaryIndexes", true), ("GlobalSecondaryIndexes", false)];

fn parse_schema(request: &Params<'_>, now_us: u64) -> Result<Schema> {
    schema_params::reject_unsupported_params(request)?;
    let mut validator = ParamValidator::default();
    validator.require(request, "AttributeDefinitions");
    let definitions = schema_params::parse_attribute_definitions(&mut validator, request)?;
    let elements = schema_params::parse_key_schema(&mut validator, request, false)?;
    let is_on_demand = schema_params::parse_billing_mode(&mut validator, request)?.unwrap_or(false);
    let throughput = schema_params::parse_throughput(&mut validator, request, is_on_demand)?;
    let stream = schema_params::parse_stream_specification(&mut validator, request)?.flatten();
    let tags = tags::parse_tags(&mut validator, request)?;
    let index_specs = INDEX_PARAMS.map(|(param, is_local)| {
        schema_params::parse_each(&mut validator, request, param, |validator, index| {
            IndexSpec::from_request(validator, index, is_local)
        })
    });
    validator.finish()?;
    match (is_on_demand, throughput) {
        (true, Some(_)) => return Err(error::unexpected_throughput()),
        (false, None) => return Err(error::no_throughput()),
        _ if elements.len() > definitions.len() => return Err(error::keys_undefined()),
        _ => {}
    }
    if let Some(name) = schema_params::first_duplicate(definitions.iter().map(|key| &key.name)) {
        return Err(error::redefined(name));
    }
    let mut schema = Schema {
        shape: ItemSchema {
            keys: schema_params::resolve_keys(&elements, &definitions)?,
            indexes: Vec::new(),
            expires_by: None,
        },
        created_us: now_us,
        throughput,
        is_protected: request.get("DeletionProtectionEnabled")?.unwrap_or(false),
        tags: BTreeMap::new(),
        stream: stream.map(|view| schema_params::new_stream(view, now_us, false)),
        closed_streams: Vec::new(),
        expiry_changed_us: 0,
        shown: BTreeMap::new(),
    };
    for ((param, is_local), index_specs) in INDEX_PARAMS.into_iter().zip(index_specs) {
        let index_specs = index_specs?;
        if index_specs.is_empty() && request.has(param) {
            return Err(error::empty_list(param));
        }
        index_specs
            .into_iter()
            .try_for_each(|spec| spec.add_to_schema(&mut schema, &definitions, is_local))?;
    }
    if key_attributes(&schema.shape).len() < definitions.len() {
        return Err(error::unused_definitions());
    }
    let stream_params = request.object("StreamSpecification")?.unwrap_or_default();
    if stream.is_none() && stream_params.has("StreamViewType") {
        return Err(error::stream_view_type_mismatch());
    }
    tags::insert_tags(&mut schema, tags)?;
    informational::store_storage_settings(&mut schema, request, None)?;
    CapacitySettings::from_request(request)?.store(&mut schema, Resource::Table)?;
    Ok(schema)
}

/// Returns the name and the schema of the table that a request creates.
pub fn parse_request(request: &Params<'_>, now_us: u64) -> Result<(String, Schema)> {
    let name = request.string("TableName")?.ok_or_else(|| error::required("TableName"))?;
    let name = parse_table_arn(&name).unwrap_or(&name);
    let mut validator = ParamValidator::default();
    validator.check_name("tableName", name);
    validator.finish()?;
    Ok((name.to_owned(), parse_schema(request, now_us)?))
}

pub async fn create_table(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let (name, schema) = parse_request(request, context.node.cluster.cluster_time_us())?;
    let (name, schema) = (name.as_str(), Arc::new(schema));
    context.authorize_table(Action::Define, name)?;
    informational::reject_encryption(context, request)?;
    // The table name counts as available if no table has the name, or if this same request created
    // the table.
    let check_name_available = || match context
        .node
        .tables()
        .get(name)
        .map(|existing| existing.definition.schema.as_ref())
    {
        Some(None) => Err(error::name_taken(name)),
        Some(Some(other)) if other.created_us != schema.created_us => {
            Err(error::table_exists(name))
        }
        _ => Ok(()),
    };
    check_name_available()?;
    let definition = TableDefinition::default().with_schema(schema.clone());
    let change = CatalogChange::SetTable {
        name: name.into(),
        definition: definition.clone(),
        base: None,
        file_edit: None,
    };
    let publish_result = context.publish(change).await;
    check_name_available().and(publish_result)?;
    // Another client may already have deleted the table.
    let deleted = || DynamoTable { table: Arc::new(Table::detached(name, definition)), schema };
    let table = context.find_table(name).unwrap_or_else(deleted);
    let description = table_description(context, &table, "CREATING", &|_| "CREATING");
    Ok(JsonObject::default().with_object("TableDescription", description))
}
