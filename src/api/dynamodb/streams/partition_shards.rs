//! The shards of a stream without a log, as releases up to 0.4 created it: one per partition.
//!
//! They close only when the stream is disabled. A sequence number consists of the record's version
//! within its Raft group and its timestamp in seconds.

use kinfold_strict::request::{ChangeQueryStart, Version};
use serde::{Deserialize, Serialize};

use super::history::{PartitionHistory, query};
use super::records::{Record, RecordPage};
use super::{HORIZON_GRACE_US, ShardInfo, Start, Stream, shard_id};
use crate::error::{self, ErrorKind, Result};

/// Number of trailing digits of a sequence number that hold the timestamp in seconds.
const TIMESTAMP_DIGITS: usize = 10;
/// The version in the `EndingSequenceNumber` of a closed shard, above that of any record.
const END_VERSION: Version = Version(1 << 53);
/// Maximum number of history pages that a read fetches while it finds no stream record. Many
/// consumers pause after an empty response.
const MAX_EMPTY_PAGES: usize = 16;

/// A reader's position.
#[derive(Serialize, Deserialize)]
pub struct Cursor {
    partition: u32,
    pub begin: ChangeQueryStart,
    /// Whether the reader requested the oldest retained record and has not read a page yet.
    #[serde(default)]
    is_at_horizon: bool,
}

fn sequence_number(version: Version, at_us: u64) -> String {
    format!("{:016}{:0TIMESTAMP_DIGITS$}", version.0, at_us / 1_000_000)
}

/// Returns the version and the time in microseconds of a sequence number, or `None` if it is invalid.
fn parse_sequence_number(text: &str) -> Option<(Version, u64)> {
    let (version, seconds) = text.split_at_checked(text.len().checked_sub(TIMESTAMP_DIGITS)?)?;
    Some((Version(version.parse().ok()?), seconds.parse::<u64>().ok()? * 1_000_000))
}

/// Returns all shards, in the order of their ids.
pub fn list(stream: &Stream<'_>) -> Vec<ShardInfo> {
    let settings = &stream.settings;
    let shard = |partition| ShardInfo {
        id: shard_id(settings.begun_us / 1_000, partition),
        parent: None,
        first_number: sequence_number(Version(0), settings.begun_us),
        last_number: settings.ended_us.map(|ended_us| sequence_number(END_VERSION, ended_us)),
    };
    (0..stream.node.cluster.partition_count())
        .filter(|_| settings.is_readable())
        .map(shard)
        .collect()
}

/// Returns the position of `start` in a shard.
pub async fn seek(stream: &Stream<'_>, id: &str, start: Start<'_>) -> Result<Cursor> {
    let partition = list(stream).iter().position(|shard| shard.id == id);
    let partition = partition.ok_or_else(|| error::no_shard(id))? as u32;
    let history = PartitionHistory { stream, partition };
    let (position, is_at_horizon) = match start {
        Start::Latest => (history.latest().await?, false),
        Start::Time(time_us) => (history.seek(time_us).await?, true),
        Start::Number { text, is_inclusive } => {
            match parse_sequence_number(text).ok_or_else(error::bad_sequence_number)? {
                // Version 0 is the shard's `StartingSequenceNumber`.
                (Version(0), _) => (history.seek(0).await?, true),
                (END_VERSION, _) if !stream.settings.is_on => (END_VERSION, false),
                (version, written_us) => {
                    if version > history.latest().await? {
                        return Err(error::bad_sequence_number());
                    }
                    let position = Version(version.0 - u64::from(is_inclusive));
                    history.check_retained(position, written_us).await?;
                    (position, false)
                }
            }
        }
    };
    Ok(Cursor { partition, begin: ChangeQueryStart::After(position), is_at_horizon })
}

/// Reads up to `limit` records, and advances the cursor, which was issued `age_us` ago.
pub async fn read(
    stream: &Stream<'_>,
    cursor: &mut Cursor,
    age_us: u64,
    limit: u32,
) -> Result<RecordPage> {
    if cursor.partition >= stream.node.cluster.partition_count() {
        return Err(error::bad_iterator());
    }
    let history = PartitionHistory { stream, partition: cursor.partition };
    let follows_horizon = std::mem::take(&mut cursor.is_at_horizon) && age_us < HORIZON_GRACE_US;
    let mut result = RecordPage::default();
    for _ in 0..MAX_EMPTY_PAGES {
        let page = match history.read(query(cursor.begin, limit)).await {
            Err(error) if follows_horizon && matches!(error.kind, ErrorKind::TrimmedData) => {
                history.read(query(ChangeQueryStart::Oldest, limit)).await?
            }
            page => page?,
        };
        for row in &page.changes {
            let number = sequence_number(row.version, row.changed_at_us);
            result.records.extend(Record::from_row(history, row, number)?);
        }
        (cursor.begin, result.has_ended) =
            (ChangeQueryStart::After(page.cursor), history.ends_with(&page));
        if result.has_ended || page.is_caught_up || !result.records.is_empty() {
            break;
        }
    }
    Ok(result)
}
