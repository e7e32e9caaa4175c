//! `DescribeTable`, `ListTables`, and the describe operations that return fixed values.

use std::collections::BTreeSet;

use kinfold_attributes::index_keys::IndexKeySchema;
use kinfold_attributes::schema::{Index, ItemSchema, KeyAttribute, KeySchema};
use kinfold_causality::sha256::hash_parts;
use kinfold_cluster::access::Action;
use kinfold_protocol::strict_tables::derivations;
use serde_json::{Value, json};

use super::informational::{self, Resource};
use crate::context::{DynamoTable, RequestContext};
use crate::error::Result;
use crate::params::{ParamValidator, Params};
use crate::reply::{JsonObject, epoch_seconds};
use crate::streams;
use crate::wire::header;

/// Maximum number of table names in a `ListTables` page.
const MAX_LISTED_TABLES: i64 = 100;

/// Returns the key attributes of a table and its indexes, without duplicates.
pub(super) fn key_attributes(item_schema: &ItemSchema) -> Vec<&KeyAttribute> {
    let index_keys = item_schema.indexes.iter().flat_map(|index| index.keys.iter());
    let mut seen_names = BTreeSet::new();
    item_schema.keys.iter().chain(index_keys).filter(|key| seen_names.insert(&key.name)).collect()
}

pub fn key_schema(keys: &KeySchema) -> Value {
    index_key_schema(&keys.clone().into())
}

fn index_key_schema(keys: &IndexKeySchema) -> Value {
    let partition = keys.partition.iter().map(|key| (key, "HASH"));
    let elements = partition.chain(keys.sort.iter().map(|key| (key, "RANGE")));
    elements.map(|(key, role)| json!({"AttributeName": key.name, "KeyType": role})).collect()
}

/// Builds the fields that local and global indexes have in common.
fn describe_index(index: &Index, arn: &str, (items, bytes): (u64, u64)) -> JsonObject {
    let projection = match index.shows.as_deref() {
        None => json!({"ProjectionType": "ALL"}),
        Some([]) => json!({"ProjectionType": "KEYS_ONLY"}),
        Some(projected) => json!({"ProjectionType": "INCLUDE", "NonKeyAttributes": projected}),
    };
    JsonObject::from_field("IndexName", &index.name)
        .with("IndexArn", format!("{arn}/index/{}", index.name))
        .with("KeySchema", index_key_schema(&index.keys))
        .with("Projection", projection)
        .with("ItemCount", items)
        .with("IndexSizeBytes", bytes)
}

/// Derives a UUID-formatted `TableId` from the table's name and creation time.
fn table_uuid(table: &DynamoTable) -> String {
    let id = hash_parts(&[table.name.as_bytes(), &table.schema.created_us.to_be_bytes()]);
    let id =
        [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| data_encoding::HEXLOWER.encode(&id[part]));
    id.join("-")
}

/// Builds a `TableDescription`. `index_status` maps the name of a global index to its status.
pub(super) fn table_description(
    context: &RequestContext<'_>,
    table: &DynamoTable,
    status: &str,
    index_status: &dyn Fn(&str) -> &'static str,
) -> JsonObject {
    let (schema, arn) = (&table.schema, context.table_arn(&table.name));
    let stats = context.service.table_stats.cached(table);
    let definitions = key_attributes(&schema.shape).into_iter();
    let definitions =
        definitions.map(|key| json!({"AttributeName": key.name, "AttributeType": key.type_name}));
    let mut reply = table_summary(context, table, status)
        .with("KeySchema", key_schema(&schema.shape.keys))
        .with("AttributeDefinitions", definitions.collect::<Vec<_>>())
        .with("CreationDateTime", epoch_seconds(schema.created_us));
    let describe = |index: &Index| {
        let counts = stats.indexes.get(&index.name).copied().unwrap_or_default();
        let fields = describe_index(index, &arn, counts);
        if index.is_local {
            return fields.into_json();
        }
        let index_status = index_status(&index.name);
        // An index that is created with its table has no `Backfilling` field.
        let is_backfilling = index_status == "CREATING" && status != "CREATING";
        Resource::Index(&index.name)
            .describe_capacity(schema, context.node.cluster.cluster_time_us(), fields)
            .with("IndexStatus", index_status)
            .with("Backfilling", is_backfilling.then_some(true))
            .into_json()
    };
    for (field, is_local) in [("LocalSecondaryIndexes", true), ("GlobalSecondaryIndexes", false)] {
        let indexes = schema.shape.indexes.iter().filter(|index| index.is_local == is_local);
        let indexes: Vec<String> = indexes.map(describe).collect();
        if !indexes.is_empty() {
            reply = reply.with_list(field, indexes);
        }
    }
    reply
}

/// Builds a `TableDescription` without keys, indexes and creation time, as `DeleteTable` returns it.
pub(super) fn table_summary(
    context: &RequestContext<'_>,
    table: &DynamoTable,
    status: &str,
) -> JsonObject {
    let schema = &table.schema;
    let (items, bytes) = context.service.table_stats.cached(table).table;
    let mut reply = JsonObject::from_field("TableName", &table.name)
        .with("TableStatus", status)
        .with("TableArn", context.table_arn(&table.name))
        .with("TableId", table_uuid(table))
        .with("ItemCount", items)
        .with("TableSizeBytes", bytes)
        .with("DeletionProtectionEnabled", schema.is_protected);
    if let Some(stream) = &schema.stream {
        let specification =
            stream.is_on.then(|| json!({"StreamEnabled": true, "StreamViewType": stream.view}));
        reply = reply
            .with("StreamSpecification", specification)
            .with("LatestStreamArn", streams::stream_arn(context, &table.name, stream))
            .with("LatestStreamLabel", streams::stream_label(stream));
    }
    informational::describe_table_settings(context, schema, reply)
}

pub async fn describe_table(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let table = context.authorized_table(&request.table_name()?, Action::Observe)?;
    let mut backfilling_indexes = BTreeSet::new();
    for index in &table.shape().indexes {
        let Some(stored_index) = derivations::index_definition(&table, &index.name) else {
            continue;
        };
        if !matches!(context.node.indexes.backfill_progress(&table, &stored_index).await, Ok(None))
        {
            backfilling_indexes.insert(&*index.name);
        }
    }
    context.service.table_stats.refresh(&context.service.node, &table).await;
    let status = if table.definition.restoring.is_some() { "CREATING" } else { "ACTIVE" };
    let index_status = |name: &str| {
        if backfilling_indexes.contains(name) { "CREATING" } else { "ACTIVE" }
    };
    Ok(JsonObject::default()
        .with_object("Table", table_description(context, &table, status, &index_status)))
}

pub async fn list_tables(context: &RequestContext<'_>, request: &Params<'_>) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let limit = validator
        .integer(request, "Limit", 1..=MAX_LISTED_TABLES)?
        .unwrap_or(MAX_LISTED_TABLES as u64) as usize;
    let start = request.string("ExclusiveStartTableName")?;
    start.iter().for_each(|name| validator.check_name("exclusiveStartTableName", name));
    validator.finish()?;
    let tables = context.node.tables();
    let names =
        tables.values().filter(|table| table.definition.schema.is_some()).map(|table| &*table.name);
    let names = names
        .filter(|name| Some(*name) > start.as_deref() && context.call.caller.can_see_table(name));
    let mut names: Vec<&str> = names.take(limit + 1).collect();
    let last_table_name = (names.len() > limit).then(|| names[limit - 1]);
    names.truncate(limit);
    Ok(JsonObject::from_field("TableNames", names).with("LastEvaluatedTableName", last_table_name))
}

/// Handles `DescribeLimits` by returning the quotas of a new AWS account. They are not enforced.
pub async fn describe_limits(_: &RequestContext<'_>, _: &Params<'_>) -> Result<JsonObject> {
    Ok(JsonObject::from_field("AccountMaxReadCapacityUnits", 80_000)
        .with("AccountMaxWriteCapacityUnits", 80_000)
        .with("TableMaxReadCapacityUnits", 40_000)
        .with("TableMaxWriteCapacityUnits", 40_000))
}

/// Handles `DescribeEndpoints` by returning the request's `Host` header.
pub async fn describe_endpoints(
    context: &RequestContext<'_>,
    _: &Params<'_>,
) -> Result<JsonObject> {
    let address = header(context.call, "host").unwrap_or_default();
    Ok(JsonObject::from_field(
        "Endpoints",
        [json!({"Address": address, "CachePeriodInMinutes": 1_440})],
    ))
}
