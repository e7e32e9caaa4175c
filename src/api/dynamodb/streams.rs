//! DynamoDB Streams, served from a table's change history.
//!
//! Each shard is one ring partition. The partition's Raft group retains its history across
//! membership changes, so shards never split, and close only when the stream is disabled. A sequence
//! number consists of the record's version within its group and its timestamp in seconds.
//!
//! Guarantees: each item's records are delivered once and in order. A write that changes nothing
//! produces no record. A shard iterator is valid on every node. A reader gets
//! `TrimmedDataAccessException` if a record after its position was trimmed.

pub mod lifecycle;
mod records;
mod shard;

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kinfold_api::access::rate_limits::usage;
use kinfold_attributes::schema::StreamSettings;
use kinfold_cluster::access::Action;
use kinfold_jobs::maintenance::stream_cleanup::visible_streams;
use kinfold_strict::request::{ChangeQueryStart, Version};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::records::format_record;
use self::shard::Shard;
use crate::context::{DynamoTable, RequestContext};
use crate::error::{self, ErrorKind, Result};
use crate::params::{ParamValidator, Params, parse_table_arn};
use crate::reply::{JsonObject, epoch_seconds, format_rfc3339};
use crate::tables::describe::key_schema;

/// Maximum number of records in a `GetRecords` response.
const MAX_RECORDS: i64 = 1_000;
/// Maximum number of history pages that `GetRecords` reads while it finds no stream record. Many
/// consumers pause after an empty response.
const MAX_EMPTY_PAGES: usize = 16;
/// Maximum `Limit` of `ListStreams` and `DescribeStream`.
const MAX_LIST_LIMIT: i64 = 100;
/// Lifetime of a shard iterator, in microseconds.
const ITERATOR_TTL_US: u64 = 15 * 60 * 1_000_000;
/// Number of trailing digits of a sequence number that hold the timestamp in seconds.
const TIMESTAMP_DIGITS: usize = 10;
/// How long a new `TRIM_HORIZON` iterator follows the trim horizon, in microseconds. A busy shard
/// is trimmed continuously, so the first read would otherwise often fail.
const HORIZON_GRACE_US: u64 = 60 * 1_000_000;
/// How far a client's `Timestamp` may be ahead of the cluster time, in seconds.
const MAX_CLIENT_SKEW_SECS: f64 = 1.0;
/// The version in the `EndingSequenceNumber` of a closed shard, above that of any record.
const END_VERSION: Version = Version(1 << 53);
const ARN_LENGTH: RangeInclusive<i64> = 37..=1_024;
const SHARD_ID_LENGTH: RangeInclusive<i64> = 28..=65;

/// A reader's position in a shard. Clients see it as an opaque base64 string.
#[derive(Serialize, Deserialize)]
struct ShardIterator {
    stream: String,
    partition: u32,
    begin: ChangeQueryStart,
    made_us: u64,
    /// Whether the reader requested the oldest retained record and has not read a page yet.
    #[serde(default)]
    is_at_horizon: bool,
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

/// Returns the version and the time in microseconds of a sequence number, or `None` if it is invalid.
fn parse_sequence_number(text: &str) -> Option<(Version, u64)> {
    let (version, seconds) = text.split_at_checked(text.len().checked_sub(TIMESTAMP_DIGITS)?)?;
    let parts = (Version(version.parse().ok()?), seconds.parse::<u64>().ok()? * 1_000_000);
    text.bytes().all(|byte| byte.is_ascii_digit()).then_some(parts)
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
    fn resolve_stream(&self, arn: &str) -> Result<(DynamoTable, StreamSettings)> {
        let (name, label) = parse_stream_arn(arn)?;
        self.authorize_table(Action::Read, name)?;
        let with_stream = |table: DynamoTable| {
            let stream = visible_streams(&table.definition, self.node.cluster_time_us())
                .find(|stream| stream_label(stream) == label)?
                .clone();
            Some((stream, table))
        };
        let (stream, table) =
            self.find_table(name).and_then(with_stream).ok_or_else(|| error::no_stream(arn))?;
        Ok((table, stream))
    }

    /// Returns the partition number of the shard `id`. Fails if the stream has no such shard.
    fn shard_partition(&self, stream: &StreamSettings, id: &str) -> Result<u32> {
        let partition =
            id.rsplit('-').next().and_then(|number| u32::from_str_radix(number, 16).ok());
        let is_valid = |number: &u32| {
            stream.is_readable()
                && *number < self.node.partition_count()
                && shard_id(stream, *number) == id
        };
        partition.filter(is_valid).ok_or_else(|| error::no_shard(id))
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
    let (tables, now_us) = (context.node.tables(), context.node.cluster_time_us());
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
    let (table, stream) = context.resolve_stream(&requested_arn)?;
    let first_partition = start
        .map(|id| context.shard_partition(&stream, &id))
        .transpose()?
        .map_or(0, |partition| partition + 1);
    // Return no shards if `ShardFilter` is set: the filter selects only child shards, and kinfold's
    // shards never split.
    let has_shards = stream.is_readable() && parent.is_none();
    let shard_count = if has_shards { context.node.partition_count() } else { 0 };
    let end_partition =
        limit.map_or(shard_count, |limit| shard_count.min(first_partition + limit as u32));
    let mut range = json!({"StartingSequenceNumber": sequence_number(Version(0), stream.begun_us)});
    if let Some(ended_us) = stream.ended_us {
        range["EndingSequenceNumber"] = sequence_number(END_VERSION, ended_us).into();
    }
    let shard =
        |partition| json!({"ShardId": shard_id(&stream, partition), "SequenceNumberRange": range});
    let description =
        JsonObject::from_field("StreamArn", stream_arn(context, &table.name, &stream))
            .with("StreamLabel", stream_label(&stream))
            .with("StreamStatus", if stream.is_on { "ENABLED" } else { "DISABLED" })
            .with("StreamViewType", &stream.view)
            .with("CreationRequestDateTime", epoch_seconds(stream.begun_us))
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
    let (table, stream) = context.resolve_stream(&requested_arn)?;
    let (partition, now_us) =
        (context.shard_partition(&stream, &shard)?, context.node.cluster_time_us());
    if number.is_some() != iterator_type.ends_with("SEQUENCE_NUMBER") {
        return Err(error::bad_sequence_number());
    }
    let is_future =
        timestamp.is_some_and(|seconds| seconds > epoch_seconds(now_us) + MAX_CLIENT_SKEW_SECS);
    if is_future || timestamp.is_some() != (iterator_type == "AT_TIMESTAMP") {
        return Err(error::bad_timestamp());
    }
    let number =
        number.map(|text| parse_sequence_number(&text).ok_or_else(error::bad_sequence_number));
    let shard = Shard { node: context.node, table, stream, partition };
    let (position, is_at_horizon) = match number.transpose()? {
        None if iterator_type == "LATEST" => (shard.latest().await?, false),
        // Version 0 is the shard's `StartingSequenceNumber`.
        None | Some((Version(0), _)) => {
            // Round up, because a record's `ApproximateCreationDateTime` is rounded down.
            let time_us = timestamp.map_or(0, |seconds| seconds.ceil() as u64 * 1_000_000);
            (shard.seek(time_us).await?, true)
        }
        Some((END_VERSION, _)) if !shard.stream.is_on => (END_VERSION, false),
        Some((version, written_us)) => {
            if version > shard.latest().await? {
                return Err(error::bad_sequence_number());
            }
            let position = Version(version.0 - u64::from(iterator_type == "AT_SEQUENCE_NUMBER"));
            shard.check_retained(position, written_us).await?;
            (position, false)
        }
    };
    let begin = ChangeQueryStart::After(position);
    let iterator =
        ShardIterator { stream: requested_arn, partition, begin, made_us: now_us, is_at_horizon };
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
    if !stream.is_readable() {
        return Ok(JsonObject::default().with_list("Records", []));
    }
    context.check_rate_limits(&table, usage::SINGLE_READ)?;
    let shard = Shard { node: context.node, table, stream, partition: iterator.partition };
    let follows_horizon =
        iterator.is_at_horizon && now_us.saturating_sub(iterator.made_us) < HORIZON_GRACE_US;
    let (mut records, mut has_ended) = (Vec::new(), false);
    for _ in 0..MAX_EMPTY_PAGES {
        let page = match shard.read(iterator.begin, limit as u32).await {
            Err(error) if follows_horizon && matches!(error.kind, ErrorKind::TrimmedData) => {
                shard.read(ChangeQueryStart::Oldest, limit as u32).await?
            }
            page => page?,
        };
        for row in page.changes.iter().filter(|row| shard.contains(row)) {
            records.extend(format_record(context, &shard, row)?);
        }
        (iterator.begin, has_ended) =
            (ChangeQueryStart::After(page.cursor), shard.ends_with(&page));
        if has_ended || page.is_caught_up || !records.is_empty() {
            break;
        }
    }
    let cost = usage::for_page(records.len(), records.iter().map(String::len).sum());
    context.charge_rate_limits(&shard.table, cost);
    (iterator.made_us, iterator.is_at_horizon) = (now_us, false);
    let next_iterator = (!has_ended).then(|| iterator.encode());
    Ok(JsonObject::default().with("NextShardIterator", next_iterator).with_list("Records", records))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iterator_of_release_0_3_is_accepted() {
        let json = r#"{"stream":"arn","partition":3,"begin":{"After":7},"made_us":9}"#;
        let iterator = ShardIterator::decode(&URL_SAFE_NO_PAD.encode(json)).expect("an iterator");
        assert_eq!(iterator.begin, ChangeQueryStart::After(Version(7)));
    }
}
