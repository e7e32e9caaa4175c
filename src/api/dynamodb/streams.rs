//! DynamoDB Streams, served from a table's change history.
//!
//! Each shard is one ring partition. The partition's Raft group retains its history across
//! membership changes, so shards never close or split. A sequence number consists of the record's
//! version within its group and its timestamp in seconds.
//!
//! Guarantees: each item's records are delivered once and in order. A write that changes nothing
//! produces no record. A shard iterator is valid on every node.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kinfold_api::access::rate_limits::usage;
use kinfold_attributes::schema::StreamSettings;
use kinfold_attributes::size_of_item;
use kinfold_cluster::access::Action;
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::history::HistoryRecord;
use kinfold_strict::request::{
    ChangeBatch, ChangeQuery, ChangeQueryStart, ChangedItem, ItemAfterChange, RequestKind,
    Response, Version,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::context::{DynamoTable, RequestContext, response_error};
use crate::error::{self, Result};
use crate::keys::key_attributes;
use crate::params::{ParamValidator, Params, table_name_from_arn};
use crate::reads::decode_attributes;
use crate::reply::{JsonObject, format_rfc3339};
use crate::signature::region;
use crate::tables::describe::key_schema;

/// Maximum number of records in a `GetRecords` response.
const MAX_RECORDS: i64 = 1_000;
const MAX_PAGE_BYTES: u32 = 1 << 20;
/// Maximum `Limit` of `ListStreams` and `DescribeStream`.
const MAX_LIST_LIMIT: i64 = 100;
/// Lifetime of a shard iterator, in microseconds. A reader whose iterator has expired must resume
/// from a sequence number, whose timestamp shows whether records were trimmed.
const ITERATOR_TTL_US: u64 = 15 * 60 * 1_000_000;
/// Number of trailing digits of a sequence number that hold the timestamp in seconds.
const TIMESTAMP_DIGITS: usize = 10;

/// A reader's position in a shard. Clients see it as an opaque base64 string.
#[derive(Serialize, Deserialize)]
struct ShardIterator {
    stream: String,
    partition: u32,
    begin: ChangeQueryStart,
    made_us: u64,
}

impl ShardIterator {
    fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).expect("a shard iterator is serializable"))
    }

    fn decode(text: &str) -> Option<Self> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
    }
}

/// Returns the `StreamLabel`: the stream's creation time, which distinguishes it from the table's
/// other streams.
pub fn stream_label(stream: &StreamSettings) -> String {
    format_rfc3339(stream.begun_us).trim_end_matches('Z').to_owned()
}

/// Returns the ARN of a table's stream.
pub fn stream_arn(context: &RequestContext<'_>, table: &str, stream: &StreamSettings) -> String {
    format!("{}/stream/{}", context.table_arn(table), stream_label(stream))
}

fn shard_id(stream: &StreamSettings, partition: u32) -> String {
    format!("shardId-{:020}-{partition:08x}", stream.begun_us / 1_000)
}

fn sequence_number(version: Version, at_us: u64) -> String {
    format!("{:016}{:0TIMESTAMP_DIGITS$}", version.0, at_us / 1_000_000)
}

impl RequestContext<'_> {
    /// Looks up a stream and its table by ARN, and checks read permission.
    fn resolve_stream(&self, arn: &str) -> Result<(DynamoTable, StreamSettings)> {
        let name = table_name_from_arn(arn).ok_or_else(|| error::bad_arn(arn))?;
        self.authorize_table(Action::Read, name)?;
        let matches_arn = |candidate: &StreamSettings| {
            arn.strip_suffix(&stream_label(candidate))
                .is_some_and(|candidate| candidate.ends_with("/stream/"))
        };
        let with_stream =
            |table: DynamoTable| Some((table.schema.stream.clone().filter(matches_arn)?, table));
        let (stream, table) =
            self.find_table(name).and_then(with_stream).ok_or_else(|| error::no_stream(arn))?;
        Ok((table, stream))
    }

    /// Returns the partition number of the shard `id`. Fails if the stream has no such shard.
    fn shard_partition(&self, stream: &StreamSettings, id: &str) -> Result<u32> {
        let partition =
            id.rsplit('-').next().and_then(|number| u32::from_str_radix(number, 16).ok());
        let is_valid = |number: &u32| {
            stream.is_on && *number < self.node.partition_count() && shard_id(stream, *number) == id
        };
        partition.filter(is_valid).ok_or_else(|| error::no_shard(id))
    }

    async fn read_history(
        &self,
        table: &DynamoTable,
        partition: u32,
        start: ChangeQueryStart,
        limit: u32,
    ) -> Result<ChangeBatch> {
        let prefix = derivations::history_definition(table).ok_or_else(error::trimmed)?.key_prefix;
        let request = ChangeQuery { start, limit, max_bytes: MAX_PAGE_BYTES };
        match self
            .node
            .execute_strict(
                table.partition_request(partition, RequestKind::ReadHistory(prefix, request)),
            )
            .await
        {
            Response::Changes(page) => Ok(page),
            other => Err(response_error(other)),
        }
    }
}

pub async fn list_streams(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let limit = validator
        .integer(request, "Limit", 1..=MAX_LIST_LIMIT)?
        .unwrap_or(MAX_LIST_LIMIT as u64) as usize;
    validator.finish()?;
    let table_filter = request.has("TableName").then(|| request.table_name()).transpose()?;
    if let Some(name) = &table_filter {
        context.authorize_table(Action::Read, name)?;
        context.find_table(name).ok_or_else(|| error::table_not_found(name))?;
    }
    let start_arn = request.string("ExclusiveStartStreamArn")?.unwrap_or_default();
    let tables = context.node.tables();
    let streams = tables.values().filter_map(|table| {
        let (name, stream) = (&*table.name, table.definition.schema.as_ref()?.stream.as_ref()?);
        let is_included = table_filter.as_ref().is_none_or(|filter| filter == name) && Some(name) > table_name_from_arn(&start_arn);
        (is_included && context.call.caller.can_see_table(name)).then(|| {
            json!({"StreamArn": stream_arn(context, name, stream), "StreamLabel": stream_label(stream), "TableName": name})
        })
    });
    let mut streams: Vec<Value> = streams.take(limit + 1).collect();
    let last_stream_arn = (streams.len() > limit).then(|| streams[limit - 1]["StreamArn"].clone());
    streams.truncate(limit);
    Ok(JsonObject::from_field("Streams", streams).with("LastEvaluatedStreamArn", last_stream_arn))
}

/// Handles `DescribeStream`. Without a `Limit`, returns all shards at once: few AWS tables have
/// more than 100 shards, so many readers do not paginate.
pub async fn describe_stream(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let requested_arn = validator.required_string(request, "StreamArn", 37..=1_024)?;
    let limit = validator.integer(request, "Limit", 1..=MAX_LIST_LIMIT)?;
    validator.finish()?;
    let (table, stream) = context.resolve_stream(&requested_arn)?;
    let start = request.string("ExclusiveStartShardId")?;
    let first_partition = start
        .map(|id| context.shard_partition(&stream, &id))
        .transpose()?
        .map_or(0, |partition| partition + 1);
    // Return no shards if `ShardFilter` is set: the filter selects only child shards, and kinfold's
    // shards never split.
    let has_shards = stream.is_on && !request.has("ShardFilter");
    let shard_count = if has_shards { context.node.partition_count() } else { 0 };
    let end_partition =
        limit.map_or(shard_count, |limit| shard_count.min(first_partition + limit as u32));
    let range = json!({"StartingSequenceNumber": sequence_number(Version(0), stream.begun_us)});
    let shard =
        |partition| json!({"ShardId": shard_id(&stream, partition), "SequenceNumberRange": range});
    let description =
        JsonObject::from_field("StreamArn", stream_arn(context, &table.name, &stream))
            .with("StreamLabel", stream_label(&stream))
            .with("StreamStatus", if stream.is_on { "ENABLED" } else { "DISABLED" })
            .with("StreamViewType", &stream.view)
            .with("CreationRequestDateTime", crate::reply::epoch_seconds(stream.begun_us))
            .with("TableName", &table.name)
            .with("KeySchema", key_schema(&table.shape().keys))
            .with("Shards", (first_partition..end_partition).map(shard).collect::<Vec<_>>())
            .with(
                "LastEvaluatedShardId",
                (end_partition < shard_count).then(|| shard_id(&stream, end_partition - 1)),
            );
    Ok(JsonObject::default().with_object("StreamDescription", description))
}

pub async fn get_shard_iterator(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let requested_arn = validator.required_string(request, "StreamArn", 37..=1_024)?;
    let shard = validator.required_string(request, "ShardId", 28..=65)?;
    validator.require(request, "ShardIteratorType");
    let types = ["AFTER_SEQUENCE_NUMBER", "LATEST", "AT_SEQUENCE_NUMBER", "TRIM_HORIZON"];
    let iterator_type =
        validator.enum_value(request, "ShardIteratorType", &types)?.unwrap_or_default();
    validator.finish()?;
    let (table, stream) = context.resolve_stream(&requested_arn)?;
    let (partition, now_us) =
        (context.shard_partition(&stream, &shard)?, context.node.cluster_time_us());
    let number = request.string("SequenceNumber")?.map(|text| text.parse::<u128>());
    let timestamp_modulus = 10u128.pow(TIMESTAMP_DIGITS as u32);
    let number = number.map(|parsed| {
        parsed.ok().and_then(|parsed| {
            Some((
                u64::try_from(parsed / timestamp_modulus).ok()?,
                (parsed % timestamp_modulus) as u64,
            ))
        })
    });
    let retention_ms = table.definition.history.unwrap_or_default();
    let begin = match (iterator_type, number) {
        ("LATEST", None) => ChangeQueryStart::After(
            context.read_history(&table, partition, ChangeQueryStart::Now, 1).await?.cursor,
        ),
        ("TRIM_HORIZON", None) => ChangeQueryStart::Oldest,
        ("LATEST" | "TRIM_HORIZON", _) | (_, None | Some(None)) => {
            return Err(error::bad_sequence_number());
        }
        (_, Some(Some((0, _)))) => ChangeQueryStart::Oldest,
        (_, Some(Some((_, timestamp_secs))))
            if timestamp_secs * 1_000 + retention_ms < now_us / 1_000 =>
        {
            return Err(error::trimmed());
        }
        (_, Some(Some((version, _)))) => ChangeQueryStart::After(Version(
            version - u64::from(iterator_type == "AT_SEQUENCE_NUMBER"),
        )),
    };
    let iterator = ShardIterator { stream: requested_arn, partition, begin, made_us: now_us };
    Ok(JsonObject::from_field("ShardIterator", iterator.encode()))
}

pub async fn get_records(context: &RequestContext<'_>, request: &Params<'_>) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let text = validator.required_string(request, "ShardIterator", 1..=2_048)?;
    let limit = validator.integer(request, "Limit", 1..=MAX_RECORDS)?.unwrap_or(MAX_RECORDS as u64);
    validator.finish()?;
    let iterator = ShardIterator::decode(&text)
        .filter(|decoded| decoded.partition < context.node.partition_count());
    let mut iterator = iterator.ok_or_else(error::bad_iterator)?;
    let (table, stream) = context.resolve_stream(&iterator.stream)?;
    let now_us = context.node.cluster_time_us();
    if iterator.made_us < now_us.saturating_sub(ITERATOR_TTL_US) {
        return Err(error::iterator_expired());
    }
    if !stream.is_on {
        return Ok(JsonObject::default().with_list("Records", []));
    }
    context.check_rate_limits(&table, usage::SINGLE_READ)?;
    let page =
        context.read_history(&table, iterator.partition, iterator.begin, limit as u32).await?;
    let records = page
        .changes
        .iter()
        .map(|row| format_record(context, (&table, &stream), iterator.partition, row));
    let records = records.filter_map(Result::transpose).collect::<Result<Vec<String>>>()?;
    context.charge_rate_limits(
        &table,
        usage::for_page(records.len(), records.iter().map(String::len).sum()),
    );
    (iterator.begin, iterator.made_us) = (ChangeQueryStart::After(page.cursor), now_us);
    Ok(JsonObject::from_field("NextShardIterator", iterator.encode()).with_list("Records", records))
}

/// Converts a history row into a stream record's JSON. Returns `None` if the row predates the
/// stream or changed nothing.
fn format_record(
    context: &RequestContext<'_>,
    (table, stream): (&DynamoTable, &StreamSettings),
    partition: u32,
    row: &ChangedItem,
) -> Result<Option<String>> {
    let record = match &row.new_state {
        ItemAfterChange::Item(row) => HistoryRecord::decode(&row.value),
        _ => None,
    };
    let record = record.ok_or_else(|| error::internal("a record cannot be read"))?;
    let old_image = record.old.as_ref().map(decode_attributes).transpose()?;
    let new_image = match &record.new {
        ItemAfterChange::Item(item) => Some(decode_attributes(item)?),
        ItemAfterChange::Deleted | ItemAfterChange::Expired => None,
    };
    // Skip records older than the stream: the table's change history may have been enabled before
    // the stream was created.
    let predates_stream = stream.is_late && row.changed_at_us < stream.begun_us;
    let (event_name, item) = match (&old_image, &new_image) {
        _ if predates_stream || old_image == new_image => return Ok(None),
        (None, Some(item)) => ("INSERT", item),
        (_, Some(item)) => ("MODIFY", item),
        (Some(item), None) => ("REMOVE", item),
        (None, None) => return Ok(None),
    };
    let keys = key_attributes(item, table.shape().keys.iter());
    let old_image = old_image.as_ref().filter(|_| stream.view.contains("OLD"));
    let new_image = new_image.as_ref().filter(|_| stream.view.contains("NEW"));
    let change =
        JsonObject::from_field("ApproximateCreationDateTime", row.changed_at_us / 1_000_000)
            .with_item("Keys", Some(&keys))
            .with_item("NewImage", new_image)
            .with_item("OldImage", old_image)
            .with("SequenceNumber", sequence_number(row.version, row.changed_at_us))
            .with(
                "SizeBytes",
                [Some(&keys), old_image, new_image]
                    .into_iter()
                    .flatten()
                    .map(size_of_item)
                    .sum::<usize>(),
            )
            .with("StreamViewType", &stream.view);
    // SDKs expect capitalized field names, while the developer guide and Lambda events use lower
    // camel case. Send both.
    let (principal, service) = ("dynamodb.amazonaws.com", "Service");
    let identity = (record.new == ItemAfterChange::Expired)
        .then(|| json!({"Type": service, "PrincipalId": principal, "type": service, "principalId": principal}));
    let record = JsonObject::from_field(
        "eventID",
        format!("{:08x}{partition:08x}{:016x}", table.id.0 as u32, row.version.0),
    )
    .with("eventName", event_name)
    .with("eventVersion", "1.1")
    .with("eventSource", "aws:dynamodb")
    .with("awsRegion", region(context.call))
    .with_object("dynamodb", change)
    .with("userIdentity", identity);
    Ok(Some(record.into_json()))
}
