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
use kinfold_api::access::shares::usage;
use kinfold_attributes::schema::Stream;
use kinfold_attributes::size_of_item;
use kinfold_protocol::access::Action;
use kinfold_protocol::groups::derivations;
use kinfold_protocol::strict::derived::history::Record;
use kinfold_protocol::strict::request::{
    Ask, Begin, Changed, Followed, Following, Left, Response, Version,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::context::{Context, Known, refused};
use crate::error::{self, Result};
use crate::keys::only;
use crate::members::{Bounds, Members, table_of_arn};
use crate::reads::attributes;
use crate::reply::{Reply, date};
use crate::signature::region;
use crate::tables::describe::key_schema;

/// Maximum number of records in a `GetRecords` response.
const MAX_RECORDS: i64 = 1_000;
const MAX_BYTES: u32 = 1 << 20;
/// Maximum `Limit` of `ListStreams` and `DescribeStream`.
const MAX_LISTED: i64 = 100;
/// Lifetime of a shard iterator, in microseconds. A slower reader has to resume from a sequence
/// number, which reveals whether records were trimmed.
const ITERATOR_US: u64 = 15 * 60 * 1_000_000;
/// Number of trailing digits of a sequence number that hold the timestamp in seconds.
const SECOND_DIGITS: usize = 10;

/// A reader's position in a shard. Clients see it as an opaque base64 string.
#[derive(Serialize, Deserialize)]
struct Cursor {
    stream: String,
    partition: u32,
    begin: Begin,
    made_us: u64,
}

impl Cursor {
    fn write(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).expect("plain data"))
    }

    fn read(text: &str) -> Option<Self> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
    }
}

/// Returns the `StreamLabel`: the stream's creation time, which distinguishes it from the table's
/// other streams.
pub fn label(stream: &Stream) -> String {
    date(stream.begun_us).trim_end_matches('Z').to_owned()
}

/// Returns the ARN of a table's stream.
pub fn arn(context: &Context<'_>, table: &str, stream: &Stream) -> String {
    format!("{}/stream/{}", context.arn(table), label(stream))
}

fn shard_id(stream: &Stream, partition: u32) -> String {
    format!("shardId-{:020}-{partition:08x}", stream.begun_us / 1_000)
}

fn sequence_number(at: Version, at_us: u64) -> String {
    format!("{:016}{:0SECOND_DIGITS$}", at.0, at_us / 1_000_000)
}

impl Context<'_> {
    /// Looks up a stream and its table by ARN, and checks read permission.
    fn stream(&self, arn: &str) -> Result<(Known, Stream)> {
        let name = table_of_arn(arn).ok_or_else(|| error::bad_arn(arn))?;
        self.may(Action::Read, name)?;
        let is_meant =
            |it: &Stream| arn.strip_suffix(&label(it)).is_some_and(|it| it.ends_with("/stream/"));
        let found = |table: Known| Some((table.schema.stream.clone().filter(is_meant)?, table));
        let (stream, table) =
            self.find(name).and_then(found).ok_or_else(|| error::no_stream(arn))?;
        Ok((table, stream))
    }

    /// Returns the partition number of the shard `id`. Fails if the stream has no such shard.
    fn shard(&self, stream: &Stream, id: &str) -> Result<u32> {
        let partition = id.rsplit('-').next().and_then(|it| u32::from_str_radix(it, 16).ok());
        let is_it = |it: &u32| {
            stream.is_on && *it < self.node.partition_count() && shard_id(stream, *it) == id
        };
        partition.filter(is_it).ok_or_else(|| error::no_shard(id))
    }

    async fn history(
        &self,
        table: &Known,
        partition: u32,
        begin: Begin,
        limit: u32,
    ) -> Result<Followed> {
        let shelf = derivations::history(table).ok_or_else(error::trimmed)?.shelf;
        let following = Following { begin, limit, max_bytes: MAX_BYTES };
        match self.node.strict(table.about(partition, Ask::History(shelf, following))).await {
            Response::Followed(followed) => Ok(followed),
            other => Err(refused(other)),
        }
    }
}

pub async fn list(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let limit =
        bounds.number(request, "Limit", 1..=MAX_LISTED)?.unwrap_or(MAX_LISTED as u64) as usize;
    bounds.done()?;
    let wanted = request.has("TableName").then(|| request.table()).transpose()?;
    if let Some(name) = &wanted {
        context.may(Action::Read, name)?;
        context.find(name).ok_or_else(|| error::no_table_called(name))?;
    }
    let start = request.text("ExclusiveStartStreamArn")?.unwrap_or_default();
    let tables = context.node.tables();
    let shown = tables.values().filter_map(|table| {
        let (name, stream) = (&*table.name, table.definition.schema.as_ref()?.stream.as_ref()?);
        let is_wanted = wanted.as_ref().is_none_or(|it| it == name) && Some(name) > table_of_arn(&start);
        (is_wanted && context.call.caller.sees(name)).then(|| {
            json!({"StreamArn": arn(context, name, stream), "StreamLabel": label(stream), "TableName": name})
        })
    });
    let mut shown: Vec<Value> = shown.take(limit + 1).collect();
    let last = (shown.len() > limit).then(|| shown[limit - 1]["StreamArn"].clone());
    shown.truncate(limit);
    Ok(Reply::of("Streams", shown).with("LastEvaluatedStreamArn", last))
}

/// Handles `DescribeStream`. Without a `Limit`, returns all shards at once: few AWS tables have
/// more than 100 shards, so many readers do not paginate.
pub async fn describe(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let named = bounds.text(request, "StreamArn", 37..=1_024)?;
    let limit = bounds.number(request, "Limit", 1..=MAX_LISTED)?;
    bounds.done()?;
    let (table, stream) = context.stream(&named)?;
    let start = request.text("ExclusiveStartShardId")?;
    let first = start.map(|id| context.shard(&stream, &id)).transpose()?.map_or(0, |it| it + 1);
    // `ShardFilter` can only select child shards, and shards never split here.
    let has_shards = stream.is_on && !request.has("ShardFilter");
    let count = if has_shards { context.node.partition_count() } else { 0 };
    let end = limit.map_or(count, |limit| count.min(first + limit as u32));
    let range = json!({"StartingSequenceNumber": sequence_number(Version(0), stream.begun_us)});
    let shard = |it| json!({"ShardId": shard_id(&stream, it), "SequenceNumberRange": range});
    let description = Reply::of("StreamArn", arn(context, &table.name, &stream))
        .with("StreamLabel", label(&stream))
        .with("StreamStatus", if stream.is_on { "ENABLED" } else { "DISABLED" })
        .with("StreamViewType", &stream.view)
        .with("CreationRequestDateTime", crate::reply::seconds(stream.begun_us))
        .with("TableName", &table.name)
        .with("KeySchema", key_schema(&table.shape().keys))
        .with("Shards", (first..end).map(shard).collect::<Vec<_>>())
        .with("LastEvaluatedShardId", (end < count).then(|| shard_id(&stream, end - 1)));
    Ok(Reply::default().with_object("StreamDescription", description))
}

pub async fn iterator(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let named = bounds.text(request, "StreamArn", 37..=1_024)?;
    let shard = bounds.text(request, "ShardId", 28..=65)?;
    bounds.require(request, "ShardIteratorType");
    let types = ["AFTER_SEQUENCE_NUMBER", "LATEST", "AT_SEQUENCE_NUMBER", "TRIM_HORIZON"];
    let how = bounds.word(request, "ShardIteratorType", &types)?.unwrap_or_default();
    bounds.done()?;
    let (table, stream) = context.stream(&named)?;
    let (partition, made_us) = (context.shard(&stream, &shard)?, context.node.shared_us());
    let number = request.text("SequenceNumber")?.map(|text| text.parse::<u128>());
    let unit = 10u128.pow(SECOND_DIGITS as u32);
    let number = number.map(|it| {
        it.ok().and_then(|it| Some((u64::try_from(it / unit).ok()?, (it % unit) as u64)))
    });
    let kept_ms = table.definition.history.unwrap_or_default();
    let begin = match (how, number) {
        ("LATEST", None) => {
            Begin::After(context.history(&table, partition, Begin::Now, 1).await?.reached)
        }
        ("TRIM_HORIZON", None) => Begin::Start,
        ("LATEST" | "TRIM_HORIZON", _) | (_, None | Some(None)) => {
            return Err(error::bad_sequence_number());
        }
        (_, Some(Some((0, _)))) => Begin::Start,
        (_, Some(Some((_, second)))) if second * 1_000 + kept_ms < made_us / 1_000 => {
            return Err(error::trimmed());
        }
        (_, Some(Some((at, _)))) => {
            Begin::After(Version(at - u64::from(how == "AT_SEQUENCE_NUMBER")))
        }
    };
    let iterator = Cursor { stream: named, partition, begin, made_us };
    Ok(Reply::of("ShardIterator", iterator.write()))
}

pub async fn records(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let text = bounds.text(request, "ShardIterator", 1..=2_048)?;
    let limit = bounds.number(request, "Limit", 1..=MAX_RECORDS)?.unwrap_or(MAX_RECORDS as u64);
    bounds.done()?;
    let iterator = Cursor::read(&text).filter(|it| it.partition < context.node.partition_count());
    let mut iterator = iterator.ok_or_else(error::bad_iterator)?;
    let (table, stream) = context.stream(&iterator.stream)?;
    let now_us = context.node.shared_us();
    if iterator.made_us < now_us.saturating_sub(ITERATOR_US) {
        return Err(error::iterator_expired());
    }
    if !stream.is_on {
        return Ok(Reply::default().with_list("Records", []));
    }
    context.admit(&table, usage::READ)?;
    let followed =
        context.history(&table, iterator.partition, iterator.begin, limit as u32).await?;
    let records = followed
        .changes
        .iter()
        .map(|row| record(context, (&table, &stream), iterator.partition, row));
    let records = records.filter_map(Result::transpose).collect::<Result<Vec<String>>>()?;
    context.charge(&table, usage::of_page(records.len(), records.iter().map(String::len).sum()));
    (iterator.begin, iterator.made_us) = (Begin::After(followed.reached), now_us);
    Ok(Reply::of("NextShardIterator", iterator.write()).with_list("Records", records))
}

/// Converts a history row into a stream record's JSON. Returns `None` if the row predates the
/// stream or changed nothing.
fn record(
    context: &Context<'_>,
    (table, stream): (&Known, &Stream),
    partition: u32,
    row: &Changed,
) -> Result<Option<String>> {
    let record = match &row.left {
        Left::Item(row) => Record::read(&row.value),
        _ => None,
    };
    let record = record.ok_or_else(|| error::internal("a record cannot be read"))?;
    let old = record.old.as_ref().map(attributes).transpose()?;
    let new = match &record.new {
        Left::Item(item) => Some(attributes(item)?),
        Left::Nothing | Left::Ended => None,
    };
    // The table's change history may have been enabled before the stream was.
    let is_earlier = stream.is_late && row.at_us < stream.begun_us;
    let (name, item) = match (&old, &new) {
        _ if is_earlier || old == new => return Ok(None),
        (None, Some(item)) => ("INSERT", item),
        (_, Some(item)) => ("MODIFY", item),
        (Some(item), None) => ("REMOVE", item),
        (None, None) => return Ok(None),
    };
    let keys = only(item, table.shape().keys.iter());
    let old = old.as_ref().filter(|_| stream.view.contains("OLD"));
    let new = new.as_ref().filter(|_| stream.view.contains("NEW"));
    let change = Reply::of("ApproximateCreationDateTime", row.at_us / 1_000_000)
        .with_item("Keys", Some(&keys))
        .with_item("NewImage", new)
        .with_item("OldImage", old)
        .with("SequenceNumber", sequence_number(row.at, row.at_us))
        .with(
            "SizeBytes",
            [Some(&keys), old, new].into_iter().flatten().map(size_of_item).sum::<usize>(),
        )
        .with("StreamViewType", &stream.view);
    // SDKs expect capitalized field names, while the developer guide and Lambda events use lower
    // camel case. Send both.
    let (by, service) = ("dynamodb.amazonaws.com", "Service");
    let identity = (record.new == Left::Ended)
        .then(|| json!({"Type": service, "PrincipalId": by, "type": service, "principalId": by}));
    let record =
        Reply::of("eventID", format!("{:08x}{partition:08x}{:016x}", table.id.0 as u32, row.at.0))
            .with("eventName", name)
            .with("eventVersion", "1.1")
            .with("eventSource", "aws:dynamodb")
            .with("awsRegion", region(context.call))
            .with_object("dynamodb", change)
            .with("userIdentity", identity);
    Ok(Some(record.json()))
}
