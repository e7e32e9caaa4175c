//! `DescribeTable`, `ListTables`, and the describe operations that return fixed values.

use std::collections::BTreeSet;

use kinfold_attributes::schema::{Index, Key, Keys, Shape, Throughput};
use kinfold_protocol::access::Action;
use kinfold_protocol::groups::derivations;
use serde_json::{Value, json};

use crate::context::{Context, Known, hash};
use crate::error::Result;
use crate::members::{Bounds, Members};
use crate::reply::{Reply, seconds};
use crate::streams;
use crate::wire::header;

/// Maximum number of table names in a `ListTables` page.
const MAX_NAMES: i64 = 100;
/// The `WarmThroughput` that AWS reports for a new table. Terraform waits indefinitely if the field
/// is missing.
const WARM: &str = r#"{"Status":"ACTIVE","ReadUnitsPerSecond":12000,"WriteUnitsPerSecond":4000}"#;

/// Returns the key attributes of a table and its indexes, without duplicates.
pub(super) fn key_attributes(shape: &Shape) -> Vec<&Key> {
    let of_indexes = shape.indexes.iter().flat_map(|index| index.keys.iter());
    let mut seen = BTreeSet::new();
    shape.keys.iter().chain(of_indexes).filter(|key| seen.insert(&key.name)).collect()
}

pub fn key_schema(keys: &Keys) -> Value {
    let all = keys.iter().zip(["HASH", "RANGE"]);
    all.map(|(key, role)| json!({"AttributeName": key.name, "KeyType": role})).collect()
}

fn provisioned(throughput: Option<Throughput>) -> Value {
    let Throughput { reads, writes } = throughput.unwrap_or_default();
    json!({"NumberOfDecreasesToday": 0, "ReadCapacityUnits": reads, "WriteCapacityUnits": writes})
}

fn of_index(index: &Index, arn: &str, status: &str, (items, bytes): (u64, u64)) -> String {
    let projection = match index.shows.as_deref() {
        None => json!({"ProjectionType": "ALL"}),
        Some([]) => json!({"ProjectionType": "KEYS_ONLY"}),
        Some(shown) => json!({"ProjectionType": "INCLUDE", "NonKeyAttributes": shown}),
    };
    let both = Reply::of("IndexName", &index.name)
        .with("IndexArn", format!("{arn}/index/{}", index.name))
        .with("KeySchema", key_schema(&index.keys))
        .with("Projection", projection)
        .with("ItemCount", items)
        .with("IndexSizeBytes", bytes);
    if index.is_local {
        return both.json();
    }
    both.with("IndexStatus", status)
        .with("Backfilling", (status == "CREATING").then_some(true))
        .with("ProvisionedThroughput", provisioned(index.throughput))
        .with_json("WarmThroughput", Some(WARM))
        .json()
}

/// Derives a UUID-formatted `TableId` from the table's name and creation time.
fn id(table: &Known) -> String {
    let id = hash(&[table.name.as_bytes(), &table.schema.created_us.to_be_bytes()]);
    let id =
        [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| data_encoding::HEXLOWER.encode(&id[part]));
    id.join("-")
}

/// Builds a `TableDescription`. `index_status` maps the name of a global index to its status.
pub(super) fn description(
    context: &Context<'_>,
    table: &Known,
    status: &str,
    index_status: &dyn Fn(&str) -> &'static str,
) -> Reply {
    let (schema, arn) = (&table.schema, context.arn(&table.name));
    let counted = context.service.counts.known(table);
    let defined = key_attributes(&schema.shape).into_iter();
    let defined =
        defined.map(|key| json!({"AttributeName": key.name, "AttributeType": key.type_name}));
    let mode = schema.throughput.map_or("PAY_PER_REQUEST", |_| "PROVISIONED");
    let mut reply = Reply::of("TableName", &table.name)
        .with("TableStatus", status)
        .with("TableArn", &arn)
        .with("TableId", id(table))
        .with("KeySchema", key_schema(&schema.shape.keys))
        .with("AttributeDefinitions", defined.collect::<Vec<_>>())
        .with("CreationDateTime", seconds(schema.created_us))
        .with("ItemCount", counted.table.0)
        .with("TableSizeBytes", counted.table.1)
        .with("ProvisionedThroughput", provisioned(schema.throughput))
        .with("BillingModeSummary", json!({ "BillingMode": mode }))
        .with("DeletionProtectionEnabled", schema.is_protected)
        .with_json(
            "WarmThroughput",
            Some(WARM).filter(|_| !schema.shown.contains_key("WarmThroughput")),
        );
    for (member, is_local) in [("LocalSecondaryIndexes", true), ("GlobalSecondaryIndexes", false)] {
        let indexes = schema.shape.indexes.iter().filter(|index| index.is_local == is_local);
        let count = |index: &Index| counted.indexes.get(&index.name).copied().unwrap_or_default();
        let indexes =
            indexes.map(|index| of_index(index, &arn, index_status(&index.name), count(index)));
        let indexes: Vec<String> = indexes.collect();
        if !indexes.is_empty() {
            reply = reply.with_list(member, indexes);
        }
    }
    with_options(context, table, reply)
}

/// Adds the stream fields and the informational settings to a table description.
fn with_options(context: &Context<'_>, table: &Known, mut reply: Reply) -> Reply {
    let schema = &table.schema;
    if let Some(stream) = &schema.stream {
        let wanted =
            stream.is_on.then(|| json!({"StreamEnabled": true, "StreamViewType": stream.view}));
        reply = reply
            .with("StreamSpecification", wanted)
            .with("LatestStreamArn", streams::arn(context, &table.name, stream))
            .with("LatestStreamLabel", streams::label(stream));
    }
    schema.shown.iter().fold(reply, |reply, (name, json)| reply.with_json(name, Some(json)))
}

pub async fn table(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let table = context.defined(&request.table()?, Action::Observe)?;
    let mut filling = BTreeSet::new();
    for index in &table.shape().indexes {
        let Some(kept) = derivations::index(&table, &index.name) else {
            continue;
        };
        if !matches!(context.node.index_progress(&table, &kept).await, Ok(None)) {
            filling.insert(&*index.name);
        }
    }
    context.service.counts.renew(&context.service.node, &table).await;
    let status = if table.definition.restoring.is_some() { "CREATING" } else { "ACTIVE" };
    let index_status = |name: &str| {
        if filling.contains(name) { "CREATING" } else { "ACTIVE" }
    };
    Ok(Reply::default().with_object("Table", description(context, &table, status, &index_status)))
}

pub async fn list(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let limit =
        bounds.number(request, "Limit", 1..=MAX_NAMES)?.unwrap_or(MAX_NAMES as u64) as usize;
    let start = request.text("ExclusiveStartTableName")?;
    start.iter().for_each(|name| bounds.name("exclusiveStartTableName", name));
    bounds.done()?;
    let tables = context.node.tables();
    let names = tables.values().filter(|it| it.definition.schema.is_some()).map(|it| &*it.name);
    let names =
        names.filter(|name| Some(*name) > start.as_deref() && context.call.caller.sees(name));
    let mut names: Vec<&str> = names.take(limit + 1).collect();
    let last = (names.len() > limit).then(|| names[limit - 1]);
    names.truncate(limit);
    Ok(Reply::of("TableNames", names).with("LastEvaluatedTableName", last))
}

/// Handles `DescribeContinuousBackups` with a fixed response. Backups are taken with `kinfold
/// backup`, not through this API.
pub async fn backups(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    context.defined(&request.table()?, Action::Observe)?;
    let description = json!({
        "ContinuousBackupsStatus": "ENABLED",
        "PointInTimeRecoveryDescription": {"PointInTimeRecoveryStatus": "DISABLED"},
    });
    Ok(Reply::of("ContinuousBackupsDescription", description))
}

/// Handles `DescribeLimits` by returning the quotas of a new AWS account. They are not enforced.
pub async fn limits(_: &Context<'_>, _: &Members<'_>) -> Result<Reply> {
    Ok(Reply::of("AccountMaxReadCapacityUnits", 80_000)
        .with("AccountMaxWriteCapacityUnits", 80_000)
        .with("TableMaxReadCapacityUnits", 40_000)
        .with("TableMaxWriteCapacityUnits", 40_000))
}

/// Handles `DescribeEndpoints` by returning the request's `Host` header.
pub async fn endpoints(context: &Context<'_>, _: &Members<'_>) -> Result<Reply> {
    let address = header(context.call, "host").unwrap_or_default();
    Ok(Reply::of("Endpoints", [json!({"Address": address, "CachePeriodInMinutes": 1_440})]))
}
