//! DynamoDB Streams, served from a table's change history.
//!
//! Each partition's Raft group retains its own history. A stream's `log` orders the rows of all
//! partitions, and divides them into shards (`log_shards`). A stream from release 0.4 or earlier has
//! `partition_shards` instead.
//!
//! Guarantees: each item's records are delivered once and in order. A write that changes nothing
//! produces no record. Iterators and sequence numbers are the same on every node. A reader gets
//! `TrimmedDataAccessException` if a record after its position was trimmed. After a recovery or the
//! loss of a part of the log, its iterators fail, and new shards repeat all records that the history retains.

mod history;
pub mod job;
pub mod lifecycle;
mod log;
mod log_maintenance;
mod log_shards;
mod log_spans;
mod log_writer;
#[cfg(test)]
mod model;
mod partition_shards;
mod poll;
mod poll_job;
mod records;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kinfold_api::access::rate_limits::usage;
use kinfold_attributes::schema::StreamSettings;
use kinfold_cluster::access::Action;
use kinfold_jobs::maintenance::stream_cleanup::visible_streams;
use kinfold_node::Node;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::records::format_record;
use crate::context::{DynamoTable, RequestContext};
use crate::error::{self, Result};
use crate::params::{ParamValidator, Params, parse_table_arn};
use crate::reply::{JsonObject, epoch_seconds, format_rfc3339};
use crate::tables::describe::key_schema;

/// Maximum number of records in a `GetRecords` response.
const MAX_RECORDS: i64 = 1_000;
/// Maximum `Limit` of `ListStreams` and `DescribeStream`.
const MAX_LIST_LIMIT: i64 = 100;
/// Lifetime of a shard iterator, in microseconds.
const ITERATOR_TTL_US: u64 = 15 * 60 * 1_000_000;
/// How long a new `TRIM_HORIZON` iterator follows the trim horizon, in microseconds. A busy shard
/// is trimmed continuously, so the first read would otherwise often fail.
const HORIZON_GRACE_US: u64 = 60 * 1_000_000;
/// How far a client's `Timestamp` may be ahead of the cluster time, in seconds.
const MAX_CLIENT_SKEW_SECS: f64 = 1.0;
const ARN_LENGTH: RangeInclusive<i64> = 37..=1_024;
const SHARD_ID_LENGTH: RangeInclusive<i64> = 28..=65;

/// One stream of a table.
struct Stream<'a> {
    node: &'a Node,
    table: DynamoTable,
    settings: StreamSettings,
}

/// A shard as `DescribeStream` lists it.
#[derive(Clone, PartialEq, Debug)]
struct ShardInfo {
    id: String,
    parent: Option<String>,
    first_number: String,
    /// `None` while the shard is open.
    last_number: Option<String>,
}

/// Where a new iterator starts.
#[derive(Clone, Copy)]
enum Start<'a> {
    Latest,
    /// At the oldest retained record that was written at or after this time, in microseconds.
    Time(u64),
    /// At or after a sequence number, which consists of digits.
    Number {
        text: &'a str,
        is_inclusive: bool,
    },
}

/// A reader's position in a shard. Clients see it as an opaque base64 string.
#[derive(Serialize, Deserialize)]
struct ShardIterator {
    stream: String,
    made_us: u64,
    #[serde(flatten)]
    cursor: Cursor,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Cursor {
    Log(log_shards::Cursor),
    Partition(partition_shards::Cursor),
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

/// Returns the id of a shard. The ids of later shards sort later.
fn shard_id(opened_ms: u64, index: u32) -> String {
    format!("shardId-{opened_ms:020}-{index:08x}")
}

/// Returns the table name and the label in a stream's ARN.
fn parse_stream_arn(arn: &str) -> Result<(&str, &str)> {
    let parts = arn
        .rsplit_once("/stream/")
        .and_then(|(table, label)| Some((parse_table_arn(table)?, label)));
    parts.ok_or_else(|| error::bad_arn(arn))
}

/// Reads an optional string parameter and checks its length.
fn optional_string(
    validator: &mut ParamValidator,
    params: &Params<'_>,
    name: &str,
    length: RangeInclusive<i64>,
) -> Result<Option<String>> {
    params.has(name).then(|| validator.required_string(params, name, length)).transpose()
}

impl RequestContext<'_> {
    /// Looks up a stream and its table by ARN, and checks read permission.
    fn resolve_stream(&self, arn: &str) -> Result<Stream<'_>> {
        let (name, label) = parse_stream_arn(arn)?;
        self.authorize_table(Action::Read, name)?;
        let with_stream = |table: DynamoTable| {
            let settings = visible_streams(&table.definition, self.node.cluster.cluster_time_us())
                .find(|stream| stream_label(stream) == label)?
                .clone();
            Some(Stream { node: self.node, table, settings })
        };
        self.find_table(name).and_then(with_stream).ok_or_else(|| error::no_stream(arn))
    }
}

/// Handles `ListStreams`. The streams of a table are listed newest first.
pub async fn list_streams(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let limit = validator
        .integer(request, "Limit", 1..=MAX_LIST_LIMIT)?
        .unwrap_or(MAX_LIST_LIMIT as u64) as usize;
    let start_arn =
        optional_string(&mut validator, request, "ExclusiveStartStreamArn", ARN_LENGTH)?;
    validator.finish()?;
    let start = start_arn.as_deref().map(parse_stream_arn).transpose()?;
    let start = start.map(|(name, label)| (name, Reverse(label)));
    let table_filter = request.has("TableName").then(|| request.table_name()).transpose()?;
    if let Some(name) = &table_filter {
        context.authorize_table(Action::Read, name)?;
        context.find_table(name).ok_or_else(|| error::table_not_found(name))?;
    }
    let (tables, now_us) = (context.node.tables(), context.node.cluster.cluster_time_us());
    let tables = tables.values().filter(|table| {
        table_filter.as_deref().is_none_or(|name| name == &*table.name)
            && context.call.caller.can_see_table(&table.name)
    });
    let streams = tables.flat_map(|table| {
        visible_streams(&table.definition, now_us).map(|stream| (&*table.name, stream))
    });
    let streams = streams.filter_map(|(name, stream)| {
        let (arn, label) = (stream_arn(context, name, stream), stream_label(stream));
        let is_after_start = Some((name, Reverse(label.as_str()))) > start;
        is_after_start.then(|| json!({"StreamArn": arn, "StreamLabel": label, "TableName": name}))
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
    let requested_arn = validator.required_string(request, "StreamArn", ARN_LENGTH)?;
    let limit = validator.integer(request, "Limit", 1..=MAX_LIST_LIMIT)?;
    let start = optional_string(&mut validator, request, "ExclusiveStartShardId", SHARD_ID_LENGTH)?;
    let parent = request
        .object("ShardFilter")?
        .map(|filter| {
            validator.with_path("shardFilter", |validator| {
                validator.require(&filter, "Type");
                validator.enum_value(&filter, "Type", &["CHILD_SHARDS"])?;
                validator.required_string(&filter, "ShardId", SHARD_ID_LENGTH)
            })
        })
        .transpose()?;
    validator.finish()?;
    let stream = context.resolve_stream(&requested_arn)?;
    let Stream { table, settings, .. } = &stream;
    let mut shards = if settings.has_log {
        log_shards::list(&stream).await?
    } else {
        partition_shards::list(&stream)
    };
    shards.retain(|shard| {
        Some(&shard.id) > start.as_ref() && (parent.is_none() || shard.parent == parent)
    });
    let count = limit.map_or(shards.len(), |limit| shards.len().min(limit as usize));
    let last_id = (count < shards.len()).then(|| &shards[count - 1].id);
    let to_json = |shard: &ShardInfo| {
        let range = JsonObject::from_field("StartingSequenceNumber", &shard.first_number)
            .with("EndingSequenceNumber", &shard.last_number);
        let shard =
            JsonObject::from_field("ShardId", &shard.id).with("ParentShardId", &shard.parent);
        shard.with_object("SequenceNumberRange", range).into_json()
    };
    let description =
        JsonObject::from_field("StreamArn", stream_arn(context, &table.name, settings))
            .with("StreamLabel", stream_label(settings))
            .with("StreamStatus", if settings.is_on { "ENABLED" } else { "DISABLED" })
            .with("StreamViewType", &settings.view)
            .with("CreationRequestDateTime", epoch_seconds(settings.begun_us))
            .with("TableName", &table.name)
            .with("KeySchema", key_schema(&table.shape().keys))
            .with_list("Shards", shards[..count].iter().map(to_json))
            .with("LastEvaluatedShardId", last_id);
    Ok(JsonObject::default().with_object("StreamDescription", description))
}

pub async fn get_shard_iterator(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let requested_arn = validator.required_string(request, "StreamArn", ARN_LENGTH)?;
    let shard = validator.required_string(request, "ShardId", SHARD_ID_LENGTH)?;
    validator.require(request, "ShardIteratorType");
    let types =
        ["AFTER_SEQUENCE_NUMBER", "LATEST", "AT_SEQUENCE_NUMBER", "TRIM_HORIZON", "AT_TIMESTAMP"];
    let iterator_type =
        validator.enum_value(request, "ShardIteratorType", &types)?.unwrap_or_default();
    let number = optional_string(&mut validator, request, "SequenceNumber", 21..=40)?;
    let timestamp: Option<f64> = request.get("Timestamp")?;
    validator.finish()?;
    let (stream, now_us) =
        (context.resolve_stream(&requested_arn)?, context.node.cluster.cluster_time_us());
    let is_numeric = number.iter().flat_map(|text| text.bytes()).all(|byte| byte.is_ascii_digit());
    if !is_numeric || number.is_some() != iterator_type.ends_with("SEQUENCE_NUMBER") {
        return Err(error::bad_sequence_number());
    }
    let is_future =
        timestamp.is_some_and(|seconds| seconds > epoch_seconds(now_us) + MAX_CLIENT_SKEW_SECS);
    if is_future || timestamp.is_some() != (iterator_type == "AT_TIMESTAMP") {
        return Err(error::bad_timestamp());
    }
    let start = match &number {
        Some(text) => Start::Number { text, is_inclusive: iterator_type == "AT_SEQUENCE_NUMBER" },
        None if iterator_type == "LATEST" => Start::Latest,
        // Round up, because a record's `ApproximateCreationDateTime` is rounded down.
        None => Start::Time(timestamp.map_or(0, |seconds| seconds.ceil() as u64 * 1_000_000)),
    };
    let cursor = if stream.settings.has_log {
        Cursor::Log(log_shards::seek(&stream, &shard, start).await?)
    } else {
        Cursor::Partition(partition_shards::seek(&stream, &shard, start).await?)
    };
    let iterator = ShardIterator { stream: requested_arn, made_us: now_us, cursor };
    Ok(JsonObject::from_field("ShardIterator", iterator.encode()))
}

pub async fn get_records(context: &RequestContext<'_>, request: &Params<'_>) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let text = validator.required_string(request, "ShardIterator", 1..=2_048)?;
    let limit = validator.integer(request, "Limit", 1..=MAX_RECORDS)?.unwrap_or(MAX_RECORDS as u64);
    validator.finish()?;
    let mut iterator = ShardIterator::decode(&text).ok_or_else(error::bad_iterator)?;
    let (stream, now_us) =
        (context.resolve_stream(&iterator.stream)?, context.node.cluster.cluster_time_us());
    let age_us = now_us.saturating_sub(iterator.made_us);
    if age_us > ITERATOR_TTL_US {
        return Err(error::iterator_expired());
    }
    if !stream.settings.is_readable() {
        return Ok(JsonObject::default().with_list("Records", []));
    }
    context.check_rate_limits(&stream.table, usage::SINGLE_READ)?;
    let page = match (&mut iterator.cursor, stream.settings.has_log) {
        (Cursor::Log(cursor), true) => log_shards::read(&stream, cursor, limit as u32).await?,
        (Cursor::Partition(cursor), false) => {
            partition_shards::read(&stream, cursor, age_us, limit as u32).await?
        }
        _ => return Err(error::bad_iterator()),
    };
    let records =
        Vec::from_iter(page.records.iter().map(|record| format_record(context, &stream, record)));
    let cost = usage::for_page(records.len(), records.iter().map(String::len).sum());
    context.charge_rate_limits(&stream.table, cost);
    iterator.made_us = now_us;
    let next_iterator = (!page.has_ended).then(|| iterator.encode());
    Ok(JsonObject::default().with("NextShardIterator", next_iterator).with_list("Records", records))
}
